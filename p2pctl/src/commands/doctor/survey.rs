//! Gets from each node its clock and its own findings.
//!
//! The *entry node* is the node to which p2pctl is connected. Each other node is dialled at its own address, because no node can
//! prove an admin's certificate to another. In this file, `options.role` is set if the caller's token may write: a stolen worker
//! could use such a token, so it is sent only to nodes with a coordinator's certificate.

use super::reachability::NodeView;
use crate::{
    error::Failure,
    session::{Session, endpoints_of},
};
use futures_util::{StreamExt as _, stream};
use p2p_client::{CallError, ConnectError, ConnectOptions, Connection, Endpoint, ErrorKind};
use p2p_proto::{
    Timestamp,
    v1::{ExamineResponse, Finding, MemberState, NodeInfo},
};
use p2p_transport::connect::first_of;
use p2p_types::{advice::first_few, unix::since_epoch};
use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

/// The number of concurrent requests.
const CONCURRENT_REQUESTS: usize = 16;
/// How long an attempt at one address of a node runs before the next address is tried in parallel.
const HEAD_START: Duration = Duration::from_secs(1);

const NOT_CHECKED: &str =
    "what only the node itself knows, such as its files and its limits, was not checked";

/// Why a node is skipped. Each completes "Not examined, because".
const NO_CREDENTIALS: &str = "this requires a --view token, or an admin's --cert and --key";
const NO_CA: &str = "p2pctl needs --ca to verify them";
const WRITING_TOKEN: &str =
    "a token that may write is shown only to coordinators; use a token with only --view";

/// The response of one node.
#[derive(Debug)]
pub(super) struct NodeResponse {
    /// The node id.
    pub(super) node: String,
    /// The address that the node advertises.
    address: String,
    /// The node's clock relative to this host's, if the response has the time.
    pub(super) clock: Option<ClockOffset>,
    pub(super) examined: ExamineResponse,
}

/// A clock relative to this host's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClockOffset {
    /// How far the clock is ahead, in milliseconds.
    pub(super) ahead_ms: i64,
    /// The maximum error of `ahead_ms`: half of the round-trip time.
    pub(super) error_ms: i64,
}

/// Why a node could not be examined.
#[derive(Debug)]
pub(super) enum ExamineError {
    /// The node cannot be examined with the caller's credentials, for this reason. That is no fault of the node.
    Skipped(&'static str),
    /// The node has refused the caller's credentials with this message.
    Refused(String),
    /// The node cannot be reached from here, or the request has failed.
    Failed(String),
    /// Another node, which has this id, responds at the node's address.
    WrongNode(String),
    /// The node is outbound-only, and the caller has no token that the entry node could pass on.
    BehindNat,
}

/// The result of examining all nodes.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The id of the node to which p2pctl has connected first.
    pub(super) entry: String,
    pub(super) responses: Vec<NodeResponse>,
    pub(super) findings: Vec<Finding>,
    /// Nodes that cannot be examined with the caller's credentials, by the reason.
    pub(super) skipped: BTreeMap<&'static str, Vec<String>>,
    /// Outbound-only nodes that could not be examined through the entry node.
    pub(super) behind_nat: Vec<String>,
    /// Nodes that are down, which is for other checks to report.
    pub(super) down: Vec<String>,
}

/// Examines every node that should be running: the entry node and outbound-only nodes over the connection `entry`, and the other
/// nodes at their addresses.
pub(super) async fn survey(
    session: &Session<'_>,
    entry: &Connection,
    nodes: &[NodeInfo],
) -> Result<Survey, Failure> {
    let status = entry.cluster_status().await.map_err(|error| session.call_failure(&error))?;
    let options = session.options_for_others(&status.cluster_id)?;
    let entry_id = status.node_id;
    let examinations = nodes.iter().filter(|node| should_run(node)).map(|node| {
        let options = &options;
        let entry_id = &entry_id;
        async move {
            let result = if node.node_id == *entry_id {
                examine(entry, options, node, MemberConnections::New).await
            } else if node.outbound_only {
                examine_through_entry(entry, options, node).await
            } else {
                dial(options, node).await
            };
            (node, result)
        }
    });
    let mut results: Vec<_> =
        stream::iter(examinations).buffer_unordered(CONCURRENT_REQUESTS).collect().await;
    results.sort_by(|(a, _), (b, _)| a.node_id.cmp(&b.node_id));
    let mut survey = Survey { entry: entry_id.clone(), ..Survey::default() };
    let mut refusals: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (node, result) in results {
        match result {
            Ok(response) => {
                survey.findings.extend(response.examined.findings.iter().cloned());
                survey.responses.push(response);
            }
            Err(ExamineError::Failed(_) | ExamineError::BehindNat | ExamineError::Skipped(_))
                if node.state() == MemberState::Down =>
            {
                survey.down.push(node.node_id.clone());
            }
            Err(ExamineError::Skipped(reason)) => {
                survey.skipped.entry(reason).or_default().push(node.node_id.clone())
            }
            Err(ExamineError::Refused(reason)) => refusals.entry(reason).or_default().push(&node.node_id),
            Err(ExamineError::BehindNat) => survey.behind_nat.push(node.node_id.clone()),
            Err(ExamineError::Failed(reason)) => survey.findings.push(not_examined(node, &reason)),
            Err(ExamineError::WrongNode(responder)) => survey.findings.push(same_address(node, &responder)),
        }
    }
    for (reason, nodes) in refusals {
        survey.findings.push(refused(&nodes, &reason, options.token.is_some()));
    }
    Ok(survey)
}

