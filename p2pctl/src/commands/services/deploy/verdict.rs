//! What the calls of a watched instance say about its new release. There is no I/O or clock here.
//!
//! *Overtime* is how long the watch has gone on beyond `--min-healthy`. A node of 0.11.0 sends no `ResponseCounts` and no
//! `failed_watch`, which leaves only the rules about failed calls.

use p2p_proto::v1::{CallCounts, ResponseCounts, ServiceState, UpstreamInfo, WatchFailure};
use std::time::Duration;

/// The number of failed calls that is evidence of a bad release. Entry nodes eject an instance after about five errors, so a bad
/// release may never get more calls.
pub(super) const FAILED_CALLS_MIN: u64 = 3;
/// The number of 4xx responses that is evidence of a bad release, or of an API for which they are usual.
const CLIENT_ERRORS_MIN: u64 = 5;
/// The number of calls that distinguishes errors during a warm-up from a bad release, and that shows an API's usual responses.
const CONCLUSIVE_CALLS: u64 = 10;
/// The overtime while most of an instance's few calls have failed, or all have got an unusual 4xx. From its first error, the
/// balancer gives it only one in twelve of its calls.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(60);
/// The overtime for an instance that has failed its last watch, and awaits a response that clears it.
const CLEARING_TIMEOUT: Duration = Duration::from_secs(10);

/// What is known of one watched instance.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence {
    calls: CallCounts,
    responses: ResponseCounts,
    hangs: bool,
    /// How its last watch has failed; `Unspecified` if it has not.
    last_failure: WatchFailure,
    /// Its latest responses before the drain.
    before: Baseline,
    /// The latest responses of the other instances. They never decide whether the watch goes on.
    pub(super) others: Baseline,
}

/// Responses that show whether 4xx is usual for a service.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Baseline {
    responses: u64,
    client_errors: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Passes,
    /// The watch must go on.
    Undecided,
    Fails(Symptom),
}

/// Why a release fails its watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    FailedCalls,
    /// Callers keep giving up.
    Hangs,
    /// Requests are open, and none was answered within `--wait`.
    NoResponse,
    ClientErrors,
    /// It has failed its last watch, and no response has cleared it.
    NotCleared,
}

impl Baseline {
    /// The latest responses of `instances`. Those that have failed a watch with 4xx are no example.
    pub(super) fn of<'a>(instances: impl IntoIterator<Item = &'a UpstreamInfo>) -> Self {
        let mut sum = Self::default();
        for instance in instances {
            if standing_failure(instance) != WatchFailure::ClientErrors
                && let Some(responses) = instance.responses
            {
                sum.responses += u64::from(responses.latest);
                sum.client_errors += u64::from(responses.latest_client_errors);
            }
        }
        sum
    }

    fn has_mostly_client_errors(self) -> bool {
        self.client_errors >= CLIENT_ERRORS_MIN && 2 * self.client_errors >= self.responses
    }
}

impl Evidence {
    /// The evidence about the instance that was `before` until its drain, and is `watched` now.
    pub(super) fn new(before: &UpstreamInfo, watched: &UpstreamInfo) -> Self {
        Self {
            calls: watched.calls.unwrap_or_default(),
            responses: watched.responses.unwrap_or_default(),
            hangs: watched.hangs,
            last_failure: standing_failure(before),
            before: Baseline::of([before]),
            others: Baseline::default(),
        }
    }

    /// The verdict after this much `overtime`. Open requests may take `wait`.
    pub(super) fn judge(&self, overtime: Duration, wait: Duration) -> Verdict {
        let fails_after = |timeout: Duration, symptom| {
            if overtime < timeout { Verdict::Undecided } else { Verdict::Fails(symptom) }
        };
        // 1. Failed calls.
        if are_in_doubt(self.calls) && overtime < DOUBT_TIMEOUT {
            return Verdict::Undecided;
        }
        if are_mostly_failures(self.calls) {
            return Verdict::Fails(Symptom::FailedCalls);
        }
        // 2. Requests without a response.
        if self.hangs {
            return Verdict::Fails(Symptom::Hangs);
        }
        if self.awaits_first_response() {
            return fails_after(wait, Symptom::NoResponse);
        }
        // 3. Almost nothing but 4xx.
        if self.are_few_client_errors_in_doubt() && overtime < DOUBT_TIMEOUT {
            return Verdict::Undecided;
        }
        let is_suspect = self.has_almost_only_client_errors();
        if is_suspect && self.are_client_errors_unusual() {
            return Verdict::Fails(Symptom::ClientErrors);
        }
        // 4. No news does not clear an instance that has failed before.
        let is_cleared = self.last_failure == WatchFailure::Unspecified
            || clearing_calls(self.last_failure, self.calls, self.responses) > 0;
        if is_cleared {
            return Verdict::Passes;
        }
        if is_suspect {
            return Verdict::Fails(Symptom::NotCleared);
        }
        fails_after(CLEARING_TIMEOUT, Symptom::NotCleared)
    }

