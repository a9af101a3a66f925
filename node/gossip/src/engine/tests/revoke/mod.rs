//! Revocations in clusters of engines in virtual time.

mod reissue;

use super::{Event, measured, net::Net, secs};
use crate::{
    engine::{Effect, Engine, FrameError, spread::anti_entropy::COMPARE_SOON},
    membership::Reason,
    revocation::{EXPIRY_GRACE, MAX_ENTRIES},
    testing::{START_MS, certificate, cluster, life, node, records},
};
use bytes::Bytes;
use p2p_proto::v1::{
    MemberState, NodeEviction, Revocation, RevocationBody, RevocationSegment, RevocationSegments,
    gossip_message::Kind, revocation::What,
};
use p2p_types::{ClusterId, MonotonicTime, NodeId, Role, SpiffeId};
use prost::Message as _;
use std::{assert_matches, collections::BTreeSet};

/// The number of small segments at which they are folded.
const FOLDED: usize = 64;

fn chain(name: &str) -> Vec<Bytes> {
    let cluster: ClusterId = cluster();
    vec![certificate(&SpiffeId::new(cluster, Role::Coordinator, node(name)).to_string(), &[])]
}

fn token(id: &str) -> Revocation {
    let expires_at = START_MS / 1000 + 86_400;
    Revocation { expires_at, what: Some(What::Token(id.to_owned())) }
}

fn eviction(name: &str, counter: u64, readmitted: bool) -> Revocation {
    let at = START_MS / 1000;
    let node = NodeEviction { node_id: name.to_owned(), counter, readmitted, at, ..NodeEviction::default() };
    Revocation { expires_at: 0, what: Some(What::Node(node)) }
}

/// Has process `index` revoke as the coordinator of its name.
fn revoke(net: &mut Net, index: usize, entries: Vec<Revocation>) {
    let chain = chain(net.processes[index].node.as_str());
    net.with(index, |engine, now: MonotonicTime, unix_ms| {
        let made = engine.revoke(unix_ms, entries, &chain).expect("signed");
        engine.push_revocations(now, made);
    });
}

fn all_refuse(net: &Net, id: &str, but: usize) -> bool {
    net.running().all(|(index, process)| index == but || process.revoked.contains(id))
}

fn names(names: &[&str]) -> BTreeSet<NodeId> {
    names.iter().map(|name| node(name)).collect()
}

#[test]
fn a_revocation_reaches_all_within_a_second_also_over_a_bad_network() {
    for (loss, seed) in [(0.0, 1), (0.2, 2), (0.2, 3), (0.2, 4)] {
        let mut net = Net::joined(16, seed);
        net.run(secs(2));
        net.loss = loss;
        revoke(&mut net, 3, vec![token("t1")]);
        let time = net.until(secs(1), "revocation", |net| all_refuse(net, "t1", 3));
        measured(&format!("revocation at 16, {loss} lost"), time);
    }
}

#[test]
fn a_revocation_spreads_over_the_connections_that_are_there() {
    let mut net = Net::joined(64, 7);
    // Until they have chosen their neighbours, and probed each.
    net.run(secs(18));
    let before = net.connections();
    revoke(&mut net, 3, vec![token("t1")]);
    net.until(secs(1), "revocation", |net| all_refuse(net, "t1", 3));
    net.run(secs(1));
    let dialled = net.connections() - before;
    assert!(dialled < 64, "{dialled} new connections, after {before}");
}

/// A node may have missed the first revocation, while nobody had chosen it as a neighbour.
#[test]
fn a_node_without_revocations_requests_them_at_each_exchange() {
    let mut net = Net::joined(3, 8);
    net.run(secs(5));
    let before = net.requests;
    net.run(secs(5));
    let sent = net.requests - before;
    assert!((12..=18).contains(&sent), "{sent} requests of three nodes in five intervals");
}

