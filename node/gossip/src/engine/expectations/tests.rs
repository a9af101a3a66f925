//! Single rules. Whole histories run in the simulator (`tests/sim/members.rs`).

use super::*;
use crate::{
    membership::Rtt,
    record::{RecordView, Signer},
    testing::node,
};
use MemberState::{Alive, Down, Left};
use p2p_proto::v1::{NodeRecord, ServiceRecord};

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

pub(in crate::engine) fn permanent() -> NodeRecord {
    NodeRecord { ephemeral: Some(false), ..NodeRecord::default() }
}

/// A member of epoch 1 that provides `db`.
pub(in crate::engine) fn member(name: &str, state: MemberState, record: NodeRecord) -> (NodeId, MemberView) {
    let signer = Signer {
        id: format!("spiffe://prod/worker/{name}").parse().unwrap(),
        grant: None,
        expires_at: i64::MAX,
    };
    let services = [("db".parse().unwrap(), ServiceRecord::default().into())].into();
    let member = MemberView {
        state,
        since_unix_ms: 0,
        epoch: Epoch(1),
        current: state != Left,
        address: None,
        rtt: Rtt::default(),
        records: RecordView { node: record, services, not_granted: Vec::new(), signer }.into(),
        evicted: false,
    };
    (node(name), member)
}

fn follow(
    expected: &mut Expectations,
    members: impl IntoIterator<Item = (NodeId, MemberView)>,
    unix_ms: u64,
) {
    expected.absent_after = Duration::from_millis(10 * MINUTE_MS);
    expected.update_from(&View::from_iter(members), unix_ms, |_, _| false);
}

fn having_seen(members: impl IntoIterator<Item = (NodeId, MemberView)>) -> Expectations {
    let mut expected = Expectations::new(BTreeMap::new(), 0);
    follow(&mut expected, members, 0);
    expected
}

/// The expectations of a node that starts without peers at `unix_ms`.
fn restarted(expected: &Expectations, unix_ms: u64) -> Expectations {
    let mut expected = Expectations::new(expected.to_save(&node("own")), unix_ms);
    expected.mark_unheard_as_down(|_| true, unix_ms);
    follow(&mut expected, [], unix_ms);
    expected
}

#[test]
fn only_a_member_that_is_not_known_as_permanent_expires_after_a_day() {
    for state in [Down, Left] {
        let mut expected_members =
            having_seen([member("old", state, NodeRecord::default()), member("new", state, permanent())]);
        assert_eq!(expected_members.absent_at(&node("old")), None);
        follow(&mut expected_members, [], 10 * MINUTE_MS);
        for (unix_ms, expected) in
            [(DAY_MS, &["new", "old"][..]), (DAY_MS + 1, &["new"]), (400 * DAY_MS, &["new"])]
        {
            expected_members = restarted(&expected_members, unix_ms);
            assert_eq!(Vec::from_iter(expected_members.members.keys().map(NodeId::as_str)), expected);
        }
    }
}

#[test]
fn a_night_with_all_hosts_off_makes_nobody_overdue() {
    let expected = restarted(&having_seen([member("db", Left, permanent())]), DAY_MS);
    assert_eq!(expected.absent_at(&node("db")), Some(DAY_MS + 10 * MINUTE_MS));
}

#[test]
fn an_overdue_member_stays_so_across_a_restart() {
    let mut expected = having_seen([member("db", Left, permanent())]);
    expected.is_unsaved = false;
    follow(&mut expected, [], 10 * MINUTE_MS);
    assert!(expected.is_unsaved);
    let mut expected = restarted(&expected, DAY_MS);
    let (name, passed_on) = member("db", Left, permanent());
    follow(&mut expected, [(name, MemberView { since_unix_ms: DAY_MS, ..passed_on })], DAY_MS);
    assert_eq!(expected.absent_at(&node("db")), Some(10 * MINUTE_MS));
}

#[test]
fn an_earlier_retirement_hides_no_later_start() {
    let (name, later) = member("db", Alive, permanent());
    let mut expected = restarted(&having_seen([(name, MemberView { epoch: Epoch(2), ..later })]), 0);
    let view = View::from_iter([member("db", Left, NodeRecord { retired: true, ..permanent() })]);
    expected.update_from(&view, 0, |_, epoch| epoch <= Epoch(1));
    assert!(expected.get(&node("db")).is_some());
}

#[test]
fn a_retired_member_is_not_expected_even_if_it_had_the_last_instance() {
    let retired = |name| member(name, Left, NodeRecord { retired: true, ..permanent() });
    let mut expected = having_seen(["a", "b"].map(|name| member(name, Alive, permanent())));
    follow(&mut expected, [retired("a"), member("b", Alive, permanent())], 0);
    follow(&mut expected, [retired("a"), retired("b")], 0);
    assert_eq!(["a", "b"].map(|name| expected.get(&node(name)).is_some()), [false, false]);
}

#[test]
fn a_full_list_drops_the_member_that_is_gone_longest() {
    let stopped = |number: usize| {
        let (name, member) = member(&format!("w{number}"), Left, permanent());
        (name, MemberView { since_unix_ms: number as u64, ..member })
    };
    let mut expected = having_seen((0..MEMBERS_MAX).map(stopped));
    follow(&mut expected, [member("new", Alive, permanent())], 0);
    assert_eq!(["w0", "w1", "new"].map(|name| expected.get(&node(name)).is_some()), [false, true, true]);
}

#[test]
fn time_changes_the_list_only_at_its_deadlines() {
    let mut expected =
        having_seen([member("new", Left, permanent()), member("old", Down, NodeRecord::default())]);
    let mut now = 0;
    for _ in ["new is overdue", "old expires"] {
        now = expected.next_deadline(now);
        expected.is_unsaved = false;
        follow(&mut expected, [], now - 1);
        assert!(!expected.is_unsaved);
        follow(&mut expected, [], now);
        assert!(expected.is_unsaved);
    }
    assert_eq!(expected.next_deadline(now), u64::MAX);
}

#[test]
fn only_a_withdrawn_service_is_saved_with_its_state() {
    let (name, mut provider) = member("a", Alive, permanent());
    let draining = ServiceRecord { state: ServiceState::Draining.into(), ..ServiceRecord::default() };
    std::sync::Arc::make_mut(&mut provider.records).services.insert("web".parse().unwrap(), draining.into());
    let expected = having_seen([(name.clone(), provider)]);
    let saved = expected.get(&name).unwrap();
    assert_eq!(saved.services, ["db", "web"]);
    assert_eq!(
        saved.withdrawn,
        BTreeMap::from([("web".to_owned(), ServiceState::Draining.as_str().to_owned())])
    );
}
