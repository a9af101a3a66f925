//! Coordinators that sign what they have revoked again: their state was set back, or their clock was ahead.

use super::{Event, MAX_ENTRIES, Net, all_refuse, chain, revoke, secs, token};
use crate::{
    revocation::EXPIRY_GRACE,
    testing::{START_MS, life, node, records},
};
use p2p_proto::v1::{
    Revocation, RevocationPositions, RevocationRange, RevocationSegment, gossip_message::Kind,
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// Publishes a coordinator's certificate for process `index`, so that others accept what it signs again.
fn publish_as_coordinator(net: &mut Net, index: usize) {
    let name = net.processes[index].node.clone();
    let mut own = records(&name, &["demo.S"]);
    own.node.certificate_chain = chain(name.as_str());
    net.with(index, |engine, now, unix_ms| engine.publish(now, unix_ms, own).expect("its own are good"));
}

/// The contents of n0's disk.
fn disk(net: &mut Net) -> (RevocationPositions, Vec<RevocationSegment>) {
    net.with(0, |engine, _, _| {
        let segments = engine.revocation_segments().iter().map(|segment| (**segment).clone()).collect();
        (engine.revocation_positions(), segments)
    })
}

/// Restarts n0 with these contents on its disk. It has no seed; others find it.
fn start_again(net: &mut Net, (positions, segments): (RevocationPositions, Vec<RevocationSegment>)) -> usize {
    let started = net.start(life("n0", net.unix_ms() - START_MS, 1000));
    publish_as_coordinator(net, started);
    net.with(started, |engine, _, _| {
        engine.load_revocation_positions(&positions);
        assert!(engine.load_revocations(segments).1.is_empty(), "its own");
    });
    started
}

/// How often process `index` has signed all of its revocations again.
fn reissued(net: &Net, index: usize) -> usize {
    let events = net.processes[index].events.iter();
    events.filter(|(_, event)| *event == Event::RevocationsReissued).count()
}

#[test]
fn a_coordinator_whose_state_was_set_back_loses_nothing() {
    let mut net = Net::joined(4, 7);
    revoke(&mut net, 0, vec![token("kept")]);
    let backup = disk(&mut net);
    revoke(&mut net, 0, vec![token("after-the-backup")]);
    net.until(secs(1), "revocations", |net| all_refuse(net, "after-the-backup", 0));
    net.crash(0);
    net.run(secs(15));
    // The backup is restored, and before the node hears of anybody, it revokes under a number that is already
    // in use.
    let restored = start_again(&mut net, backup);
    revoke(&mut net, restored, vec![token("new")]);
    net.until(secs(60), "the new one at all", |net| all_refuse(net, "new", restored));
    net.until(secs(1), "the old one back", |net| {
        net.processes[restored].revoked.contains("after-the-backup")
    });
    assert_eq!(reissued(&net, restored), 1);
    // A node that starts with nothing receives all three.
    let late = net.start(life("late", 90_000, 2000));
    let all: BTreeSet<String> = ["kept", "after-the-backup", "new"].map(str::to_owned).into();
    net.until(secs(5), "all three", |net| net.processes[late].revoked == all);
}

/// Others know its number but hold nothing under it, and would take the new revocation for an old copy.
#[test]
fn a_revocation_under_an_expired_number_applies_everywhere() {
    for before_it_hears_of_others in [true, false] {
        let mut net = Net::joined(4, 19);
        revoke(&mut net, 0, vec![token("kept")]);
        let backup = disk(&mut net);
        let expires_at = net.unix_ms() / 1000 + 60;
        revoke(&mut net, 0, vec![Revocation { expires_at, ..token("short") }]);
        net.until(secs(1), "revocations", |net| all_refuse(net, "short", 0));
        net.crash(0);
        net.run(secs(61) + EXPIRY_GRACE);
        for index in 1..4 {
            let tidied = net.with(index, |engine, now, unix_ms| engine.prune_revocations(now, unix_ms, None));
            assert!(tidied, "expired");
        }
        let restored = start_again(&mut net, backup);
        if !before_it_hears_of_others {
            net.until(secs(60), "its return", Net::all_alive);
        }
        revoke(&mut net, restored, vec![token("new")]);
        net.until(secs(60), "the new one", |net| all_refuse(net, "new", restored));
        assert_eq!(reissued(&net, restored), 1);
        revoke(&mut net, restored, vec![token("next")]);
        net.until(secs(1), "the next one", |net| all_refuse(net, "next", restored));
    }
}

#[test]
fn after_a_mere_crash_nothing_is_signed_anew() {
    let mut net = Net::joined(4, 20);
    revoke(&mut net, 0, vec![token("told")]);
    net.until(secs(1), "revocations", |net| all_refuse(net, "told", 0));
    // It is on disk, but nobody has heard of it.
    net.with(0, |engine, _, unix_ms| {
        engine.revoke(unix_ms, vec![token("kept")], &chain("n0")).expect("signed")
    });
    let disk = disk(&mut net);
    net.crash(0);
    net.run(secs(15));
    let restarted = start_again(&mut net, disk);
    revoke(&mut net, restarted, vec![token("new")]);
    net.until(secs(60), "all", |net| all_refuse(net, "kept", restarted) && all_refuse(net, "new", restarted));
    for number in 0..20 {
        revoke(&mut net, restarted, vec![token(&number.to_string())]);
        net.run(secs(1));
    }
    assert_eq!(reissued(&net, restarted), 0);
}

/// n1 claims to know n0's revocations up to the number `last`.
fn claim(net: &mut Net, last: u64) {
    let (mut positions, _) = disk(net);
    positions.logs.iter_mut().for_each(|log| log.held = vec![RevocationRange { first: 1, last }]);
    net.with(0, |engine, now, unix_ms| {
        engine.receive(now, unix_ms, &node("n1"), Kind::RevocationPositions(positions)).expect("a frame");
    });
}

#[test]
fn a_liar_has_a_coordinator_sign_all_anew_once_at_most() {
    let mut net = Net::joined(3, 21);
    publish_as_coordinator(&mut net, 0);
    revoke(&mut net, 0, vec![token("t")]);
    net.run(secs(1));
    for last in [1_000, 2_000, u64::MAX] {
        claim(&mut net, last);
        assert_eq!(reissued(&net, 0), 1);
        net.run(secs(1));
    }
    revoke(&mut net, 0, vec![token("new")]);
    net.until(secs(1), "the new one", |net| all_refuse(net, "new", 0));
}

/// Under its old number, it would replace what others hold under that number.
#[test]
fn a_revocation_unsaved_during_a_reissue_is_sent_only_under_its_new_number() {
    let mut net = Net::joined(3, 22);
    publish_as_coordinator(&mut net, 0);
    revoke(&mut net, 0, vec![token("t")]);
    net.run(secs(1));
    let made = net.with(0, |engine, _, unix_ms| engine.revoke(unix_ms, vec![token("written")], &chain("n0")));
    claim(&mut net, 2);
    net.with(0, |engine, now, _| engine.push_revocations(now, made.expect("signed")));
    net.until(secs(1), "it", |net| all_refuse(net, "written", 0));
    net.run(secs(2));
    assert_eq!(net.processes[1].engine.revocation_count(), 3, "the first of them counts twice");
}

#[test]
fn revocations_signed_in_the_future_apply_once_the_clock_is_corrected() {
    const HOUR_MS: u64 = 3600 * 1000;
    for ahead_ms in [HOUR_MS, 40 * 24 * HOUR_MS] {
        let mut net = Net::joined(3, 12);
        net.with(0, |engine, now, unix_ms| {
            let made = engine.revoke(unix_ms + ahead_ms, vec![token("early")], &chain("n0"));
            engine.push_revocations(now, made.expect("signed"));
        });
        net.run(secs(5));
        assert!(!net.processes[1].revoked.contains("early"), "others refuse what was signed in the future");
        net.with(0, |engine, now, unix_ms| engine.prune_revocations(now, unix_ms, Some(&chain("n0"))));
        revoke(&mut net, 0, vec![token("in-time")]);
        net.until(secs(3), "both", |net| all_refuse(net, "early", 0) && all_refuse(net, "in-time", 0));
    }
}

/// Longer than what a peer gets in one response.
#[test]
fn a_large_log_with_new_signatures_reaches_a_node_that_missed_them() {
    let mut net = Net::joined(2, 11);
    let ids = (0..200 * MAX_ENTRIES).map(|number| token(&format!("{number:0>100}")));
    revoke(&mut net, 0, ids.collect());
    net.run(secs(30));
    let renewed = [chain("n0"), chain("n0")].concat();
    net.loss = 1.0;
    net.with(0, |engine, now, unix_ms| assert!(engine.prune_revocations(now, unix_ms, Some(&renewed))));
    net.run(Duration::from_millis(100));
    net.loss = 0.0;
    let is_renewed = |segment: &Arc<RevocationSegment>| segment.certificate_chain == renewed;
    let seconds = (0..180).find(|_| {
        net.run(secs(1));
        net.with(1, |engine, _, _| engine.revocation_segments().iter().all(is_renewed))
    });
    assert!(seconds.is_some(), "the old signatures stay");
}
