use super::*;
use proptest::prelude::*;

fn at(seconds: u64) -> MonotonicTime {
    MonotonicTime::at(Duration::from_secs(seconds))
}

fn count(table: &mut Table, service: &str, names: [&str; 3], millis: u64, status: Option<&str>) {
    table.update(Key { service, names }, |row| {
        row.calls += 1;
        *row.durations.entry(durations::bucket(Duration::from_millis(millis)) as u32).or_default() += 1;
        if let Some(status) = status {
            *row.errors.entry(status.to_owned()).or_default() += 1;
            row.failed += 1;
        }
    });
}

proptest! {
    #[test]
    fn each_call_of_the_last_minute_counts_once_in_each_dimension_of_a_bounded_table(
        calls in prop::collection::vec((0..4_u64, 0..3_usize, any::<[u8; 4]>()), 1..200),
        limit in 1..40_usize,
    ) {
        let (mut nodes, mut now, mut times) = (<[Window; 3]>::default(), 0, Vec::new());
        for (gap, node, names) in calls {
            now += gap;
            let [service, names @ ..] = names.map(|name| (name % 50).to_string());
            count(nodes[node].at(at(now)), &service, names.each_ref().map(String::as_str), 1, None);
            times.push(now);
        }
        let mut all = Table::new(limit);
        nodes.iter().flat_map(|node| node.rows(at(now))).for_each(|row| all.add(&row));
        let rows = all.into_report();
        let in_slots = |slots: u64| times.iter().filter(|time| **time / 10 + slots > now / 10).count() as u64;
        for by in DIMENSIONS {
            let rows = || rows.iter().filter(|row| row.by == by);
            prop_assert!((in_slots(6)..=in_slots(7)).contains(&rows().map(|row| row.calls).sum::<u64>()));
            prop_assert!(rows().count() <= 2 * limit + 1);
        }
    }

    #[test]
    fn quantiles_are_within_an_eighth_of_those_of_the_sorted_durations(
        mut millis in prop::collection::vec(1..100_000_u64, 1..300),
    ) {
        let mut table = Table::new(9);
        millis.iter().for_each(|millis| count(&mut table, "s", ["m", "i", "c"], *millis, None));
        millis.sort_unstable();
        let row = &table.into_report()[0];
        for (found, share) in [(row.p50_seconds, 0.5), (row.p99_seconds, 0.99)] {
            let exact = millis[(millis.len() as f64 * share).ceil() as usize - 1] as f64 / 1e3;
            prop_assert!((found.unwrap() / exact - 1.0).abs() <= 0.1251, "{found:?} for {exact}");
        }
    }
}

/// The problems after 100 quick calls of `get`, and 4 more.
fn problems(names: [&str; 3], millis: u64, status: Option<&str>) -> Vec<String> {
    let mut table = Table::new(9);
    (0..100).for_each(|_| count(&mut table, "s", ["get", "w1", "web"], 2, None));
    (0..4).for_each(|_| count(&mut table, "s", names, millis, status));
    let rows = table.into_report();
    let bad = rows.iter().take_while(|row| !row.problem.is_empty());
    bad.map(|row| format!("{}{} {}", row.by, row.name, row.problem)).collect()
}

#[test]
fn a_bad_instance_and_a_slow_caller_stand_out_but_a_long_poll_does_not() {
    assert_eq!(
        problems(["get", "w2", "web"], 0, Some("INTERNAL")),
        ["instancew2 failing", "service failing"]
    );
    assert_eq!(problems(["get", "w2", "web"], 900, Some("DEADLINE_EXCEEDED"))[0], "instancew2 overloaded");
    assert_eq!(problems(["get", "w2", "web"], 900, None), ["service slow", "instancew2 slow"]);
    assert_eq!(problems(["get", "w1", "batch"], 900, None), ["callerbatch slow"]);
    assert_eq!(problems(["get", "w2", "batch"], 900, None), ["callerbatch slow"]);
    assert_eq!(problems(["get", "far", "web"], 200, None), [""; 0]);
    assert_eq!(problems(["poll", "w1", "worker"], 60_000, None), [""; 0]);
}

