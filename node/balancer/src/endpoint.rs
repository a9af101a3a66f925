//! All that a node knows of one endpoint.
//!
//! The picker compares endpoints by *cost*: the expected time of a call there, in multiples of the method's usual time.
//!
//! # The life of a call
//!
//! [`EndpointState::begin`] returns an [`EndpointGuard`] that tracks three things, each of which ends once:
//!
//! | the call | which means | until |
//! |---|---|---|
//! | is *busy* | it is part of the endpoint's load, and raises its cost; a stream never is | `release`, `respond` or `end` |
//! | is *waiting* | the [`History`] of its method measures how long it has had no response | `respond` or `end` |
//! | *awaits its outcome* | that history has not yet counted its success or failure | `end` |
//!
//! Every call gets `end`. A call of [`CallKind::Unknown`] may turn out to be a stream, so its load ends earlier, with the first
//! data of its response: by `respond` for HTTP, and by `release` for other protocols.
//!
//! A stream may never finish, so it gets `end` with a success at its first data. If it is reset later, it gets `end` again. That
//! *second outcome* reaches the circuit breaker, but not the history, which counts each call once.
//!
//! # Telling a long poll from a hang
//!
//! An HTTP request that has waited beyond [`MethodStats::poll_age`] is *old*. Either it is a long poll, which a healthy server
//! leaves open on purpose, or the server hangs. Only another request can tell which:
//!
//! 1. While the endpoint has an old request, the picker leaves it a small share of its turns even if other endpoints are cheaper.
//!    Such a request is a *probe*, and there is one at a time. A probe is not a *trial*: a trial tests an ejected endpoint, and
//!    decides whether its circuit closes.
//! 2. From the probe until its next response, the endpoint *seems hung*. It takes over no turns from other endpoints, and any
//!    healthy endpoint may take over its turns.
//! 3. If a later request succeeds, probe or not, the server works, and the requests that were old at its start are *overtaken*.
//!    They are taken for long polls: they are no longer busy or waiting, and their duration is not recorded as latency.

