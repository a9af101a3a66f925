mod simulation;

use super::{Status::*, *};
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

const STATUSES: &[Status] = &[Healthy, Healthy, Healthy, Failing, Deploying, Withdrawn, Away, Unknown];

fn instance(index: usize) -> InstanceId {
    InstanceId { node: format!("db-{index}").parse().unwrap(), name: String::new() }
}

fn observation(statuses: &[Status], together: &[usize]) -> Observation {
    Observation {
        statuses: statuses.iter().enumerate().map(|(index, status)| (instance(index), *status)).collect(),
        healthy_together: together.iter().copied().map(instance).collect(),
    }
}

fn choice_of(active: usize, rivals: &[usize]) -> Choice {
    Choice { active: instance(active), rivals: rivals.iter().copied().map(instance).collect() }
}

#[test]
fn a_node_without_a_choice_does_not_guess_between_two() {
    let mut choice = None;
    let decision = decide(&mut choice, &observation(&[Healthy, Healthy], &[]));
    assert_eq!(decision, Decision::Ambiguous(vec![instance(0), instance(1)]));
    assert_eq!(choice, None);
    assert_eq!(decide(&mut choice, &observation(&[Failing, Healthy], &[])), Decision::Changed);
    assert_eq!(choice, Some(choice_of(1, &[])));
}

#[test]
fn a_dead_primary_that_seemed_healthy_is_replaced_and_becomes_a_rival() {
    let mut choice = Some(choice_of(0, &[]));
    assert_eq!(decide(&mut choice, &observation(&[Healthy, Healthy], &[])), Decision::Unchanged);
    assert_eq!(decide(&mut choice, &observation(&[Away, Healthy], &[])), Decision::Changed);
    assert_eq!(choice, Some(choice_of(1, &[0])));
}

#[test]
fn a_stored_choice_is_dropped_only_if_a_failover_may_have_been_missed() {
    let after_restart = |stored: Choice, statuses: &[Status]| {
        let mut choice = Some(stored);
        drop_if_contested(&mut choice, &observation(statuses, &[]));
        choice
    };
    assert_eq!(after_restart(choice_of(0, &[]), &[Healthy, Healthy]), None);
    assert_eq!(after_restart(choice_of(1, &[0]), &[Healthy, Healthy]), Some(choice_of(1, &[0])));
    assert_eq!(after_restart(choice_of(0, &[]), &[Healthy, Failing]), Some(choice_of(0, &[])));
    assert_eq!(after_restart(choice_of(0, &[]), &[Away, Healthy]), Some(choice_of(0, &[])));
}

#[test]
fn only_an_operator_makes_a_rival_active() {
    let mut choice = Some(choice_of(0, &[]));
    decide(&mut choice, &observation(&[Healthy, Healthy], &[0, 1]));
    for status in [Failing, Deploying, Away] {
        let decision = decide(&mut choice, &observation(&[status, Healthy], &[]));
        assert_eq!(decision, Decision::OnlyRivals(vec![instance(1)]), "{status:?}");
    }
    assert_eq!(decide(&mut choice, &observation(&[Withdrawn, Healthy], &[])), Decision::Changed);
    assert_eq!(choice, Some(choice_of(1, &[])));
}

#[test]
fn a_rival_is_cleared_by_a_failed_check_or_a_drain() {
    for status in STATUSES {
        let mut choice = Some(choice_of(0, &[1]));
        decide(&mut choice, &observation(&[Healthy, *status], &[]));
        assert_eq!(choice.unwrap().rivals.is_empty(), matches!(status, Failing | Withdrawn), "{status:?}");
    }
}

#[test]
fn a_report_without_the_active_instance_makes_no_rival() {
    let mut choice = Some(choice_of(0, &[]));
    decide(&mut choice, &observation(&[Healthy, Healthy, Healthy], &[1, 2]));
    assert_eq!(choice, Some(choice_of(0, &[])));
}

#[test]
fn rivals_are_bounded() {
    let all: Vec<_> = (0..2 * RIVALS_MAX).collect();
    let mut choice = Some(choice_of(0, &[]));
    decide(&mut choice, &observation(&[Healthy; 2 * RIVALS_MAX], &all));
    assert_eq!(choice.unwrap().rivals.len(), RIVALS_MAX);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn each_change_has_a_cause_and_goes_to_a_healthy_instance(
        history in vec((vec(select(STATUSES), 4), vec(0..4_usize, 0..4)), 1..40),
    ) {
        let mut choice: Option<Choice> = None;
        for (statuses, together) in history {
            let now = observation(&statuses, &together);
            let before = choice.clone();
            let decision = decide(&mut choice, &now);
            let Some(after) = &choice else {
                prop_assert!(before.is_none() && now.healthy().len() != 1);
                continue;
            };
            prop_assert!(!after.rivals.contains(&after.active));
            let has_changed = before.as_ref().is_none_or(|before| before.active != after.active);
            prop_assert_eq!(has_changed, decision == Decision::Changed);
            if !has_changed {
                continue;
            }
            prop_assert_eq!(now.status(&after.active), Healthy);
            let Some(before) = before else { continue };
            let cause = now.status(&before.active);
            prop_assert!(cause != Healthy && cause != Unknown);
            let is_reported = [&before.active, &after.active].iter().all(|one| now.healthy_together.contains(*one));
            let was_rival = is_reported || before.rivals.contains(&after.active);
            prop_assert!(!was_rival || cause == Withdrawn);
        }
    }
}
