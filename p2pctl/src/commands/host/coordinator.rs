//! Connects to the coordinator of a join token, step by step, so that each failure is reported with its fix.
//!
//! ```text
//! name ─► address ─► TCP ─► TLS, with a chain to a root that the token pins ─► only then the request, with the secret
//! ```

use crate::{error::Failure, output::progress::with_progress};
use p2p_client::{CallError, CertificateRejection, ConnectError, ConnectOptions, Connection, ErrorKind};
use p2p_config::{SeedAddress, SeedHost};
use p2p_identity::{EnrolledError, JoinToken, Joining, NodeIdentity, PinnedCoordinator, UnixTime};
use p2p_proto::v1::{CheckJoinTokenRequest, NodeInfo};
use p2p_transport::tls::STALL_ADVICE;
use p2p_types::{NodeId, Role};
use std::{io, net::SocketAddr, time::Duration};
use tokio::{net::lookup_host, time::timeout};

/// An authenticated connection to the token's coordinator.
#[derive(Debug)]
pub(super) struct Coordinator {
    pub(super) address: SocketAddr,
    connection: Connection,
}

impl Coordinator {
    /// Tries the addresses in the token until one leads to its coordinator.
    pub(super) async fn find(token: &JoinToken, step_timeout: Duration) -> Result<Self, Failure> {
        let mut first_failure = None;
        for seed in &token.coordinators {
            let activity = format!("looking for the coordinator at {seed}");
            match with_progress(&activity, connect_to_seed(token, seed, step_timeout)).await {
                Ok(coordinator) => return Ok(coordinator),
                Err(failure) => first_failure = first_failure.or(Some(failure)),
            }
        }
        Err(first_failure.unwrap_or_else(|| Failure::usage("the join token names no coordinator")))
    }

    /// Redeems the token, and writes the node's certificate, key and CA certificate to their files. Returns whether the node is
    /// ephemeral, and passes that to `record_ephemeral` before the files are written.
    pub(super) async fn enrol(
        &self,
        token: &JoinToken,
        joining: &mut Joining,
        mut other_addresses: impl Iterator<Item = SocketAddr>,
        record_ephemeral: impl FnOnce(bool) -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        let file_failure = |error: EnrolledError| Failure::other(error.to_string());
        let key = joining.prepare(token).map_err(file_failure)?;
        let response = loop {
            let response = self.connection.enroll(joining.request(token, &key));
            match with_progress("waiting for the certificate", response).await {
                // The coordinator cannot reach this host at the advertised address, so the request is repeated with the next
                // address.
                Err(error)
                    if error.detail(Joining::UNREACHABLE).is_some()
                        && joining.next_address(&mut other_addresses) => {}
                response => break response.map_err(|error| self.enrolment_failure(&error))?,
            }
        };
        let is_ephemeral = response.ephemeral();
        record_ephemeral(is_ephemeral)?;
        joining.install(token, key, &response.into(), UnixTime::now()).map_err(file_failure)?;
        Ok(is_ephemeral)
    }

    /// Whether the token would replace the key of `node`; false if this coordinator cannot tell.
    pub(super) async fn would_replace(&self, token: &JoinToken, node: &NodeId) -> bool {
        let request = CheckJoinTokenRequest {
            token_id: token.id.as_bytes().to_vec().into(),
            secret: token.secret.expose().to_vec().into(),
            node_id: node.to_string(),
        };
        self.connection.check_join_token(request).await.is_ok_and(|response| response.would_replace)
    }