impl Survey {
    /// The id and the clock offset of each node that has reported its time.
    pub(super) fn clocks(&self) -> Vec<(&str, ClockOffset)> {
        self.responses.iter().filter_map(|response| Some((response.node.as_str(), response.clock?))).collect()
    }

    /// The view that each examined node has of the other nodes.
    pub(super) fn views(&self) -> Vec<NodeView<'_>> {
        let mut views = Vec::new();
        for response in &self.responses {
            views.push(NodeView {
                node_id: &response.node,
                address: &response.address,
                legs: &response.examined.legs,
            });
        }
        views
    }
}

pub(super) fn should_run(node: &NodeInfo) -> bool {
    node.state() != MemberState::Left && !node.evicted
}

fn address(node: &NodeInfo) -> &str {
    node.addresses.first().map_or("", String::as_str)
}

/// Examines an outbound-only node through the entry node.
async fn examine_through_entry(
    entry: &Connection,
    options: &ConnectOptions,
    node: &NodeInfo,
) -> Result<NodeResponse, ExamineError> {
    // Forwarding needs a token, which the target node can verify itself. A request with an admin's certificate is never
    // forwarded.
    if options.token.is_none() {
        return Err(ExamineError::BehindNat);
    }
    if options.role.is_some() {
        return Err(ExamineError::Skipped(WRITING_TOKEN));
    }
    let forwarded =
        entry.forwarding_to(&node.node_id).map_err(|error| ExamineError::Failed(error.to_string()))?;
    examine(&forwarded, options, node, MemberConnections::Existing).await
}

/// Examines `node` at whichever of its addresses responds first. If all fail, a refusal is reported rather than other errors.
async fn dial(options: &ConnectOptions, node: &NodeInfo) -> Result<NodeResponse, ExamineError> {
    let attempts = endpoints_of(node).map(|endpoint| dial_at(options, node, endpoint)).collect();
    first_of(attempts, HEAD_START).await.map_err(|errors| {
        let is_refusal =
            |error: &ExamineError| matches!(error, ExamineError::Skipped(_) | ExamineError::Refused(_));
        // `false` sorts first, so this is the first refusal, or else the first error.
        let reported = errors.into_iter().min_by_key(|error| !is_refusal(error));
        reported.unwrap_or_else(|| ExamineError::Failed("it has no address".to_owned()))
    })
}

/// Connects to `node` at one `endpoint`, and examines it.
async fn dial_at(
    options: &ConnectOptions,
    node: &NodeInfo,
    endpoint: Endpoint,
) -> Result<NodeResponse, ExamineError> {
    let options = ConnectOptions { endpoint, others: Vec::new(), ..options.clone() };
    let connect = async { crate::session::connect(&options.for_member(&node.node_id)?).await };
    match connect.await {
        Ok(connection) => examine(&connection, &options, node, MemberConnections::Existing).await,
        // The entry node was reached over its socket, which needs no CA file. Other nodes do.
        Err(ConnectError::NoCa) if options.token.is_some() => Err(ExamineError::Skipped(NO_CA)),
        Err(ConnectError::NoCa) => Err(ExamineError::Skipped(NO_CREDENTIALS)),
        Err(ConnectError::Tls { refused_by_node: false, .. }) if options.role.is_some() => {
            Err(ExamineError::Skipped(WRITING_TOKEN))
        }
        Err(error) => Err(ExamineError::Failed(error.to_string())),
    }
}

/// The connections over which an examined node tests its members.
#[derive(Clone, Copy)]
enum MemberConnections {
    /// Only for the entry node. If every node opened new connections, their number would grow quadratically.
    New,
    Existing,
}

/// Checks that `connection` leads to `node`, measures the node's clock, and lets the node examine itself.
async fn examine(
    connection: &Connection,
    options: &ConnectOptions,
    node: &NodeInfo,
    member_connections: MemberConnections,
) -> Result<NodeResponse, ExamineError> {
    let has_credentials = options.token.is_some() || options.identity.is_some();
    let to_examine_error = |error: CallError| match error.kind() {
        ErrorKind::Denied | ErrorKind::Unauthenticated if !has_credentials => {
            ExamineError::Skipped(NO_CREDENTIALS)
        }
        ErrorKind::Denied | ErrorKind::Unauthenticated => ExamineError::Refused(error.to_string()),
        ErrorKind::Unreachable
        | ErrorKind::Tls
        | ErrorKind::NotFound
        | ErrorKind::DeadlineExceeded
        | ErrorKind::Other => ExamineError::Failed(error.to_string()),
    };
    let sent_at = SystemTime::now();
    let info = connection.info().await.map_err(to_examine_error)?;
    let received_at = SystemTime::now();
    if info.node_id != node.node_id {
        return Err(ExamineError::WrongNode(info.node_id));
    }
    let examined = match member_connections {
        MemberConnections::New => connection.examine_anew().await,
        MemberConnections::Existing => connection.examine().await,
    };
    let examined = examined.map_err(to_examine_error)?;
    let clock = info.now.map(|now| clock(sent_at, now, received_at));
    Ok(NodeResponse { node: info.node_id, address: address(node).to_owned(), clock, examined })
}