/// If the coordinator crashed now, it would use the number again.
#[test]
fn unsaved_revocations_are_not_sent() {
    let mut net = Net::joined(4, 5);
    revoke(&mut net, 0, vec![token("before")]);
    let written = chain("n0");
    let made = net.with(0, |engine, _, unix_ms| engine.revoke(unix_ms, vec![token("written")], &written));
    // Others keep comparing what they hold.
    net.run(secs(20));
    assert!(all_refuse(&net, "before", 0));
    assert!((1..4).all(|index| !net.processes[index].revoked.contains("written")));
    net.with(0, |engine, now, _| engine.push_revocations(now, made.expect("signed")));
    net.until(secs(1), "the rest", |net| all_refuse(net, "written", 0));
}

#[test]
fn a_node_that_joins_later_learns_all_that_is_revoked() {
    let mut net = Net::joined(4, 5);
    revoke(&mut net, 0, (0..2500).map(|number| token(&format!("t{number}"))).collect());
    net.until(secs(2), "revocations", |net| all_refuse(net, "t2499", 0));
    let late = net.start(life("late", 60_000, 2000));
    net.until(secs(3), "the late one", |net| net.processes[late].revoked.len() == 2500);
}

#[test]
fn an_evicted_node_is_down_and_ignored_until_readmitted() {
    let mut net = Net::joined(5, 6);
    net.run(secs(2));
    let (n0, n4) = (node("n0"), node("n4"));
    revoke(&mut net, 0, vec![eviction("n4", 1, false)]);
    net.until(secs(1), "ban", |net| (0..4).all(|index| net.processes[index].banned == names(&["n4"])));
    for process in &net.processes[..4] {
        let member = &process.engine.members()[&n4];
        assert!(member.evicted && !member.serves() && member.state == MemberState::Down, "{member:?}");
    }
    // It continues to publish, but not even a later life of it is heard.
    net.with(4, |engine, now, unix_ms| {
        engine.publish(now, unix_ms, records(&node("n4"), &["evil.S"])).expect("its own engine takes it");
    });
    let refused = net.with(1, |engine, now, unix_ms| {
        engine.receive(now, unix_ms, &n4, Kind::RevocationPositions(Default::default()))
    });
    assert_matches!(refused, Err(FrameError::Evicted(who)) if who == n4);
    net.run(secs(20));
    for process in &net.processes[..4] {
        let member = &process.engine.members()[&n4];
        assert!(member.evicted && !member.records.services.keys().any(|name| name.as_str() == "evil.S"));
        let reported = process.engine.evidence(&n4);
        assert_eq!(reported.last().map(|last| &last.reason), Some(&Reason::Evicted), "{reported:?}");
    }
    let counter = net.with(0, |engine, _, _| engine.next_ban_counter(&n4));
    assert_eq!(counter, 2);
    revoke(&mut net, 0, vec![eviction("n4", counter, true)]);
    net.until(secs(40), "readmission", |net| net.all_see(&n4, MemberState::Alive));
    net.until(secs(40), "its records", |net| {
        let member = &net.processes[0].engine.members()[&n4];
        !member.evicted && member.serves() && member.records.services.len() == 1
    });
    assert!(net.processes[1].engine.members()[&n0].serves(), "nobody else was harmed");
}

/// What others have sent about it to nodes that had not heard of the readmission yet is not sent again.
#[test]
fn who_hears_of_a_readmission_compares_soon() {
    let mut net = Net::new(6);
    net.interval = secs(600);
    for index in 0..4 {
        net.start(life(&format!("n{index}"), 0, 1000 + index));
    }
    net.until(secs(60), "all join", Net::all_alive);
    revoke(&mut net, 0, vec![eviction("gone", 1, false)]);
    net.until(secs(1), "ban", |net| (0..4).all(|index| net.processes[index].banned == names(&["gone"])));
    net.run(secs(20));
    revoke(&mut net, 0, vec![eviction("gone", 2, true)]);
    for index in 1..4 {
        net.until(secs(1), "readmission", |net| net.processes[index].banned.is_empty());
        let now = net.now;
        let due = net.with(index, |engine, _, _| engine.anti_entropy.next_deadline());
        assert!(due <= now + COMPARE_SOON, "n{index} compares at {due:?}, now is {now:?}");
    }
}