    /// Whether at least five responses, and nine tenths of all, are 4xx. Only then do `others` matter.
    pub(super) fn has_almost_only_client_errors(&self) -> bool {
        let client_errors = self.responses.client_errors;
        client_errors >= CLIENT_ERRORS_MIN
            && client_errors.saturating_mul(10) >= self.calls.ended.saturating_mul(9)
    }

    /// What the node must remember if the instance fails with `symptom`.
    pub(super) fn failure_of(&self, symptom: Symptom) -> WatchFailure {
        // An earlier failure with 4xx stays, or a release that fails in another way would clear the way for it.
        if symptom == Symptom::ClientErrors || self.last_failure == WatchFailure::ClientErrors {
            WatchFailure::ClientErrors
        } else {
            WatchFailure::FailedCalls
        }
    }

    fn awaits_first_response(&self) -> bool {
        self.responses.awaited > 0 && self.responses.begun == 0 && self.calls.ended == self.calls.failed
    }

    /// Whether every response is a 4xx, unlike those before the drain, but they are too few to reject the release.
    fn are_few_client_errors_in_doubt(&self) -> bool {
        let client_errors = self.responses.client_errors;
        let were_unusual =
            self.before.responses >= CONCLUSIVE_CALLS && !self.before.has_mostly_client_errors();
        were_unusual && (1..CLIENT_ERRORS_MIN).contains(&client_errors) && client_errors == self.calls.ended
    }

    /// Whether 4xx is known to be unusual for the service. Too few responses show nothing.
    fn are_client_errors_unusual(&self) -> bool {
        let baselines = [self.before, self.others];
        if baselines.into_iter().any(Baseline::has_mostly_client_errors) {
            return false;
        }
        self.last_failure == WatchFailure::ClientErrors
            || baselines.iter().any(|baseline| baseline.responses >= CONCLUSIVE_CALLS)
    }
}

/// Whether `watched` has had no call that says anything about its release.
pub(super) fn has_had_no_call(watched: &UpstreamInfo) -> bool {
    watched.calls.is_some_and(|calls| calls.ended == 0) && watched.responses.unwrap_or_default().begun == 0
}

/// How `instance` has failed its last watch, unless it has recovered since, as after an outage of its database.
fn standing_failure(instance: &UpstreamInfo) -> WatchFailure {
    let failure = instance.failed_watch();
    let calls = instance.calls.unwrap_or_default();
    let clearing = clearing_calls(failure, calls, instance.responses.unwrap_or_default());
    let has_recovered = instance.state() == ServiceState::Serving && clearing > calls.ended / 2;
    if has_recovered { WatchFailure::Unspecified } else { failure }
}

/// The number of calls that clear an instance of `failure`. A failed call never does.
fn clearing_calls(failure: WatchFailure, calls: CallCounts, responses: ResponseCounts) -> u64 {
    let not_failed = calls.ended.saturating_sub(calls.failed);
    match failure {
        WatchFailure::Unspecified | WatchFailure::FailedCalls => not_failed,
        WatchFailure::ClientErrors => not_failed.saturating_sub(responses.client_errors),
    }
}

/// Whether so many of the `calls` have failed that the release is bad.
fn are_mostly_failures(calls: CallCounts) -> bool {
    calls.failed >= FAILED_CALLS_MIN && calls.failed > calls.ended / 2
}

