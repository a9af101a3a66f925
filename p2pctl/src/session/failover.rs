//! Requests that fail over to another node when the connected node stops, for `--watch`, `--follow` and `top`.

use super::{Session, WAITING};
use crate::{
    error::Failure,
    output::{Output, progress::with_progress},
};
use p2p_client::{CallError, ConnectOptions, Connection, Endpoint, ErrorKind};
use p2p_proto::v1::{MemberState, NodeInfo};
use p2p_types::backoff::Backoff;
use std::time::Duration;

/// The number of other nodes kept as fallbacks.
const FALLBACK_NODES_MAX: usize = 8;
/// The delays between retries.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

impl Session<'_> {
    /// A connection that fails over to other nodes of the cluster, and the members known to the first node.
    pub(crate) async fn connect_to_any(&self) -> Result<(Connection, Vec<NodeInfo>), Failure> {
        let connection = self.connect().await?;
        let nodes = self.response(connection.list_nodes()).await?;
        let mut options = self.connect_options()?;
        let mut fallbacks = fallback_endpoints(&options, &nodes);
        fallbacks.retain(|fallback| !options.others.contains(fallback));
        if fallbacks.is_empty() {
            return Ok((connection, nodes));
        }
        options.others.extend(fallbacks);
        let connection = self.open(&options).await.map_err(|error| self.connect_failure(&error))?;
        Ok((connection, nodes))
    }
}

/// The addresses of up to [`FALLBACK_NODES_MAX`] fallback nodes. The list is empty without TLS, or over this host's socket, where
/// there is no CA to verify other nodes with.
fn fallback_endpoints(options: &ConnectOptions, nodes: &[NodeInfo]) -> Vec<Endpoint> {
    if options.endpoint.socket().is_some() || options.endpoint.is_plain() {
        return vec![];
    }
    let alive = nodes.iter().filter(|node| node.state() == MemberState::Alive);
    let endpoints = alive.map(|node| endpoints_of(node).collect::<Vec<_>>());
    endpoints
        .filter(|addresses| !addresses.is_empty() && !addresses.contains(&options.endpoint))
        .take(FALLBACK_NODES_MAX)
        .flatten()
        .filter(|endpoint| !endpoint.is_plain())
        .collect()
}

/// The addresses that `node` advertises, up to as many as it can configure.
pub(crate) fn endpoints_of(node: &NodeInfo) -> impl Iterator<Item = Endpoint> {
    const ADDRESSES_MAX: usize = 16;
    node.addresses.iter().take(ADDRESSES_MAX).filter_map(|address| address.parse().ok())
}

/// Sends requests to any node that responds, with a note on stderr when that node changes.
pub(crate) struct FailoverConnection<'a> {
    session: &'a Session<'a>,
    output: &'a Output,
    connection: Connection,
    /// The node that responded last.
    entry: Endpoint,
}

impl<'a> FailoverConnection<'a> {
    /// Connects. Fails at once if none of the session's endpoints responds.
    pub(crate) async fn open(session: &'a Session<'a>, output: &'a Output) -> Result<Self, Failure> {
        let (connection, _) = session.connect_to_any().await?;
        Ok(Self { session, output, entry: connection.endpoint().clone(), connection })
    }

    /// The node that responds, if it is not the configured node.
    pub(crate) fn moved_to(&self) -> Option<&Endpoint> {
        Some(&self.entry).filter(|entry| *entry != self.connection.endpoint())
    }

    /// Retries `request` until a node responds, moving to the next node if the current node is gone.
    pub(crate) async fn retry<T>(
        &mut self,
        request: impl AsyncFn(&Connection) -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        let mut backoff = BACKOFF;
        let mut failures = 0;
        loop {
            let error = match with_progress(WAITING, request(&self.connection)).await {
                Ok(response) => {
                    let was_outage_reported = failures > 1;
                    self.report_responder(was_outage_reported).await;
                    return Ok(response);
                }
                Err(error) => error,
            };
            if !is_transient(&error) {
                return Err(self.session.call_failure(&error));
            }
            // No note after the first failure: the next node may respond at once.
            failures += 1;
            if failures == 2 {
                self.output.note(&format!("{error}; retrying until a node answers (Ctrl-C to stop)"));
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Notifies the user if the responding node has changed, or if the same node responds again after a reported outage.
    async fn report_responder(&mut self, was_outage_reported: bool) {
        let entry = self.connection.channel().entry().await;
        if entry != self.entry {
            if entry == *self.connection.endpoint() {
                self.output.note(&format!("{entry} answers again"));
            } else {
                self.output.note(&format!("lost {}; continuing with {entry}", self.entry));
            }
            self.entry = entry;
        } else if was_outage_reported {
            self.output.note(&format!("{entry} answers again"));
        }
    }
}

/// Whether retrying can help: the node is unavailable, rather than refusing the request. A coordinator reports a member that
/// refuses connections as unreachable, and a member whose packets are lost with a deadline that has passed.
pub(crate) fn is_transient(error: &CallError) -> bool {
    match error {
        CallError::Connection(_) | CallError::DeadlineExceeded { .. } => true,
        CallError::Status(_) => matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::DeadlineExceeded),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::{Code, Status};

    fn node(at: usize, state: MemberState) -> NodeInfo {
        let addresses = vec![format!("10.0.0.{at}:8001"), "192.168.0.1:8001".to_owned()];
        NodeInfo { addresses, state: state.into(), ..NodeInfo::default() }
    }

    fn others_of(endpoint: &str, nodes: &[NodeInfo]) -> Vec<String> {
        let options = ConnectOptions::new(endpoint.parse().expect("an endpoint"));
        fallback_endpoints(&options, nodes).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_silent_member_is_as_transient_as_one_that_refuses_connections() {
        let is_retried = |code| is_transient(&Status::new(code, "").into());
        assert!(is_retried(Code::Unavailable) && is_retried(Code::DeadlineExceeded));
        assert!(!is_retried(Code::PermissionDenied) && !is_retried(Code::NotFound));
    }

    #[test]
    fn a_few_nodes_that_live_are_remembered_with_all_their_addresses() {
        let mut nodes: Vec<_> = (0..20).map(|at| node(at, MemberState::Alive)).collect();
        nodes[0].state = MemberState::Down.into();
        let others = others_of("10.0.0.1:8001", &nodes);
        assert_eq!((others.len(), others[0].as_str()), (2 * FALLBACK_NODES_MAX, "10.0.0.2:8001"));
        assert_eq!(others[1], "192.168.0.1:8001");
        assert_eq!(others_of("unix:/run/p2p/node.sock", &nodes), [""; 0]);
        assert_eq!(others_of("http://127.0.0.1:8001", &nodes), [""; 0]);
    }
}