#[test]
fn small_segments_are_folded_and_everybody_ends_with_the_same() {
    let mut net = Net::joined(4, 8);
    net.run(secs(1));
    for number in 0..200 {
        revoke(&mut net, 1, vec![token(&format!("t{number}"))]);
    }
    net.until(secs(3), "all", |net| all_refuse(net, "t199", 1));
    net.with(1, |engine, now, unix_ms| assert!(engine.prune_revocations(now, unix_ms, Some(&chain("n1")))));
    let folded = |net: &Net| {
        net.running()
            .all(|(_, p)| p.engine.revocation_segments().len() == 1 && p.engine.revocation_count() == 200)
    };
    net.until(secs(3), "folded everywhere", folded);
    net.with(1, |engine, now, unix_ms| {
        assert!(!engine.prune_revocations(now, unix_ms, Some(&chain("n1"))), "nothing is left to fold");
    });
}

/// The node that has dropped it holds a log in which everything was signed later.
#[test]
fn who_has_not_dropped_yet_what_has_expired_is_not_sent_the_rest_without_end() {
    let mut net = Net::joined(2, 13);
    let expires_at = net.unix_ms() / 1000 + 60;
    revoke(&mut net, 0, vec![Revocation { expires_at, ..token("short") }]);
    net.run(secs(2));
    revoke(&mut net, 0, vec![token("long")]);
    revoke(&mut net, 0, (0..100 * MAX_ENTRIES).map(|number| token(&number.to_string())).collect());
    net.run(secs(60) + EXPIRY_GRACE);
    let in_5_s = |net: &mut Net| {
        let before = (net.messages, net.bytes);
        net.run(secs(5));
        (net.messages - before.0, net.bytes - before.1)
    };
    let idle = in_5_s(&mut net);
    assert!(net.with(1, |engine, now, unix_ms| engine.prune_revocations(now, unix_ms, None)), "expired");
    let apart = in_5_s(&mut net);
    println!(
        "messages and bytes in 5 s: {idle:?} idle, {apart:?} while only one has dropped what has expired"
    );
    assert!(apart.0 < 2 * idle.0 && apart.1 < 2 * idle.1, "{apart:?} in 5 s, {idle:?} before");
}

/// Revocations that have expired in the meantime still count there, since a clock that jumps ahead may be
/// wrong.
#[test]
fn who_was_suspended_is_not_sent_all_without_end_either() {
    let mut net = Net::joined(2, 18);
    let expires_at = net.unix_ms() / 1000 + 60;
    revoke(&mut net, 0, vec![Revocation { expires_at, ..token("short") }]);
    net.run(secs(2));
    revoke(&mut net, 0, (0..100 * MAX_ENTRIES).map(|number| token(&number.to_string())).collect());
    net.run(secs(2));
    net.skipped = secs(3600);
    let late = net.start(life("late", 60_000, 2000));
    net.until(secs(5), "the late one", |net| net.processes[late].revoked.len() > 100 * MAX_ENTRIES);
    net.run(secs(10));
    let before = net.bytes;
    net.run(secs(10));
    let sent = net.bytes - before;
    assert!(sent < 1_000_000, "{sent} bytes in 10 s, and nothing is new");
}

