//! `p2pctl policy allow`
//!
//! A *workload* is a caller that the policy names by its nodes, and by its Unix user or bridge. A `Draft` is the policy while it
//! is edited, with the warnings so far. Different rules may decide different methods of one service; a *part* is the methods that
//! one rule decides.

use super::{
    check, connect,
    edit::{EditOptions, refused_edit},
    listen, methods, providers,
};
use crate::{
    command_line::CommandLine,
    consent::SideEffects,
    error::{Failure, Outcome},
    help::ADVANCED,
    output::{Output, quoted},
    session::Session,
};
use clap::Args;
use p2p_policy::{Allow, DefaultAccess, InterfaceGlob, NameGlob, Policy, PolicyListener, Workload};
use p2p_types::{NodeId, Protocol, scope::MethodGlob};
use p2pctl_edit::policy::{Declaration, Draft, Methods, comma_separated, shell_argument, workload_entry};
use std::{cell::RefCell, collections::BTreeSet};

/// The maximum number of other callers that the summary names.
const NAMED_MAX: usize = 8;

/// Allows a workload or another caller to call a service
///
/// Use it after `services register`. The command declares the workload in the policy, and adds the workload
/// to the service's access rule. The output shows the diff, and the other callers that are allowed.
///
/// The first rule for a service also says which nodes may provide the service, so that no other host can
/// take its calls. By default, that is the member that announces the service now. If several members do, you
/// must choose with --providers. To add a node later, run the command with only --providers.
///
/// The command stops if it would grant more than its arguments name. For example, new nodes, a new user or a
/// new bridge would get all other grants of the workload, too. Use a new workload for them, or add --yes.
///
/// With --by-name, clients on every node of the workload can connect to the service by its name, on any port.
/// So can the containers on the workload's --interface. With --listen, clients on the host connect to a port
/// of localhost instead. Both include nodes that join later. If a node cannot open the port or resolve the
/// name, the change still applies. The output names that node, and the exit code is 6.
///
/// Comments and other rules are preserved. Running the command a second time changes nothing.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy allow db.orders --workload app --user app --nodes 'web-*' \\
      --by-name
  # Allow the calls, without adding a name or a port
  p2pctl policy allow db.orders --workload shop --user shop --nodes 'web-*'
  # Let these nodes provide the service, too
  p2pctl policy allow db.orders --providers 'db-*' --dry-run
  # Let its clients and containers connect to db.orders.p2p.internal
  p2pctl policy allow db.orders --workload shop --interface br-shop \\
      --by-name --protocol tcp --dry-run
  # Print the DNS record for a name of your own
  p2pctl policy allow db.orders --workload shop --by-name \\
      --host db.internal --protocol tcp --dry-run
  p2pctl policy allow shop-api/GET --workload cron --nodes web-1 \\
      --providers 'api-*' --dry-run
  p2pctl policy allow db.orders --caller admin --dry-run")]
pub(crate) struct AllowArgs {
    /// Name of the service, or a pattern such as 'shop.*'. Use SERVICE/METHOD for one gRPC method or HTTP
    /// method
    #[arg(value_parser = methods::parse)]
    service: MethodGlob,
    /// Name of the workload in the policy
    #[arg(long, value_name = "NAME", required_unless_present_any = ["callers", "providers"])]
    workload: Option<NodeId>,
    /// Another caller to add to the rule's `allow` list, such as node, admin, token or a token's subject; may
    /// be repeated
    #[arg(long = "caller", value_name = "CALLER")]
    #[arg(help_heading = ADVANCED)]
    callers: Vec<Allow>,
    /// Unix user name or uid of the workload. Omit this option if the workload has only containers, or for a
    /// listener that has a `workload`
    #[arg(long, requires = "workload")]
    user: Option<String>,
    /// Network bridge of the workload's containers, such as br-shop. The name may end in *
    #[arg(long, value_name = "BRIDGE", requires = "workload")]
    interface: Option<InterfaceGlob>,
    /// Nodes on which the workload runs, where * matches any text. Required for a new workload
    #[arg(long, value_delimiter = ',', num_args = 1.., requires = "workload")]
    nodes: Vec<NameGlob>,
    #[command(flatten)]
    listener: listen::ListenOptions,
    /// Replace the workload's previous settings with --user, --interface and --nodes. The change affects
    /// every service that the workload calls
    #[arg(long, requires = "workload")]
    #[arg(help_heading = ADVANCED)]
    replace: bool,
    /// Nodes that may provide the service, in addition to those that the policy lists; * matches any text.
    /// The first rule for a service requires this with --file, and unless exactly one member announces the
    /// service and is not ephemeral
    #[arg(long, value_name = "NODES", value_delimiter = ',', num_args = 1..)]
    providers: Vec<NameGlob>,
    /// Protocol of the service: grpc, http or tcp. By default, the registered protocol
    #[arg(long)]
    #[arg(help_heading = ADVANCED)]
    protocol: Option<Protocol>,
    /// Go ahead even if the change grants or removes more access than the arguments name
    #[arg(long, short)]
    #[arg(help_heading = ADVANCED)]
    yes: bool,
    #[command(flatten)]
    pub(super) edit: EditOptions,
}

