//! The health of one instance of a service: what its checks mean for new calls, and for open streams.
//!
//! New calls can go elsewhere, so little evidence turns them away. Ending a stream loses work, and needs more.
//!
//! To *fence* an instance is to end its open streams, too. That is done only where the check decides who may serve at all, as for
//! a database's primary.

use std::time::Duration;

/// Consecutive checks without a result after which new calls go elsewhere.
const MISSES_TO_AVOID: u32 = 2;
/// Consecutive checks without a result after which open streams end.
const MISSES_TO_FENCE: u32 = 3;
/// Consecutive checks that have not passed, after which that is no longer attributed to chance. haproxy's `fall` is the same.
const FAILURES_TO_REFUSE: u32 = 3;

/// The outcome of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// A positive response.
    Passed,
    /// A negative response.
    Failed,
    /// The process cannot take new calls, but may be finishing its open ones, as after closing its port.
    Unavailable,
    /// No response, which may say nothing about the process.
    NoResult,
}

/// What the checks have shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HealthState {
    /// No check of this process has ended.
    #[default]
    Unchecked,
    /// The instance gets calls.
    Up,
    /// It was up and has stopped responding. It may only be busy, so it remains a last resort.
    Silent,
    /// It gets no new calls.
    Down,
    /// It gets no new calls, and its open streams end, except at a web server.
    Fenced,
}

/// How an instance is checked.
#[derive(Clone, Copy, Debug)]
pub struct CheckRules {
    /// The time between regular checks.
    pub interval: Duration,
    /// Whether the check decides who may serve at all, as the check of a database's primary does.
    pub fences: bool,
}

/// The state machine. A new process starts from the default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Health {
    state: HealthState,
    /// Consecutive checks without a result.
    misses: u32,
    /// The time from the first of these misses to the last. A miss of a check that does not fence restarts it.
    silence: Duration,
    /// How many more checks may fail by chance. Only a check that passes refills this allowance.
    allowance: u32,
}

impl Health {
    /// The current state.
    pub fn state(&self) -> HealthState {
        self.state
    }

    /// Whether the process has passed a check, and what came since may be chance, such as a dead connection in its pool.
    pub fn may_be_transient(&self) -> bool {
        self.allowance > 0
    }

    /// Whether the latest check had no result.
    pub fn has_missed_check(&self) -> bool {
        self.misses > 0
    }

    /// Records a check that ended `elapsed` after the previous check. The first row that applies gives the new state:
    ///
    /// | check | condition | new state |
    /// |---|---|---|
    /// | passed | | `Up` |
    /// | any other | it is `Fenced` | `Fenced` |
    /// | failed | the check `fences` | `Fenced` |
    /// | no result | the check `fences`, and `MISSES_TO_FENCE` misses have lasted as long as regular checks would | `Fenced` |
    /// | no result | it is `Up`, with fewer misses than `MISSES_TO_AVOID` | `Up` |
    /// | no result | it is `Up` or `Silent`, and the check does not fence, so it may remain a last resort | `Silent` |
    /// | any other | | `Down` |
    pub fn record(&mut self, check: Check, elapsed: Duration, rules: CheckRules) {
        self.allowance = match check {
            Check::Passed => FAILURES_TO_REFUSE,
            Check::Failed | Check::NoResult => self.allowance.saturating_sub(1),
            Check::Unavailable => 0,
        };
        self.misses = if check == Check::NoResult { self.misses.saturating_add(1) } else { 0 };
        let is_still_silent = self.misses > 1 && rules.fences;
        self.silence = if is_still_silent { self.silence.saturating_add(elapsed) } else { Duration::ZERO };
        // Failures bring checks forward, which must not shorten the time that open streams get.
        let is_lost = self.misses >= MISSES_TO_FENCE
            && self.silence >= rules.interval.saturating_mul(MISSES_TO_FENCE - 1);
        self.state = match (check, self.state) {
            (Check::Passed, _) => HealthState::Up,
            (_, HealthState::Fenced) => HealthState::Fenced,
            (Check::Failed, _) if rules.fences => HealthState::Fenced,
            (Check::NoResult, _) if rules.fences && is_lost => HealthState::Fenced,
            (Check::NoResult, HealthState::Up) if self.misses < MISSES_TO_AVOID => HealthState::Up,
            (Check::NoResult, HealthState::Up | HealthState::Silent) if !rules.fences => HealthState::Silent,
            (Check::Failed | Check::Unavailable | Check::NoResult, _) => HealthState::Down,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    const CHECKS: &[Check] = &[
        Check::Passed,
        Check::Failed,
        Check::Unavailable,
        Check::NoResult,
        Check::NoResult,
        Check::NoResult,
    ];

    #[test]
    fn a_silent_port_does_not_bring_the_fence_of_a_health_url_forward() {
        let interval = Duration::from_secs(5);
        let url = CheckRules { interval, fences: true };
        let mut health = Health::default();
        health.record(Check::Passed, interval, url);
        for _ in 0..5 {
            health.record(Check::NoResult, interval, CheckRules { fences: false, ..url });
        }
        health.record(Check::NoResult, interval, url);
        assert_eq!(health.state(), HealthState::Down);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_state_follows_from_the_checks_since_the_last_that_passed(
            history in vec((select(CHECKS), 0..12_u64), 1..60),
            fences: bool,
        ) {
            let rules = CheckRules { interval: Duration::from_secs(5), fences };
            let mut health = Health::default();
            for (index, (check, seconds)) in history.iter().enumerate() {
                health.record(*check, Duration::from_secs(*seconds), rules);
                let passed = history[..=index].iter().rposition(|entry| entry.0 == Check::Passed);
                let since = &history[passed.map_or(0, |at| at + 1)..=index];
                let only_missed = passed.is_some() && since.iter().all(|entry| entry.0 == Check::NoResult);
                let failed = since.iter().any(|entry| entry.0 == Check::Failed);
                let lost = since
                    .split(|entry| entry.0 != Check::NoResult)
                    .any(|run| run.len() >= 3 && run[1..].iter().map(|entry| entry.1).sum::<u64>() >= 10);
                prop_assert_eq!(health.state() == HealthState::Up, only_missed && since.len() < 2);
                prop_assert_eq!(health.state() == HealthState::Silent, only_missed && since.len() >= 2 && !fences);
                let is_transient = passed.is_some() && since.len() < 3 && since.iter().all(|entry| entry.0 != Check::Unavailable);
                prop_assert_eq!(health.may_be_transient(), is_transient);
                prop_assert_eq!(health.state() == HealthState::Fenced, fences && (failed || lost));
            }
        }
    }
}
