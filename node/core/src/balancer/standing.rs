//! All that a node knows of one endpoint, and what follows for its cost.

use super::{
    Baseline, Candidate, Circuit, CircuitState, Condition, Gate, Outcome, Workload,
    errors::{Errors, Siblings},
    in_flight::InFlight,
    lock,
    pace::Pace,
};
use crate::Moment;
use std::{
    fmt,
    ops::Deref,
    sync::{LazyLock, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

/// The most siblings that an error is compared with.
const WITNESSES: usize = 16;
/// For how long, and by how much, an endpoint costs more after it refused a call.
const REFUSED: (Duration, f64) = (Duration::from_secs(1), 3.0);
/// The same after it lost one. It yields to its equals; a near one soon succeeds again, or is ejected.
const BROKE: (Duration, f64) = (Duration::from_secs(5), 0.8 * super::LOCALITY);
/// The cost of an open stream. So a near endpoint gets four more than others.
const STREAM: f64 = super::LOCALITY / 4.0;
/// How long a latency is shown.
const SHOWN: Duration = Duration::from_secs(60);

/// How a call ended, as far as it matters to its endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// With OK, or with the first message of a stream.
    Succeeded,
    /// With a status that judges the request, such as NOT_FOUND.
    Rejected,
    /// With the status of this name, which may be the endpoint's fault or not.
    Erred(&'static str),
    /// The endpoint was not reached, or broke off.
    Broke,
    /// The endpoint did not take the call.
    Refused,
    /// The caller gave up, or its deadline passed.
    Abandoned,
    /// In a way that says nothing.
    Void,
}

/// Why an endpoint is ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ejection {
    /// Calls do not reach it, or break off.
    Broken,
    /// Its calls fail while its siblings' succeed, lately with the status of this name.
    Errors(&'static str),
}

impl fmt::Display for Ejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Broken => f.write_str("calls do not reach it, or break off"),
            Self::Errors(status) => write!(f, "calls fail with {status}, and succeed elsewhere"),
        }
    }
}

/// What the end of a call has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The endpoint is ejected; `again` if it has failed a trial.
    #[expect(missing_docs, reason = "described above")]
    Ejected { why: Ejection, pause: Duration, again: bool },
    /// It has passed a trial.
    Restored,
}

/// A call at an endpoint.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// How it loads the endpoint.
    pub workload: Workload,
    /// When it began.
    pub began: Moment,
    /// Whether it tests an ejected endpoint.
    pub trial: bool,
    /// The calls ahead of it at its instance.
    pub ahead: f64,
    /// What tied it to this endpoint, if it was not balanced.
    pub key: Option<u64>,
}

impl Ticket {
    /// That of a unary call that had the endpoint to itself, and ends `now`.
    pub fn ending(now: Moment, took: Duration) -> Self {
        let began = Moment::at(now.elapsed().saturating_sub(took));
        Self { workload: Workload::Unary, began, trial: false, ahead: 0.0, key: None }
    }
}

/// The state of an endpoint, for display.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// That of its circuit breaker.
    pub circuit: CircuitState,
    /// Why that is not closed.
    pub ejection: Option<Ejection>,
    /// Whether it responds.
    pub condition: Condition,
    /// Calls and streams.
    pub in_flight: u32,
    /// The average of its recent successful calls.
    pub latency: Option<Duration>,
}

/// One endpoint as seen from this node. It takes memory only once there is something to know: in a large cluster, a node never
/// calls most.
#[derive(Debug, Default)]
pub struct Standing(OnceLock<Box<Mutex<State>>>);

#[derive(Clone, Debug, Default)]
struct State {
    /// Healthy instances beyond the first.
    more_instances: u32,
    in_flight: InFlight,
    pace: Pace,
    errors: Errors,
    circuit: Circuit,
    ejection: Option<Ejection>,
    condition: Condition,
    /// Until when it costs how much more.
    avoided: (Moment, f64),
    /// Whether its latest call ended with another status than OK.
    unserved: bool,
    latency: Option<(Duration, Moment)>,
}

