//! `p2pctl listeners remove`

use super::{KEY, Selector, is_grpc_service, policy_listeners, report, target};
use crate::{
    commands::{config::list_edit::ListOptions, policy, services},
    error::{Exit, Failure, Outcome},
    output::Output,
    session::Session,
};
use clap::Args;
use p2p_config::Listener;
use p2p_types::{ServiceName, namespace::Namespace};
use std::net::SocketAddr;

const POLICY_ADVICE: &str =
    "To close a listener of the policy on all its nodes, repeat this command with --policy, as an admin";

/// Closes the listeners of a service, or the listener at a name or address
///
/// Use it to undo `listeners add`. p2pctl edits the node's configuration file and reloads the node. The node
/// closes the open connections of the removed listeners. You can safely run the command again.
///
/// All gRPC services share a gRPC listener, so select a gRPC listener with --listen.
///
/// With --policy, p2pctl removes the listener from the cluster's policy instead. That closes the listener on
/// all of its nodes, and changes no access rule.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl listeners remove db.orders
  p2pctl listeners remove db.orders --policy --dry-run
  p2pctl listeners remove db.orders --file .p2p-dev/coordinator-1/config.yaml")]
pub(crate) struct RemoveArgs {
    /// Name of the service
    #[arg(value_parser = services::parse_name, required_unless_present = "listen")]
    name: Option<ServiceName>,
    /// Remove only the listener at this NAME, NAME:PORT, PORT or IP:PORT
    #[arg(long, value_name = "ADDRESS", value_parser = Selector::parse)]
    listen: Option<Selector>,
    /// Namespace of the service
    #[arg(long, value_name = "NAME", requires = "name")]
    namespace: Option<Namespace>,
    /// Remove the listener from the cluster's policy, instead of the node's configuration file
    #[arg(long, conflicts_with = "no_reload")]
    pub(super) policy: bool,
    #[command(flatten)]
    pub(super) edit: ListOptions,
}

impl RemoveArgs {
    /// Whether `listener` leads to the named service, or the command names no service.
    fn matches_service(&self, listener: &Listener) -> bool {
        self.name.is_none() || target(self.namespace.as_ref(), self.name.as_ref()) == listener.target()
    }

    /// Whether `listener` leads to all services of the namespace.
    fn is_shared_listener(&self, listener: &Listener) -> bool {
        listener.service.is_none() && listener.namespace == self.namespace
    }

    /// Whether the command is to remove `listener`.
    fn selects(&self, listener: &Listener) -> bool {
        match &self.listen {
            Some(selector) => {
                selector.matches(listener.name.as_ref(), listener.listen)
                    && (self.matches_service(listener) || self.is_shared_listener(listener))
            }
            None => self.matches_service(listener),
        }
    }
}

/// Runs the verb.
pub(super) async fn run(args: &RemoveArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let name = args.name.as_ref().map(|name| target(args.namespace.as_ref(), Some(name)));
    if args.policy {
        return policy::unlisten::run(
            name.as_deref(),
            args.listen.as_ref(),
            args.edit.dry_run,
            session,
            output,
        )
        .await;
    }
    let mut edit = args.edit.open(KEY, session).await?;
    let listeners = edit.config.listeners.clone();
    let mut removed = Vec::new();
    // The address of a listener for all services, which --listen would have to name.
    let mut shared = None;
    // The loop goes backwards, so that a removal leaves the remaining indices valid.
    for (index, listener) in listeners.iter().enumerate().rev() {
        if args.selects(listener) {
            // Drop-in files are not edited, and would keep the listener open. So `item_mut`, called for its check alone, fails if
            // the listener comes from a drop-in, and `check_unshared` fails if a drop-in has it, too.
            edit.item_mut(index)?;
            edit.check_unshared(listener.listen)?;
            edit.items.remove(index);
            removed.push(listener.listen);
        } else if args.is_shared_listener(listener) && args.listen.is_none() {
            shared = Some(listener.listen);
        } else if args.matches_service(listener)
            && let Some(Selector::Address(listen)) = args.listen
            && listener.covers(listen)
        {
            let wider = listener.listen;
            return Err(Failure::other(format!("{listen} is only a part of the listener at {wider}"))
                .hint(&format!("To close all of it, pass --listen {wider}")));
        }
    }
    // A listener for all services stays open, so the removal must not report a gRPC service as closed.
    if !args.edit.no_reload
        && let Some(name) = &name
        && let Some(shared) = shared
    {
        refuse_grpc_service(name, shared, session).await?;
    }
    // The file has no such listener, but the policy may, and editing the file cannot close a listener of the policy.
    if removed.is_empty()
        && let Some(listener) =
            policy_listeners(&args.edit, session).await.iter().find(|listener| args.selects(listener))
    {
        let refusal = format!("the listener {} comes from the cluster's policy", listener.label());
        return Err(Failure::other(refusal).hint(POLICY_ADVICE));
    }
    let change = edit.commit(session, output).await?;
    // The policy's listeners are requested after the edit, because one may have opened on the port that the edit has freed.
    let mut remaining =
        if removed.is_empty() { Vec::new() } else { policy_listeners(&args.edit, session).await };
    remaining.retain(|listener| args.selects(listener));
    if !remaining.is_empty() {
        report(&change, &state_with_policy(&removed, &remaining), &args.edit, output)?;
        output.note(POLICY_ADVICE);
        return Ok(Exit::Success);
    }
    let for_service = name.map(|name| format!(" for {name}")).unwrap_or_default();
    let at_address = args.listen.as_ref().map(|listen| format!(" at {listen}")).unwrap_or_default();
    report(&change, &format!("there is no listener{for_service}{at_address}"), &args.edit, output)?;
    Ok(Exit::Success)
}

/// Describes what has become of each of the `removed` listeners, and which other listeners are `remaining` in the policy.
fn state_with_policy(removed: &[SocketAddr], remaining: &[Listener]) -> String {
    let mut parts = Vec::new();
    for listen in removed {
        if remaining.iter().any(|listener| listener.listen == *listen) {
            parts.push(format!("{listen} now comes from the cluster's policy"));
        } else {
            parts.push(format!("{listen} is closed, with its connections"));
        }
    }
    for listener in remaining.iter().filter(|listener| !removed.contains(&listener.listen)) {
        parts.push(format!("the policy has the listener {}", listener.label()));
    }
    parts.join("; ")
}

/// Fails if `name` is a gRPC service, which has no listener of its own, and would stay reachable through the `shared` listener.
async fn refuse_grpc_service(name: &str, shared: SocketAddr, session: &Session<'_>) -> Result<(), Failure> {
    if is_grpc_service(name, session).await? {
        return Err(Failure::usage(format!("{name} shares its listener with all gRPC and HTTP services"))
            .hint(&format!("To close it for all of them, add --listen {shared}")));
    }
    Ok(())
}
