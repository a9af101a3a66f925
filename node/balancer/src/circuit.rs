//! Circuit breaker: whether a provider is tried at all.
//!
//! To *eject* a provider is to open its circuit. A *trial* is a call that begins before the circuit has closed again, and so
//! tests whether the provider has recovered.
//!
//! ```text
//!           5 failures in a row, or half of at least 20 calls within 10 s
//!   closed ──────────────────────────────────────────────────────────────► open, 5 s
//!      ▲                                                                    │ ▲
//!      │ it succeeds                                              time is up│ │ it fails: twice as long, at most 20 s
//!      └──────────────────────────── half-open: one call at a time ◄────────┘─┘
//! ```

use super::CircuitStatus;
use p2p_types::MonotonicTime;
use std::time::Duration;

/// Failures in a row that open a circuit.
const FAILURES_TO_OPEN: u32 = 5;
/// The window over which successes and failures are counted.
const WINDOW: Duration = Duration::from_secs(10);
/// The number of calls in the window below which the failure rate is ignored.
const WINDOW_CALLS_MIN: u32 = 20;
/// The duration of the first ejection; each consecutive ejection lasts twice as long.
const EJECTION_MIN: Duration = Duration::from_secs(5);
/// The upper bound of that duration.
const EJECTION_MAX: Duration = Duration::from_secs(20);
/// A trial that is still running after this time no longer blocks other trials: it may be waiting for its own caller.
const TRIAL_MAX: Duration = Duration::from_secs(10);
/// After this long without an ejection, the next ejection is as short as the first.
const EJECTION_MEMORY: Duration = Duration::from_secs(60);

/// The outcome of a call, as evidence for or against its provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The provider responded, and its response shows that it works.
    Responded,
    /// The provider was unreachable or broke the connection, or its server errors are enough to eject it.
    Failed,
    /// No verdict: the caller gave up, its deadline was too short, or a server error may be due to the request.
    Unknown,
}

/// The state of a circuit, as users see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CircuitState {
    /// Calls go through.
    Closed,
    /// Only calls that have no other endpoint go through.
    Open {
        /// The time that remains.
        left: Duration,
    },
    /// One call at a time goes through, to test whether the provider has recovered.
    HalfOpen,
}

/// The circuit of one provider.
#[derive(Clone, Debug, Default)]
pub(crate) struct Circuit {
    /// `None` while the circuit is closed. The value stays after its time is up, which is the half-open state.
    open: Option<OpenCircuit>,
    /// Consecutive ejections.
    ejections: u32,
    closed_at: MonotonicTime,
    /// The failures since the last good response, including the server errors that `count_error` adds.
    failures_in_a_row: u32,
    window: Window,
}

#[derive(Clone, Copy, Debug)]
struct OpenCircuit {
    until: MonotonicTime,
    /// Calls in flight that began while the circuit was open.
    trials: u32,
    /// When the last trial started.
    tried_at: MonotonicTime,
}

#[derive(Clone, Copy, Debug, Default)]
struct Window {
    started_at: MonotonicTime,
    calls: u32,
    failed: u32,
}

impl Window {
    fn count(&mut self, now: MonotonicTime, failed: bool) {
        if now.since(self.started_at) >= WINDOW {
            *self = Self { started_at: now, ..Self::default() };
        }
        self.calls = self.calls.saturating_add(1);
        self.failed = self.failed.saturating_add(u32::from(failed));
    }

    fn has_too_many_failures(&self) -> bool {
        self.calls >= WINDOW_CALLS_MIN && self.failed >= self.calls.div_ceil(2)
    }
}

impl Circuit {
    /// The present state.
    pub(crate) fn state(&self, now: MonotonicTime) -> CircuitState {
        match self.open {
            None => CircuitState::Closed,
            Some(open) if now < open.until => CircuitState::Open { left: open.until.since(now) },
            Some(_) => CircuitState::HalfOpen,
        }
    }

    /// Whether a call may go to the provider. Unlike `state`, which is for display, this reports a half-open circuit as open
    /// while its trial, the one test call, is in flight.
    pub(crate) fn status(&self, now: MonotonicTime) -> CircuitStatus {
        let Some(open) = self.open else { return CircuitStatus::Closed };
        if now < open.until {
            return CircuitStatus::Open { left: open.until.since(now) };
        }
        let has_running_trial = open.trials > 0 && now.since(open.tried_at) < TRIAL_MAX;
        if has_running_trial { CircuitStatus::Open { left: Duration::ZERO } } else { CircuitStatus::HalfOpen }
    }

    /// Records the start of a call. Returns whether it is a trial, which must be passed to [`Self::ended`].
    pub(crate) fn begin(&mut self, now: MonotonicTime) -> bool {
        match &mut self.open {
            None => false,
            Some(open) => {
                open.trials = open.trials.saturating_add(1);
                open.tried_at = now;
                true
            }
        }
    }

    /// Records the end of a call. Returns whether the provider is ejected because of it.
    pub(crate) fn ended(&mut self, now: MonotonicTime, is_trial: bool, verdict: Verdict) -> bool {
        if let Some(open) = &mut self.open {
            if !is_trial {
                // The call began before the ejection, so it adds no evidence.
                return false;
            }
            open.trials = open.trials.saturating_sub(1);
            return match verdict {
                Verdict::Unknown => false,
                // Calls that had nowhere else to go do not prolong the ejection.
                Verdict::Failed if now < open.until => false,
                Verdict::Failed => self.eject(now),
                Verdict::Responded => {
                    self.open = None;
                    self.closed_at = now;
                    self.failures_in_a_row = 0;
                    self.window = Window::default();
                    false
                }
            };
        }
        match verdict {
            Verdict::Unknown => false,
            Verdict::Responded => {
                self.failures_in_a_row = 0;
                self.window.count(now, false);
                false
            }
            Verdict::Failed => {
                self.count_error();
                self.window.count(now, true);
                if self.failures_in_a_row < FAILURES_TO_OPEN && !self.window.has_too_many_failures() {
                    return false;
                }
                self.eject(now)
            }
        }
    }

    pub(super) fn failures_in_a_row(&self) -> u32 {
        self.failures_in_a_row
    }

    /// Counts a failure without ejecting. A server error may be due to the request, so `breaker.rs` counts it here, and decides
    /// itself whether the run of errors ejects.
    pub(super) fn count_error(&mut self) {
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
    }

    /// Opens the circuit, for twice as long as the last time, unless it has been closed for [`EJECTION_MEMORY`]. Always returns
    /// true, which callers pass on as "ejected".
    pub(super) fn eject(&mut self, now: MonotonicTime) -> bool {
        if self.open.is_none() && now.since(self.closed_at) >= EJECTION_MEMORY {
            self.ejections = 0;
        }
        // `min(4)` only keeps the shift from overflowing: `EJECTION_MAX` is reached earlier.
        let duration = EJECTION_MIN.saturating_mul(1 << self.ejections.min(4)).min(EJECTION_MAX);
        self.ejections = self.ejections.saturating_add(1);
        let until = now + duration;
        match &mut self.open {
            // The trials in flight stay counted.
            Some(open) => open.until = until,
            None => self.open = Some(OpenCircuit { until, trials: 0, tried_at: now }),
        }
        true
    }
}
