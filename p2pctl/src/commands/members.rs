//! The members that a node knows.

use p2p_client::{CallError, ConnectOptions, Connection};
use p2p_proto::v1::{MemberState, NodeInfo};

/// Connects to a node, and returns the connection and the members that the node knows, including itself.
pub(crate) async fn nodes_at(options: &ConnectOptions) -> Result<(Connection, Vec<NodeInfo>), CallError> {
    let connection = crate::session::connect(options).await?;
    let nodes = connection.list_nodes().await?;
    Ok((connection, nodes))
}

/// Connects to a node, and returns the connection and the number of members that the node sees alive.
pub(crate) async fn alive_at(options: &ConnectOptions) -> Result<(Connection, usize), CallError> {
    let (connection, nodes) = nodes_at(options).await?;
    let alive = nodes.iter().filter(|node| node.state() == MemberState::Alive).count();
    Ok((connection, alive))
}
