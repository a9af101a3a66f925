//! An endpoint: something that can serve calls, with its state for load balancing.

use crate::{registry::Handler, upstream::Upstream};
use arc_swap::ArcSwap;
use p2p_core::{
    Moment, NodeId, ServiceName,
    balancer::{
        Baseline, Candidate, Change, CircuitState, Condition, Ejection, Ending, Gate, Outcome, Standing,
        Ticket, Workload,
    },
};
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
pub(crate) fn moment(now: Instant) -> Moment {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    Moment::at(now.saturating_duration_since(*ORIGIN))
}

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
    /// Whether calls from here go through a relay.
    pub(crate) relayed: AtomicBool,
    pub(crate) standing: Arc<Standing>,
    /// Those of all endpoints of its service.
    pub(crate) siblings: ArcSwap<Vec<Arc<Standing>>>,
    /// The bits of [`Self::weight`].
    weight: AtomicU32,
    ejections: Counter,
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
        static NO_SIBLINGS: LazyLock<Arc<Vec<Arc<Standing>>>> = LazyLock::new(Arc::default);
        Self {
            node,
            address,
            transport: Transport::Peer,
            service: None,
            relayed: AtomicBool::new(address == p2p_core::relay::OUTBOUND_ONLY),
            standing: Arc::default(),
            siblings: ArcSwap::new(NO_SIBLINGS.clone()),
            weight: AtomicU32::new(1_f32.to_bits()),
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

    /// Its process, if that is behind this node.
    pub(crate) fn upstream(&self) -> Option<&Upstream> {
        match &self.transport {
            Transport::Upstream(upstream) => Some(upstream),
            Transport::Handler(_) | Transport::Peer => None,
        }
    }

    pub(crate) fn is_relayed(&self) -> bool {
        self.relayed.load(Ordering::Relaxed)
    }

    /// Whether it responds.
    pub fn condition(&self) -> Condition {
        self.standing.report(moment(Instant::now())).condition
    }

    pub(crate) fn set_condition(&self, condition: Condition) {
        let before = self.standing.set_condition(condition);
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

    /// Sets the number of its healthy instances, and the `most` that any endpoint of the service has.
    pub(crate) fn set_instances(&self, instances: u32, most: u32) {
        self.standing.set_instances(instances);
        self.weight.store((instances as f32 / most as f32).to_bits(), Ordering::Relaxed);
    }

    /// Its share of the calls, relative to the endpoint with the most instances.
    pub(crate) fn weight(&self) -> f64 {
        f32::from_bits(self.weight.load(Ordering::Relaxed)).into()
    }

    /// Its current cost and circuit, for the choice between providers of a unary call.
    pub fn candidate(&self, now: Instant) -> Candidate {
        self.standing.candidate(moment(now), Workload::Unary, false)
    }

    /// The remaining time of its ejection, if it is ejected.
    pub(super) fn ejected_for(&self, now: Instant) -> Option<Duration> {
        match self.standing.gate(moment(now)) {
            Gate::Free | Gate::Trial => None,
            Gate::Shut { left } => Some(left),
        }
    }

    /// Why it is ejected, until it passes a trial.
    #[doc(hidden)]
    pub fn ejection(&self) -> Option<Ejection> {
        self.standing.report(moment(Instant::now())).ejection
    }

    /// Its current state.
    pub fn snapshot(&self) -> Snapshot {
        let report = self.standing.report(moment(Instant::now()));
        Snapshot { circuit: report.circuit, in_flight: report.in_flight as usize, latency: report.latency }
    }

    /// Records how a call ended, and reports an ejection or its end.
    pub(crate) fn settle(&self, now: Moment, ticket: &Ticket, ending: Ending, baseline: &Baseline) {
        // The calls of built-in services name their node, so it is never ejected.
        let ending = if self.service.is_none() && ending == Ending::Broke { Ending::Refused } else { ending };
        let service = self.service();
        match self.standing.settle(now, ticket, ending, baseline, &self.siblings.load()) {
            None => return,
            Some(Change::Ejected { again: true, .. }) => drop(self.ejections.inc()),
            Some(Change::Ejected { why, pause, again: false }) => {
                self.ejections.inc();
                p2p_runtime::warn!(peer.id = %self.node, %service, upstream = self.upstream_name(), seconds = pause.as_secs(), %why, "provider ejected: its calls fail");
            }
            Some(Change::Restored) => {
                p2p_runtime::info!(peer.id = %self.node, %service, upstream = self.upstream_name(), "provider restored: its calls succeed again");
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

/// What releases up to 0.1 offered for recording calls.
impl Endpoint {
    fn record(&self, now: Instant, took: Duration, trial: bool, ending: Ending) {
        static BASELINE: LazyLock<Baseline> = LazyLock::new(Baseline::default);
        let ticket = Ticket { trial, ..Ticket::ending(moment(now), took) };
        self.settle(ticket.began + took, &ticket, ending, &BASELINE);
    }

    /// Records the start of a call. Returns whether the call is a trial of an ejected provider, to be passed to
    /// [`Self::settled`].
    #[deprecated(note = "the router records its calls itself")]
    pub fn begin(&self, now: Instant) -> bool {
        self.standing.begin(moment(now), Workload::Unary, None).trial
    }

    /// Records that a call is no longer in flight.
    #[deprecated(note = "the router records its calls itself")]
    pub fn ended(&self) {
        self.standing.release(&Ticket::ending(Moment::default(), Duration::ZERO));
    }

    /// Records that a call was answered after `took`.
    #[deprecated(note = "the router records its calls itself")]
    pub fn answered(&self, now: Instant, took: Duration) {
        self.record(now, took, false, Ending::Succeeded);
    }

    /// Records that a caller gave up after `waited` without an answer.
    #[deprecated(note = "the router records its calls itself")]
    pub fn gave_up(&self, now: Instant, waited: Duration) {
        self.record(now, waited, false, Ending::Abandoned);
    }

    /// Records that a call was refused, so that the next ones go elsewhere for a while.
    #[deprecated(note = "the router records its calls itself")]
    pub fn refused(&self, now: Instant) {
        self.record(now, Duration::ZERO, false, Ending::Refused);
    }

    /// Records the outcome of a call for the circuit breaker.
    #[deprecated(note = "the router records its calls itself")]
    pub fn settled(&self, now: Instant, trial: bool, outcome: Outcome) {
        let ending = match outcome {
            Outcome::Answered => Ending::Rejected,
            Outcome::Failed => Ending::Broke,
            Outcome::Unknown => Ending::Void,
        };
        self.record(now, Duration::ZERO, trial, ending);
    }
}
