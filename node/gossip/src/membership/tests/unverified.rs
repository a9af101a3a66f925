//! Statements about nodes without signed records.

use super::{
    super::{LifeId, Liveness, MAX_LIVES, Membership},
    anybody,
    group::without_members,
};
use crate::testing::{START_MS, at_ms, life, node};
use p2p_types::{MonotonicTime, NodeId};

/// A member that knows `members` as alive.
fn knows(own: LifeId, members: &[LifeId]) -> Membership {
    let mut knows = without_members(own);
    for other in members {
        let mut other = without_members(other.clone());
        other.announce(MonotonicTime::default(), knows.own().clone());
        let (_, packet) = other.next_packet().expect("an announcement");
        knows
            .receive(MonotonicTime::default(), START_MS, &other.own().node, &packet, anybody)
            .expect("taken");
    }
    while knows.next_packet().is_some() {}
    knows
}

/// `speaker` sends its list to `hearer`, which has the records of `has_records`.
fn send_list(
    speaker: &mut Membership,
    hearer: &mut Membership,
    now: MonotonicTime,
    has_records: impl Fn(&NodeId) -> bool + Copy,
) {
    for part in speaker.list_for(&hearer.own().clone()) {
        hearer.receive_list(now, START_MS, &speaker.own().node, &part, has_records).expect("taken");
    }
}

#[test]
fn statements_about_a_node_apply_once_its_records_arrive() {
    let (n2, n3) = (life("n2", 0, 1002), life("n3", 0, 1003));
    let mut n0 = without_members(life("n0", 0, 1000));
    let mut n1 = knows(life("n1", 0, 1001), &[n2.clone(), n3.clone()]);
    send_list(&mut n1, &mut n0, at_ms(0), |node| *node == n3.node);
    assert_eq!((n0.get(&n2.node), n0.get(&n3.node)), (None, Some((&n3, Liveness::Alive))));
    assert!(n0.awaits_records(&n2.node) && !n0.awaits_records(&n3.node));
    assert!(n0.take_changed().contains(&n2.node), "its records must be requested");
    n0.apply_unverified(at_ms(1), [&n2.node].into_iter());
    assert_eq!(n0.get(&n2.node), Some((&n2, Liveness::Alive)));
    assert!(!n0.awaits_records(&n2.node));
}

#[test]
fn who_is_not_proven_in_time_is_forgotten() {
    let n2 = life("n2", 0, 1002);
    let mut n0 = without_members(life("n0", 0, 1000));
    let mut n1 = knows(life("n1", 0, 1001), std::slice::from_ref(&n2));
    send_list(&mut n1, &mut n0, at_ms(0), |_| false);
    send_list(&mut n1, &mut n0, at_ms(50_000), |_| false);
    n0.forget_unverified(at_ms(59_000));
    assert!(n0.awaits_records(&n2.node));
    n0.take_changed();
    n0.forget_unverified(at_ms(60_000));
    assert!(!n0.awaits_records(&n2.node), "repeated statements do not extend the wait");
    assert_eq!(n0.take_changed().into_iter().collect::<Vec<_>>(), [node("n2")]);
}

#[test]
fn inventions_take_no_member_s_place_and_end_at_a_limit() {
    let mut n0 = without_members(life("n0", 0, 1000));
    for round in 0..20 {
        let invented: Vec<_> = (0..1_000).map(|i| life(&format!("x{round}-{i}"), 0, 1)).collect();
        let mut liar = knows(life("n1", 0, 1001), &invented);
        send_list(&mut liar, &mut n0, at_ms(round), |_| false);
    }
    assert_eq!(n0.unverified.count(), MAX_LIVES);
    assert_eq!((n0.lives().count(), n0.active_count()), (0, 0));
    let n2 = life("n2", 0, 1002);
    let mut n1 = knows(life("n1", 0, 1001), std::slice::from_ref(&n2));
    send_list(&mut n1, &mut n0, at_ms(30), |node| *node == n2.node);
    assert_eq!(n0.get(&n2.node), Some((&n2, Liveness::Alive)), "proven nodes still find room");
    n0.forget_unverified(at_ms(61_000));
    assert_eq!((n0.unverified.count(), n0.unverified.capacity()), (0, 0), "their memory is free again");
}
