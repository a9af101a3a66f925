//! Metrics of requests, by method.
//!
//! The counters of a method are looked up once, when the registry builds its *table* of methods; each request then costs a few
//! additions and takes no lock. Only methods in the registry are counted by name, and at most [`METHODS_MAX`] of them, so that
//! whatever the cluster publishes cannot exhaust the memory of the monitoring system.
//!
//! A *part* is a `RequestRole`. The users' *traffic* is a second count, for `SystemService.GetMetrics`: it sums up the calls of
//! users' services and of `Echo`, so that monitoring does not change it.

use super::{
    ages::{Ages, SlotIndex},
    traffic::Traffic,
};
use p2p_balancer::MethodState;
use p2p_telemetry::Metrics;
use p2p_telemetry::{Durations, code_label};
use p2p_types::{
    MethodPath, lock,
    method::{MethodInfo, StreamingKind},
    outcome::CallOutcome,
};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{
        MetricType,
        counter::{ConstCounter, Counter},
        gauge::{ConstGauge, Gauge},
    },
    registry::Unit,
};
use std::{
    collections::BTreeMap,
    fmt,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tonic::Code;

/// The maximum number of methods that are counted by name.
const METHODS_MAX: usize = 512;
/// The label of all other methods.
const OTHER: &str = "other";
/// The number of gRPC codes, 0 to 16.
const CODES: usize = 17;
/// Upper bounds of the histogram's buckets. Each is a line for each called method, which is most of a large cluster's metrics.
const BOUNDS: [Duration; 12] = [
    Duration::from_micros(300),
    Duration::from_millis(1),
    Duration::from_millis(3),
    Duration::from_millis(10),
    Duration::from_millis(30),
    Duration::from_millis(100),
    Duration::from_millis(300),
    Duration::from_secs(1),
    Duration::from_secs(3),
    Duration::from_secs(10),
    Duration::from_secs(30),
    Duration::from_secs(100),
];

/// This node's role for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestRole {
    /// The request entered the cluster here.
    Entry,
    /// Another node forwarded the request here.
    Provider,
}

const PARTS: [(RequestRole, &str); 2] = [(RequestRole::Entry, "entry"), (RequestRole::Provider, "provider")];

/// Metrics of all requests at this node.
#[derive(Clone, Debug)]
pub(super) struct RequestMetrics {
    methods: Arc<Mutex<BTreeMap<Arc<str>, MethodMetrics>>>,
    /// The counts of all methods beyond [`METHODS_MAX`].
    other: MethodMetrics,
    in_flight: Arc<InFlight>,
    pub(super) traffic: Arc<Traffic>,
    pub(super) disputed: Gauge,
    pub(super) conflicting: Gauge,
    pub(super) unknown: Counter,
    pub(super) ejections: Counter,
    /// The number of methods that share the counts `other`.
    unnamed: Gauge,
}

/// Requests that have no complete response yet.
#[derive(Debug, Default)]
struct InFlight {
    unary: Ages,
    streams: AtomicU32,
}

/// The counts of a method. They are kept across tables for as long as the method exists.
#[derive(Clone, Debug)]
pub struct MethodMetrics(Arc<MethodCounts>);

#[derive(Debug)]
struct MethodCounts {
    /// The counts for each `RequestRole`.
    by_part: [PartCounts; PARTS.len()],
    /// Requests that entered here and failed.
    failed: AtomicU64,
    /// Whether this node provides the method, so that other nodes may forward requests here.
    provided: AtomicBool,
    streaming: StreamingKind,
    /// Counts the traffic of users, if the method belongs to it.
    traffic: Option<Arc<Traffic>>,
    in_flight: Arc<InFlight>,
    /// The state of load balancing for each method that has these counts, by the hash of its path.
    balancers: Mutex<BTreeMap<u64, Arc<MethodState>>>,
}

/// The requests of one `RequestRole`, by gRPC code and by duration.
#[derive(Debug)]
struct PartCounts {
    codes: [AtomicU64; CODES],
    durations: Durations,
}

impl PartCounts {
    fn was_called(&self) -> bool {
        self.codes.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }
}

/// A request that has begun.
#[derive(Debug)]
pub struct MetricsGuard {
    part: RequestRole,
    /// The slot that tracks its age, if it is unary.
    index: Option<SlotIndex>,
    /// Whether its duration says nothing about the service.
    is_stream: bool,
}

impl MethodMetrics {
    fn new(streaming: StreamingKind, traffic: Option<Arc<Traffic>>, in_flight: Arc<InFlight>) -> Self {
        let new_counts = |_| PartCounts {
            codes: std::array::from_fn(|_| AtomicU64::new(0)),
            durations: Durations::new(&BOUNDS),
        };
        let by_part = std::array::from_fn(new_counts);
        Self(Arc::new(MethodCounts {
            by_part,
            failed: AtomicU64::new(0),
            provided: AtomicBool::new(false),
            streaming,
            traffic,
            in_flight,
            balancers: Mutex::default(),
        }))
    }

