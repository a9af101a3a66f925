//! The option `--policy` of `p2pctl listeners remove`.

use super::edit::{EditOptions, refused_edit};
use crate::{
    commands::listeners::Selector,
    error::{Failure, Outcome},
    output::Output,
    session::Session,
};
use p2p_policy::PolicyListener;
use p2pctl_edit::policy::{Draft, comma_separated};
use std::net::Ipv4Addr;

/// Removes the policy's listeners that match the service's full `name` and the `selector`, as far as those are given.
pub(crate) async fn run(
    name: Option<&str>,
    selector: Option<&Selector>,
    dry_run: bool,
    session: &Session<'_>,
    output: &Output,
) -> Outcome {
    let is_selected = |listener: &PolicyListener| {
        let is_named = name.is_none_or(|name| listener.target() == name);
        is_named && selector.is_none_or(|selector| is_at(listener, selector, name.is_some()))
    };
    let edit = async |draft: &mut Draft| {
        if let Some(name) = name {
            refuse_shared(name, draft, session).await?;
        }
        draft.unlisten(is_selected).map_err(refused_edit)
    };
    let options = EditOptions { file: None, dry_run };
    let (_, exit) = options.run(session, output, edit).await?;
    options.print_next_step(output);
    Ok(exit)
}

/// Whether `selector` means `listener`. A bare port is parsed as a port of `localhost`. If the command names a service, that
/// port also matches the listener at the service's host name.
fn is_at(listener: &PolicyListener, selector: &Selector, is_of_one_service: bool) -> bool {
    if let Selector::Address(address) = selector
        && address.ip() == Ipv4Addr::LOCALHOST
        && is_of_one_service
        && listener.name.is_some()
    {
        return listener.listen.port() == address.port();
    }
    selector.matches(listener.name.as_ref(), listener.listen)
}

/// Fails if `name` is a gRPC service, which has no listener of its own, and would stay reachable through a shared listener.
async fn refuse_shared(name: &str, draft: &Draft, session: &Session<'_>) -> Result<(), Failure> {
    let listeners = &draft.policy().listeners;
    let shared: Vec<_> = listeners.iter().filter(|listener| listener.service.is_none()).collect();
    if shared.is_empty() || listeners.iter().any(|listener| listener.target() == name) {
        return Ok(());
    }
    if !crate::commands::listeners::is_grpc_service(name, session).await? {
        return Ok(());
    }
    let addresses = comma_separated(shared.iter().map(|listener| listener.label()));
    Err(Failure::usage(format!("{name} shares its listener with all gRPC services")).hint(&format!(
        "To close one for all of them, omit the name, and pass --listen with one of: {addresses}"
    )))
}
