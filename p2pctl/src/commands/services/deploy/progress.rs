//! What a step prints while it runs: its phases, how long they take, and whether calls fail meanwhile.
//!
//! A *step* of a deploy is one run of its command, which restarts a host or one instance of it.

use super::{fleet::StepId, routing::NewCalls};
use crate::output::{Output, printable};
use p2p_config::format_duration;
use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};
use tokio::time::sleep;

/// The interval between the progress lines of a long phase.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Turn,
    Drain,
    Command,
    Start,
    MinHealthy,
}

impl Phase {
    fn label(self) -> &'static str {
        match self {
            Self::Turn => "wait",
            Self::Drain => "drain",
            Self::Command => "command",
            Self::Start => "start",
            Self::MinHealthy => "watch",
        }
    }

    fn activity(self) -> &'static str {
        match self {
            Self::Turn => "waiting for another deploy",
            Self::Drain => "waiting for calls in flight",
            Self::Command => "running the command",
            Self::Start => "waiting until it is healthy",
            Self::MinHealthy => "watching it",
        }
    }
}

pub(super) struct StepProgress<'a> {
    step: &'a StepId,
    output: &'a Output,
    /// The phases so far, each with its start time.
    phases: RefCell<Vec<(Phase, Instant)>>,
    /// Whether the watch saw no call of one of the step's instances.
    has_seen_no_call: Cell<bool>,
}

impl<'a> StepProgress<'a> {
    pub(super) fn new(step: &'a StepId, output: &'a Output) -> Self {
        Self { step, output, phases: RefCell::default(), has_seen_no_call: Cell::new(false) }
    }

    pub(super) fn print(&self, text: &str) {
        self.output.note(&printable(&format!("{}: {text}", self.step)));
    }

    /// Starts `phase`, and prints `text`.
    pub(super) fn start_phase(&self, phase: Phase, text: &str) {
        self.phases.borrow_mut().push((phase, Instant::now()));
        self.print(text);
    }

    /// Prints the `result` of the step, with its duration and that of each phase.
    pub(super) fn end(&self, result: &str) {
        if self.current().is_none() {
            return;
        }
        let mut end = Instant::now();
        let mut total = Duration::ZERO;
        let mut parts = Vec::new();
        // Backwards, because each phase ends where the next one starts.
        for (phase, started_at) in self.phases.borrow().iter().rev() {
            parts.insert(0, format!("{} {:.1}s", phase.label(), (end - *started_at).as_secs_f64()));
            total += end - *started_at;
            end = *started_at;
        }
        self.print(&format!("{result} after {:.1}s ({})", total.as_secs_f64(), parts.join(", ")));
    }

    /// Prints that the watch saw no call of `instance`, and remembers that for the deploy's report.
    pub(super) fn report_no_call(&self, instance: &str) {
        self.has_seen_no_call.set(true);
        self.print(&format!("{instance} got no call during --min-healthy"));
    }

    pub(super) fn has_seen_no_call(&self) -> bool {
        self.has_seen_no_call.get()
    }

    pub(super) fn has_drained(&self) -> bool {
        self.phases.borrow().iter().any(|(phase, _)| *phase == Phase::Drain)
    }

    fn current(&self) -> Option<(Phase, Instant)> {
        self.phases.borrow().last().copied()
    }

    /// Prints progress lines and warnings while the step runs, so that the step is never silent for long.
    pub(super) async fn report(&self, new_calls: NewCalls) -> ! {
        let (never, ()) = tokio::join!(self.report_long_phases(), self.report_failing_calls(new_calls));
        never
    }

    /// Prints the current phase at each `REPORT_INTERVAL`, unless its start was printed less than half of that ago.
    async fn report_long_phases(&self) -> ! {
        loop {
            sleep(REPORT_INTERVAL).await;
            if let Some((phase, started_at)) = self.current()
                && started_at.elapsed() >= REPORT_INTERVAL / 2
            {
                self.print(&format!("still {} ({}s)", phase.activity(), started_at.elapsed().as_secs()));
            }
        }
    }

    /// Warns once new calls fail: at once if they have nowhere to go, or when the step outlasts their `queue_timeout`.
    async fn report_failing_calls(&self, new_calls: NewCalls) {
        match new_calls {
            NewCalls::GoElsewhere => {}
            NewCalls::Fail => self.print("warning: new calls fail until it serves again (--allow-outage)"),
            NewCalls::Wait(queue_timeout) => {
                sleep(queue_timeout).await;
                let serves_again = self.current().is_some_and(|(phase, _)| phase == Phase::MinHealthy);
                if !serves_again {
                    self.print(&format!(
                        "warning: calls can wait for only {}, so they fail until it serves again",
                        format_duration(queue_timeout)
                    ));
                }
            }
        }
    }
}