    fn enrolment_failure(&self, error: &CallError) -> Failure {
        let message = format!("the coordinator at {} refused: {error}", self.address);
        match error.kind() {
            ErrorKind::Denied | ErrorKind::Unauthenticated => Failure::denied(message).hint(
                "On the coordinator, `p2pctl cluster join-token list` shows the state of the token, and `p2pctl cluster \
                 join-token create --node NAME` creates a new one",
            ),
            ErrorKind::Unreachable | ErrorKind::Tls => {
                Failure::unreachable(format!("the coordinator at {} closed the connection: {error}", self.address))
                    .hint("The join token can still be used; try again")
            }
            ErrorKind::DeadlineExceeded => {
                Failure::timed_out(error.to_string()).hint("The join token can still be used; try again")
            }
            // The coordinator's message names configuration keys, so the hint names the flags that set them.
            ErrorKind::NotFound | ErrorKind::Other => Failure::other(message)
                .hint("node_id is set with --node, and advertise_addresses with --advertise"),
        }
    }
}

/// Why a coordinator has not responded to a member.
#[derive(Debug)]
pub(super) struct CoordinatorError {
    pub(super) message: String,
    /// Why the TLS handshake has failed, if one side has distrusted the other.
    pub(super) distrust: Option<CertificateRejection>,
}

impl CoordinatorError {
    fn other(message: impl Into<String>) -> Self {
        Self { message: message.into(), distrust: None }
    }
}

/// The members, as the coordinator at `address` lists them for the node with this `identity`.
pub(super) async fn members(
    address: SocketAddr,
    identity: &NodeIdentity,
    step_timeout: Duration,
) -> Result<Vec<NodeInfo>, CoordinatorError> {
    let endpoint = address
        .to_string()
        .parse()
        .map_err(|error| CoordinatorError::other(format!("{address}: {error}")))?;
    let mut options = ConnectOptions::new(endpoint);
    options.timeout = step_timeout;
    options.role = Some(Role::Coordinator);
    // Verify the coordinator as nodes verify each other, because its certificate may lack the address in the join token.
    options.tls = Some(identity.peer_client_config());
    let listed = async { crate::session::connect(&options).await?.list_nodes().await };
    match listed.await {
        Ok(members) => Ok(members),
        Err(CallError::Connection(ConnectError::Tls { sentence, distrust, .. })) => {
            Err(CoordinatorError { message: sentence, distrust })
        }
        Err(error) => Err(CoordinatorError::other(error.to_string())),
    }
}

/// Checks that the coordinator at one of `addresses` accepts the certificate of `identity`. A revocation is a definite
/// response, so no further address is tried after it.
pub(super) async fn check_accepted(
    addresses: Vec<SocketAddr>,
    identity: &NodeIdentity,
    step_timeout: Duration,
) -> Result<(), CoordinatorError> {
    let mut first_failure = None;
    for address in addresses {
        match members(address, identity, step_timeout).await {
            Ok(_) => return Ok(()),
            Err(error) if error.distrust == Some(CertificateRejection::Revoked) => return Err(error),
            Err(error) => first_failure = first_failure.or(Some(error)),
        }
    }
    Err(first_failure.unwrap_or_else(|| CoordinatorError::other("the coordinator's name does not resolve")))
}

/// The addresses of the coordinators in `token`. Names that do not resolve are skipped.
pub(super) async fn addresses(token: &JoinToken, step_timeout: Duration) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for seed in &token.coordinators {
        addresses.extend(resolve(seed, step_timeout).await.unwrap_or_default());
    }
    addresses
}

/// Tries each address of `seed`. If all fail, returns the first failure.
async fn connect_to_seed(
    token: &JoinToken,
    seed: &SeedAddress,
    step_timeout: Duration,
) -> Result<Coordinator, Failure> {
    let mut first_failure = None;
    for address in resolve(seed, step_timeout).await? {
        match connect(token, address, step_timeout).await {
            Ok(connection) => return Ok(Coordinator { address, connection }),
            Err(failure) => first_failure = first_failure.or(Some(failure)),
        }
    }
    Err(first_failure.unwrap_or_else(|| unresolved(seed, "it has no address")))
}

