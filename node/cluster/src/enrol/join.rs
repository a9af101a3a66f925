//! The new node's side: connects to a coordinator named in the token and verifies it before sending anything.

use super::source::SourceError;
use crate::seed::resolve;
use p2p_auth::revocation::LiveConnections;
use p2p_identity::{
    EnrolledError, JoinToken, Joining, NotTheCoordinator, PinnedCoordinator, UnfitToken, UnixTime, WriteError,
};
use p2p_peer::{DIAL_TIMEOUT, DialError, dial};
use p2p_persist::marks;
use p2p_proto::v1::{EnrollRequest, EnrollResponse, enrollment_service_client::EnrollmentServiceClient};
use p2p_types::backoff::Backoff;
use std::{net::SocketAddr, path::PathBuf, time::Duration};
use tokio::time::Instant;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// How long to keep trying to reach a coordinator.
const DEADLINE: Duration = Duration::from_secs(60);
/// How long to wait for a coordinator's response; it dials us back within 3 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay after the first round of addresses; doubles after each round.
const DELAY_MIN: Duration = Duration::from_millis(250);
/// The maximum delay.
const DELAY_MAX: Duration = Duration::from_secs(5);

/// Why the node did not join. It has no certificate; the same token can be tried again unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The token cannot be read.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The token is not for this node.
    #[error(transparent)]
    Token(#[from] UnfitToken),
    /// The keys or files are unusable, or the response was rejected.
    #[error(transparent)]
    Files(#[from] EnrolledError),
    /// No peer that responded is the coordinator. Nothing was sent.
    #[error("{address} is not the coordinator that the join token is for: {reason}. Nothing was sent")]
    Untrusted {
        /// The peer's address.
        address: SocketAddr,
        /// Why it is not the coordinator.
        reason: Box<NotTheCoordinator>,
    },
    /// The coordinator refused.
    #[error("the coordinator at {address} refused: {message}")]
    Refused {
        /// The coordinator's address.
        address: SocketAddr,
        /// Its reason.
        message: String,
    },
    /// The time limit was reached.
    #[error("no coordinator could be joined within {} s; the last try: {last_error}", DEADLINE.as_secs())]
    GaveUp {
        /// The last error.
        last_error: String,
    },
    /// A task was cancelled or panicked.
    #[error("joining was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
    /// TLS cannot be set up, which is a bug.
    #[error("TLS cannot be set up: {0}")]
    Tls(#[from] rustls::Error),
}

/// Why an attempt at one address failed.
enum AttemptError {
    /// Another attempt may succeed, after `retry_after` if the coordinator has set that.
    Retryable { message: String, retry_after: Option<Duration> },
    /// The peer is not the coordinator.
    Untrusted(NotTheCoordinator),
    /// Further attempts are pointless.
    Fatal(String),
    /// The coordinator cannot connect to the advertised address.
    Unreachable(String),
}

/// Joins the cluster of `token` and writes certificate, key and CA certificate to their files. Marks in the `state` directory
/// whether the node is ephemeral.
///
/// Unreachable coordinators are tried for 60 s; a refusal ends the join at once.
///
/// # Errors
///
/// Every error says what to do; no certificate file was changed.
pub async fn join(
    token: &JoinToken,
    mut joining: Joining,
    state: PathBuf,
    mut other_addresses: impl Iterator<Item = SocketAddr>,
) -> Result<(), JoinError> {
    joining.check(token, UnixTime::now())?;
    let preparing = joining.clone();
    let redeemed = token.clone();
    let key = tokio::task::spawn_blocking(move || preparing.prepare(&redeemed)).await??;
    p2p_types::info!(cluster = %token.cluster, token.id = %token.id, node = %joining.node, "joining with a token");
    let response = loop {
        match request_with_retries(token, &joining.request(token, &key)).await {
            Ok(response) => break response,
            // If the coordinator cannot connect to the advertised address, the node tries again with another of its addresses.
            Err(RequestError::Unreachable(_)) if joining.next_address(&mut other_addresses) => {}
            Err(RequestError::Unreachable(error) | RequestError::Other(error)) => return Err(error),
        }
    };
    let ephemeral = Joining::is_ephemeral(token, &response);
    let token = token.clone();
    let node = joining.node.clone();
    let install = move || {
        // The mark is written first, because a node that has its certificate does not join again.
        marks::set_ephemeral(&state, ephemeral).map_err(|source| WriteError { path: state, source })?;
        joining.install(&token, key, &response.into(), UnixTime::now())
    };
    tokio::task::spawn_blocking(install).await??;
    p2p_types::info!(%node, ephemeral, "joined; certificate, key and CA certificate are written");
    Ok(())
}

/// Sends the request to the token's coordinators in turn until one accepts.
async fn request_with_retries(
    token: &JoinToken,
    request: &EnrollRequest,
) -> Result<EnrollResponse, RequestError> {
    let deadline = Instant::now() + DEADLINE;
    let mut backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
    loop {
        let round = tokio::time::timeout_at(deadline, request_at_each(token, request)).await;
        let retry = match round {
            Ok(Ok(enrolled)) => return Ok(enrolled),
            Ok(Err(RoundError::Final(error))) => return Err(error),
            Ok(Err(RoundError::Retry(retry))) => retry,
            Err(_elapsed) => {
                return Err(RequestError::Other(JoinError::GaveUp { last_error: "no answer".to_owned() }));
            }
        };
        let jitter = rand::random_range(0.75..1.25);
        let wait = backoff.next_delay().mul_f64(jitter).max(retry.min_delay);
        if Instant::now() + wait >= deadline {
            return Err(RequestError::Other(JoinError::GaveUp { last_error: retry.last_error }));
        }
        tokio::time::sleep(wait).await;
    }
}

/// Why a round of all addresses failed.
enum RoundError {
    Retry(Retry),
    Final(RequestError),
}

/// A round that may be repeated.
struct Retry {
    last_error: String,
    /// The longest delay that a coordinator has requested.
    min_delay: Duration,
}

/// Why the same request is not sent again.
enum RequestError {
    /// The coordinator cannot reach this node. A request with another advertised address may succeed.
    Unreachable(JoinError),
    Other(JoinError),
}

/// One round: tries each address of the token until a coordinator accepts or refuses for good. An untrusted peer ends the
/// join only if all addresses lead to such peers.
async fn request_at_each(token: &JoinToken, request: &EnrollRequest) -> Result<EnrollResponse, RoundError> {
    let mut retry = Retry {
        last_error: "no coordinator's host name could be resolved".to_owned(),
        min_delay: Duration::ZERO,
    };
    let mut untrusted = None;
    let mut may_succeed_later = false;
    for seed in &token.coordinators {
        let addresses = resolve(seed).await;
        if addresses.is_empty() {
            may_succeed_later = true;
        }
        for address in addresses {
            match request_at(token, address, request).await {
                Ok(enrolled) => return Ok(enrolled),
                Err(AttemptError::Fatal(message)) => {
                    return Err(RoundError::Final(RequestError::Other(JoinError::Refused {
                        address,
                        message,
                    })));
                }
                Err(AttemptError::Unreachable(message)) => {
                    return Err(RoundError::Final(RequestError::Unreachable(JoinError::Refused {
                        address,
                        message,
                    })));
                }
                Err(AttemptError::Untrusted(reason)) => {
                    p2p_types::error!(%address, error = %reason, "not the coordinator of the join token; nothing was sent");
                    untrusted = Some(JoinError::Untrusted { address, reason: Box::new(reason) });
                }
                Err(AttemptError::Retryable { message, retry_after }) => {
                    p2p_types::warn!(%address, error = message, "coordinator not joined yet; trying again");
                    may_succeed_later = true;
                    retry.last_error = message;
                    retry.min_delay = retry.min_delay.max(retry_after.unwrap_or_default());
                }
            }
        }
    }
    if let Some(error) = untrusted {
        if !may_succeed_later {
            return Err(RoundError::Final(RequestError::Other(error)));
        }
        retry.last_error = format!("{}; {error}", retry.last_error);
    }
    Err(RoundError::Retry(retry))
}

/// Connects to `address`, and sends the request only if the peer is the token's coordinator.
async fn request_at(
    token: &JoinToken,
    address: SocketAddr,
    request: &EnrollRequest,
) -> Result<EnrollResponse, AttemptError> {
    let retryable = |message: String| AttemptError::Retryable { message, retry_after: None };
    let verifier = PinnedCoordinator::new(token);
    let config = verifier.client_config().map_err(|error| AttemptError::Fatal(error.to_string()))?;
    let dialled =
        tokio::time::timeout(DIAL_TIMEOUT, dial(address, config, &LiveConnections::default())).await;
    let dialled = dialled.unwrap_or(Err(DialError::Timeout { address }));
    let connection = match (dialled, verifier.take_refusal()) {
        (Ok(connection), _) => connection,
        (Err(_), Some(refused)) => return Err(AttemptError::Untrusted(refused)),
        (Err(error), None) => return Err(retryable(error.to_string())),
    };
    let mut client = EnrollmentServiceClient::new(connection.channel());
    let call = client.enroll(request.clone());
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(response) => Ok(response.map_err(|status| classify(&status))?.into_inner()),
        Err(_elapsed) => Err(retryable(format!("{address} did not answer in time"))),
    }
}

/// Decides whether another attempt may succeed after this status. Repeating is safe: the same key gets the same certificate.
fn classify(status: &Status) -> AttemptError {
    let message = status.message().to_owned();
    if status.get_details_error_info().is_some_and(|info| info.metadata.contains_key(Joining::UNREACHABLE)) {
        return AttemptError::Unreachable(message);
    }
    match status.code() {
        Code::Unavailable
        | Code::ResourceExhausted
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::Cancelled => {
            let retry_after = status.get_details_retry_info().and_then(|info| info.retry_delay);
            AttemptError::Retryable { message, retry_after }
        }
        // hyper's status for a broken connection.
        Code::Unknown if std::error::Error::source(status).is_some() => {
            AttemptError::Retryable { message, retry_after: None }
        }
        Code::Ok
        | Code::Unknown
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss
        | Code::Unauthenticated => AttemptError::Fatal(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_identity::{IdentityFiles, TokenId, TokenSecret};
    use p2p_types::Role;

    fn token(address: SocketAddr) -> JoinToken {
        JoinToken {
            id: TokenId::new([1; 16]),
            secret: TokenSecret::new([2; 32]),
            pins: vec![[3; 32]],
            cluster: "shop".parse().unwrap(),
            coordinators: vec![address.to_string().parse().unwrap()],
            role: Role::Worker,
            node: None,
            expires: UnixTime::since_unix_epoch(Duration::from_secs(u32::MAX.into())),
        }
    }

    fn joining(directory: &std::path::Path) -> Joining {
        let at = |name: &str| directory.join(name);
        Joining {
            node: "w".parse().unwrap(),
            role: Role::Worker,
            cluster: Some("shop".parse().unwrap()),
            files: IdentityFiles {
                cert: at("cert"),
                key: at("key"),
                ca_cert: at("ca"),
                ca_key: at("ca_key"),
            },
            advertise: ([127, 0, 0, 1], 1).into(),
            sans: vec![],
        }
    }

    async fn failure(token: &JoinToken, directory: &std::path::Path) -> JoinError {
        join(token, joining(directory), directory.to_owned(), std::iter::empty()).await.unwrap_err()
    }

    /// An address on which nobody listens.
    fn nowhere() -> SocketAddr {
        p2p_testkit::reserve_address()
    }

    #[tokio::test(start_paused = true)]
    async fn a_coordinator_that_is_away_is_tried_for_a_minute() {
        let (directory, address, since) = (tempfile::tempdir().unwrap(), nowhere(), Instant::now());
        let error = failure(&token(address), directory.path()).await;
        assert_eq!(
            error.to_string(),
            format!(
                "no coordinator could be joined within 60 s; the last try: {address} refuses connections; is the node \
                 running there?"
            )
        );
        let tried = since.elapsed();
        assert!(tried > DEADLINE - DELAY_MAX.mul_f64(1.5) && tried <= DEADLINE, "{tried:?}");
    }

    #[tokio::test]
    async fn an_unfit_token_is_refused_before_any_attempt() {
        let (directory, good) = (tempfile::tempdir().unwrap(), token(nowhere()));
        for (token, expected) in [
            (
                JoinToken { role: Role::Coordinator, ..good.clone() },
                "the join token is for a coordinator, and this node is a worker (coordinator_mode: false)",
            ),
            (JoinToken { node: Some("x".parse().unwrap()), ..good.clone() }, "for node x, and node_id is w"),
            (
                JoinToken { cluster: "other".parse().unwrap(), ..good.clone() },
                "for cluster other, and cluster_id is shop",
            ),
            (
                JoinToken { expires: UnixTime::since_unix_epoch(DEADLINE), ..good.clone() },
                "the join token has expired",
            ),
        ] {
            let error = failure(&token, directory.path()).await.to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