/// Whether most of the `calls` have failed, but they are too few to tell a warm-up from a bad release. They are enough if all
/// have failed, and these are at least `FAILED_CALLS_MIN`.
fn are_in_doubt(calls: CallCounts) -> bool {
    let have_all_failed = calls.ended >= FAILED_CALLS_MIN && calls.failed == calls.ended;
    calls.failed > calls.ended / 2 && calls.ended < CONCLUSIVE_CALLS && !have_all_failed
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    const WAIT: Duration = Duration::from_secs(120);
    const ZERO: Duration = Duration::ZERO;

    /// A serving instance with so many responses of each class.
    fn instance(successes: u32, client_errors: u32, failed: u32) -> UpstreamInfo {
        let ended = u64::from(successes + client_errors + failed);
        UpstreamInfo {
            state: ServiceState::Serving.into(),
            calls: Some(CallCounts { ended, failed: failed.into(), failed_in_a_row: 0 }),
            responses: Some(ResponseCounts {
                awaited: 0,
                begun: ended,
                client_errors: client_errors.into(),
                latest: successes + client_errors,
                latest_client_errors: client_errors,
            }),
            ..UpstreamInfo::default()
        }
    }

    fn quiet() -> UpstreamInfo {
        instance(0, 0, 0)
    }

    fn after_failure(failure: WatchFailure, instance: UpstreamInfo) -> UpstreamInfo {
        UpstreamInfo { failed_watch: failure.into(), ..instance }
    }

    fn judge(before: &UpstreamInfo, watched: &UpstreamInfo, other: &UpstreamInfo) -> Verdict {
        Evidence { others: Baseline::of([other]), ..Evidence::new(before, watched) }.judge(WAIT, WAIT)
    }

    #[test]
    fn a_release_fails_with_three_failed_calls_that_are_more_than_half() {
        for (failed, ended, is_bad) in [
            (0, 0, false),
            (2, 2, false),
            (3, 3, true),
            (3, 6, false),
            (5, 7, true),
            (5, 10, false),
            (6, 10, true),
            (6, 11, true),
            (50, 1000, false),
        ] {
            let expected = if is_bad { Verdict::Fails(Symptom::FailedCalls) } else { Verdict::Passes };
            let watched = instance(ended - failed, 0, failed);
            assert_eq!(judge(&quiet(), &watched, &quiet()), expected, "{failed} of {ended}");
        }
    }

    #[test]
    fn the_watch_goes_on_while_most_of_a_few_calls_have_failed() {
        for (failed, ended, goes_on) in
            [(0, 0, false), (1, 1, true), (1, 2, false), (3, 3, false), (5, 7, true), (8, 10, false)]
        {
            let verdict = Evidence::new(&quiet(), &instance(ended - failed, 0, failed)).judge(ZERO, WAIT);
            assert_eq!(verdict == Verdict::Undecided, goes_on, "{failed} of {ended}");
        }
    }

    #[test]
    fn the_watch_goes_on_while_a_few_responses_are_all_unusual_client_errors() {
        let verdict = |before, watched| Evidence::new(&before, &watched).judge(ZERO, WAIT);
        assert_eq!(verdict(instance(20, 0, 0), instance(0, 3, 0)), Verdict::Undecided);
        assert_eq!(verdict(instance(20, 0, 0), instance(1, 3, 0)), Verdict::Passes);
        assert_eq!(verdict(instance(5, 15, 0), instance(0, 3, 0)), Verdict::Passes);
        assert_eq!(verdict(quiet(), instance(0, 3, 0)), Verdict::Passes);
    }

    #[test]
    fn open_requests_need_one_response_within_the_wait() {
        let mut evidence = Evidence::default();
        evidence.responses.awaited = 2;
        assert_eq!(evidence.judge(WAIT / 2, WAIT), Verdict::Undecided);
        assert_eq!(evidence.judge(WAIT, WAIT), Verdict::Fails(Symptom::NoResponse));
        evidence.responses.begun = 1;
        assert_eq!(evidence.judge(ZERO, WAIT), Verdict::Passes);
    }

    #[test]
    fn a_release_fails_with_five_client_errors_that_are_nine_tenths() {
        for (successes, client_errors, is_bad) in [(0, 4, false), (0, 5, true), (1, 8, false), (1, 9, true)] {
            let expected = if is_bad { Verdict::Fails(Symptom::ClientErrors) } else { Verdict::Passes };
            let watched = instance(successes, client_errors, 0);
            assert_eq!(judge(&instance(10, 0, 0), &watched, &quiet()), expected);
            assert_eq!(judge(&quiet(), &watched, &instance(10, 0, 0)), expected);
        }
    }

    #[test]
    fn client_errors_pass_if_they_are_usual_or_nothing_is_known() {
        let watched = instance(0, 50, 0);
        let old_node = UpstreamInfo { responses: None, ..instance(0, 50, 0) };
        for (before, other) in [
            (instance(20, 30, 0), instance(50, 0, 0)),
            (instance(50, 0, 0), instance(20, 30, 0)),
            (instance(9, 0, 0), quiet()),
            (quiet(), old_node),
        ] {
            assert_eq!(judge(&before, &watched, &other), Verdict::Passes);
        }
    }

    #[test]
    fn a_rejected_release_does_not_make_client_errors_usual() {
        let rejected = after_failure(WatchFailure::ClientErrors, instance(1, 50, 0));
        let fails = Verdict::Fails(Symptom::ClientErrors);
        assert_eq!(judge(&rejected, &instance(1, 50, 0), &quiet()), fails);
        assert_eq!(judge(&instance(50, 0, 0), &instance(1, 50, 0), &rejected), fails);
    }

    #[test]
    fn a_failed_watch_needs_a_response_of_another_kind() {
        let not_cleared = Verdict::Fails(Symptom::NotCleared);
        for (failure, watched, expected) in [
            (WatchFailure::FailedCalls, quiet(), not_cleared),
            (WatchFailure::FailedCalls, instance(0, 0, 1), not_cleared),
            (WatchFailure::FailedCalls, instance(0, 1, 0), Verdict::Passes),
            (WatchFailure::ClientErrors, instance(0, 1, 1), not_cleared),
            (WatchFailure::ClientErrors, instance(1, 1, 0), Verdict::Passes),
        ] {
            assert_eq!(judge(&after_failure(failure, quiet()), &watched, &quiet()), expected);
        }
    }

    #[test]
    fn an_instance_that_has_recovered_needs_no_response() {
        let mut before = after_failure(WatchFailure::FailedCalls, instance(6, 0, 5));
        assert_eq!(judge(&before, &quiet(), &quiet()), Verdict::Passes);
        before.set_state(ServiceState::Draining);
        assert_eq!(judge(&before, &quiet(), &quiet()), Verdict::Fails(Symptom::NotCleared));
    }

    prop_compose! {
        fn any_instance()(
            counts in prop::array::uniform3(prop_oneof![Just(0_u32), 0..4_u32, 0..60_u32]),
            awaited in 0..2_u32,
            failed_watch in 0..3_i32,
        ) -> UpstreamInfo {
            let mut instance = UpstreamInfo { failed_watch, ..instance(counts[0], counts[1], counts[2]) };
            instance.responses.as_mut().unwrap().awaited = awaited;
            instance
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn every_watch_ends(before in any_instance(), watched in any_instance(), other in any_instance()) {
            prop_assert_ne!(judge(&before, &watched, &other), Verdict::Undecided);
        }

        #[test]
        fn other_instances_never_prolong_a_watch(
            before in any_instance(),
            watched in any_instance(),
            other in any_instance(),
            seconds in 0..130_u64,
        ) {
            let alone = Evidence::new(&before, &watched);
            let compared = Evidence { others: Baseline::of([&other]), ..alone };
            let goes_on = |evidence: Evidence| evidence.judge(Duration::from_secs(seconds), WAIT) == Verdict::Undecided;
            prop_assert_eq!(goes_on(alone), goes_on(compared));
        }

        #[test]
        fn a_release_that_responds_as_before_passes(
            successes in 0..60_u32,
            client_errors in 0..60_u32,
            other in any_instance(),
        ) {
            let same = instance(successes, client_errors, 0);
            prop_assert_eq!(judge(&same, &same, &other), Verdict::Passes);
        }

        #[test]
        fn a_rejected_release_never_passes_a_quiet_rerun(before in any_instance(), mut watched in any_instance()) {
            let evidence = Evidence::new(&before, &watched);
            if let Verdict::Fails(symptom) = evidence.judge(WAIT, WAIT) {
                watched.set_failed_watch(evidence.failure_of(symptom));
                watched.set_state(ServiceState::Draining);
                prop_assert_eq!(judge(&watched, &quiet(), &quiet()), Verdict::Fails(Symptom::NotCleared));
            }
        }
    }
}
