//! `p2pctl policy disallow`

use super::{
    edit::{EditOptions, refused},
    methods, slips,
    who::check_declared,
};
use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, quoted},
    session::Session,
};
use clap::Args;
use p2p_core::{
    NodeId,
    policy::{Allow, as_caller},
    scope::MethodGlob,
};
use p2pctl_edit::policy::{Admission, Draft, Methods, argument, listed, workload_entry};
use std::sync::OnceLock;

/// Takes a caller's access to a service away
///
/// Use it to undo `policy allow`, or to narrow a rule. It removes the caller from the rules for the service, prints the diff,
/// and ends the caller's open connections. If something else still admits the caller, it says what, and exits with 6.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy disallow db.orders --workload shop
  p2pctl policy disallow db.orders --caller node --caller token --dry-run")]
pub(crate) struct DisallowArgs {
    /// The service, SERVICE/METHOD, or a pattern; '*' for all services
    #[arg(value_parser = methods::parse)]
    service: MethodGlob,
    /// The workload to remove
    #[arg(long, value_name = "NAME", required_unless_present = "callers")]
    workload: Option<NodeId>,
    /// Another entry of `allow` to remove, such as node, admin, token or a subject; may be repeated
    #[arg(long = "caller", value_name = "CALLER")]
    callers: Vec<Allow>,
    #[command(flatten)]
    pub(super) edit: EditOptions,
}

/// Runs the verb.
pub(super) async fn run(args: &DisallowArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let callers: Vec<_> =
        args.workload.iter().map(workload_entry).chain(args.callers.iter().cloned()).collect();
    let named = Methods { glob: args.service.clone(), protocol: None };
    let before = OnceLock::new();
    let edit = async |draft: &mut Draft, _: &[String]| {
        before.get_or_init(|| draft.policy().access.clone());
        callers
            .iter()
            .filter_map(Allow::workload)
            .try_for_each(|name| check_declared(draft.policy(), name))?;
        draft.disallow(&args.service, &callers).map_err(refused)?;
        if !draft.is_changed() {
            if let Some(name) = callers.iter().find(|it| matches!(it, Allow::Subject(name) if draft.policy().workloads.contains_key(name.as_str()))) {
                return Err(Failure::usage(format!("no rule lists the token subject {name}")).hint(&format!("For the workload, use --workload {name}")));
            }
            let unlisted = format!(
                "no rule lists {} for {}; `p2pctl policy who` shows the grants",
                listed(&callers),
                args.service
            );
            draft.warnings.push(unlisted);
        }
        draft.warnings.extend(draft.wide_rules(&args.service));
        draft.warnings.extend(still_admitted(draft, &named, &callers));
        if callers.contains(&Allow::Token) {
            draft.warnings.extend(still_admitted(draft, &named, &listed_subjects(draft, &named)));
        }
        Ok(())
    };
    let (draft, exit) = args.edit.run(session, output, edit).await?;
    if draft.is_changed() {
        args.edit.note_next_step(output);
    }
    let before = before.into_inner().unwrap_or_default();
    if let Some(note) = slips::note(&before, draft.is_changed(), &args.service, &callers, session).await {
        output.note(&note);
    }
    Ok(if still_admitted(&draft, &named, &callers).is_empty() { exit } else { Exit::Degraded })
}

/// The tokens that rules admit by their subject, to some of the `named` methods.
fn listed_subjects(draft: &Draft, named: &Methods) -> Vec<Allow> {
    let mut subjects = Vec::new();
    for Admission { caller, rule, .. } in draft.parts_of(named).iter().flat_map(|part| draft.admissions(part))
    {
        if matches!(caller, Allow::Subject(_))
            && caller.workload().is_none()
            && rule.is_some_and(|it| it.allow.contains(&caller))
            && !subjects.contains(&caller)
        {
            subjects.push(caller);
        }
    }
    subjects
}

/// Why each of `callers` may still call some of the `named` methods.
fn still_admitted(draft: &Draft, named: &Methods, callers: &[Allow]) -> Vec<String> {
    let parts = draft.parts_of(named);
    let mut warnings = Vec::new();
    for caller in callers.iter().filter(|caller| **caller != Allow::others_by_default()) {
        warnings.extend(parts.iter().filter_map(|part| {
            let admission = draft.admission(part, caller)?;
            Some(format!(
                "{caller} may still call {}, {}",
                argument(&part.glob),
                cause(&admission, &part.glob)
            ))
        }));
    }
    warnings
}

fn cause(admission: &Admission<'_>, methods: &MethodGlob) -> String {
    let Some(rule) = admission.rule else {
        return if admission.is_audited {
            "since the policy has `mode: audit`".to_owned()
        } else {
            "since the default is allow (though not at a TCP or HTTP listener); to close that: p2pctl policy default deny".to_owned()
        };
    };
    let cluster = "cluster".parse().expect("a valid id");
    let wider =
        rule.allow.iter().filter(|who| as_caller(&admission.caller, &cluster, |caller| caller.is(who)));
    let flags: String = wider.clone().map(|who| format!(" --caller {}", quoted(&who.to_string()))).collect();
    format!(
        "since the rule in line {} lists {}; to close that: p2pctl policy disallow {}{flags}",
        rule.line,
        listed(wider),
        argument(methods)
    )
}
