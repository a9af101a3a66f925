//! Waits until all nodes see each other, and makes the first routed call.

use super::{
    plan::{Plan, PlannedNode},
    process::not_converged,
};
use crate::{commands::members::nodes_at, error::Failure};
use anyhow::Context as _;
use p2p_client::{CallError, ConnectOptions, Connection, Identity};
use p2p_proto::v1::{MemberState, NodeInfo, call_response};
use p2p_types::NodeId;
use std::{fs, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// The time that a local cluster has to form.
const DEADLINE: Duration = Duration::from_secs(30);
/// The interval between requests for a node's members.
const INTERVAL: Duration = Duration::from_millis(150);
/// The time limit of one request. The first call is not repeated, and the host may still be busy with a build.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A call sent to one node and served by another.
pub(super) struct RoutedCall {
    pub(super) method: &'static str,
    pub(super) entry: String,
    pub(super) served_by: String,
    pub(super) response: String,
}

/// Waits until every node sees all others alive, then calls the last node through the coordinator. Returns the connection to the
/// coordinator, and the call.
pub(super) async fn converge_and_call(plan: &Plan) -> Result<(Connection, RoutedCall), Failure> {
    let deadline = Instant::now() + DEADLINE;
    let mut coordinator = None;
    // Sequentially, since the total is the time of the slowest node in any order.
    for node in &plan.nodes {
        let mut last_status = "does not answer".to_owned();
        let waited = timeout_at(deadline, wait_until_sees_all(plan, node, &mut last_status)).await;
        let connection = waited.map_err(|_| not_converged(plan, &node.id, DEADLINE, &last_status))??;
        // The coordinator is the first node of the plan.
        coordinator.get_or_insert(connection);
    }
    let connection = coordinator.context("a plan has at least one node")?;
    forget_surplus(plan, &connection).await.context("cannot retire the workers of an earlier run")?;
    let call = call_last_worker(plan, &connection).await?;
    Ok((connection, call))
}

/// Retires the workers of an earlier, larger run, which the cluster would report as missing. A later run may start them again.
async fn forget_surplus(plan: &Plan, coordinator: &Connection) -> Result<(), CallError> {
    let members = coordinator.list_nodes().await?;
    for member in members.iter().filter(|member| member.state() != MemberState::Alive && !member.evicted) {
        let is_surplus =
            |id: NodeId| plan.config(&id).exists() && plan.nodes.iter().all(|node| node.id != id);
        if member.node_id.parse().is_ok_and(is_surplus) {
            coordinator.forget(&member.node_id).await?;
        }
    }
    Ok(())
}

/// Polls the node until it sees all others. `last_status` describes its last response.
async fn wait_until_sees_all(
    plan: &Plan,
    node: &PlannedNode,
    last_status: &mut String,
) -> Result<Connection, Failure> {
    let options = options(plan, node)?;
    loop {
        match nodes_at(&options).await {
            Ok((connection, nodes)) => {
                let alive = count_alive(plan, &nodes);
                if let Some(failure) = eviction_failure(plan, &nodes) {
                    return Err(failure);
                }
                if alive == plan.nodes.len() {
                    return Ok(connection);
                }
                *last_status = format!("sees {alive} of {} members", plan.nodes.len());
            }
            Err(error) => *last_status = format!("does not answer ({error})"),
        }
        sleep(INTERVAL).await;
    }
}

/// The number of live nodes of the plan. Other nodes may have joined the cluster.
fn count_alive(plan: &Plan, nodes: &[NodeInfo]) -> usize {
    let is_alive =
        |id: &str| nodes.iter().any(|node| node.node_id == id && node.state() == MemberState::Alive);
    plan.nodes.iter().filter(|node| is_alive(node.id.as_str())).count()
}

/// The failure if a node of the plan is evicted. An eviction outlives a restart, so waiting for that node would never end.
fn eviction_failure(plan: &Plan, nodes: &[NodeInfo]) -> Option<Failure> {
    let node = nodes
        .iter()
        .find(|node| node.evicted && plan.nodes.iter().any(|planned| planned.id.as_str() == node.node_id))?;
    let directory = plan.dir.display();
    let message = format!("{} was evicted from the cluster in {directory}", node.node_id);
    Some(Failure::other(message).hint(&format!("Start a new one with --dir OTHER, or delete {directory}")))
}

/// The options for connecting to `node` as the admin.
fn options(plan: &Plan, node: &PlannedNode) -> Result<ConnectOptions, Failure> {
    let read = |path: std::path::PathBuf| {
        fs::read(&path).with_context(|| format!("cannot read {}", path.display())).map_err(Failure::from)
    };
    let endpoint = node.address.to_string().parse().context("not an address")?;
    let mut options = ConnectOptions::new(endpoint);
    options.timeout = REQUEST_TIMEOUT;
    options.ca_pem = Some(read(plan.certificate("ca"))?);
    options.identity =
        Some(Identity { cert_pem: read(plan.certificate("admin"))?, key_pem: read(plan.key("admin"))? });
    Ok(options)
}

/// Calls `Echo` on the last worker, through the `connection` to the coordinator.
async fn call_last_worker(plan: &Plan, connection: &Connection) -> Result<RoutedCall, Failure> {
    let method = "p2p.v1.SystemService/Echo";
    let target = plan.last_worker().id.as_str();
    let failed = |reason: String| {
        let log = plan.log_advice(&plan.coordinator().id);
        Failure::other(format!(
            "all nodes see each other, but the call of {method} on {target} failed: {reason}. {log}"
        ))
    };
    let response = connection.call_json(method, r#"{"message":"hello"}"#, Some(target)).await;
    let response = response.map_err(|error| failed(error.to_string()))?;
    match response.result {
        Some(call_response::Result::Json(reply)) => Ok(RoutedCall {
            method,
            entry: plan.coordinator().id.to_string(),
            served_by: response.node,
            response: reply,
        }),
        Some(call_response::Result::Error(error)) => Err(failed(error.message)),
        Some(call_response::Result::Binary(_)) | None => Err(failed("the response is not JSON".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_evicted_node_is_not_waited_for() {
        let plan = Plan::new(std::path::Path::new("/home/me/dev"), 2, 8001).expect("a plan");
        let node = |id: &str, evicted| NodeInfo { node_id: id.into(), evicted, ..NodeInfo::default() };
        assert_eq!(eviction_failure(&plan, &[node("worker-1", false), node("worker-9", true)]), None);
        let failure = eviction_failure(&plan, &[node("worker-2", true)]).expect("one of the plan");
        assert!(
            failure.message.starts_with("worker-2 was evicted from the cluster in /home/me/dev"),
            "{failure:?}"
        );
        assert!(failure.message.contains("--dir OTHER"), "{failure:?}");
    }

    #[test]
    fn only_planned_nodes_are_counted_as_alive() {
        let plan = Plan::new(std::path::Path::new("dev"), 1, 8001).expect("a plan");
        let node = |id: &str, state: MemberState| NodeInfo {
            node_id: id.into(),
            state: state.into(),
            ..NodeInfo::default()
        };
        let mut nodes = vec![
            node("coordinator-1", MemberState::Alive),
            node("greeter-1", MemberState::Alive),
            node("worker-1", MemberState::Left),
        ];
        assert_eq!(count_alive(&plan, &nodes), 1);
        nodes.push(node("worker-1", MemberState::Alive));
        assert_eq!(count_alive(&plan, &nodes), plan.nodes.len());
    }
}
