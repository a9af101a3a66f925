//! `p2pctl policy disallow`
//!
//! Removing a caller from a rule need not lock it out: another entry, the default or audit mode may still admit it. So after the
//! edit, the command looks for such an `Admission` in each *part* of the named methods, that is, in each set of methods that one
//! rule decides.

use super::{
    edit::{EditOptions, refused_edit},
    methods, typos,
    who::{caller_name, check_declared},
};
use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, quoted},
    session::Session,
};
use clap::Args;
use p2p_policy::{Allow, DefaultAccess, as_caller};
use p2p_types::{NodeId, scope::MethodGlob};
use p2pctl_edit::policy::{Admission, Draft, Methods, comma_separated, shell_argument, workload_entry};
use std::sync::OnceLock;

/// Removes a caller's access to a service
///
/// Use it to undo `policy allow`, or to narrow a rule. The command removes the caller from the service's
/// rules and prints the diff. The nodes close the caller's open connections.
///
/// If another rule or the default still allows the caller, p2pctl prints the reason and exits with code 6.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy disallow db.orders --workload shop
  p2pctl policy disallow db.orders --caller node --caller token --dry-run")]
pub(crate) struct DisallowArgs {
    /// Name of the service, SERVICE/METHOD, or a pattern. Use '*' for all services
    #[arg(value_parser = methods::parse)]
    service: MethodGlob,
    /// Workload to remove
    #[arg(long, value_name = "NAME", required_unless_present = "callers")]
    workload: Option<NodeId>,
    /// Another caller to remove from the rule's `allow` list, such as node, admin, token or a token's
    /// subject; may be repeated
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
    // The rules before the edit show whether a name was mistyped. The edit may run several times; its first run sets them.
    let rules_before = OnceLock::new();
    let edit = async |draft: &mut Draft| {
        rules_before.get_or_init(|| draft.policy().access.clone());
        remove_callers(draft, &named, &callers)
    };
    let (draft, exit) = args.edit.run(session, output, edit).await?;
    if draft.is_changed() {
        args.edit.print_next_step(output);
    }
    let rules_before = rules_before.into_inner().unwrap_or_default();
    let notice =
        typos::no_effect_notice(&rules_before, draft.is_changed(), &args.service, &callers, session).await;
    if let Some(notice) = notice {
        output.note(&notice);
    }
    Ok(if still_admitted_warnings(&draft, &named, &callers).is_empty() { exit } else { Exit::Degraded })
}

/// Removes `callers` from the rules of the `named` methods, and warns of whatever still admits them.
fn remove_callers(draft: &mut Draft, named: &Methods, callers: &[Allow]) -> Result<(), Failure> {
    for workload in callers.iter().filter_map(Allow::workload) {
        check_declared(draft.policy(), workload)?;
    }
    draft.disallow(&named.glob, callers).map_err(refused_edit)?;
    draft.expect_denials().map_err(refused_edit)?;
    if !draft.is_changed() {
        check_no_workload_is_meant(draft, callers)?;
        draft.notes.push(format!(
            "No rule lists {} for {}; `p2pctl policy who` shows the grants.",
            comma_separated(callers),
            named.glob
        ));
    }
    draft.warnings.extend(draft.wide_rule_warnings(&named.glob));
    draft.warnings.extend(still_admitted_warnings(draft, named, callers));
    // Removing `token` does not affect the tokens that a rule lists by their subject.
    if callers.contains(&Allow::Token) {
        draft.warnings.extend(still_admitted_warnings(draft, named, &listed_subjects(draft, named)));
    }
    Ok(())
}

/// Refuses a token subject among `callers` that is also the name of a workload, which the user has probably meant.
fn check_no_workload_is_meant(draft: &Draft, callers: &[Allow]) -> Result<(), Failure> {
    for caller in callers {
        if let Allow::Subject(subject) = caller
            && draft.policy().workloads.contains_key(subject.as_str())
        {
            let failure = Failure::usage(format!("no rule lists the token subject {caller}"));
            return Err(failure.hint(&format!("For the workload, use --workload {caller}")));
        }
    }
    Ok(())
}

/// The tokens that rules admit by their subject, to some of the `named` methods.
fn listed_subjects(draft: &Draft, named: &Methods) -> Vec<Allow> {
    let mut subjects = Vec::new();
    for Admission { caller, rule, .. } in draft.parts_of(named).iter().flat_map(|part| draft.admissions(part))
    {
        // A workload is an `Allow::Subject`, too, of the form `workload:NAME`.
        let is_token_subject = matches!(caller, Allow::Subject(_)) && caller.workload().is_none();
        let is_listed = rule.is_some_and(|rule| rule.allow.contains(&caller));
        if is_token_subject && is_listed && !subjects.contains(&caller) {
            subjects.push(caller);
        }
    }
    subjects
}

/// Why each of `callers` may still call some of the `named` methods.
fn still_admitted_warnings(draft: &Draft, named: &Methods, callers: &[Allow]) -> Vec<String> {
    let parts = draft.parts_of(named);
    let mut warnings = Vec::new();
    for caller in callers {
        // `others:default` names no caller: it applies the default to the callers that the rule does not list.
        if *caller == Allow::others_by_default() {
            continue;
        }
        for part in &parts {
            if let Some(admission) = draft.admission(part, caller) {
                let reason = cause(&admission, &part.glob, draft.policy().default);
                warnings.push(format!(
                    "{} may still call {}, {reason}",
                    caller_name(&admission),
                    shell_argument(&part.glob)
                ));
            }
        }
    }
    warnings
}

/// The end of a warning: what grants `admission` to `methods`, and the command that closes it, if there is one.
fn cause(admission: &Admission<'_>, methods: &MethodGlob, default: DefaultAccess) -> String {
    let Some(rule) = admission.rule else {
        if admission.is_audited {
            return "since the policy has `mode: audit`".to_owned();
        }
        if default != DefaultAccess::Allow {
            return "since a policy without a default allows admins, coordinators and tokens; to close that: p2pctl policy \
                    default deny"
                .to_owned();
        }
        // An unset default is enough to close out a workload. It still admits admins, coordinators and tokens.
        let stricter_default = if admission.caller.workload().is_some() { "unset" } else { "deny" };
        return format!(
            "since the default is allow (though not at a TCP or HTTP listener); to close that: p2pctl policy default {stricter_default}"
        );
    };
    // `as_caller` builds a certificate for an admin or a node, which needs a cluster id. Any id will do.
    let cluster = "cluster".parse().expect("a valid id");
    let includes_caller =
        |entry: &Allow| as_caller(&admission.caller, &cluster, |caller| caller.is_among(entry));
    let matching_entries = rule.allow.iter().filter(|entry| includes_caller(entry));
    let flags: String =
        matching_entries.clone().map(|entry| format!(" --caller {}", quoted(&entry.to_string()))).collect();
    format!(
        "since the rule in line {} lists {}; to close that: p2pctl policy disallow {}{flags}",
        rule.line,
        comma_separated(matching_entries),
        shell_argument(methods)
    )
}
