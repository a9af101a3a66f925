//! An endpoint: something that can serve calls, with its state for load balancing.

use crate::upstream::Upstream;
use p2p_balancer::{
    CircuitChange, CircuitState, CircuitStatus, Condition, Ejection, EndpointGuard, EndpointState,
    MethodState,
};
use p2p_types::{MonotonicTime, NodeId, ServiceName, outcome::CallOutcome};
use prometheus_client::metrics::counter::Counter;
use std::{
    fmt,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

/// `now` on the clock that all endpoints share.
pub(crate) fn monotonic_time(now: Instant) -> MonotonicTime {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    MonotonicTime::at(now.saturating_duration_since(*ORIGIN))
}

/// How calls reach an endpoint.
#[derive(Clone)]
pub(crate) enum Transport {
    /// HTTP/2 to a process behind this node.
    Upstream(Arc<Upstream>),
    /// The peer stream, or HTTP/2, to another node.
    Peer,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Upstream(_) => "Upstream",
            Self::Peer => "Peer",
        })
    }
}

/// A process or node that provides a service, with its latency and health as seen from this node.
#[derive(Debug)]
pub struct Endpoint {
    /// The node.
    pub node: NodeId,
    /// The address at which it accepts connections.
    pub address: SocketAddr,
    pub(crate) transport: Transport,
    /// The service; `None` for built-in services, whose calls go to a named node.
    service: Option<ServiceName>,
    /// Whether calls from here go through a relay.
    pub(crate) relayed: AtomicBool,
    pub(crate) state: EndpointState,
    /// Calls and streams from this node.
    pub(crate) in_flight: AtomicU32,
    /// The number of its healthy instances.
    instances: AtomicU32,
    /// The most healthy instances that any endpoint of its service has.
    most_instances: AtomicU32,
    ejections: Counter,
}

/// The state of a provider, for display.
#[derive(Clone, Copy, Debug)]
pub struct EndpointSnapshot {
    /// The state of its circuit breaker.
    pub circuit: CircuitState,
    /// Calls from here that have no complete response yet.
    pub in_flight: usize,
    /// The average latency; `None` without recent measurements.
    pub latency: Option<Duration>,
}

impl Endpoint {
    /// The node `node`, without any measurements.
    pub fn new(node: NodeId, address: SocketAddr) -> Self {
        Self {
            node,
            address,
            transport: Transport::Peer,
            service: None,
            relayed: AtomicBool::new(address == p2p_types::address::OUTBOUND_ONLY),
            state: EndpointState::default(),
            in_flight: AtomicU32::new(0),
            instances: AtomicU32::new(1),
            most_instances: AtomicU32::new(1),
            ejections: Counter::default(),
        }
    }

    /// An endpoint at this `node`.
    pub(crate) fn local(node: NodeId, transport: Transport) -> Self {
        Self { transport, ..Self::new(node, (Ipv4Addr::UNSPECIFIED, 0).into()) }
    }

    /// The service or pattern under which it is published.
    pub(crate) fn service(&self) -> &str {
        self.service.as_ref().map_or("", ServiceName::as_str)
    }

    /// Its process, if the process is behind this node.
    pub(crate) fn upstream(&self) -> Option<&Upstream> {
        match &self.transport {
            Transport::Upstream(upstream) => Some(upstream),
            Transport::Peer => None,
        }
    }

    /// Whether it is another node.
    pub(crate) fn is_peer(&self) -> bool {
        matches!(self.transport, Transport::Peer)
    }

    pub(crate) fn is_relayed(&self) -> bool {
        self.relayed.load(Ordering::Relaxed)
    }

    /// Whether it responds.
    pub fn condition(&self) -> Condition {
        self.state.report(monotonic_time(Instant::now())).condition
    }