/// Runs the verb.
pub(super) async fn run(args: &AllowArgs, session: &Session<'_>, output: &Output) -> Outcome {
    args.listener.check()?;
    let named = Methods { glob: args.service.clone(), protocol: args.protocol };
    // The listener that the edit has added. The edit runs again after a conflict, and its last run decides.
    let listener = RefCell::new(None);
    let edit = async |draft: &mut Draft| {
        let before = draft.policy().clone();
        let earlier_nodes = args.nodes_in(draft);
        let mut side_effects = SideEffects::default();
        declare_workload(args, draft, &mut side_effects)?;
        let is_redeclared = draft.is_changed();
        grant(args, &named, draft, session).await?;
        if !args.providers.is_empty() {
            draft.provide(&providers::name_of(&args.service), &args.providers).map_err(refused_edit)?;
        }
        let is_file = args.edit.file.is_some();
        if let Some(workload) = &args.workload {
            if args.listener.are_given() {
                let added = listen::add(draft, workload, &args.listener, &named, is_file, session).await?;
                listener.replace(Some(added));
            }
            draft.warn_of_missing_listeners(workload, &earlier_nodes);
            if is_redeclared {
                check_user_is_unique(draft, workload, session, output).await?;
            }
        }
        require_consent(args, draft, &before, side_effects, session).await?;
        providers::add_announcers(draft, is_file, session, output).await
    };
    let (draft, exit) = args.edit.run(session, output, edit).await?;

    if let Some(summary) = providers::restriction_note(&draft, &args.service) {
        output.note(&summary);
    }
    if !args.entries().is_empty() {
        output.note(&other_callers_note(&draft, &named, &args.entries()));
    }
    let added = listener.take();
    print_how_to_connect(args, &draft, added.as_ref(), session, output).await;
    if args.edit.dry_run && !args.yes && !draft.side_effects.is_empty() {
        output.note("Nothing was changed. Without --dry-run, this command stops and shows the alternatives.");
    } else {
        args.edit.print_next_step(output);
    }
    Ok(exit)
}

/// Stops if the edit has side effects, unless the user consents. A dry run only shows them. `before` is the policy before the
/// edit, and `side_effects` has the alternatives so far.
async fn require_consent(
    args: &AllowArgs,
    draft: &mut Draft,
    before: &Policy,
    mut side_effects: SideEffects,
    session: &Session<'_>,
) -> Result<(), Failure> {
    if !args.providers.is_empty() && args.edit.file.is_none() {
        let service = providers::name_of(&args.service);
        let nodes = providers::cut_off(&service, before, draft.policy(), session).await;
        if !nodes.is_empty() {
            draft.side_effects.push(format!("stop the calls of {service} at {}", comma_separated(&nodes)));
            side_effects.offer("keep the current providers", providers::command_with(&nodes));
        }
    }
    let verb = if args.edit.dry_run { "would" } else { "will" };
    for effect in &draft.side_effects {
        side_effects.add(effect);
        draft.warnings.push(format!("this {verb} also {effect}"));
    }
    side_effects.require_consent(args.yes || args.edit.dry_run)
}

/// Prints where the workload's clients reach the service, or how to open a listener. `added` is the listener of this command.
async fn print_how_to_connect(
    args: &AllowArgs,
    draft: &Draft,
    added: Option<&PolicyListener>,
    session: &Session<'_>,
    output: &Output,
) {
    let policy = draft.policy();
    let Some(name) = &args.workload else { return };
    let Some(workload) = policy.workloads.get(name.as_str()) else { return };
    let is_applied = args.edit.file.is_none() && !args.edit.dry_run;
    let Some(listener) = added.or_else(|| connect::existing_listener(policy, workload, &args.service)) else {
        if is_applied {
            output.note(
                "If the workload's nodes have no listener for it yet, repeat this command with --by-name.",
            );
        }
        return;
    };
    let mut by_support = connect::NodesBySupport::new();
    if is_applied {
        if listener.name.is_some() {
            by_support = connect::name_support(draft, workload, session, output).await;
        }
        output.note(&connect::address_note(workload, listener, &by_support));
    }
    for note in connect::resolution_notes(workload, listener, args.listener.hosts(), &by_support) {
        output.note(&note);
    }
}