    /// What the balancer knows of the method at `path`. Methods that share counts are still balanced apart.
    pub(super) fn balancer(&self, path: &MethodPath, protocol: p2p_types::Protocol) -> Arc<MethodState> {
        let id = BuildHasherDefault::<DefaultHasher>::default().hash_one(path.as_str());
        let mut balancers = p2p_types::lock(&self.0.balancers);
        if balancers.len() > METHODS_MAX {
            // Callers can invent methods, so another method is evicted. The next by hash is as good as a random method.
            let next =
                balancers.range(id..).chain(&*balancers).map(|(other, _)| *other).find(|other| *other != id);
            balancers.remove(&next.unwrap_or(id));
        }
        balancers.entry(id).or_insert_with(|| Arc::new(MethodState::of(id, protocol))).clone()
    }

    /// Records the start of a request. Pass the result to [`Self::finish`].
    pub fn begin(&self, part: RequestRole, now: Instant) -> MetricsGuard {
        let InFlight { unary, streams } = &*self.0.in_flight;
        let index = match self.0.streaming {
            StreamingKind::Unary => Some(unary.begin(now)),
            StreamingKind::Server
            | StreamingKind::Client
            | StreamingKind::Bidi
            | StreamingKind::Unspecified => {
                streams.fetch_add(1, Ordering::Relaxed);
                None
            }
        };
        MetricsGuard { part, index, is_stream: false }
    }

    /// Counts a request that has begun as a stream, and leaves its duration out.
    pub fn record_stream(&self, guard: &mut MetricsGuard) {
        guard.is_stream = true;
        if let Some(index) = guard.index.take() {
            self.0.in_flight.unary.end(index);
            self.0.in_flight.streams.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a request that has ended.
    pub fn finish(&self, guard: &MetricsGuard, code: Code, outcome: CallOutcome, duration: Duration) {
        let code = crate::insight::counted_code(code, outcome);
        if guard.part == RequestRole::Entry && outcome.class().failed {
            self.0.failed.fetch_add(1, Ordering::Relaxed);
        }
        self.withdraw(guard);
        let part_counts = &self.0.by_part[guard.part as usize];
        part_counts.codes[code as usize].fetch_add(1, Ordering::Relaxed);
        if !guard.is_stream {
            part_counts.durations.observe(duration);
            self.count_traffic(code, duration);
        } else if let Some(traffic) = &self.0.traffic {
            // Any kind of stream keeps the duration out of the traffic.
            traffic.ended(StreamingKind::Server, code, duration);
        }
    }

    /// Ends a request without counting it, because it will arrive again.
    pub fn withdraw(&self, guard: &MetricsGuard) {
        let InFlight { unary, streams } = &*self.0.in_flight;
        match guard.index {
            Some(index) => unary.end(index),
            None => drop(streams.fetch_sub(1, Ordering::Relaxed)),
        }
    }

    /// Counts a call in the users' traffic only. A call through `RpcService` or `POST /rpc` needs no more, since the request that
    /// carries it is counted on its own.
    pub fn count_traffic(&self, code: Code, duration: Duration) {
        if let Some(traffic) = &self.0.traffic {
            traffic.ended(self.0.streaming, code, duration);
        }
    }

    /// Sets whether this node provides the method.
    pub(super) fn set_provided(self, provided: bool) -> Self {
        self.0.provided.store(provided, Ordering::Relaxed);
        self
    }

    /// The roles to report: each role in which requests may arrive, or have arrived.
    fn parts(&self) -> impl Iterator<Item = (&'static str, &PartCounts)> {
        let provided = self.0.provided.load(Ordering::Relaxed);
        PARTS.into_iter().zip(&self.0.by_part).filter_map(move |((part, label), part_counts)| {
            let may_arrive = part == RequestRole::Entry || provided;
            if may_arrive || part_counts.was_called() { Some((label, part_counts)) } else { None }
        })
    }
}

impl RequestMetrics {
    pub(super) fn register(metrics: &Metrics) -> Self {
        let in_flight = Arc::<InFlight>::default();
        let request_metrics = Self {
            methods: Arc::default(),
            other: MethodMetrics::new(StreamingKind::Unspecified, None, in_flight.clone()),
            in_flight,
            traffic: Arc::default(),
            disputed: metrics.create("services_disputed", "Services whose providers publish different descriptors; those of the majority count"),
            conflicting: metrics.create("methods_conflicting", "Methods with a different streaming kind at some providers; those providers get no calls of them"),
            unknown: metrics.create("requests_unknown_method", "Requests for methods that no node provides"),
            ejections: metrics.create("provider_ejections", "Times an endpoint was ejected from load balancing because its calls failed"),
            unnamed: metrics.create("methods_unnamed", "Methods beyond methods_limit, whose requests count as method \"other\""),
        };
        metrics.register_collector(request_metrics.clone());
        request_metrics
    }

    fn methods(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, MethodMetrics>> {
        lock(&self.methods)
    }

    /// The counts of a method: its existing counts, new counts, or the shared counts if there are too many methods.
    pub(super) fn of(&self, info: &MethodInfo) -> MethodMetrics {
        self.named(info.path.as_str(), info)
    }

    /// [`Self::of`] under another `name`, which several methods may share.
    pub(super) fn named(&self, name: &str, info: &MethodInfo) -> MethodMetrics {
        let mut methods = self.methods();
        if let Some(known) = methods.get(name).filter(|known| known.0.streaming == info.streaming) {
            return known.clone();
        }
        if methods.len() >= METHODS_MAX && !methods.contains_key(name) {
            return self.other.clone();
        }
        let traffic = Traffic::counts(&info.path).then(|| self.traffic.clone());
        let new = MethodMetrics::new(info.streaming, traffic, self.in_flight.clone());
        methods.insert(name.into(), new.clone());
        new
    }

    /// Forgets methods that are not in the current table, which has methods with the counts `present`; the previous table must
    /// be dropped already. Returns whether methods that share counts could now get their own.
    pub(super) fn remove_unused<'a>(&self, present: impl Iterator<Item = &'a MethodMetrics>) -> bool {
        let unnamed = present.filter(|counts| Arc::ptr_eq(&counts.0, &self.other.0)).count();
        self.unnamed.set(i64::try_from(unnamed).unwrap_or(i64::MAX));
        let mut methods = self.methods();
        methods.retain(|_, counts| Arc::strong_count(&counts.0) > 1);
        unnamed > 0 && methods.len() < METHODS_MAX
    }
}

fn gauge(value: usize) -> ConstGauge<i64> {
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))
}

