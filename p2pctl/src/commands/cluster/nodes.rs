//! `p2pctl cluster nodes`

use crate::{
    commands::watch::{WatchArgs, Watched, watch},
    error::{Exit, Failure, Outcome},
    output::{
        Detail, Output,
        table::{Cell, Table, Tone},
    },
    session::Session,
};
use clap::Args;
use p2p_client::{CallError, Connection};
use p2p_proto::v1::{MemberState, NodeInfo};
use p2p_types::unix::{relative, unix_now};

/// The `kind` of the structured output.
const KIND: &str = "NodeList";

/// The number of service names shown without `-o wide`.
const SERVICES_LISTED_MAX: usize = 2;

/// A certificate with fewer seconds left is shown as a warning. A node that has joined with a token renews its certificate ten
/// days before the expiry.
pub(crate) const EXPIRES_SOON: i64 = 7 * 86_400;

/// Lists the members of the cluster, as the connected node sees them
///
/// Use it to see the state of each member: alive, suspect, down or left. The list also shows when each state
/// began, and the round-trip time from the connected node. To troubleshoot a cluster, start with
/// `p2pctl cluster status` and `p2pctl doctor`.
///
/// With --watch, p2pctl automatically switches to another node if the connected node stops.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl cluster nodes
  p2pctl cluster nodes -o wide
  p2pctl cluster nodes --watch
  p2pctl cluster nodes -o json | jq -r \\
      '.items[] | select(.state == \"down\").node_id'")]
pub(crate) struct NodesArgs {
    #[command(flatten)]
    watch: WatchArgs,
}

/// Runs the verb.
pub(crate) async fn run(args: &NodesArgs, session: &Session<'_>, output: &Output) -> Outcome {
    if args.watch.watch {
        return watch::<Vec<NodeInfo>>(session, output).await;
    }
    let connection = session.connect().await?;
    let nodes = session.response(connection.list_nodes()).await?;
    output.list(KIND, &nodes, |detail| table(&nodes, detail, unix_now()))?;
    Ok(Exit::Success)
}

impl Watched for Vec<NodeInfo> {
    async fn fetch(connection: &Connection) -> Result<Self, CallError> {
        connection.list_nodes().await
    }

    fn without_volatile(self) -> Self {
        self.into_iter().map(|node| NodeInfo { rtt_ms: None, ..node }).collect()
    }

    fn print(&self, output: &Output) -> Result<(), Failure> {
        output.next_list(KIND, self, |detail| table(self, detail, unix_now()))
    }
}

fn table(nodes: &[NodeInfo], detail: Detail, now: i64) -> Table {
    let mut header = vec!["NODE", "ROLE", "STATE", "ADDRESS", "SERVICES", "RTT", "LAST CHANGE"];
    if detail == Detail::Wide {
        header.extend(["ZONE", "LABELS", "EPOCH", "VERSION", "CERT EXPIRES", "MAY PROVIDE", "EPHEMERAL"]);
    }
    let mut table = Table::new(&header).with_optional_columns(&["RTT", "LAST CHANGE", "ROLE"]);
    for node in nodes {
        let mut row: Vec<Cell> = vec![
            node.node_id.as_str().into(),
            node.role.as_str().into(),
            Cell::new(if node.evicted { "evicted" } else { node.state().as_str() }, tone(node.state())),
            addresses(node, detail).into(),
            services(node, detail).into(),
            node.rtt_ms.map(|rtt| format!("{rtt:.1}ms")).unwrap_or_default().into(),
            relative(node.last_change.as_ref(), now).into(),
        ];
        if detail == Detail::Wide {
            let labels: Vec<String> =
                node.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
            row.extend::<[Cell; 7]>([
                node.zone.as_str().into(),
                labels.join(",").into(),
                node.epoch.to_string().into(),
                node.version.as_str().into(),
                expiry(node, now),
                node.grant.join(",").into(),
                if node.ephemeral { "yes" } else { "no" }.into(),
            ]);
        }
        table.row(row);
    }
    table
}

pub(crate) fn tone(state: MemberState) -> Tone {
    match state {
        MemberState::Alive => Tone::Good,
        MemberState::Suspect => Tone::Warn,
        MemberState::Down => Tone::Bad,
        MemberState::Left => Tone::Dim,
        MemberState::Unspecified => Tone::Plain,
    }
}