impl AllowArgs {
    /// The nodes that the workload has in `draft`.
    fn nodes_in(&self, draft: &Draft) -> Vec<NameGlob> {
        let workload = self.workload.as_ref().and_then(|name| draft.policy().workloads.get(name.as_str()));
        workload.map(|workload| workload.nodes.clone()).unwrap_or_default()
    }

    /// The settings of the workload, if the command names one.
    fn declaration(&self) -> Option<Declaration> {
        let name = self.workload.clone()?;
        Some(Declaration { name, user: self.user.clone(), nodes: self.nodes.clone(), replace: self.replace })
    }

    /// The entries to add to the rule.
    fn entries(&self) -> Vec<Allow> {
        self.workload.iter().map(workload_entry).chain(self.callers.iter().cloned()).collect()
    }
}

/// The user's command without the settings of the workload.
fn command_without_declaration() -> CommandLine {
    // `--nodes` takes all words up to the next flag.
    let mut words = Vec::new();
    let mut is_in_nodes = false;
    for word in std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()) {
        if word.starts_with('-') {
            is_in_nodes = word == "--nodes";
        }
        if !is_in_nodes {
            words.push(word);
        }
    }
    let mut command = CommandLine::new(words);
    for flag in ["--nodes", "--user", "--interface"] {
        command.remove(flag);
    }
    command
}

/// The user's command for another `workload`.
fn command_for(workload: &Workload) -> CommandLine {
    let mut command = command_without_declaration();
    command.set("--workload", workload.name.as_str());
    if !workload.user.is_empty() {
        command.add("--user", &workload.user);
    }
    if let Some(interface) = &workload.interface {
        command.add("--interface", &interface.to_string());
    }
    command.add("--nodes", &providers::node_list(&workload.nodes));
    command
}

/// Declares or updates the workload, if the command names one. If that has side effects, offers the commands that have none.
fn declare_workload(
    args: &AllowArgs,
    draft: &mut Draft,
    side_effects: &mut SideEffects,
) -> Result<(), Failure> {
    let Some(declaration) = args.declaration() else { return Ok(()) };
    let separate_workload = draft.separate_workload(&declaration, args.interface.as_ref());
    draft.declare(&declaration, args.interface.as_ref(), &args.service).map_err(refused_edit)?;
    if draft.side_effects.is_empty() {
        return Ok(());
    }
    if let Some(workload) = separate_workload {
        side_effects
            .offer("give the new callers a workload of their own", command_for(&workload).to_string());
    }
    let purpose = format!("allow workload {} as it is, on all its nodes", declaration.name);
    side_effects.offer(purpose, command_without_declaration().to_string());
    Ok(())
}

/// Adds the callers to the rules of the `named` methods.
async fn grant(
    args: &AllowArgs,
    named: &Methods,
    draft: &mut Draft,
    session: &Session<'_>,
) -> Result<(), Failure> {
    for caller in &args.callers {
        check_caller(draft, caller)?;
    }
    let mut granted = named.clone();
    // The protocol is requested from the cluster only where it matters: a rule can name a TCP service as `NAME/*` or by its
    // method.
    let has_tcp_rule =
        draft.parts_of(named).iter().any(|part| part.glob.to_string().ends_with(Protocol::TCP_METHOD));
    if args.protocol.is_none() && has_tcp_rule {
        granted.protocol = methods::registered_protocol(&args.service, session).await;
    }
    for entry in args.entries() {
        draft.allow(&granted, &entry).map_err(refused_edit)?;
    }
    draft.warnings.extend(lower_case_verb_warning(named));
    draft.warnings.extend(args.callers.iter().filter_map(prefixed_subject_warning));
    Ok(())
}

/// A warning if a subject is written as `token:SUBJECT`.
fn prefixed_subject_warning(caller: &Allow) -> Option<String> {
    let subject = quoted(caller.to_string().strip_prefix("token:")?);
    Some(format!("no token can be issued for {caller}; for the subject, write --caller {subject}"))
}