impl Clone for Standing {
    fn clone(&self) -> Self {
        Self(Box::new(Mutex::new(self.read().clone())).into())
    }
}

impl State {
    /// How many of `calls` are at the least busy instance.
    fn per_instance(&self, calls: f64) -> f64 {
        (calls / (f64::from(self.more_instances) + 1.0)).floor()
    }

    fn show(&mut self, now: Moment, took: Duration) {
        let before = self.latency.filter(|(_, at)| now.since(*at) < SHOWN);
        self.latency = Some((before.map_or(took, |(before, _)| (7 * before + took) / 8), now));
    }

    fn tell_circuit(&mut self, now: Moment, trial: bool, outcome: Outcome, why: Ejection) -> Option<Change> {
        if self.circuit.ended(now, trial, outcome) {
            return Some(self.ejected(now, why));
        }
        let restored = self.ejection.take_if(|_| self.circuit.state(now) == CircuitState::Closed);
        restored.map(|_| {
            self.errors.restore();
            Change::Restored
        })
    }

    fn ejected(&mut self, now: Moment, why: Ejection) -> Change {
        let pause =
            if let CircuitState::Open { left } = self.circuit.state(now) { left } else { Duration::ZERO };
        Change::Ejected { why, pause, again: self.ejection.replace(why).is_some() }
    }
}