use super::{
    CallKind, Candidate, CircuitChange, CircuitState, CircuitStatus, Condition, Cost, Ejection, MethodState,
    breaker::Breaker, history::History, load::LoadModel, lock, method::MethodStats,
};
use p2p_types::{MonotonicTime, outcome::CallOutcome};
use std::{
    collections::BTreeMap,
    ops::Deref,
    sync::{LazyLock, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

/// The extra cost of an endpoint while it fails or refuses calls. The picker also adds it while a call there is overdue.
pub(super) const PENALTY: Cost = 3.0;
/// How long the [`PENALTY`] lasts after the endpoint has refused a call.
const BACKOFF: Duration = Duration::from_secs(1);
/// How long an HTTP request that probes an endpoint blocks the next probe. Most HTTP clients would wait for ever.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The extra cost of an endpoint behind a relay.
pub(super) const RELAY_COST: Cost = 1.5;
/// The most methods with a history at one endpoint.
const METHODS_MAX: usize = 1024;
/// How long a latency is displayed after the last successful call.
const LATENCY_LIFETIME: Duration = Duration::from_secs(60);

/// A call at an endpoint. The module documentation describes its states.
#[derive(Clone, Copy, Debug, Default)]
pub struct EndpointGuard {
    pub(super) started_at: MonotonicTime,
    /// Whether the call tests an ejected endpoint.
    pub is_trial: bool,
    /// The calls ahead of it at its instance.
    pub(super) ahead: u32,
    /// The routing key that tied the call to this endpoint; `None` if the call was balanced.
    pub(super) key: Option<u64>,
    /// Whether the call is part of the endpoint's load.
    pub is_busy: bool,
    /// Whether [`EndpointState::end`] has not yet been called for it.
    awaits_outcome: bool,
    /// Whether the history of its method still lists the call as waiting for a response.
    is_waiting: bool,
    /// Whether a later request has overtaken it. This is set when the call stops waiting; until then only the history knows.
    is_overtaken: bool,
}

/// The state of an endpoint, for display.
#[derive(Clone, Copy, Debug)]
pub struct EndpointReport {
    /// The state of its circuit breaker.
    pub circuit: CircuitState,
    /// Why the circuit is not closed.
    pub ejection: Option<Ejection>,
    /// Whether it responds.
    pub condition: Condition,
    /// Whether it accepts calls, given its circuit and its condition.
    pub status: CircuitStatus,
    /// The average of its recent successful calls.
    pub latency: Option<Duration>,
}

/// The state of an endpoint, for one choice.
pub(super) struct Assessment {
    pub(super) cost: Cost,
    pub(super) status: CircuitStatus,
    pub(super) history: History,
    pub(super) is_failing: bool,
    /// Whether it is ejected although it can be reached.
    pub(super) is_outlier: bool,
    /// Whether it has an old HTTP request that no later request has overtaken.
    pub(super) has_old_request: bool,
    /// Whether it has an old request, and has not responded since it was probed.
    pub(super) seems_hung: bool,
}

impl Assessment {
    pub(super) fn to_candidate(&self) -> Candidate {
        Candidate { cost: self.cost, status: self.status }
    }
}

/// One endpoint as seen from this node. It takes memory only once there is something to know: in a large cluster, a node never
/// calls most endpoints.
#[derive(Debug, Default)]
pub struct EndpointState(OnceLock<Box<Mutex<EndpointStats>>>);

#[derive(Clone, Debug, Default)]
struct EndpointStats {
    /// Healthy instances beyond the first.
    extra_instances: u32,
    /// The calls in flight that are part of the load.
    busy: u32,
    load: LoadModel,
    /// The history of each method, by its id.
    methods: BTreeMap<u64, History>,
    breaker: Breaker,
    condition: Condition,
    is_stopping: bool,
    /// Until when the endpoint is treated as failing, because it has refused a call.
    backoff_until: MonotonicTime,
    /// When an HTTP request last probed it, unless it has responded since.
    probed_at: Option<MonotonicTime>,
    latency: Option<AverageLatency>,
}

/// The moving average of an endpoint's successful calls, for display.
#[derive(Clone, Copy, Debug)]
struct AverageLatency {
    average: Duration,
    updated_at: MonotonicTime,
}

impl Clone for EndpointState {
    fn clone(&self) -> Self {
        Self(Box::new(Mutex::new(self.read().clone())).into())
    }
}

impl EndpointStats {
    /// The calls at its least busy instance.
    fn ahead(&self) -> u32 {
        self.busy / (self.extra_instances + 1)
    }

    /// The status that follows from the circuit and the condition. An endpoint whose node is stopping is only a last resort.
    fn status(&self, now: MonotonicTime) -> CircuitStatus {
        let status = self.condition.status(self.breaker.circuit.status(now));
        let is_available = matches!(status, CircuitStatus::Closed | CircuitStatus::HalfOpen);
        if is_available && self.is_stopping { CircuitStatus::Open { left: Duration::ZERO } } else { status }
    }

    /// Ends a call's wait and its load, each only once. [`Self::overtake`] has already subtracted an overtaken call from `busy`.
    fn stop_waiting(&mut self, now: MonotonicTime, method: &MethodState, guard: &mut EndpointGuard) {
        if std::mem::take(&mut guard.is_waiting)
            && let Some(history) = self.methods.get_mut(&method.id)
        {
            guard.is_overtaken = !history.stop_waiting(now, guard.started_at);
        }
        let was_busy = std::mem::take(&mut guard.is_busy) && !guard.is_overtaken;
        self.busy = self.busy.saturating_sub(was_busy.into());
    }

    /// Ends the wait and the load of the calls that were older than `age` at `started_at`, the start of a successful HTTP
    /// request. They have not delayed that request, so they are taken for long polls.
    fn overtake(&mut self, now: MonotonicTime, started_at: MonotonicTime, age: Duration) {
        for history in self.methods.values_mut().filter(|history| history.waited(started_at) > age) {
            self.busy = self.busy.saturating_sub(history.overtake(now));
        }
    }

    /// Adds `outcome` to the history of `method`, unless it is a stream's second outcome, or a caller has given up a long poll.
    fn record_in_history(&mut self, method: &MethodState, guard: &EndpointGuard, outcome: CallOutcome) {
        let is_abandoned_poll = guard.is_overtaken && outcome == CallOutcome::Cancelled;
        if guard.awaits_outcome
            && !is_abandoned_poll
            && let Some(history) = self.methods.get_mut(&method.id)
        {
            history.end(guard, outcome);
        }
    }

    /// The average latency; `None` if it is too old to display.
    fn latency(&self, now: MonotonicTime) -> Option<Duration> {
        let latency = self.latency?;
        if now.since(latency.updated_at) < LATENCY_LIFETIME { Some(latency.average) } else { None }
    }

    /// Adds a successful call to the displayed latency: a moving average, in which the call has a weight of one eighth.
    fn record_latency(&mut self, now: MonotonicTime, took: Duration) {
        let average = match self.latency(now) {
            Some(before) => (7 * before + took) / 8,
            None => took,
        };
        self.latency = Some(AverageLatency { average, updated_at: now });
    }
}

impl EndpointState {
    /// Locks the state for a change, and allocates it at the first change.
    fn state(&self) -> MutexGuard<'_, EndpointStats> {
        lock(self.0.get_or_init(Box::default))
    }

    /// Locks the state without allocating it: all unused endpoints share one default.
    fn read(&self) -> impl Deref<Target = EndpointStats> {
        static UNUSED: LazyLock<Mutex<EndpointStats>> = LazyLock::new(Mutex::default);
        lock(self.0.get().map_or(&*UNUSED, Box::as_ref))
    }

    /// The number of its healthy instances.
    pub fn instances(&self) -> u32 {
        self.read().extra_instances + 1
    }

    /// Sets the number of its healthy instances.
    pub fn set_instances(&self, instances: u32) {
        // Here and in the setters below, a default value does not allocate the state of an unused endpoint.
        if instances > 1 || self.0.get().is_some() {
            self.state().extra_instances = instances.saturating_sub(1);
        }
    }

    /// Forgets how fast it was, because an instance has returned there and may run another release.
    pub fn forget_latency(&self) {
        if self.0.get().is_some() {
            let mut state = self.state();
            state.load = LoadModel::default();
            state.latency = None;
        }
    }

    /// Sets whether it responds, and returns the condition before.
    pub fn set_condition(&self, condition: Condition) -> Condition {
        if condition == Condition::default() && self.0.get().is_none() {
            return condition;
        }
        std::mem::replace(&mut self.state().condition, condition)
    }

    /// Sets whether its node is stopping, which makes it a last resort.
    pub fn set_stopping(&self, is_stopping: bool) {
        if is_stopping || self.0.get().is_some() {
            self.state().is_stopping = is_stopping;
        }
    }

    /// Whether its node is stopping.
    pub fn is_stopping(&self) -> bool {
        self.read().is_stopping
    }

    /// Records that a connection to it works, which ends an ejection for being unreachable.
    pub fn reached(&self) -> Option<CircuitChange> {
        let mut state = self.state();
        if state.breaker.ejection != Some(Ejection::Unreachable) {
            return None;
        }
        state.breaker = Breaker::default();
        state.methods.values_mut().for_each(History::forget_errors);
        Some(CircuitChange::Restored)
    }

    /// Its availability, and the cost of a call of `method`.
    pub fn candidate(&self, now: MonotonicTime, method: &MethodState, relayed: bool) -> Candidate {
        let stats = *lock(&method.stats);
        self.assess(now, method, &stats, relayed).to_candidate()
    }

    /// What a choice needs to know of this endpoint for a call of `method`, whose `stats` are those over all endpoints.
    pub(super) fn assess(
        &self,
        now: MonotonicTime,
        method: &MethodState,
        stats: &MethodStats,
        relayed: bool,
    ) -> Assessment {
        let state = self.read();
        let history = state.methods.get(&method.id).copied().unwrap_or_default();
        let has_just_refused = now < state.backoff_until;
        // Errors are held against an endpoint with one instance only: a node with several avoids its failing instance itself.
        let has_failing_calls = history.is_failing(stats.error_rate()) && state.extra_instances == 0;
        let is_failing = has_just_refused || has_failing_calls;
        let penalty = PENALTY * f64::from(is_failing) + RELAY_COST * f64::from(relayed);
        let cost = state.load.cost(now, state.ahead().into()) + penalty;
        let status = state.status(now);
        let responds = state.condition == Condition::Responsive;
        let is_outlier =
            responds && matches!(state.breaker.ejection, Some(Ejection::Errors(_) | Ejection::Broken));
        let has_old_request = stats
            .poll_age()
            .is_some_and(|age| state.methods.values().any(|history| history.waited(now) > age));
        let seems_hung = has_old_request && state.probed_at.is_some();
        Assessment { cost, status, history, is_failing, is_outlier, has_old_request, seems_hung }
    }

    /// Records that an HTTP request probes it. Returns false instead while a recent probe has had no response.
    pub(super) fn try_probe(&self, now: MonotonicTime) -> bool {
        let mut state = self.state();
        let is_due = state.probed_at.is_none_or(|at| now.since(at) >= PROBE_TIMEOUT);
        if is_due {
            state.probed_at = Some(now);
        }
        is_due
    }

    /// Records the start of a call, which must be followed by [`Self::end`].
    pub fn begin(
        &self,
        now: MonotonicTime,
        method: &MethodState,
        kind: CallKind,
        key: Option<u64>,
    ) -> EndpointGuard {
        let is_busy =
            kind == CallKind::Unary || (kind == CallKind::Unknown && lock(&method.stats).is_like_unary());
        let mut state = self.state();
        let ahead = state.ahead();
        state.busy += u32::from(is_busy);
        if state.methods.len() > METHODS_MAX {
            // Callers can invent methods, so one history is evicted. Ids are hashes, so the lowest is an arbitrary method.
            state.methods.pop_first();
        }
        state.methods.entry(method.id).or_default().begin(now);
        EndpointGuard {
            started_at: now,
            is_trial: state.breaker.circuit.begin(now),
            ahead,
            key,
            is_busy,
            awaits_outcome: true,
            is_waiting: true,
            is_overtaken: false,
        }
    }

    /// Records that a call no longer loads the endpoint, though it may stay open. It is not for HTTP requests: it does not check
    /// whether the call was overtaken, and so would subtract such a request from the load twice.
    pub fn release(&self, guard: &mut EndpointGuard) {
        if std::mem::take(&mut guard.is_busy) {
            let mut state = self.state();
            state.busy = state.busy.saturating_sub(1);
        }
    }

    /// Records that the response to an HTTP request has begun. That ends the request's load and wait, and shows that the
    /// endpoint does not hang.
    pub fn respond(&self, now: MonotonicTime, method: &MethodState, guard: &mut EndpointGuard) {
        if guard.is_waiting {
            let mut state = self.state();
            state.probed_at = None;
            state.stop_waiting(now, method, guard);
        }
    }

    /// Records the outcome of a call, and the time that it `took` unless it was a stream. Returns the change if that has ejected
    /// or restored the endpoint. It is called a second time for a stream that is reset after its success.
    pub fn end(
        &self,
        now: MonotonicTime,
        method: &MethodState,
        guard: &mut EndpointGuard,
        outcome: CallOutcome,
        took: Option<Duration>,
    ) -> Option<CircuitChange> {
        let stats = &mut *lock(&method.stats);
        let state = &mut *self.state();

        // 1. End the call's wait and load. This comes first, because it sets `guard.is_overtaken` for steps 4 and 5.
        state.stop_waiting(now, method, guard);

        // 2. An open probe is settled, unless the call may have ended without any reaction from the endpoint. That includes
        // `Planned`, which is also the outcome of an attempt that has stalled, or that its caller gave up early.
        let may_still_hang =
            matches!(outcome, CallOutcome::Cancelled | CallOutcome::Timeout | CallOutcome::Planned);
        if !may_still_hang {
            state.probed_at = None;
        }

        // 3. A successful HTTP request overtakes the old requests. Their age limit is read before step 5 changes it.
        if outcome == CallOutcome::Success
            && let Some(age) = stats.poll_age()
        {
            state.overtake(now, guard.started_at, age);
        }

        // 4. Update the error rates of the method at this endpoint.
        state.record_in_history(method, guard, outcome);

        // 5. Learn the endpoint's speed from a success. The duration of a long poll says nothing about that.
        if outcome == CallOutcome::Success
            && !guard.is_overtaken
            && let Some(took) = took
        {
            state.load.observe(now, guard.ahead.into(), took, &mut stats.latency);
            state.record_latency(now, took);
        }

        // 6. A refusal makes the endpoint more expensive for a while.
        if outcome == CallOutcome::Refused {
            state.backoff_until = now + BACKOFF;
        }

        // 7. The circuit breaker may eject or restore the endpoint.
        let change = state.breaker.record(now, guard, outcome, stats);

        // 8. Clear the guard last, so that a second outcome ends no load or trial again. The breaker still needs its start.
        *guard = EndpointGuard { started_at: guard.started_at, ..EndpointGuard::default() };
        change
    }

    /// The state of the endpoint, for display.
    pub fn report(&self, now: MonotonicTime) -> EndpointReport {
        let state = self.read();
        EndpointReport {
            circuit: state.breaker.circuit.state(now),
            ejection: state.breaker.ejection,
            condition: state.condition,
            status: state.status(now),
            latency: state.latency(now),
        }
    }
}