async fn resolve(seed: &SeedAddress, step_timeout: Duration) -> Result<Vec<SocketAddr>, Failure> {
    let name = match &seed.host {
        SeedHost::Ip(ip) => return Ok(vec![SocketAddr::new(*ip, seed.port)]),
        SeedHost::Name(name) => name,
    };
    match timeout(step_timeout, lookup_host((name.as_str(), seed.port))).await {
        Ok(Ok(addresses)) => {
            Ok(addresses.inspect(|address| p2p_transport::connect::record_resolved(name, *address)).collect())
        }
        Ok(Err(error)) => Err(unresolved(seed, &error.to_string())),
        Err(_elapsed) => Err(unresolved(seed, "no name server answers")),
    }
}

fn unresolved(seed: &SeedAddress, reason: &str) -> Failure {
    let host = match &seed.host {
        SeedHost::Ip(ip) => ip.to_string(),
        SeedHost::Name(name) => name.clone(),
    };
    Failure::unreachable(format!("the coordinator's name {host} does not resolve on this host ({reason})"))
        .hint(&format!("Fix DNS or /etc/hosts, so that `getent hosts {host}` prints its address"))
}

/// Connects to `address` with TLS, and accepts only the coordinator that `token` pins.
async fn connect(
    token: &JoinToken,
    address: SocketAddr,
    step_timeout: Duration,
) -> Result<Connection, Failure> {
    // A plain TCP connection comes first, so that a closed port gets advice of its own.
    let tcp = timeout(step_timeout, p2p_transport::connect::connect_to_node(address)).await;
    match tcp.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into())) {
        Ok(stream) => drop(stream),
        Err(error) => return Err(tcp_failure(address, &error, step_timeout)),
    }
    let verifier = PinnedCoordinator::new(token);
    let tls = verifier.client_config().map_err(|error| Failure::other(error.to_string()))?;
    let endpoint =
        address.to_string().parse().map_err(|reason| Failure::other(format!("{address}: {reason}")))?;
    let mut options = ConnectOptions::new(endpoint);
    options.tls = Some(tls);
    options.timeout = step_timeout;
    match (crate::session::connect(&options).await, verifier.take_refusal()) {
        (Ok(connection), _) => Ok(connection),
        (Err(_), Some(refusal)) => Err(Failure::untrusted(format!(
            "{address} is not the coordinator that the join token is for: {refusal}. Nothing was sent"
        ))
        .hint("Is the token from this cluster, and does no proxy terminate TLS?")),
        (Err(error @ ConnectError::Stalled { .. }), None) => {
            Err(Failure::timed_out(error.to_string()).hint(STALL_ADVICE))
        }
        (Err(error), None) => {
            let is_silent = matches!(error, ConnectError::TimedOut { .. });
            let message = error.to_string();
            let failure = if is_silent { Failure::timed_out(message) } else { Failure::unreachable(message) };
            Err(failure.hint("Is this the port of a P2P node, and does no proxy terminate TLS?"))
        }
    }
}

/// The failure to open a TCP connection.
fn tcp_failure(address: SocketAddr, error: &io::Error, step_timeout: Duration) -> Failure {
    let port = address.port();
    let seconds = step_timeout.as_secs_f64();
    if error.kind() == io::ErrorKind::ConnectionRefused {
        return Failure::unreachable(format!(
            "the coordinator's port is closed: {address} refuses connections"
        ))
        .hint("Is it running? Check `systemctl status p2p-node` on its host. If it is, a firewall rejects the connection");
    }
    if error.kind() == io::ErrorKind::TimedOut {
        return Failure::timed_out(format!(
            "the coordinator does not answer at {address} within {seconds} s"
        ))
        .hint(&format!(
            "Is there a firewall between the hosts? TCP port {port} must be open there, and the node's port here"
        ));
    }
    let failure = Failure::unreachable(format!("the coordinator cannot be reached at {address}: {error}"));
    if p2p_transport::connect::may_be_rejection(error) {
        return failure.hint(&format!(
            "TCP port {port} must be open there, and the node's port here. With firewalld, run \
             `firewall-cmd --permanent --add-port={port}/tcp && firewall-cmd --reload`"
        ));
    }
    failure.hint(&format!("`ip route get {}` shows how this host would send to it", address.ip()))
}
