//! The cost of a scrape in a large cluster.

use clap::Args;
use p2p_gossip::{
    engine::MemberView,
    membership::Rtt,
    record::{RecordView, Signer},
};
use p2p_proto::v1::{MemberState, NodeRecord, ServiceMethod, ServiceRecord, ServiceState, StreamingKind};
use p2p_proxy::registry::{Registry, RequestRole};
use p2p_telemetry::{Format, Metrics};
use p2p_types::{Epoch, NodeId, Role, SpiffeId};
use std::{
    io::Write as _,
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::Code;

/// The number of services in the cluster, each with three methods.
const SERVICES: usize = 100;

/// Arguments of `bench telemetry`.
#[derive(Debug, Args)]
pub(crate) struct TelemetryArgs {
    /// Number of members that the node knows
    #[arg(long, default_value_t = 1000)]
    members: usize,
    /// Rounds; the fastest counts
    #[arg(long, default_value_t = 20)]
    rounds: u32,
}

fn member(number: usize) -> anyhow::Result<(NodeId, MemberView)> {
    let id: NodeId = format!("worker-{number}").parse()?;
    let method = |name: &str| ServiceMethod {
        name: name.to_owned(),
        streaming: StreamingKind::Unary.into(),
        ..ServiceMethod::default()
    };
    let service = ServiceRecord {
        name: format!("shop.department{}.v1.Orders", number % SERVICES),
        methods: ["Create", "Get", "ListByCustomer"].map(method).into(),
        state: ServiceState::Serving.into(),
        descriptor_digest: vec![1; 32].into(),
        ..ServiceRecord::default()
    };
    let records = RecordView {
        node: NodeRecord::default(),
        services: [(service.name.parse()?, Arc::new(service))].into(),
        not_granted: Vec::new(),
        signer: Signer {
            id: SpiffeId::new("shop".parse()?, Role::Worker, id.clone()),
            grant: None,
            expires_at: 0,
        },
    };
    let view = MemberView {
        state: MemberState::Alive,
        since_unix_ms: 0,
        epoch: Epoch(1),
        current: true,
        address: Some(([127, 0, 0, 1], 9).into()),
        rtt: Rtt::default(),
        records: Arc::new(records),
        evicted: false,
    };
    Ok((id, view))
}

pub(crate) fn run(args: &TelemetryArgs) -> anyhow::Result<()> {
    let metrics = Metrics::default();
    let registry = Registry::new("c1".parse()?, &metrics);
    // These are also among the metrics of a whole node, to which the script adds those of the members.
    let without_members = metrics.encode(Format::Prometheus)?.len();
    registry.update(Arc::new((0..args.members).map(member).collect::<Result<_, _>>()?));
    for method in registry.table().methods.values() {
        let started_call = method.metrics.begin(RequestRole::Entry, Instant::now());
        method.metrics.finish(
            &started_call,
            Code::Ok,
            p2p_types::outcome::CallOutcome::Success,
            Duration::from_micros(120),
        );
    }
    let text = metrics.encode(Format::Prometheus)?;
    let mut scrape = Duration::MAX;
    for _ in 0..args.rounds {
        let started = Instant::now();
        metrics.encode(Format::Prometheus)?;
        scrape = scrape.min(started.elapsed());
    }
    let result = serde_json::json!({
        "members": args.members,
        "scrape_ms": scrape.as_secs_f64() * 1e3,
        "members_bytes": text.len() - without_members,
    });
    writeln!(std::io::stdout(), "{result}")?;
    Ok(())
}