/// The offset of a clock that read `now` at some time between `sent_at` and `received_at`.
fn clock(sent_at: SystemTime, now: Timestamp, received_at: SystemTime) -> ClockOffset {
    let ms = |time: SystemTime| {
        let since = since_epoch(time);
        i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
    };
    let sent_at = ms(sent_at);
    let received_at = ms(received_at).max(sent_at);
    let now = now.seconds.saturating_mul(1000).saturating_add(i64::from(now.nanos / 1_000_000));
    let middle = sent_at + (received_at - sent_at) / 2;
    ClockOffset { ahead_ms: now.saturating_sub(middle), error_ms: (received_at - sent_at) / 2 + 1 }
}

/// The finding about a `node` at whose address the node `responder` responds.
fn same_address(node: &NodeInfo, responder: &str) -> Finding {
    let id = &node.node_id;
    Finding {
        check: "duplicate_id".into(),
        subject: id.clone(),
        what: format!("{responder} answers at its address {}", dialable_address(node)),
        why: "two nodes advertise the same address, so one of them cannot be reached".into(),
        fix: format!(
            "set advertise_addresses of {id} and {responder} to their own addresses, with \
             `p2pctl config set advertise_addresses`, and restart them"
        ),
        ..Finding::default()
    }
}

fn dialable_address(node: &NodeInfo) -> &str {
    if node.outbound_only { "" } else { address(node) }
}

/// The finding about `nodes` that have refused the caller's credentials for the same `reason`.
fn refused(nodes: &[&str], reason: &str, has_token: bool) -> Finding {
    let fix = if has_token {
        "if the token should be accepted, run `p2pctl doctor` on the node's host, and read the node's log"
    } else {
        "use a token from `p2pctl token issue --view`, or an admin's --cert and --key; or run `p2pctl doctor` on the node's host"
    };
    Finding {
        check: "not_examined".into(),
        subject: first_few(nodes),
        what: format!("the examination was refused: {reason}"),
        why: NOT_CHECKED.into(),
        fix: fix.to_owned(),
        ..Finding::default()
    }
}

/// The finding about a `node` that cannot be reached from here.
fn not_examined(node: &NodeInfo, reason: &str) -> Finding {
    let address = dialable_address(node);
    let mut fix = "run `p2pctl doctor` on its host".to_owned();
    if !address.is_empty() {
        fix.push_str(&format!(", or where it can be reached at {address}"));
    }
    Finding {
        check: "not_examined".into(),
        subject: node.node_id.clone(),
        what: format!("it could not be examined from here: {reason}"),
        why: NOT_CHECKED.into(),
        fix,
        ..Finding::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_compared_with_the_middle_of_the_round_trip() {
        let at = |ms: u64| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        let now = Timestamp { seconds: 100, nanos: 0 };
        assert_eq!(clock(at(94_900), now, at(95_100)), ClockOffset { ahead_ms: 5_000, error_ms: 101 });
        assert_eq!(clock(at(100_000), now, at(100_000)), ClockOffset { ahead_ms: 0, error_ms: 1 });
        // This host's clock was set back meanwhile.
        assert_eq!(clock(at(100_000), now, at(90_000)), ClockOffset { ahead_ms: 0, error_ms: 1 });
    }

    #[test]
    fn a_refusal_has_its_reason_and_advises_a_token_only_without_one() {
        let finding = refused(&["w-1", "w-2"], "the token is revoked", true);
        assert_eq!(finding.subject, "w-1, w-2");
        assert_eq!(finding.what, "the examination was refused: the token is revoked");
        assert!(
            !finding.fix.contains("--view") && refused(&["w-1"], "no admin", false).fix.contains("--view")
        );
    }

    #[test]
    fn another_node_at_the_same_address_is_named() {
        let node = NodeInfo {
            node_id: "w-1".into(),
            addresses: vec!["10.0.0.7:8001".into()],
            ..NodeInfo::default()
        };
        let finding = same_address(&node, "w-2");
        assert_eq!(
            (&*finding.check, finding.what.as_str()),
            ("duplicate_id", "w-2 answers at its address 10.0.0.7:8001")
        );
        let finding = not_examined(&node, "cannot reach it");
        assert_eq!(
            (&*finding.check, finding.what.as_str()),
            ("not_examined", "it could not be examined from here: cannot reach it")
        );
    }
}
