//! `p2pctl policy who`
//!
//! Different rules may decide different methods of one service, so the methods are split into *parts*, and each part gets its own
//! rows. An `Admission` says that a caller may call a part, by which rule or default, and through which nodes.

use super::{
    edit::{draft_of, refused_edit, warn},
    history, methods,
};
use crate::{
    commands::config::file::FileOption,
    error::{Exit, Failure, Outcome},
    output::{Output, table::Table},
    session::Session,
};
use clap::Args;
use p2p_policy::{Allow, DefaultAccess, Policy, Workload};
use p2p_proto::v1::{GetPolicyRequest, ServiceInfo};
use p2p_types::{NodeId, Protocol, scope::MethodGlob, suggest::nearest};
use p2pctl_edit::policy::{Admission, Draft, Methods, comma_separated, shell_argument, workload_entry};
use serde::Serialize;
use std::path::{Path, PathBuf};

const ANY_NODE: &str = "any node";

/// Lists who may call a service
///
/// Use it to review access. Each row shows an allowed caller, where the caller may call from, and the rule
/// that allows the call. A row for all methods covers every method that has no separate row.
///
/// With --file or --at, the command combines that policy with the services that the cluster has now. With
/// --file, it also works without a cluster.
///
/// The list leaves out the `access` setting in each node's configuration. To include that setting, use
/// `rpc explain`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy who db.orders
  p2pctl policy who db.orders --at 1
  p2pctl policy who --file config/policy.yaml
  p2pctl policy who --workload shop -o json")]
pub(crate) struct WhoArgs {
    /// Name of the service, SERVICE/METHOD, or a pattern. By default, all services
    #[arg(value_parser = methods::parse)]
    service: Option<MethodGlob>,
    /// Show only what this workload may call
    #[arg(long, value_name = "NAME")]
    workload: Option<NodeId>,
    /// Read this file instead of the cluster's current policy
    #[arg(long)]
    pub(super) file: Option<PathBuf>,
    /// Read an earlier version, as shown by `policy history`
    #[arg(long, value_name = "VERSION", conflicts_with = "file")]
    at: Option<u64>,
}

#[derive(Serialize)]
struct AccessRow {
    methods: String,
    /// The methods among `methods` that a narrower rule closes to this caller.
    except: Vec<String>,
    caller: String,
    from: String,
    /// Whether a listener for the service admits the caller.
    listener: bool,
    rule: String,
}

/// Refuses the name of a workload that `policy` lacks.
pub(super) fn check_declared(policy: &Policy, name: &str) -> Result<(), Failure> {
    if policy.workloads.contains_key(name) {
        return Ok(());
    }
    let similar = nearest(name, policy.workloads.keys().map(|name| &**name));
    let advice = similar
        .map_or("`p2pctl policy get` shows the policy".to_owned(), |name| format!("Did you mean {name}?"));
    Err(Failure::not_found(format!("the policy declares no workload {name}")).hint(&advice))
}

/// Runs the verb.
pub(super) async fn run(args: &WhoArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let (draft, services) = if let Some(path) = &args.file {
        (read_file(path)?, methods::registered(session).await)
    } else {
        let connection = session.connect().await?;
        let info = match args.at {
            Some(version) => history::version(version, session, output).await?,
            None => session.response(connection.policy(GetPolicyRequest::default())).await?,
        };
        (draft_of(&info)?, Some(session.response(connection.list_services()).await?))
    };
    let are_services_known = services.is_some();
    let services = services.unwrap_or_default();
    if let Some(name) = &args.workload {
        check_declared(draft.policy(), name.as_str())?;
    }
    let named = methods::with_protocol(&services, &args.service.clone().unwrap_or_else(methods::all));
    let mut rows = Vec::new();
    for part in parts(&draft, &named, &services) {
        rows.extend(rows_of(&draft, &part, args.workload.as_ref()));
    }

    output.list("PolicyAccessList", &rows, |_| table(&rows))?;
    if rows.is_empty() {
        output.note(&format!("The policy allows no such caller to call {}.", shell_argument(&named.glob)));
    }
    if matches!(named.protocol, Some(Protocol::Tcp | Protocol::Http))
        && draft.policy().default != DefaultAccess::Deny
    {
        output.note("The default allows nobody at a listener of this service; a rule must name the caller.");
    }
    if !are_services_known {
        output.note(
            "No cluster has listed its services, so their protocols are unknown. The callers that a listener \
             allows can differ from these rows.",
        );
    } else if named.protocol.is_none()
        && let Some(service) = methods::service(&named.glob)
    {
        output.note(&format!("warning: no node provides {service} now"));
    }
    warn(&draft.wide_rule_warnings(&named.glob), output);
    Ok(Exit::Success)
}