/// A method's name and counts.
type NamedCounts = (Arc<str>, MethodMetrics);

fn encode_requests(methods: &[NamedCounts], encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    let help = "Requests by method, gRPC code, and whether they entered here or came from another node.";
    let mut family = encoder.encode_descriptor("requests", help, None, MetricType::Counter)?;
    for (name, counts) in methods {
        for (part, part_counts) in counts.parts() {
            for (code, count) in part_counts.codes.iter().enumerate() {
                let count = count.load(Ordering::Relaxed);
                if count > 0 || code == Code::Ok as usize {
                    let code = code_label(Code::from_i32(code as i32));
                    let labels = [("method", &**name), ("at", part), ("code", code)];
                    ConstCounter::<u64>::new(count).encode(family.encode_family(&labels)?)?;
                }
            }
        }
    }
    Ok(())
}

/// Encodes one series per method for all failures, which exists from the start. The series of a code appears only with
/// its first request, and `rate()` ignores a series' initial value. A series for each code would be too many.
fn encode_failures(methods: &[NamedCounts], encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    let help = "Requests that entered here and failed through neither their caller nor planned work.";
    let mut family = encoder.encode_descriptor("requests_failed", help, None, MetricType::Counter)?;
    for (name, counts) in methods {
        let failed = counts.0.failed.load(Ordering::Relaxed);
        let labels = [("method", &**name)];
        ConstCounter::<u64>::new(failed).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}

fn encode_durations(methods: &[NamedCounts], encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    let help =
        "Time from a request's headers to the end of its response, except for streams, long polls and TCP.";
    let seconds = Some(&Unit::Seconds);
    let mut family = encoder.encode_descriptor("request_duration", help, seconds, MetricType::Histogram)?;
    for (name, counts) in methods {
        for (part, part_counts) in counts.parts().filter(|(_, part_counts)| part_counts.was_called()) {
            let labels = [("method", &**name), ("at", part)];
            part_counts.durations.encode(family.encode_family(&labels)?)?;
        }
    }
    Ok(())
}

impl Collector for RequestMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let mut methods: Vec<_> =
            self.methods().iter().map(|(name, counts)| (name.clone(), counts.clone())).collect();
        let named = methods.len();
        methods.push((OTHER.into(), self.other.clone()));
        encode_requests(&methods, &mut encoder)?;
        encode_failures(&methods, &mut encoder)?;
        encode_durations(&methods, &mut encoder)?;
        let unnamed = self.other.0.by_part.iter().flat_map(|part_counts| &part_counts.codes);
        let unnamed = ConstCounter::<u64>::new(unnamed.map(|count| count.load(Ordering::Relaxed)).sum());
        let help = "Requests counted as method \"other\", because methods_limit was reached.";
        unnamed.encode(encoder.encode_descriptor("requests_unnamed", help, None, MetricType::Counter)?)?;
        let (unary, age) = self.in_flight.unary.in_flight(Instant::now());
        let streams = self.in_flight.streams.load(Ordering::Relaxed);
        let in_flight = usize::try_from(unary).unwrap_or(usize::MAX).saturating_add(streams as usize);
        for (name, help, value) in [
            ("requests_in_flight", "Requests being served, including streams and gossip.", in_flight),
            ("methods", "Methods whose requests are counted by name.", named),
            ("methods_limit", "Limit on methods counted by name.", METHODS_MAX),
        ] {
            let value = gauge(value);
            value.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        let help = "Age of the oldest unary request being served; far above rpc_default_timeout, it hangs.";
        let age = ConstGauge::<f64>::new(age.as_secs_f64());
        let seconds = Some(&Unit::Seconds);
        age.encode(encoder.encode_descriptor("request_oldest", help, seconds, MetricType::Gauge)?)
    }
}
