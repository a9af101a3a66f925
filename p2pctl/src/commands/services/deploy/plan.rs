//! The plan that a deploy prints before it changes anything, with a warning about weak health checks.

use super::fleet::{DeployStep, Instance, LeftOut};
use crate::output::{Output, printable};

/// How many steps a warning names.
const NAMED_MAX: usize = 3;

pub(super) fn print(steps: &[DeployStep], output: &Output) {
    let mut lines = vec!["Plan:".to_owned()];
    for (index, step) in steps.iter().enumerate() {
        let remark = if step.serves() { "" } else { " (not serving, or its calls fail)" };
        lines.push(format!("  {}. {}: {}{remark}", index + 1, step.id, step.instance_names()));
    }
    output.note(&printable(&lines.join("\n")));

    if let Some(steps) = steps_with_weak_check(steps) {
        output.note(&format!(
            "warning: on {steps}, an open port is the only health check, so a broken release may pass; set a health URL"
        ));
    }
}

pub(super) fn print_left_out(left_out: &[LeftOut], output: &Output) {
    for LeftOut { node_id, reason } in left_out {
        output.note(&printable(&format!("{node_id} is left out: {}", reason.text())));
    }
}

/// Whether the health check of `instance` sends no request. `auto` sends one to a gRPC server, to a TCP server that was declared
/// as a known `database`, and to an HTTP server if its node is recent enough to count `responses`.
fn has_weak_check(instance: &Instance) -> bool {
    match instance.info.health.as_str() {
        "tcp" | "none" => true,
        "auto" => !instance.is_grpc && instance.info.database.is_empty() && instance.info.responses.is_none(),
        _ => false,
    }
}

/// Names the steps that have an instance with a weak check, if there are any.
fn steps_with_weak_check(steps: &[DeployStep]) -> Option<String> {
    let steps = steps.iter().filter(|step| step.instances.iter().any(has_weak_check));
    let mut names: Vec<String> = steps.map(|step| step.id.to_string()).collect();
    if names.len() > NAMED_MAX {
        let more = names.split_off(NAMED_MAX).len();
        names.push(format!("{more} more"));
    }
    if names.is_empty() { None } else { Some(names.join(", ")) }
}