/// Each decision examines every node that was ever evicted.
#[test]
fn who_is_evicted_is_decided_once_for_all_evictions_that_come_together() {
    let mut net = Net::joined(2, 15);
    let evictions = (0..20_000).map(|number| eviction(&format!("w{number}"), 1, false)).collect();
    let made = net.with(0, |engine, _, unix_ms| engine.revoke(unix_ms, evictions, &chain("n0")));
    let segments: Vec<_> = made.expect("signed").iter().map(|segment| (**segment).clone()).collect();
    assert_eq!(segments.len(), 20);
    let decisions = |engine: &mut Engine| {
        assert_eq!(engine.banned().len(), 20_000);
        let effects = std::iter::from_fn(|| engine.next_effect());
        effects.filter(|effect| matches!(effect, Effect::Banned(_))).count()
    };
    let reported = net.with(1, |engine, now, unix_ms| {
        let segments = RevocationSegments { segments: segments.clone() };
        assert_eq!(engine.enforce(now, unix_ms, &node("n0"), segments).ok(), Some(true));
        decisions(engine)
    });
    let late = net.start(life("late", 60_000, 2000));
    let loaded = net.with(late, |engine, _, _| {
        assert_eq!(engine.load_revocations(segments).0.len(), 20_000);
        decisions(engine)
    });
    assert_eq!((reported, loaded), (1, 1));
}

#[test]
fn lost_revocations_are_restored_from_a_complete_peer() {
    let mut net = Net::new(16);
    for index in 0..2 {
        net.start(life(&format!("n{index}"), 0, 1000 + index));
    }
    for index in 0..2 {
        net.with(index, |engine, _, _| engine.mark_revocations_incomplete());
    }
    net.until(secs(5), "both join", Net::all_alive);
    net.run(secs(20));
    let whole = |net: &Net, index: usize| net.processes[index].engine.has_compared_revocations();
    assert!(!whole(&net, 0) && !whole(&net, 1), "neither can tell what is lost");
    net.start(life("n2", 0, 1002));
    net.until(secs(20), "the third has told both", |net| whole(net, 0) && whole(net, 1));
}

#[test]
fn new_members_end_no_wait_for_revocations_until_they_have_the_list() {
    for seed in 0..8 {
        let mut net = Net::new(seed);
        let restored = net.start(life("n0", 0, 1000));
        let new_members = [net.start(life("n1", 0, 1001)), net.start(life("n2", 0, 1002))];
        for index in [restored, new_members[0], new_members[1]] {
            net.with(index, |engine, _, _| engine.mark_revocations_incomplete());
        }
        net.until(secs(10), "the new members join", Net::all_alive);
        net.run(secs(20));
        assert!(net.processes.iter().all(|process| !process.engine.has_compared_revocations()));

        let old_member = net.start(life("n3", 0, 1003));
        revoke(&mut net, old_member, vec![token("leaked")]);
        net.until(secs(30), "all have the list", |net| {
            let waiting = &net.processes[..old_member];
            for process in waiting.iter().filter(|process| process.engine.has_compared_revocations()) {
                assert_eq!(process.revoked.len(), 1, "a wait has ended without the list");
            }
            waiting.iter().all(|process| process.engine.has_compared_revocations())
        });
    }
}

#[test]
fn a_coordinator_knows_whose_revocations_nobody_will_sign_anew() {
    let mut net = Net::joined(3, 17);
    revoke(&mut net, 1, vec![token("of-n1")]);
    revoke(&mut net, 2, vec![token("of-n2")]);
    net.until(secs(1), "both", |net| net.processes[0].revoked.len() == 2);
    net.crash(1);
    net.until(secs(15), "failure", |net| net.all_see(&node("n1"), MemberState::Down));
    let mut orphaned =
        |left_behind| net.with(0, |engine, _, _| engine.orphaned_revocations(&names(left_behind)));
    assert_eq!(orphaned(&[]), [token("of-n1")]);
    assert_eq!(orphaned(&["n2"]), [token("of-n1"), token("of-n2")]);
}

