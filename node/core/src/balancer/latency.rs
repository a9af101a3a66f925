//! The latency of a provider, as releases up to 0.1 offered it.

#![expect(deprecated, reason = "this is its implementation")]

use super::{EndpointState, MethodState, Ticket};
use crate::{Moment, outcome::CallOutcome};
use std::time::Duration;

/// The latency of one provider.
#[deprecated(note = "use `EndpointState`, which also knows the provider's load and errors")]
#[derive(Clone, Debug, Default)]
pub struct Latency(EndpointState);

impl Latency {
    /// Records a call without a method or a ticket, neither of which this interface has.
    fn settle(&self, now: Moment, took: Duration, outcome: CallOutcome) {
        self.0.end(now, &MethodState::default(), &mut Ticket::default(), outcome, Some(took));
    }

    /// Records an answer that took `took`.
    pub fn observe(&mut self, now: Moment, took: Duration) {
        self.settle(now, took, CallOutcome::Success);
    }

    /// Records a call that was abandoned after `waited`, since its answer would have taken at least that long.
    pub fn gave_up(&mut self, now: Moment, waited: Duration) {
        if self.average(now).is_none_or(|average| average < waited) {
            self.observe(now, waited);
        }
    }

    /// Records a failed call.
    pub fn failed(&mut self, now: Moment) {
        self.settle(now, Duration::ZERO, CallOutcome::Refused);
    }

    /// The present average, or `None` without recent measurements.
    pub fn average(&self, now: Moment) -> Option<Duration> {
        self.0.report(now).latency
    }

    /// The cost of one more call while `in_flight` others are pending. For an unmeasured provider the first call is free.
    pub fn cost(&self, now: Moment, in_flight: usize) -> f64 {
        let seconds = self.average(now).map_or(in_flight.min(1) as f64, |average| average.as_secs_f64());
        seconds * (in_flight as f64 + 1.0) * self.0.candidate(now, &MethodState::default(), false).cost
    }
}
