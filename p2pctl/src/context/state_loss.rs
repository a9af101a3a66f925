//! A coordinator that has lost its revocations accepts no admin certificate, not even the certificate in root's context on its
//! own host. Root then reaches it over the socket.
//!
//! Without its list, the node cannot tell whether a certificate was revoked. At the socket, the Unix user identifies the caller,
//! so root needs no certificate there.

use super::{CERTIFICATES, SOCKET};
use crate::{cli::GlobalOptions, output::Output, session::Session};
use p2p_client::{CallError, Connection};
use p2p_gossip::revocation::STATE_LOST;
use p2p_proto::health::{HealthCheckRequest, health_client::HealthClient};
use std::{
    fs,
    net::{SocketAddr, UdpSocket},
    os::unix::net::UnixStream,
    time::Duration,
};

/// The timeout of the request that tests whether the node waits for its revocations. A node that hangs is reported by the command
/// itself.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Replaces the settings of root's context with this host's socket, if the node there waits for its revocations.
pub(crate) fn use_socket_after_state_loss(global: &mut GlobalOptions, output: &Output) {
    if !rustix::process::geteuid().is_root() || !uses_context_of_this_host(global) {
        return;
    }
    if UnixStream::connect(SOCKET).is_err() || !waits_for_revocations(global) {
        return;
    }
    output.note(&format!(
        "warning: this host's node has lost its list of revocations, and accepts no admin certificate yet; using {SOCKET}"
    ));
    let socket = format!("unix:{SOCKET}").parse().expect("a socket's path is an endpoint");
    global.set_endpoints(socket, Vec::new());
    global.endpoint_context = None;
    global.selected_context = None;
    global.ca = None;
    global.cert = None;
    global.key = None;
}

/// Whether a context such as `p2pctl init` saves is in use: it has an address and an admin's certificate of this host.
fn uses_context_of_this_host(global: &GlobalOptions) -> bool {
    let Some(context) = &global.selected_context else { return false };
    if global.endpoint_context.is_none() || global.token.is_some() || global.cert != context.cert {
        return false;
    }
    let Some(cert) = &global.cert else { return false };
    let Ok(certificates) = fs::canonicalize(CERTIFICATES) else { return false };
    let Ok(address) = global.endpoint().authority().parse::<SocketAddr>() else { return false };
    // Only an address of this host can be bound.
    cert.starts_with(certificates) && UdpSocket::bind((address.ip(), 0)).is_ok()
}

/// Whether the node refuses the certificate because it has lost its revocations. The command itself reports any other failure.
fn waits_for_revocations(global: &GlobalOptions) -> bool {
    let Ok(mut options) = Session::new(global).connect_options() else { return false };
    // The other endpoints are on other hosts.
    options.others.clear();
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return false;
    };
    let probe = async {
        let Ok(connection) = Connection::connect(&options).await else { return false };
        // A health check has a rate limit of its own, so the probe does not use up a script's request budget.
        let checked = HealthClient::new(connection.channel()).check(HealthCheckRequest::default()).await;
        checked.is_err_and(|status| CallError::from(status).detail(STATE_LOST).is_some())
    };
    runtime.block_on(async { tokio::time::timeout(PROBE_TIMEOUT, probe).await.unwrap_or(false) })
}