#[test]
fn the_timeouts_of_a_mended_instance_do_not_make_it_slow() {
    for (calls, millis, expected) in [(0, 2, ""), (4, 2, ""), (1, 900, ""), (4, 900, "slow")] {
        let mut window = Window::default();
        let mended = ["get", "w2", "web"];
        (0..6).for_each(|_| count(window.at(at(0)), "s", mended, 5000, Some("DEADLINE_EXCEEDED")));
        // Streams have no durations.
        window.at(at(45)).update(Key { service: "s", names: mended }, |row| row.calls += 30);
        (0..calls).for_each(|_| count(window.at(at(45)), "s", mended, millis, None));
        (0..100).for_each(|_| count(window.at(at(45)), "s", ["get", "w1", "web"], 2, None));
        let mut table = Table::new(9);
        for row in window.rows(at(45)) {
            table.add(&row);
        }
        assert_eq!(table.into_report()[0].problem, expected, "{calls} of {millis} ms");
    }
}

#[test]
fn an_ejected_instance_degrades_its_service() {
    let mut table = Table::new(9);
    let [service, by, name, problem] = ["s", "instance", "w1", EJECTED].map(str::to_owned);
    table.add(&StatsRow { service, by, name, problem, ..StatsRow::default() });
    assert_eq!(Vec::from_iter(table.into_report().iter().map(|row| &*row.problem)), ["degraded", EJECTED]);
}

#[test]
fn nonsense_of_another_node_stays_bounded() {
    let nonsense = StatsRow {
        by: "caller".to_owned(),
        name: "é".repeat(999),
        why: "€é".repeat(999),
        calls: u64::MAX,
        calls_per_second: f64::NAN,
        errors: (0..99).map(|status| (status.to_string(), u64::MAX)).collect(),
        durations: [(u32::MAX, 1), (3, u64::MAX)].into(),
        ..StatsRow::default()
    };
    let mut table = Table::new(9);
    (0..2).for_each(|_| table.add(&nonsense));
    let row = &table.into_report()[0];
    assert_eq!((&*row.name, row.calls_per_second, row.errors.len()), (OTHERS, 0.0, ERRORS_MAX));
    assert!(row.why.len() <= WHY_MAX);
}

/// The names of the rows with a problem, after 100 quick requests of an HTTP service and the `slow` ones.
fn http_problems(slow: &[[&str; 3]]) -> Vec<String> {
    let mut table = Table::new(9);
    let quick = ["GET", "w1", "web"];
    table.update(Key { service: "s", names: quick }, |row| row.http = true);
    (0..100).for_each(|_| count(&mut table, "s", quick, 2, None));
    slow.iter().for_each(|names| count(&mut table, "s", *names, 900, None));
    table.into_report().into_iter().filter(|row| !row.problem.is_empty()).map(|row| row.name).collect()
}

#[test]
fn no_caller_of_an_http_service_is_slow() {
    assert_eq!(http_problems(&[["GET", "w1", "batch"]; 4]), [""; 0]);
}

#[test]
fn no_http_instance_is_slow_if_the_fastest_has_slow_requests() {
    let mut slow = vec![["GET", "w2", "web"]; 4];
    assert_eq!(http_problems(&slow), ["", "w2"]);
    slow.push(["GET", "w1", "web"]);
    assert_eq!(http_problems(&slow), [""; 0]);
}

/// The judged row of an instance with 4 slow calls that end with `status`, whose node has `reported` a problem.
fn judged_after_report(reported: &str, status: Option<&str>) -> [String; 2] {
    let mut table = Table::new(9);
    (0..100).for_each(|_| count(&mut table, "s", ["get", "w1", "web"], 2, None));
    (0..4).for_each(|_| count(&mut table, "s", ["get", "w2", "web"], 900, status));
    let [service, by, name, problem, why] = ["s", "instance", "w2", reported, "reported"].map(str::to_owned);
    table.add(&StatsRow { service, by, name, problem, why, ..StatsRow::default() });
    let row = table.into_report().into_iter().find(|row| row.name == "w2").unwrap();
    [row.problem, row.why]
}

#[test]
fn a_failed_check_outranks_failed_calls() {
    assert_eq!(judged_after_report(FAILING, Some("INTERNAL")), [FAILING, "reported"]);
}