/// Each one costs a check of a certificate chain and a signature.
#[test]
fn who_floods_with_forged_revocations_is_not_listened_to_by_either_way() {
    let mut net = Net::joined(2, 14);
    let made = net.with(0, |engine, _, unix_ms| engine.revoke(unix_ms, vec![token("t")], &chain("n0")));
    let genuine = (*made.expect("signed")[0]).clone();
    // Different contents under a number that n0 has used: n0 checks these in another place than n1 does.
    let mut body = RevocationBody::decode(&*genuine.body).expect("a body");
    body.entries = vec![token("forged")];
    let body = Bytes::from(body.encode_to_vec());
    let forged = |number: u32| {
        let signature = number.to_be_bytes().to_vec().into();
        let segment = RevocationSegment { body: body.clone(), signature, ..genuine.clone() };
        RevocationSegments { segments: vec![segment] }
    };
    for (victim, by_call) in [(0, false), (0, true), (1, false), (1, true)] {
        let liar = node(if by_call { "caller" } else { "gossip" });
        let refused = net.with(victim, |engine, now, unix_ms| {
            let hear = |number| match by_call {
                true => engine.enforce(now, unix_ms, &liar, forged(number)).map(|all| assert!(!all)),
                false => engine.receive(now, unix_ms, &liar, Kind::Revocations(forged(number))),
            };
            let errors = (0..600).map(hear).filter_map(Result::err);
            errors.inspect(|error| assert_eq!(error.reason(), "flood")).count()
        });
        assert_eq!(refused, 99, "five hundred are verified");
    }
    let taken = net.with(1, |engine, now, unix_ms| {
        engine.enforce(now, unix_ms, &node("n0"), RevocationSegments { segments: vec![genuine] })
    });
    assert!(taken.expect("others are heard") && net.processes[1].revoked.contains("t"));
}

#[test]
fn a_clock_that_has_jumped_ahead_forgets_nothing() {
    const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;
    let mut net = Net::joined(2, 11);
    let expires_at = net.with(0, |_, _, unix_ms| unix_ms / 1000 + 60);
    let fleeting = |name: String| Revocation { expires_at, ..token(&name) };
    for number in 0..FOLDED {
        revoke(&mut net, 0, vec![fleeting(format!("t{number}"))]);
    }
    let last = format!("t{}", FOLDED - 1);
    net.until(secs(3), "all", |net| all_refuse(net, &last, 0));
    let tidy = |net: &mut Net, ahead_ms| {
        net.with(0, |engine, now, unix_ms| {
            engine.prune_revocations(now, unix_ms + ahead_ms, Some(&chain("n0")))
        });
        net.with(0, |engine, _, _| engine.revocation_count())
    };
    // Before the jump, during it (when all are folded into one), and after it.
    assert_eq!([0, YEAR_MS, 0].map(|ahead_ms| tidy(&mut net, ahead_ms)), [FOLDED; 3]);
    net.run(secs(60) + EXPIRY_GRACE);
    assert_eq!(tidy(&mut net, 0), 0, "what really expires is dropped");
}

#[test]
fn revocations_of_a_worker_are_refused_and_reported() {
    let mut net = Net::joined(3, 9);
    let worker = vec![certificate(&SpiffeId::new(cluster(), Role::Worker, node("n2")).to_string(), &[])];
    let forged = net.with(2, |engine, _, unix_ms| engine.revoke(unix_ms, vec![token("t")], &worker));
    let segments = forged.expect("it can sign anything").iter().map(|segment| (**segment).clone()).collect();
    net.with(0, |engine, now, unix_ms| {
        let message = Kind::Revocations(RevocationSegments { segments });
        engine.receive(now, unix_ms, &node("n2"), message).expect("a frame");
    });
    assert!(net.processes[0].revoked.is_empty());
    let refused = |event: &(MonotonicTime, Event)| matches!(event.1, Event::RevocationsRefused { .. });
    // The liar keeps them and offers them again and again. They are reported once, and cause no storm of
    // messages.
    let before = net.messages;
    net.run(secs(30));
    assert_eq!(net.processes[0].events.iter().filter(|event| refused(event)).count(), 1);
    let messages = net.messages - before;
    assert!(messages < 3_000, "{messages} messages in 30 s");
}