/// The policy in the file at `path`.
fn read_file(path: &Path) -> Result<Draft, Failure> {
    // `FileOption` would advise creating a node's configuration.
    if matches!(path.try_exists(), Ok(false)) {
        return Err(Failure::not_found(format!("{} does not exist", path.display())));
    }
    let file = FileOption { file: path.to_owned() }.read()?;
    Draft::new(&file.text).map_err(|error| refused_edit(error.context(file.name())))
}

/// A row for each caller that is admitted to `part`, or only for the `workload`.
fn rows_of(draft: &Draft, part: &Methods, workload: Option<&NodeId>) -> Vec<AccessRow> {
    let admissions = match workload {
        Some(name) => Vec::from_iter(draft.admission(part, &workload_entry(name))),
        None => draft.admissions(part),
    };
    let narrower = draft.parts_of(part);
    let mut rows = Vec::new();
    for admission in admissions {
        // A narrower part is an exception to this row if it refuses the caller, or admits only coordinators where the row admits
        // all nodes.
        let is_closed = |part: &&Methods| match draft.admission(part, &admission.caller) {
            Some(narrower_admission) => {
                narrower_admission.is_coordinators_only && !admission.is_coordinators_only
            }
            None => true,
        };
        let closed = narrower.iter().filter(is_closed);
        rows.push(AccessRow {
            methods: part.glob.to_string(),
            except: closed.map(|part| part.glob.to_string()).collect(),
            caller: caller_name(&admission),
            from: origin(draft.policy(), &admission),
            listener: admission.at_listener,
            rule: match admission.rule {
                Some(rule) => format!("line {}", rule.line),
                None if admission.is_audited => "mode: audit".to_owned(),
                None if draft.policy().default == DefaultAccess::Allow => "default: allow".to_owned(),
                None => "default: unset".to_owned(),
            },
        });
    }
    rows
}

/// The callers that `admission` is for.
pub(super) fn caller_name(admission: &Admission<'_>) -> String {
    if admission.is_coordinators_only {
        "node (coordinators only)".to_owned()
    } else {
        admission.caller.to_string()
    }
}

fn table(rows: &[AccessRow]) -> Table {
    let mut table = Table::new(&["METHODS", "CALLER", "FROM", "RULE"]);
    for row in rows {
        let mut rule = row.rule.clone();
        if !row.except.is_empty() {
            rule += &format!(", but not {}", comma_separated(&row.except));
        }
        table.row(vec![
            row.methods.as_str().into(),
            row.caller.as_str().into(),
            row.from.as_str().into(),
            rule.into(),
        ]);
    }
    table
}

/// The services and the rules' methods within `named`, each before the patterns that cover it.
fn parts(draft: &Draft, named: &Methods, services: &[ServiceInfo]) -> Vec<Methods> {
    let registered = services
        .iter()
        .filter_map(|service| methods::parse(&service.name).ok())
        .filter(|glob| named.glob.covers(glob));
    let globs = draft.parts_of(named).into_iter().map(|part| part.glob).chain(registered);
    let mut parts: Vec<_> = globs.map(|glob| methods::with_protocol(services, &glob)).collect();
    // `~` sorts after the characters of names, so a pattern follows what it covers.
    parts.sort_by_cached_key(|part| part.glob.to_string().replace('*', "~"));
    parts.dedup();
    parts
}