impl Standing {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(self.0.get_or_init(Box::default))
    }

    fn read(&self) -> impl Deref<Target = State> {
        static UNUSED: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);
        lock(self.0.get().map_or(&*UNUSED, Box::as_ref))
    }

    /// Sets the number of its healthy instances.
    pub fn set_instances(&self, instances: u32) {
        if instances > 1 || self.0.get().is_some() {
            let mut state = self.state();
            let before = std::mem::replace(&mut state.more_instances, instances.saturating_sub(1)) + 1;
            state.errors.instances_changed(before, instances.max(1));
        }
    }

    /// Sets whether it responds, and returns the condition before.
    pub fn set_condition(&self, condition: Condition) -> Condition {
        if condition == Condition::default() && self.0.get().is_none() {
            return condition;
        }
        std::mem::replace(&mut self.state().condition, condition)
    }

    /// Whether it takes calls that must go to it, or nowhere else as gladly.
    pub fn gate(&self, now: Moment) -> Gate {
        let state = self.read();
        state.condition.gate(state.circuit.gate(now))
    }

    /// What a call would cost here. A `lenient` one disregards error statuses.
    pub fn candidate(&self, now: Moment, workload: Workload, lenient: bool) -> Candidate {
        let state = self.read();
        let mut cost = match workload {
            Workload::Stream => STREAM * state.per_instance(state.in_flight.streams().into()),
            Workload::Unary | Workload::Unknown => {
                let calls = f64::from(state.in_flight.busy(now)) + state.in_flight.lingering(now).round();
                state.pace.cost(now, state.per_instance(calls))
            }
        };
        if now < state.avoided.0 {
            cost += state.avoided.1;
        }
        let penalty = if lenient { 0.0 } else { state.errors.penalty(now) };
        let gate = match state.circuit.gate(now) {
            _ if lenient && state.ejection != Some(Ejection::Broken) => Gate::Free,
            Gate::Free if state.errors.is_due(now) => Gate::Trial,
            // It has the fewest streams because they fail.
            Gate::Free if penalty > 0.0 && workload == Workload::Stream => {
                Gate::Shut { left: Duration::ZERO }
            }
            gate @ (Gate::Free | Gate::Trial | Gate::Shut { .. }) => gate,
        };
        Candidate { cost: cost + penalty, gate: state.condition.gate(gate) }
    }

    /// Records the start of a call. It counts as in flight until [`Self::release`].
    pub fn begin(&self, now: Moment, workload: Workload, key: Option<u64>) -> Ticket {
        let mut state = self.state();
        let ahead = state.per_instance(state.in_flight.busy(now).into());
        state.in_flight.begin(now, workload);
        Ticket { workload, began: now, trial: state.circuit.begin(now), ahead, key }
    }

    /// Records that a call is no longer in flight.
    pub fn release(&self, ticket: &Ticket) {
        self.state().in_flight.end(ticket.began, ticket.workload);
    }

    /// Records how a call of the method of `baseline` ended. `siblings` are the endpoints of its service, with or without
    /// this one.
    pub fn settle(
        &self,
        now: Moment,
        ticket: &Ticket,
        ending: Ending,
        baseline: &Baseline,
        siblings: &[impl Deref<Target = Self>],
    ) -> Option<Change> {
        let (took, timed) = (now.since(ticket.began), ticket.workload != Workload::Stream);
        let mut state = self.state();
        // A single error is most likely the request's, and has left the endpoint idle indeed.
        if timed
            && matches!(ending, Ending::Rejected | Ending::Erred(_) | Ending::Broke)
            && std::mem::replace(&mut state.unserved, true)
        {
            state.in_flight.linger(now, baseline.typical().unwrap_or_default().saturating_sub(took));
        }
        let outcome = match ending {
            Ending::Succeeded | Ending::Rejected => {
                if timed && ending == Ending::Succeeded {
                    state.pace.observe(now, ticket.ahead, took, &mut lock(&baseline.0));
                    state.show(now, took);
                    state.unserved = false;
                }
                state.errors.succeeded(now);
                Outcome::Answered
            }
            Ending::Erred(status) if ticket.key.is_none_or(|key| !state.errors.is_repeated(key)) => {
                drop(state);
                return self.erred(now, ticket.trial, Ejection::Errors(status), siblings);
            }
            Ending::Broke => {
                state.avoided = (now + BROKE.0, BROKE.1);
                Outcome::Failed
            }
            Ending::Refused => {
                state.avoided = (now + REFUSED.0, REFUSED.1);
                Outcome::Unknown
            }
            Ending::Abandoned if timed => {
                state.pace.gave_up(now, ticket.ahead, took, &lock(&baseline.0));
                Outcome::Unknown
            }
            Ending::Erred(_) | Ending::Abandoned | Ending::Void => Outcome::Unknown,
        };
        // A call that it got for want of a better endpoint does not end an ejection for errors early.
        let early = matches!(
            (state.ejection, state.circuit.state(now)),
            (Some(Ejection::Errors(_)), CircuitState::Open { .. })
        );
        let outcome = if early && state.errors.is_recent() { Outcome::Unknown } else { outcome };
        state.tell_circuit(now, ticket.trial, outcome, Ejection::Broken)
    }

    /// Holds one lock at a time, since siblings may be judged at once.
    fn erred(
        &self,
        now: Moment,
        trial: bool,
        why: Ejection,
        siblings: &[impl Deref<Target = Self>],
    ) -> Option<Change> {
        let first = now.elapsed().subsec_micros() as usize % siblings.len().max(1);
        let others = siblings[first..].iter().chain(&siblings[..first]).map(Deref::deref);
        let others = others.filter(|other| !std::ptr::eq(*other, self)).take(WITNESSES);
        let mut seen = Siblings::default();
        others.clone().for_each(|other| seen.add(now, &other.state().errors));
        if seen.fail_alike() {
            others.for_each(|other| other.state().errors.absolve(now));
        }
        let mut state = self.state();
        let stands_out = state.errors.failed(now, &seen);
        let outcome = match state.ejection {
            None if stands_out => {
                state.circuit.eject(now);
                return Some(state.ejected(now, why));
            }
            Some(Ejection::Errors(_)) if !seen.fail_alike() => Outcome::Failed,
            // It was reached, and is no worse than the others.
            None | Some(_) => Outcome::Answered,
        };
        state.tell_circuit(now, trial, outcome, why)
    }

    /// Its state.
    pub fn report(&self, now: Moment) -> Report {
        let state = self.read();
        Report {
            circuit: state.circuit.state(now),
            ejection: state.ejection,
            condition: state.condition,
            in_flight: state.in_flight.total(),
            latency: state.latency.filter(|(_, at)| now.since(*at) < SHOWN).map(|(latency, _)| latency),
        }
    }
}
