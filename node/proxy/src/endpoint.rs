//! An endpoint: something that can serve calls, with its state for load balancing.

use crate::{registry::Handler, upstream::Upstream};
use p2p_core::{
    Moment, NodeId, ServiceName,
    balancer::{Candidate, Circuit, CircuitState, Condition, Gate, Latency, Outcome},
};
use prometheus_client::metrics::counter::Counter;
use std::{
    fmt,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

/// How calls reach an endpoint.
#[derive(Clone)]
pub(crate) enum Transport {
    /// A function in this process.
    Handler(Handler),
    /// HTTP/2 to a process behind this node.
    Upstream(Arc<Upstream>),
    /// The peer stream, or HTTP/2, to another node.
    Peer,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Handler(_) => "Handler",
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
    /// Calls from here that have not been answered completely.
    in_flight: AtomicUsize,
    /// Whether calls from here go through a relay.
    pub(crate) relayed: AtomicBool,
    standing: Mutex<Standing>,
    /// The origin of its [`Moment`]s.
    known_since: Instant,
    ejections: Counter,
}

#[derive(Debug, Default)]
struct Standing {
    latency: Latency,
    circuit: Circuit,
    condition: Condition,
}

/// The state of a provider, for display.
#[derive(Clone, Copy, Debug)]
pub struct Snapshot {
    /// The state of its circuit breaker.
    pub circuit: CircuitState,
    /// Calls from here that have not been answered completely.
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
            in_flight: AtomicUsize::new(0),
            relayed: AtomicBool::new(address == p2p_core::relay::OUTBOUND_ONLY),
            standing: Mutex::default(),
            known_since: Instant::now(),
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

    pub(crate) fn is_relayed(&self) -> bool {
        self.relayed.load(Ordering::Relaxed)
    }

    /// Whether it responds.
    pub fn condition(&self) -> Condition {
        self.standing().condition
    }

    pub(crate) fn set_condition(&self, condition: Condition) {
        let before = std::mem::replace(&mut self.standing().condition, condition);
        let Some(service) = self.service.as_ref().filter(|_| before != condition) else { return };
        if condition == Condition::Responsive {
            p2p_runtime::info!(peer.id = %self.node, %service, "provider responds again");
        } else {
            p2p_runtime::warn!(peer.id = %self.node, %service, condition = condition.word(), "provider does not respond; calls prefer others");
        }
    }

    /// Sets the `service` that it provides, and the counter of ejections.
    pub(super) fn of(self, service: Option<ServiceName>, ejections: Counter) -> Self {
        Self { service, ejections, ..self }
    }

    fn standing(&self) -> MutexGuard<'_, Standing> {
        self.standing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn moment(&self, now: Instant) -> Moment {
        Moment::at(now.saturating_duration_since(self.known_since))
    }

    /// Its current cost and circuit, for the choice between providers.
    pub fn candidate(&self, now: Instant) -> Candidate {
        let (moment, in_flight) = (self.moment(now), self.in_flight.load(Ordering::Relaxed));
        let standing = self.standing();
        Candidate {
            cost: standing.latency.cost(moment, in_flight),
            gate: standing.condition.gate(standing.circuit.gate(moment)),
        }
    }

    /// The remaining time of its ejection, if it is ejected.
    pub(super) fn ejected_for(&self, now: Instant) -> Option<Duration> {
        match self.candidate(now).gate {
            Gate::Free | Gate::Trial => None,
            Gate::Shut { left } => Some(left),
        }
    }

    /// Its current state.
    pub fn snapshot(&self) -> Snapshot {
        let moment = self.moment(Instant::now());
        let standing = self.standing();
        Snapshot {
            circuit: standing.circuit.state(moment),
            in_flight: self.in_flight.load(Ordering::Relaxed),
            latency: standing.latency.average(moment),
        }
    }

    /// Records the start of a call. Returns whether the call is a trial of an ejected provider, to be passed to
    /// [`Self::settled`].
    pub fn begin(&self, now: Instant) -> bool {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        self.standing().circuit.begin(self.moment(now))
    }

    /// Records that a call is no longer in flight.
    pub fn ended(&self) {
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
    }

    /// Records that a call was answered after `took`.
    pub fn answered(&self, now: Instant, took: Duration) {
        self.standing().latency.observe(self.moment(now), took);
    }

    /// Records that a caller gave up after `waited` without an answer.
    pub fn gave_up(&self, now: Instant, waited: Duration) {
        self.standing().latency.gave_up(self.moment(now), waited);
    }

    /// Records that a call was refused, so that the next ones go elsewhere for a while.
    pub fn refused(&self, now: Instant) {
        self.standing().latency.failed(self.moment(now));
    }

    /// Records the outcome of a call for the circuit breaker.
    pub fn settled(&self, now: Instant, trial: bool, outcome: Outcome) {
        let moment = self.moment(now);
        let mut standing = self.standing();
        if outcome == Outcome::Failed {
            standing.latency.failed(moment);
        }
        let Some(service) = &self.service else { return };
        let was_ejected = standing.circuit.state(moment) != CircuitState::Closed;
        let ejected = standing.circuit.ended(moment, trial, outcome);
        let state = standing.circuit.state(moment);
        drop(standing);
        if ejected && let CircuitState::Open { left } = state {
            self.ejections.inc();
            if !was_ejected {
                p2p_runtime::warn!(peer.id = %self.node, %service, seconds = left.as_secs(), "provider ejected: its calls fail");
            }
        } else if trial && was_ejected && state == CircuitState::Closed {
            p2p_runtime::info!(peer.id = %self.node, %service, "provider restored: its calls succeed again");
        }
    }
}
