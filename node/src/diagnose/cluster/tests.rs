use super::{members::of_member, *};
use p2p_proto::{Timestamp, v1::MemberState};
use p2p_proxy::stats::{Key, NOWHERE, Table, Window, durations};
use p2p_types::{MonotonicTime, outcome::CallOutcome};
use proptest::{prelude::*, sample::select, test_runner::RngSeed};
use std::time::Duration;

const SERVICE: &str = "shop.Stock";
const NONE: [&str; 0] = [];

/// In place of a status: OK, after a second.
const LATE: &str = "late";

/// Method, instance, caller and status.
type Call = [&'static str; 4];
const SERVED: Call = ["Get", "w1", "web", "OK"];

fn host(state: MemberState, service_state: Option<&str>) -> NodeInfo {
    NodeInfo {
        node_id: "w1".to_owned(),
        state: state.into(),
        services: vec![SERVICE.to_owned()],
        service_states: service_state
            .map(|state| (SERVICE.to_owned(), state.to_owned()))
            .into_iter()
            .collect(),
        last_change: Some(Timestamp::default()),
        ..NodeInfo::default()
    }
}

/// The statistics after `phases`, each with its seconds and the calls of each second.
fn rows(phases: &[(u64, &[Call])]) -> Vec<StatsRow> {
    let mut window = Window::default();
    let mut now = Duration::ZERO;
    for calls in phases.iter().flat_map(|(seconds, calls)| (0..*seconds).map(move |_| *calls)) {
        now += Duration::from_secs(1);
        for [names @ .., status] in calls {
            let is_late = [LATE, "DEADLINE_EXCEEDED"].contains(status);
            let status = if *status == LATE { &"OK" } else { status };
            let (_, outcome) = CallOutcome::statuses().find(|(name, _)| name == status).unwrap();
            window.at(MonotonicTime::at(now)).update(Key { service: SERVICE, names: *names }, |row| {
                row.calls += 1;
                let duration = Duration::from_millis(if is_late { 1000 } else { 5 });
                *row.durations.entry(durations::bucket(duration) as u32).or_default() += 1;
                row.failed += u64::from(outcome.class().failed);
                let stamp = Some(Window::stamp(MonotonicTime::at(now)));
                if outcome.class().failed {
                    row.last_failure_ms = stamp;
                } else if outcome == CallOutcome::Success {
                    row.last_success_ms = stamp;
                }
                if outcome != CallOutcome::Success {
                    *row.errors.entry((*status).to_owned()).or_default() += 1;
                }
            });
        }
    }
    let mut table = Table::new(9);
    window.rows(MonotonicTime::at(now)).for_each(|row| table.add(&row));
    table.into_report()
}

fn kinds(members: &[NodeInfo], rows: &[StatsRow], now: i64) -> Vec<String> {
    of_cluster(members, rows, &[SERVICE.to_owned()].into(), Policy::empty(), Vec::new(), now)
        .into_iter()
        .map(|finding| finding.check)
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_bad_release_is_found_within_5_seconds_and_cleared_within_20(
        before in 1..90_u64,
        during in 5..90_u64,
        status in select(&["INTERNAL", "UNIMPLEMENTED", "RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED"][..]),
    ) {
        let phases: [(u64, &[Call]); 3] = [(before, &[SERVED]), (during, &[["Get", "w1", "web", status]]), (20, &[SERVED])];
        let reported = kinds(&[], &rows(&phases[..2]), 0);
        prop_assert!(reported == ["service_failing"], "{reported:?}");
        let what = of_cluster(&[], &rows(&phases[..2]), &BTreeSet::new(), Policy::empty(), Vec::new(), 0).remove(0).what;
        prop_assert!(what.contains("the instance w1 is"), "{what}");
        let facts: Vec<_> = what.split([':', ';']).collect();
        prop_assert_eq!(facts.len(), facts.iter().collect::<BTreeSet<_>>().len(), "{}", what);
        prop_assert_eq!(kinds(&[], &rows(&phases), 0), NONE);
    }

    #[test]
    fn one_success_ends_the_failure_of_a_quiet_service_for_good(before in 1..30_u64, during in 5..90_u64, quiet in 19..45_u64) {
        let after = |last: &[Call]| {
            let failed = ["Get", "w1", "web", "UNAVAILABLE"];
            kinds(&[], &rows(&[(before, &[SERVED]), (during, &[failed]), (1, last), (quiet, &[])]), 0)
        };
        prop_assert_eq!(after(&[SERVED]), NONE);
        prop_assert_eq!(after(&[]), ["service_failing"]);
    }

    #[test]
    fn slowness_is_found_while_it_lasts_and_cleared_within_20_seconds(
        before in 1..90_u64,
        during in 3..90_u64,
    ) {
        let late = ["Get", "w2", "web", LATE];
        let phases: [(u64, &[Call]); 3] = [(before, &[SERVED]), (during, &[SERVED, SERVED, late]), (20, &[SERVED])];
        prop_assert_eq!(kinds(&[], &rows(&phases[..2]), 0), ["instance_slow"]);
        prop_assert_eq!(kinds(&[], &rows(&phases), 0), NONE);
    }
}

#[test]
fn what_a_caller_does_by_itself_is_no_finding() {
    for stray in [
        ["Get", NOWHERE, "stray", "PERMISSION_DENIED"],
        ["Gte", "w1", "stray", "UNIMPLEMENTED"],
        ["Get", "w1", "stray", "CANCELLED"],
        ["Get", "w1", "stray", "NOT_FOUND"],
        ["Get", "w1", "poller", LATE],
        ["Get", "w2", "poller", LATE],
    ] {
        assert_eq!(kinds(&[], &rows(&[(30, &[SERVED, stray, stray])]), 0), NONE, "{stray:?}");
    }
}

#[test]
fn a_service_lacks_a_provider_unless_that_is_planned() {
    let left = host(MemberState::Left, None);
    let down = host(MemberState::Down, None);
    let standby = host(MemberState::Alive, Some("not_serving"));
    let serving = host(MemberState::Alive, None);
    let findings_of =
        |members: &[&NodeInfo], now| kinds(&Vec::from_iter(members.iter().copied().cloned()), &[], now);
    assert_eq!(findings_of(&[&left], 19), NONE);
    assert_eq!(findings_of(&[&left], 20), ["no_provider"]);
    assert_eq!(findings_of(&[&standby], 0), ["no_provider"]);
    assert_eq!(findings_of(&[&down], 0), ["no_provider", "node_down"]);
    assert_eq!(findings_of(&[&left, &standby, &serving], 99), NONE);
    assert_eq!(findings_of(&[&left, &host(MemberState::Alive, Some("draining"))], 99), NONE);
    assert_eq!(findings_of(&[&left, &NodeInfo { services: vec!["shop.*".to_owned()], ..serving }], 99), NONE);
    assert_eq!(findings_of(&[&NodeInfo { evicted: true, ..down }], 99), NONE);
}

#[test]
fn a_stopped_member_is_absent_once_its_time_is_over() {
    let absent_at = Some(Timestamp { seconds: 600, nanos: 0 });
    let stopped = |state| NodeInfo { absent_at, ..host(MemberState::Left, state) };
    let drained = host(MemberState::Alive, Some("draining"));
    assert_eq!(kinds(&[stopped(None), drained], &[], 20), ["no_provider"]);
    assert_eq!(kinds(&[stopped(Some("draining"))], &[], 599), NONE);
    assert_eq!(kinds(&[stopped(Some("draining"))], &[], 600), ["node_absent"]);
    assert_eq!(kinds(&[host(MemberState::Down, Some("disabled"))], &[], 600), ["node_down"]);
}

#[test]
fn a_member_reports_only_a_few_warnings_about_itself() {
    let claim = |kind: FindingKind, subject| Finding {
        service: "\"} 1".to_owned(),
        severity: "critical".to_owned(),
        ..kind.finding(subject, "€".repeat(999), "", String::new())
    };
    assert_eq!(
        reported_by("w1", &[claim(FindingKind::Policy, "w2"), claim(FindingKind::NoProvider, "w1")]),
        []
    );
    let accepted = reported_by("w1", &vec![claim(FindingKind::Policy, "w1"); 99]);
    assert_eq!((accepted.len(), accepted[0].what.len()), (REPORTED_MAX, TEXT_MAX));
    assert_eq!([&accepted[0].service, &accepted[0].severity], ["", "warning"]);
}

#[test]
fn a_broken_instance_is_found_although_it_is_avoided() {
    let elsewhere = [["Get", "w2", "web", "OK"]; 20];
    let probe: (u64, &[Call]) = (1, &[["Get", "w1", "web", "INTERNAL"]]);
    for before in 30..40 {
        let phases = [(before, &[SERVED; 20][..]), probe, (9, &elsewhere), probe, (9, &elsewhere), probe];
        assert_eq!(kinds(&[], &rows(&phases), 0), ["instance_failing"], "{before}");
    }
}

#[test]
fn a_primary_whose_node_restarts_still_counts_as_the_provider() {
    let members = [host(MemberState::Left, None), host(MemberState::Alive, Some("not_serving"))];
    assert!(has_provider(&members, SERVICE, 5));
    assert!(!has_provider(&members, SERVICE, 25));
    assert!(!has_provider(&members, "shop.Other", 5));
}

#[test]
fn past_timeouts_do_not_make_a_mended_instance_slow() {
    let hung = [SERVED, ["Get", "w2", "batch", "DEADLINE_EXCEEDED"]];
    assert_eq!(kinds(&[], &rows(&[(3, &hung), (25, &[SERVED])]), 0), NONE);
}

fn instance(name: &str, state: &str, hangs: bool) -> StatsRow {
    let problem = if hangs { p2p_proxy::stats::FAILING } else { "" };
    let [service, by, name, state, problem] = [SERVICE, "instance", name, state, problem].map(str::to_owned);
    StatsRow { service, by, name, state, problem, hangs, ..StatsRow::default() }
}

#[test]
fn a_service_hangs_if_no_serving_instance_responds() {
    let beside = |other| kinds(&[], &[instance("w1", "serving", true), other], 0);
    assert_eq!(beside(instance("w2", "serving", false)), ["instance_failing"]);
    assert_eq!(beside(instance("w2", "serving", true)), ["service_hung"]);
    assert_eq!(beside(instance("w2", "draining", false)), ["service_hung"]);
    assert_eq!(beside(instance("w2", "not_serving", false)), ["service_hung"]);
    assert_eq!(kinds(&[], &[instance("w1", "not_serving", true)], 0), ["service_hung"]);
}

#[test]
fn a_service_hangs_once_all_its_last_resorts_have_been_silent_for_30_seconds() {
    let last_resort = |name, failing_seconds, last_answer_ms| StatsRow {
        problem: p2p_proxy::stats::FAILING.to_owned(),
        is_last_resort: true,
        state_seconds: Some(failing_seconds),
        last_answer_ms,
        ..instance(name, "not_serving", false)
    };
    let hangs = |rows: &[StatsRow]| kinds(&[], rows, 0) == ["service_hung"];
    assert!(hangs(&[last_resort("w1", 30, None)]));
    assert!(hangs(&[last_resort("w1", 99, Some(-30_000)), instance("w2", "draining", false)]));
    assert!(!hangs(&[last_resort("w1", 29, None)]));
    assert!(!hangs(&[last_resort("w1", 99, Some(-29_000))]));
    assert!(!hangs(&[last_resort("w1", 99, None), last_resort("w2", 5, None)]));
    assert!(!hangs(&[last_resort("w1", 99, None), instance("w2", "serving", false)]));

    let pattern = StatsRow { service: "shop.*".to_owned(), ..last_resort("w1", 99, None) };
    assert!(hangs(std::slice::from_ref(&pattern)));
    let answering = StatsRow { last_answer_ms: Some(0), ..instance("w1", "", false) };
    assert!(!hangs(&[pattern, answering]));
}

#[test]
fn a_service_whose_only_host_is_down_is_down() {
    let mut rows = rows(&[(5, &[SERVED])]);
    let members = [host(MemberState::Down, None)];
    let findings = of_cluster(&members, &rows, &BTreeSet::new(), Policy::empty(), Vec::new(), 0);
    mark_services_without_provider(&mut rows, &findings);
    assert_eq!([&rows[0].by, &rows[0].problem], ["service", "down"]);
}

#[test]
fn a_fix_begins_with_what_a_viewer_may_run_and_says_who_does_the_rest() {
    let fix = |state, hangs| {
        let failing = StatsRow { hangs, ..instance("w1", state, true) };
        of_calls(&[failing, instance("w2", "serving", false)], &[]).remove(0).fix
    };
    let for_viewer = "`p2pctl services stats shop.Stock --by instance` shows each instance; as root on w1, ";
    for (state, hangs) in [("not_serving", false), ("not_serving", true), ("serving", true)] {
        let fix = fix(state, hangs);
        assert!(fix.starts_with(for_viewer) && !fix.contains("start its server"), "{fix}");
        assert_eq!(fix.contains("restart it"), hangs, "{fix}");
    }
    let dead = members::without_provider(&[host(MemberState::Alive, Some("not_serving"))], &[], 0).remove(0);
    assert!(dead.fix.contains("as root on w1, delete its entry in the node's configuration"), "{}", dead.fix);
    assert!(fix("serving", false).contains("p2pctl rpc tap"));
    let frozen = StatsRow { is_stalled: true, ..instance("w1", "serving", true) };
    assert!(of_calls(&[frozen, instance("w2", "serving", false)], &[])[0].fix.starts_with(for_viewer));
    assert!(of_member("w1", MemberState::Down).unwrap().fix.starts_with("start its host"));
    assert!(cut_off("c1", 2, &[("w1", ""), ("w2", "")]).unwrap().fix.contains("start them"));
    let stopped = members::without_provider(&[host(MemberState::Left, None)], &[], 99);
    assert!(stopped[0].fix.ends_with("`p2pctl cluster forget w1`"));
}

#[test]
fn calls_that_fail_because_of_a_drain_name_it() {
    assert_eq!(kinds(&[], &[instance("w1", "draining", false)], 0), NONE);
    let mut rows = rows(&[(5, &[["Get", NOWHERE, "web", "UNAVAILABLE"]])]);
    rows.push(instance("w1", "draining", false));
    assert!(of_calls(&rows, &[])[0].what.ends_with("w1 is draining"));
    rows.push(instance("w2", "serving", false));
    assert!(!of_calls(&rows, &[])[0].what.contains("draining"));
}

#[test]
fn a_node_is_cut_off_if_none_of_several_members_responds() {
    use MemberState::{Alive, Down, Left};
    let findings_of = |others: &[MemberState], silent: usize| {
        let named = |(number, state): (usize, &MemberState)| NodeInfo {
            node_id: format!("n{number}"),
            ..host(*state, None)
        };
        let members: Vec<_> = [Alive].iter().chain(others).enumerate().map(named).collect();
        let silent =
            members[1..=silent].iter().map(|member| (member.node_id.clone(), String::new())).collect();
        Vec::from_iter(
            of_cut_off_node("n0", &members, &silent, &[], 99)
                .into_iter()
                .flatten()
                .map(|finding| finding.check),
        )
    };
    assert_eq!(findings_of(&[Down, Down, Left], 2), ["cut_off", "node_down", "node_down"]);
    assert_eq!(findings_of(&[Down, Alive], 2), ["cut_off", "node_down"]);
    assert_eq!(findings_of(&[Down, Down, Alive], 2), NONE);
    assert_eq!(findings_of(&[Alive, Alive], 2), NONE);
    assert_eq!(findings_of(&[Down, Left], 1), NONE);
}

#[test]
fn a_failing_service_names_its_sole_instance_without_repeating_the_figures() {
    let rows = rows(&[(5, &[["Get", "w1", "web", "INTERNAL"]])]);
    let reported = of_cluster(&[], &rows, &BTreeSet::new(), Policy::empty(), Vec::new(), 0);
    let predicate = "is failing: 100% of 5 calls failed, most with INTERNAL; the instance w1 is failing";
    assert_eq!(reported.len(), 1);
    assert_eq!(reported[0].what, format!("it {predicate}"));
    assert_eq!(reported[0].summary, format!("{SERVICE} {predicate}"));
}

#[test]
fn denied_callers_are_a_finding_only_for_a_provided_service_that_nobody_uses() {
    let mut rows = rows(&[(5, &[["Get", NOWHERE, "web", "PERMISSION_DENIED"]])]);
    assert_eq!(denials::of_services(&rows, &BTreeSet::new(), Policy::empty()).len(), 0);
    rows.push(instance("w1", "serving", false));
    assert_eq!(denials::of_services(&rows, &BTreeSet::new(), Policy::empty()).len(), 1);
    assert_eq!(denials::of_services(&rows, &[SERVICE.to_owned()].into(), Policy::empty()).len(), 0);
    rows.push(StatsRow { in_flight: 1, ..instance("w2", "serving", false) });
    assert_eq!(denials::of_services(&rows, &BTreeSet::new(), Policy::empty()).len(), 0);
}

#[test]
fn a_missing_provider_leaves_a_failed_check_to_the_finding_about_its_instance() {
    let members = [host(MemberState::Alive, Some("not_serving"))];
    let unexplained = members::without_provider(&members, &[], 0).remove(0);
    assert_eq!(unexplained.what, "it has no provider: w1 fails the health check");
    let failing = FindingKind::InstanceFailing.of_service(SERVICE, String::new(), "", String::new());
    let explained = members::without_provider(&members, &[failing], 0).remove(0);
    assert_eq!(explained.what, "it has no provider");
    assert_eq!(explained.summary, unexplained.summary);
}

#[test]
fn a_defined_workload_is_a_finding_while_none_of_its_calls_is_admitted() {
    let shop = p2p_policy::Workload {
        name: "shop".parse().unwrap(),
        nodes: Vec::new(),
        user: String::new(),
        interface: None,
    };
    let policy = Policy { workloads: [("shop".into(), shop)].into(), ..Policy::default() };
    let denied = StatsRow {
        service: SERVICE.to_owned(),
        by: "caller".to_owned(),
        name: "workload:shop".to_owned(),
        calls: 3,
        denied: 3,
        ..StatsRow::default()
    };
    let findings_of = |caller: StatsRow| {
        let rows = [instance("w1", "serving", false), caller];
        denials::of_services(&rows, &[SERVICE.to_owned()].into(), &policy)
    };
    assert!(findings_of(denied.clone())[0].fix.ends_with("`p2pctl policy allow shop.Stock --workload shop`"));
    let limited = [("RESOURCE_EXHAUSTED".to_owned(), 6)].into();
    assert_eq!(findings_of(StatsRow { calls: 9, errors: limited, ..denied.clone() }).len(), 1);
    let partly_by_the_server = [("PERMISSION_DENIED".to_owned(), 6)].into();
    for quiet in [
        StatsRow { calls: 6, errors: partly_by_the_server, ..denied.clone() },
        StatsRow { calls: 2, denied: 2, ..denied.clone() },
        StatsRow { calls: 4, ..denied.clone() },
        StatsRow { last_success_ms: Some(-90_000), ..denied.clone() },
        StatsRow { name: "workload:undefined".to_owned(), ..denied.clone() },
        StatsRow { name: "shop".to_owned(), ..denied.clone() },
    ] {
        assert_eq!(findings_of(quiet), []);
    }
}

#[test]
fn a_denied_workload_hides_no_refusing_listener_of_its_service() {
    let listener = of_refusing_listener("w2", "127.0.0.1:1", Some(SERVICE), "no");
    let workload = Finding { check: FindingKind::WorkloadDenied.name().to_owned(), ..listener.clone() };
    let mut findings = vec![listener, workload];
    denials::remove_explained(&mut findings);
    assert_eq!(findings.len(), 2);
}

#[test]
fn a_refusing_listener_is_left_out_if_its_service_has_no_provider() {
    let kinds = |state| {
        let listener = of_refusing_listener("w2", "127.0.0.1:1", Some(SERVICE), "no");
        let members = [host(MemberState::Alive, state)];
        let reported = of_cluster(&members, &[], &BTreeSet::new(), Policy::empty(), vec![listener], 0);
        Vec::from_iter(reported.into_iter().map(|finding| finding.check))
    };
    assert_eq!(kinds(None), ["listener_refuses"]);
    assert_eq!(kinds(Some("not_serving")), ["no_provider"]);
}
