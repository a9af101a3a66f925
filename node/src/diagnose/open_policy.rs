//! What the policy leaves more open than it seems: wide rules, and services that any node may provide.

use p2p_config::policy::providers;
use p2p_proto::v1::{Finding, NodeInfo};
use p2p_types::{ServiceName, advice::quoted};

/// The finding for a rule that admits more callers than it seems to. `command` narrows it.
pub fn wide_rule(what: String, command: &str) -> Finding {
    finding(what, "the policy's default does not keep those callers out", command)
}

/// The finding for a `service` that the policy names in `line`, and that has no entry of `providers`.
pub fn open_to_any_provider(service: &ServiceName, line: u64, members: &[NodeInfo]) -> Finding {
    let mut announcers = Vec::new();
    let mut needs_pattern = false;
    for member in members {
        if !member.evicted && providers::announces(&member.services, service) {
            announcers.push(member.node_id.as_str());
            needs_pattern |= member.ephemeral;
        }
    }
    let nodes =
        if announcers.is_empty() || needs_pattern { "NODES".to_owned() } else { announcers.join(",") };
    finding(
        format!("line {line} names {service}, but no entry of `providers` covers it"),
        "root on any host can register that name, and take a share of its calls",
        &format!("p2pctl policy allow {} --providers {}", quoted(service.as_str()), quoted(&nodes)),
    )
}

fn finding(what: String, impact: &'static str, command: &str) -> Finding {
    Finding {
        check: "policy".into(),
        subject: "the policy".to_owned(),
        what,
        why: impact.into(),
        fix: format!("`{command}`"),
        ..Finding::default()
    }
}
