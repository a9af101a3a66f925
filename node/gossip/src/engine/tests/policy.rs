//! The policy converges through loss, partitions and restarts.

use super::{Net, secs};
use crate::{
    policy::{PolicyRefusal, Revision},
    testing::{TestKeyring, certificate, cluster, life, node},
};
use p2p_proto::v1::{
    NodeEviction, PolicyContent, PolicyOffer, Revocation, gossip_message::Kind, revocation::What,
};
use prost::Message as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use std::{assert_matches, sync::Arc};

fn chain(role: &str, at: usize) -> Vec<bytes::Bytes> {
    vec![certificate(&format!("spiffe://{}/{role}/n{at}", cluster()), &[])]
}

/// The next version at process `at`, signed in `role`.
fn next(net: &Net, at: usize, role: &str, document: &str) -> Revision {
    let stored = net.processes[at].engine.policy().current.as_ref();
    let content = PolicyContent {
        cluster_id: cluster().to_string(),
        version: stored.map_or(0, |stored| stored.content.version) + 1,
        applied_at_ms: net.unix_ms(),
        document: document.to_owned(),
        ..PolicyContent::default()
    };
    let content = stored.map_or(content.clone(), |stored| stored.followed_by(content));
    let keyring = TestKeyring::of(&net.processes[at].node);
    Revision::sign(content.encode_to_vec().into(), net.unix_ms(), chain(role, at), &keyring)
        .expect("well-formed")
}

pub(super) fn apply(net: &mut Net, at: usize, document: &str) {
    let revision = Arc::new(next(net, at, "coordinator", document));
    net.with(at, |engine, _, _| engine.adopt_policy(revision));
}

fn document(net: &Net, at: usize) -> Option<&str> {
    net.processes[at].engine.policy().current.as_ref().map(|stored| stored.content.document.as_str())
}

pub(super) fn all_hold(net: &Net, text: &str) -> bool {
    net.running().all(|(at, _)| document(net, at) == Some(text))
}

#[test]
fn versions_from_both_sides_of_a_partition_converge_and_the_loser_is_kept() {
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut net = Net::joined(rng.random_range(4..16), seed);
        apply(&mut net, 0, "first");
        net.until(secs(1), "the first version", |net| all_hold(net, "first"));
        net.loss = 0.03;
        for (at, process) in net.processes.iter_mut().enumerate() {
            process.island = (at % 2) as u8;
        }
        let counts = [rng.random_range(1..4), rng.random_range(1..4)];
        for (side, count) in counts.into_iter().enumerate() {
            for _ in 0..count {
                apply(&mut net, side, &format!("side {side}"));
                net.run(secs(rng.random_range(1..10)));
            }
        }
        net.processes.iter_mut().for_each(|process| process.island = 0);
        // The higher version wins, and of two equal ones the later.
        let winner = usize::from(counts[1] >= counts[0]);
        net.until(secs(120), "one policy", |net| all_hold(net, &format!("side {winner}")));
        let discarded = |net: &Net, at: usize| {
            net.processes[at]
                .engine
                .policy()
                .discarded
                .as_ref()
                .map(|revision| revision.content.document.clone())
        };
        assert_eq!(
            (discarded(&net, winner), discarded(&net, 1 - winner)),
            (None, Some(format!("side {}", 1 - winner)))
        );
        apply(&mut net, winner, "merged");
        net.until(secs(60), "the next version", |net| all_hold(net, "merged"));
        assert!(net.running().all(|(at, _)| discarded(&net, at).is_none()));
    }
}

#[test]
fn a_new_node_has_the_policy_before_it_knows_any_member_although_the_signer_is_down() {
    let mut net = Net::joined(5, 1);
    apply(&mut net, 3, "first");
    net.until(secs(1), "the first version", |net| all_hold(net, "first"));
    net.crash(3);
    let new = net.start(life("new", 0, 2000));
    net.until(secs(5), "a member", |net| net.processes[new].engine.members().len() > 1);
    assert_eq!(document(&net, new), Some("first"));
}

#[test]
fn only_a_coordinator_that_is_not_evicted_can_sign() {
    let mut net = Net::joined(3, 1);
    let offer = |net: &mut Net, revision: Revision| {
        net.run(secs(2));
        let offer = Kind::Policy(PolicyOffer { stamp: Some(revision.stamp), policy: Some(revision.signed) });
        net.with(0, |engine, now, unix_ms| engine.receive(now, unix_ms, &node("n2"), offer)).unwrap();
        assert_eq!(document(net, 0), None);
        net.processes[0].engine.policy().clone()
    };
    let by_worker = next(&net, 1, "worker", "open");
    let stored = offer(&mut net, by_worker);
    assert!(matches!(stored.refusal, Some(PolicyRefusal::Signer(_))) && !stored.orphaned);
    let mut altered = next(&net, 1, "coordinator", "open");
    altered.signed.signed_at_ms += 1;
    assert_matches!(offer(&mut net, altered).refusal, Some(PolicyRefusal::Untrusted(_)));
    let mut last = next(&net, 1, "coordinator", "open");
    last.signed.content = PolicyContent { version: u64::MAX, ..last.content.clone() }.encode_to_vec().into();
    assert_eq!(offer(&mut net, last).refusal, Some(PolicyRefusal::Ahead));

    let ban = What::Node(NodeEviction { node_id: "n1".to_owned(), counter: 1, ..NodeEviction::default() });
    net.with(0, |engine, now, unix_ms| {
        let entry = Revocation { what: Some(ban), ..Revocation::default() };
        let made = engine.revoke(unix_ms, vec![entry], &chain("coordinator", 0)).unwrap();
        engine.push_revocations(now, made);
    });
    let by_evicted = next(&net, 1, "coordinator", "open");
    assert!(offer(&mut net, by_evicted).orphaned);
}

#[test]
fn the_loser_is_kept_if_the_winning_versions_arrive_one_by_one() {
    let mut net = Net::joined(2, 1);
    net.processes[1].island = 1;
    apply(&mut net, 0, "lost");
    let winners = ["one", "two"].map(|text| {
        net.run(secs(1));
        apply(&mut net, 1, text);
        net.processes[1].engine.policy().current.clone().unwrap()
    });
    net.run(secs(1));
    for winner in winners {
        let offer = PolicyOffer { stamp: Some(winner.stamp.clone()), policy: Some(winner.signed.clone()) };
        net.with(0, |engine, now, unix_ms| engine.receive(now, unix_ms, &node("n1"), Kind::Policy(offer)))
            .unwrap();
    }
    assert_eq!(document(&net, 0), Some("two"));
    assert_eq!(net.processes[0].engine.policy().discarded.as_ref().unwrap().content.document, "lost");
    apply(&mut net, 0, "merged");
    assert!(net.processes[0].engine.policy().discarded.is_none());
}

#[test]
fn a_missed_first_policy_is_requested_at_the_next_exchange() {
    for seed in 0..20 {
        let mut net = Net::joined(12, seed);
        net.processes[11].island = 1;
        apply(&mut net, 0, "first");
        net.run(secs(1) / 10);
        assert_eq!(document(&net, 11), None);
        net.processes[11].island = 0;
        let interval = net.interval;
        net.until(interval + secs(1) / 2, "the first version", |net| all_hold(net, "first"));
    }
}