#[test]
fn failed_calls_outrank_an_ejection() {
    let why = "100% of 4 calls failed, most with INTERNAL; it is ejected";
    assert_eq!(judged_after_report(EJECTED, Some("INTERNAL")), [FAILING, why]);
}

#[test]
fn an_ejection_outranks_slow_calls() {
    assert_eq!(judged_after_report("", None)[0], SLOW);
    assert_eq!(judged_after_report(EJECTED, None), [EJECTED, "reported"]);
}

#[test]
fn a_steady_rate_shows_as_the_calls_of_a_whole_minute() {
    let mut window = Window::default();
    for second in 0..200 {
        (0..15).for_each(|_| count(window.at(at(second)), "s", ["get", "w1", "web"], 2, None));
        let totals = window.rows(at(second + 1)).filter(|row| Dimension::Service.includes(row));
        assert_eq!(totals.map(|row| row.calls).sum::<u64>(), 15 * (second + 1).min(60), "{second}");
    }
}

fn published(name: &str, state: &str) -> StatsRow {
    let [service, by, name, state] = ["s", "instance", name, state].map(str::to_owned);
    StatsRow { service, by, name, state, ..StatsRow::default() }
}

/// The report after `web` has left 10 calls unanswered at `w1`, where 2 more are waiting.
fn report_of_unanswered(instances: &[StatsRow]) -> Vec<StatsRow> {
    let mut table = Table::new(9);
    table.update(Key { service: "s", names: ["get", "w1", "web"] }, |row| {
        row.calls = 10;
        row.unanswered = 10;
        row.waiting = 2;
        row.errors.insert("CANCELLED".to_owned(), 10);
    });
    for instance in instances {
        table.add(instance);
    }
    table.into_report()
}

fn total(rows: &[StatsRow]) -> &StatsRow {
    rows.iter().find(|row| Dimension::Service.includes(row)).unwrap()
}

#[test]
fn unanswered_calls_fail_only_while_their_instance_is_stalled() {
    let stalled = |name| StatsRow { is_stalled: true, ..published(name, "not_serving") };
    let rows = report_of_unanswered(&[stalled("w1")]);
    assert!(rows.iter().all(|row| row.failed == 12 && row.calls == 12 && !row.problem.is_empty()));
    assert_eq!(total(&rows).errors, BTreeMap::from([("UNAVAILABLE".to_owned(), 12)]));

    let failed = |instances: &[StatsRow]| total(&report_of_unanswered(instances)).failed;
    assert_eq!(failed(&[stalled("w1/blue")]), 12);
    assert_eq!(failed(&[stalled("w1"), published("w2", "serving")]), 10);
    assert_eq!(failed(&[published("w1", "serving"), stalled("w2")]), 0);
    assert_eq!(failed(&[published("w1", "not_serving")]), 0);
}

#[test]
fn a_service_is_down_while_no_instance_serves() {
    let is_down = |instances: &[StatsRow]| total(&report_of_unanswered(instances)).problem == DOWN;
    let last_resort = |answered_seconds_ago: i64| StatsRow {
        is_last_resort: true,
        state_seconds: Some(5),
        last_answer_ms: Some(-1000 * answered_seconds_ago),
        ..published("w1", "not_serving")
    };
    assert!(is_down(&[published("w1", "draining")]));
    assert!(is_down(&[StatsRow { hangs: true, ..published("w1", "serving") }]));
    assert!(is_down(&[last_resort(9)]));
    assert!(!is_down(&[last_resort(1)]));
    assert!(!is_down(&[published("w1", "draining"), published("w2", "serving")]));
    assert!(!is_down(&[]));
}

#[test]
fn a_repaired_service_says_so_while_its_row_has_failures() {
    let mut window = Window::default();
    let names = ["get", "w1", "web"];
    (0..9).for_each(|_| count(window.at(at(5)), "s", names, 2, Some("INTERNAL")));
    window.at(at(5)).update(Key { service: "s", names }, |row| row.last_failure_ms = Some(5000));
    (0..9).for_each(|_| count(window.at(at(30)), "s", names, 2, None));
    let mut table = Table::new(9);
    for row in window.rows(at(30)) {
        table.add(&row);
    }
    let rows = table.into_report();
    assert_eq!(total(&rows).problem, "");
    assert_eq!(total(&rows).why, "it has recovered: the last call failed 25 s ago");
}
