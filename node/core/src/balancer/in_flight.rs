//! The calls that an endpoint has from this node.

use super::pace::left;
use crate::Moment;
use std::time::Duration;

/// A call of unknown kind counts as unary for the rest of the second in which it began, and the next. Then it may be a watch.
const GENERATION: Duration = Duration::from_secs(1);

/// How a call loads its endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// It occupies the endpoint until its response, and is timed.
    Unary,
    /// It may be idle for ever, and is only counted.
    Stream,
    /// Its method has no schema.
    Unknown,
}

#[derive(Clone, Debug, Default)]
pub(super) struct InFlight {
    unary: u32,
    streams: u32,
    unknown: u32,
    /// Those of unknown kind that began in `generation`, and in the one before.
    young: [u32; 2],
    generation: u64,
    /// Failed calls as of some moment, and how long a success would have taken.
    failed: (f64, Moment, Duration),
}

fn generation(now: Moment) -> u64 {
    now.elapsed().as_secs() / GENERATION.as_secs()
}

impl InFlight {
    fn young(&self, now: Moment) -> [u32; 2] {
        match generation(now).saturating_sub(self.generation) {
            0 => self.young,
            1 => [0, self.young[0]],
            _ => [0, 0],
        }
    }

    pub(super) fn begin(&mut self, now: Moment, workload: Workload) {
        match workload {
            Workload::Unary => self.unary += 1,
            Workload::Stream => self.streams += 1,
            Workload::Unknown => {
                (self.young, self.generation) = (self.young(now), self.generation.max(generation(now)));
                self.unknown += 1;
                if let Some(young) = self.born(now) {
                    *young += 1;
                }
            }
        }
    }

    fn born(&mut self, began: Moment) -> Option<&mut u32> {
        self.young.get_mut(usize::try_from(self.generation.checked_sub(generation(began))?).ok()?)
    }

    pub(super) fn end(&mut self, began: Moment, workload: Workload) {
        let count = match workload {
            Workload::Unary => &mut self.unary,
            Workload::Stream => &mut self.streams,
            Workload::Unknown => {
                if let Some(young) = self.born(began) {
                    *young = young.saturating_sub(1);
                }
                &mut self.unknown
            }
        };
        *count = count.saturating_sub(1);
    }

    /// Keeps counting a call that failed early, for about the `rest` of the time that a success takes. Otherwise an endpoint
    /// would look idle because it fails.
    pub(super) fn linger(&mut self, now: Moment, rest: Duration) {
        if !rest.is_zero() {
            self.failed = (self.lingering(now) + 1.0, now, rest);
        }
    }

    pub(super) fn lingering(&self, now: Moment) -> f64 {
        let (calls, at, rest) = self.failed;
        if now.since(at) < 20 * rest { calls * left(now.since(at), rest) } else { 0.0 }
    }

    /// The calls that occupy the endpoint.
    pub(super) fn busy(&self, now: Moment) -> u32 {
        self.unary + self.young(now).iter().sum::<u32>()
    }

    pub(super) fn streams(&self) -> u32 {
        self.streams
    }

    pub(super) fn total(&self) -> u32 {
        self.unary + self.streams + self.unknown
    }
}