/// The remaining validity of the certificate.
fn expiry(node: &NodeInfo, now: i64) -> Cell {
    let seconds_left = node.cert_expires_at.as_ref().map(|end| end.seconds.saturating_sub(now));
    let tone = match seconds_left {
        Some(..=0) => Tone::Bad,
        Some(1..=EXPIRES_SOON) => Tone::Warn,
        Some(_) | None => Tone::Plain,
    };
    let text = relative(node.cert_expires_at.as_ref(), now);
    let has_expired = seconds_left.is_some_and(|seconds| seconds <= 0);
    Cell::new(if has_expired { format!("expired {text}") } else { text }, tone)
}

/// The ADDRESS column: how the connected node reaches `node`, directly or through relays.
fn addresses(node: &NodeInfo, detail: Detail) -> String {
    let addresses = match detail {
        Detail::Normal => node.addresses.first().cloned().unwrap_or_default(),
        Detail::Wide => node.addresses.join(","),
    };
    if !node.via.is_empty() {
        return format!("{addresses} via {}", node.via.join(",")).trim_start().to_owned();
    }
    // An outbound-only node advertises no address. Without a relay, only nodes on its LAN reach it, at its `local_address`.
    if !node.outbound_only {
        return addresses;
    }
    if node.local_address.is_empty() {
        "no relay".to_owned()
    } else {
        format!("{} direct", node.local_address)
    }
}

fn services(node: &NodeInfo, detail: Detail) -> String {
    let hidden = match detail {
        Detail::Normal => node.services.len().saturating_sub(SERVICES_LISTED_MAX),
        Detail::Wide => 0,
    };
    let listed = node.services[..node.services.len() - hidden].join(",");
    if hidden > 0 { format!("{listed} +{hidden}") } else { listed }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::Timestamp;

    fn nodes() -> Vec<NodeInfo> {
        let coordinator = NodeInfo {
            node_id: "coordinator-1".into(),
            role: "coordinator".into(),
            state: MemberState::Alive.into(),
            addresses: vec!["127.0.0.1:8001".into()],
            services: vec!["p2p.v1.SystemService".into()],
            last_change: Some(Timestamp { seconds: 988, nanos: 0 }),
            ..NodeInfo::default()
        };
        let worker = NodeInfo {
            node_id: "worker-1".into(),
            role: "worker".into(),
            state: MemberState::Suspect.into(),
            addresses: vec!["127.0.0.1:8002".into(), "10.0.0.2:8002".into()],
            zone: "eu-1".into(),
            labels: [("rack".to_owned(), "b".to_owned())].into(),
            epoch: 7,
            version: "1.0.0".into(),
            services: vec!["a.A".into(), "b.B".into(), "c.C".into(), "d.D".into()],
            rtt_ms: Some(0.42),
            last_change: Some(Timestamp { seconds: 400, nanos: 0 }),
            cert_expires_at: Some(Timestamp { seconds: 1_000 + 30 * 86_400, nanos: 0 }),
            evicted: false,
            ..NodeInfo::default()
        };
        vec![coordinator, worker]
    }

    #[test]
    fn the_table_reads_as_the_contract_says() {
        assert_eq!(
            table(&nodes(), Detail::Normal, 1_000).render(false),
            "\
NODE           ROLE         STATE    ADDRESS         SERVICES              RTT    LAST CHANGE
coordinator-1  coordinator  alive    127.0.0.1:8001  p2p.v1.SystemService  -      12s ago
worker-1       worker       suspect  127.0.0.1:8002  a.A,b.B +2            0.4ms  10m ago
"
        );
    }

    #[test]
    fn the_wide_table_hides_nothing() {
        let wide = table(&nodes(), Detail::Wide, 1_000).render(false);
        let columns = |line: &str| line.split("  ").map(str::trim).filter(|c| !c.is_empty()).count();
        assert!(wide.lines().all(|line| columns(line) == 14), "{wide}");
        for text in ["ZONE", "CERT EXPIRES", "rack=b", "10.0.0.2:8002", "d.D", "in 30d", "eu-1"] {
            assert!(wide.contains(text), "{text} is missing:\n{wide}");
        }
    }

    #[test]
    fn a_certificate_that_ends_soon_or_has_ended_stands_out() {
        let node = |seconds| NodeInfo {
            cert_expires_at: Some(Timestamp { seconds, nanos: 0 }),
            ..NodeInfo::default()
        };
        assert_eq!(expiry(&node(8 * 86_400), 0), Cell::new("in 8d", Tone::Plain));
        assert_eq!(expiry(&node(7 * 86_400), 0), Cell::new("in 7d", Tone::Warn));
        assert_eq!(expiry(&node(0), 2 * 86_400), Cell::new("expired 2d ago", Tone::Bad));
        assert_eq!(expiry(&NodeInfo::default(), 0), Cell::new("", Tone::Plain));
    }
}