/// Where an admitted caller may call from.
fn origin(policy: &Policy, admission: &Admission<'_>) -> String {
    if let Some(name) = admission.caller.workload()
        && let Some(workload) = policy.workloads.get(name)
    {
        return origin_of_workload(workload, admission);
    }
    let has_certificate = matches!(admission.caller, Allow::Admin | Allow::Node | Allow::Certificate(_));
    if has_certificate && !admission.through_any_node {
        return origin_of_certificate(admission);
    }
    ANY_NODE.to_owned()
}

/// A workload calls from its nodes: as its user or through its bridge, or without either through listeners that name it.
fn origin_of_workload(workload: &Workload, admission: &Admission<'_>) -> String {
    let nodes = comma_separated(&workload.nodes);
    // A TCP or HTTP listener admits only callers that a rule names, so the default admits a workload only by gRPC.
    let limit = if admission.at_listener { "" } else { ", by gRPC only" };
    let mut origins = Vec::new();
    if !workload.user.is_empty() {
        let ways =
            if admission.at_listener { "listeners, socket" } else { "socket, no TCP or HTTP listener" };
        origins.push(format!("user {} on {nodes}: {ways}", workload.user));
    }
    if let Some(interface) = &workload.interface {
        origins.push(format!("interface {interface} on {nodes}{limit}"));
    }
    if origins.is_empty() {
        return format!("its listeners on {nodes}{limit}");
    }
    origins.join("; ")
}

/// A certificate is accepted at the provider, and through the nodes that are trusted to forward it.
fn origin_of_certificate(admission: &Admission<'_>) -> String {
    let mut nodes = vec!["the provider".to_owned()];
    if !admission.caller.is_admin() {
        nodes.push("its own node".to_owned());
    }
    match admission.via {
        Some(via) => nodes.extend(via.iter().map(ToString::to_string)),
        None => nodes.push("coordinators".to_owned()),
    }
    comma_separated(nodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_calls_from_where_it_is_declared() {
        let draft = Draft::new(
            "workloads:\n  bare: {nodes: [a]}\n  shop: {nodes: [b], user: shop}\n  box: {nodes: [c], interface: br0}\n  \
             both: {nodes: [d], user: www, interface: br1}\n",
        )
        .unwrap();
        for (name, at_listener, expected) in [
            ("bare", true, "its listeners on a"),
            ("bare", false, "its listeners on a, by gRPC only"),
            ("shop", true, "user shop on b: listeners, socket"),
            ("shop", false, "user shop on b: socket, no TCP or HTTP listener"),
            ("box", false, "interface br0 on c, by gRPC only"),
            ("both", true, "user www on d: listeners, socket; interface br1 on d"),
        ] {
            let caller = format!("workload:{name}").parse().unwrap();
            let admission = Admission {
                caller,
                rule: None,
                is_audited: false,
                at_listener,
                is_coordinators_only: false,
                through_any_node: false,
                via: None,
            };
            assert_eq!(origin(draft.policy(), &admission), expected);
        }
    }

    #[test]
    fn a_certificate_is_accepted_only_through_nodes_that_may_forward_it() {
        let rule = |fields: &str| format!("access: [{{methods: [a.B/*], {fields}}}]");
        for (caller, text, expected) in [
            (Allow::Admin, rule("allow: [admin]"), "the provider, coordinators"),
            (Allow::Node, rule("allow: [node], via: [edge]"), "the provider, its own node, edge"),
            (Allow::Node, rule("allow: [node], via: ['*']"), "any node"),
            (Allow::Node, rule("allow: [node, anonymous]"), "any node"),
            (Allow::Admin, rule("allow: [authenticated]"), "any node"),
            (Allow::Token, rule("allow: [token, admin]"), "any node"),
            (Allow::Admin, String::new(), "the provider, coordinators"),
            (Allow::Admin, rule("allow: ['others:default'], via: [edge]"), "the provider, edge"),
            (Allow::Admin, "default: allow".to_owned(), "any node"),
        ] {
            let draft = Draft::new(&text).unwrap();
            let methods = Methods { glob: "a.B/*".parse().unwrap(), protocol: None };
            let admission = draft.admission(&methods, &caller).unwrap();
            assert_eq!(origin(draft.policy(), &admission), expected, "{text}");
        }
    }
}
