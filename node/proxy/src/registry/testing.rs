//! A process behind this node, for tests that send it nothing.

use super::{DescribedService, Offer, Process, Registry, Timeouts};
use crate::endpoint::Transport;
use p2p_config::InstanceName;
use p2p_proto::v1::{Coverage, Idempotency, ServiceState, StreamingKind};
use p2p_schema::Schema;
use p2p_types::{Protocol, ServiceName, method::MethodInfo};
use std::sync::{Arc, LazyLock};

/// Any schema. It is decoded once, because property tests need it thousands of times.
pub(crate) static SCHEMA: LazyLock<Arc<Schema>> =
    LazyLock::new(|| Arc::new(Schema::decode(p2p_proto::DESCRIPTORS).expect("descriptors")));

/// The method `shop.Orders/Get`.
pub(crate) fn orders_get(streaming: StreamingKind) -> MethodInfo {
    let path = "shop.Orders/Get".parse().expect("a path");
    MethodInfo { path, streaming, idempotency: Idempotency::Unknown }
}

/// Makes a process with the method `shop.Orders/Get` the only one of `registry`.
pub(crate) fn host_orders(registry: &Registry, streaming: StreamingKind, state: ServiceState) {
    let name: ServiceName = "shop.Orders".parse().expect("a name");
    let methods = vec![orders_get(streaming)];
    let offer = Offer {
        name: name.clone(),
        instance: InstanceName::default(),
        labels: Default::default(),
        timeouts: Timeouts::default(),
        protocol: Protocol::Grpc,
        namespaced: false,
        one_active: false,
        described: Arc::new([DescribedService { name: name.clone(), schema: SCHEMA.clone(), methods }]),
    };
    let process = Process {
        offer,
        state,
        unresponsive: false,
        port_closed: false,
        not_serving: Default::default(),
        healthy_beside: Vec::new(),
        leases: Vec::new(),
        ejection: None,
        coverage: Coverage::Unlisted,
        endpoint: registry.endpoint(&name, Transport::Peer),
    };
    registry.host_processes(&[Arc::new(process)]);
}