/// Refuses a workload that is not declared, and a token subject that is also the name of a workload, which is probably meant.
fn check_caller(draft: &Draft, caller: &Allow) -> Result<(), Failure> {
    let name = caller.to_string();
    if matches!(caller, Allow::Subject(_)) && draft.policy().workloads.contains_key(name.as_str()) {
        let failure = Failure::usage(format!(
            "{name} is a workload, but --caller {name} means the tokens of that subject"
        ));
        return Err(failure.hint(&format!("For the workload, use --workload {name}")));
    }
    if let Some(workload) = caller.workload() {
        super::who::check_declared(draft.policy(), workload)?;
    }
    Ok(())
}

/// A warning if the method is an HTTP verb in lower case.
fn lower_case_verb_warning(named: &Methods) -> Option<String> {
    if named.protocol == Some(Protocol::Grpc) {
        return None;
    }
    let text = named.glob.to_string();
    let (service, method) = text.split_once('/')?;
    let verb = Protocol::Http.fixed_methods()?.iter().find(|verb| verb.to_ascii_lowercase() == method)?;
    Some(format!("{text} matches no HTTP request; did you mean {service}/{verb}?"))
}

/// Refuses the workload `name` if a coordinator finds that another workload has the same Unix user. Warns if no coordinator
/// responds. A user is only one workload, so a second workload, by uid instead of name, would take the rights of the first or get
/// no rights.
async fn check_user_is_unique(
    draft: &mut Draft,
    name: &NodeId,
    session: &Session<'_>,
    output: &Output,
) -> Result<(), Failure> {
    let candidates = comma_separated(draft.possible_namesakes(name));
    if candidates.is_empty() {
        return Ok(());
    }
    let Some(checked) =
        check::check_at_cluster(&draft.finish().map_err(refused_edit)?, session, output).await
    else {
        draft.warnings.push(format!(
            "check that workload {name} has another Unix user than {candidates}; a user is only one workload"
        ));
        return Ok(());
    };
    for (first, second) in &checked.same_user {
        let other = if first == name.as_str() {
            second
        } else if second == name.as_str() {
            first
        } else {
            continue;
        };
        return Err(Failure::usage(format!(
            "that user is already a workload; use --workload {other} without --user, --interface or --nodes"
        )));
    }
    Ok(())
}

/// One line on who else is admitted, and how to close that.
fn other_callers_note(draft: &Draft, named: &Methods, callers: &[Allow]) -> String {
    let service = shell_argument(&named.glob);
    let admitted = draft.admissions_to_any_part(named).into_iter();
    let others = admitted.filter(|admission| !callers.contains(&admission.caller));
    let (by_rule, unlisted): (Vec<_>, Vec<_>) = others.partition(|admission| admission.rule.is_some());
    let names: BTreeSet<_> = by_rule.iter().map(|admission| admission.caller.to_string()).collect();
    let mut groups = Vec::new();
    // 1. The callers that a rule lists.
    if !names.is_empty() {
        let mut first_names: Vec<String> = names.iter().take(NAMED_MAX).cloned().collect();
        if names.len() > NAMED_MAX {
            first_names.push(format!("{} more", names.len() - NAMED_MAX));
        }
        let names = comma_separated(first_names);
        groups.push(format!("{names} (to remove one: p2pctl policy disallow {service} --caller CALLER)"));
    }
    // 2. The callers that audit mode or the default admits.
    if unlisted.iter().any(|admission| admission.is_audited) {
        groups.push("every node, admin and token, until the policy has `mode: enforce`".to_owned());
    } else if !unlisted.is_empty() && draft.policy().default == DefaultAccess::Allow {
        groups.push(
            "every node, admin, token and workload, by default, except at TCP and HTTP listeners (to close that for workers \
             and workloads: p2pctl policy default unset)"
                .to_owned(),
        );
    } else if !unlisted.is_empty() {
        groups.push("admins, coordinators, and access tokens within their scope, by default".to_owned());
    }
    if !groups.is_empty() {
        return format!("Also allowed to call all or part of {service}: {}.", groups.join("; and "));
    }
    // 3. Nobody else is admitted.
    let policy = draft.policy();
    let lists_default =
        policy.access.entries().iter().any(|rule| rule.allow.contains(&Allow::others_by_default()));
    if policy.default == DefaultAccess::Deny && lists_default {
        return format!(
            "Nobody else may call {service} (`others:default` follows the default, which is deny)."
        );
    }
    format!("Nobody else may call {service}.")
}