    /// Sets whether the endpoint responds, and logs a change. An endpoint that `awaits_relay` may be out of reach only because a
    /// relay restarts, which is no cause for a warning.
    pub(crate) fn set_condition(&self, condition: Condition, awaits_relay: bool) {
        let before = self.state.set_condition(condition);
        if before == condition {
            return;
        }
        let Some(service) = &self.service else { return };
        if condition == Condition::Responsive {
            p2p_types::info!(peer.id = %self.node, %service, "provider responds again");
            if before == Condition::Unreachable {
                self.record_reached();
            }
        } else if awaits_relay && condition != Condition::Unresponsive {
            p2p_types::info!(peer.id = %self.node, %service, "provider waits for a relay's restart; calls prefer others");
        } else {
            p2p_types::warn!(peer.id = %self.node, %service, condition = condition.as_str(), "provider does not respond; calls prefer others");
        }
    }

    /// Sets the `service` that it provides, and the counter of ejections.
    pub(super) fn with_service(self, service: Option<ServiceName>, ejections: Counter) -> Self {
        Self { service, ejections, ..self }
    }

    /// Sets the number of its healthy instances, and the `most` that any endpoint of the service has.
    pub(crate) fn set_instances(&self, instances: u32, most: u32) {
        self.state.set_instances(instances);
        self.instances.store(instances, Ordering::Relaxed);
        self.most_instances.store(most, Ordering::Relaxed);
    }

    /// The number of its healthy instances.
    pub(crate) fn instances(&self) -> u32 {
        self.instances.load(Ordering::Relaxed)
    }

    /// Its share of the calls, relative to the endpoint with the most instances.
    pub(crate) fn weight(&self) -> f64 {
        f64::from(self.instances()) * self.instance_weight()
    }

    /// The share of one instance of its service, relative to the endpoint with the most instances.
    pub(crate) fn instance_weight(&self) -> f64 {
        f64::from(self.most_instances.load(Ordering::Relaxed)).recip()
    }

    /// The remaining time of its ejection, if it is ejected.
    pub(super) fn ejected_for(&self, now: Instant) -> Option<Duration> {
        match self.state.report(monotonic_time(now)).status {
            CircuitStatus::Closed | CircuitStatus::HalfOpen => None,
            CircuitStatus::Open { left } => Some(left),
        }
    }

    /// Why it is ejected, until it passes a trial.
    pub fn ejection(&self) -> Option<Ejection> {
        self.state.report(monotonic_time(Instant::now())).ejection
    }

    /// Its current state.
    pub fn snapshot(&self) -> EndpointSnapshot {
        let report = self.state.report(monotonic_time(Instant::now()));
        EndpointSnapshot {
            circuit: report.circuit,
            in_flight: self.in_flight.load(Ordering::Relaxed) as usize,
            latency: report.latency,
        }
    }

    /// Records how a call ended, and reports an ejection or its end.
    pub(crate) fn end(
        &self,
        now: MonotonicTime,
        method: &MethodState,
        guard: &mut EndpointGuard,
        outcome: CallOutcome,
        latency: Option<Duration>,
    ) {
        // The calls of built-in services name their node, so the node is never ejected: a failure is recorded as a mere refusal.
        let outcome =
            if self.service.is_none() && outcome.class().failed { CallOutcome::Refused } else { outcome };
        self.report_change(self.state.end(now, method, guard, outcome, latency));
    }

    /// Records that a connection to it works again.
    pub(crate) fn record_reached(&self) {
        self.report_change(self.state.reached());
    }

    /// Logs and counts an ejection or its end, and has the health of a process checked soon.
    fn report_change(&self, change: Option<CircuitChange>) {
        let Some(change) = change else { return };
        let service = self.service();
        match change {
            CircuitChange::Ejected { is_repeated: true, .. } => {
                self.ejections.inc();
            }
            CircuitChange::Ejected { reason, duration, is_repeated: false } => {
                self.ejections.inc();
                p2p_types::warn!(peer.id = %self.node, %service, upstream = self.upstream_name(), seconds = duration.as_secs(), why = %reason, "provider ejected: its calls fail");
            }
            CircuitChange::Restored => {
                p2p_types::info!(peer.id = %self.node, %service, upstream = self.upstream_name(), "provider restored: its calls succeed again");
            }
        }
        if let Transport::Upstream(upstream) = &self.transport {
            upstream.check_soon();
        }
    }

    fn upstream_name(&self) -> Option<String> {
        self.upstream().map(|upstream| upstream.name().to_string())
    }
}
