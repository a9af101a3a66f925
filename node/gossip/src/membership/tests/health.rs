//! The local health score: what it blames on this node, and how it recovers.

use super::{super::Liveness, group::Group, secs};
use crate::testing::node;
use std::time::Duration;

/// Members that have probed each other for a while.
fn healthy(count: u16) -> Group {
    let mut group = Group::joined(count);
    group.run(secs(10));
    assert!(group.nodes.iter().all(|node| node.local_health() == 0));
    group
}

#[test]
fn only_the_isolated_node_has_a_bad_score_until_others_respond_again() {
    let mut group = healthy(4);
    group.muted.insert(1);
    group.until(secs(8), |group| group.nodes[1].local_health() >= 4);
    for index in [0, 2, 3] {
        // Only the probes of one member fail, at most two in a row.
        assert!(group.nodes[index].local_health() <= 2, "n{index}");
    }
    group.muted.clear();
    group.until(secs(30), |group| group.nodes.iter().all(|node| node.local_health() == 0));
}

#[test]
fn a_suspicion_that_a_node_must_refute_counts_once() {
    let mut group = healthy(4);
    let now = group.now;
    group.nodes[0].refused(now, &node("n1"));
    group.until(secs(2), |group| group.nodes[1].local_health() == 1);
    // The others pass the suspicion on.
    for _ in 0..30 {
        group.run(Duration::from_millis(100));
        assert!(group.nodes[1].local_health() <= 1);
    }
    assert!(group.nodes.iter().all(|node| node.local_health() == 0), "a probe was answered since");
}

#[test]
fn who_always_wakes_late_gets_the_worst_score_and_no_more() {
    let mut group = healthy(3);
    for round in 1..=12 {
        let late = group.nodes[0].next_deadline().unwrap() + secs(2);
        group.nodes[0].tick(late);
        assert_eq!(u64::from(group.nodes[0].local_health()), round.min(8));
    }
}

#[test]
fn without_other_members_nothing_counts() {
    let mut group = healthy(2);
    group.muted.insert(1);
    group.until(secs(8), |group| group.nodes[0].local_health() >= 4);
    group.until(secs(12), |group| group.sees(0, "n1") == Some(Liveness::Down));
    assert_eq!(group.nodes[0].local_health(), 0);
    let late = group.now + secs(60);
    group.nodes[0].tick(late);
    assert_eq!((group.nodes[0].times_late(), group.nodes[0].local_health()), (1, 0));
}
