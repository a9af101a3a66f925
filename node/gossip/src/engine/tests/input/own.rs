//! This very node: what it publishes, what others claim about it, and how it leaves.

use super::{super::Net, drain, engine, peer, receive, sealed, state, states};
use crate::{
    engine::{Effect, Event},
    testing::{START_MS, at_ms, certificate, cluster, life, node, records},
};
use p2p_proto::v1::{Digest, gossip_message::Kind};
use p2p_types::{Epoch, Role, SpiffeId};
use std::time::Duration;

#[test]
fn records_that_cannot_be_published_leave_the_ones_before_in_place() {
    let mut engine = engine(life("n0", 0, 1000));
    let mut huge = records(&node("n0"), &["demo.S"]);
    huge.node.zone = "z".repeat(crate::record::MAX_RECORD_BYTES + 1);
    engine.tick(at_ms(5));
    assert!(engine.publish(at_ms(5), START_MS, huge).is_err());
    // When the node takes a higher epoch, it publishes the last good records again.
    engine.connected(at_ms(6), &peer(Some(Epoch(START_MS + 50))));
    engine.settle(at_ms(6), START_MS);
    let (effects, events) = drain(&mut engine);
    assert!(
        effects.iter().any(|effect| matches!(effect, Effect::PersistEpoch(Epoch(e)) if *e == START_MS + 51))
    );
    assert!(!events.iter().any(|event| matches!(event, Event::Refused { .. })), "{events:?}");
    let own = &engine.members()[&node("n0")];
    assert!(own.current && own.records.node.zone.is_empty());
    engine.tick(at_ms(6));
    let redials = drain(&mut engine).0.into_iter().any(|effect| matches!(effect, Effect::DialSeeds));
    assert!(redials, "whoever heard the announce of the earlier life ignored it");
}

#[test]
fn a_claimed_epoch_is_ignored_if_it_is_ours_older_or_absurd() {
    for claimed in [None, Some(0), Some(START_MS), Some(u64::MAX), Some(START_MS + Epoch::MAX_AHEAD_MS + 1)] {
        let mut engine = engine(life("n0", 0, 1000));
        engine.connected(at_ms(1), &peer(claimed.map(Epoch)));
        engine.settle(at_ms(1), START_MS);
        assert_eq!(engine.own().epoch, Epoch(START_MS), "told {claimed:?}");
    }
}

#[test]
fn an_absurd_claimed_epoch_does_not_hide_the_next_claim() {
    let mut engine = engine(life("n0", 0, 1000));
    for (ms, claimed) in [(1, u64::MAX), (2, START_MS + 50)] {
        engine.connected(at_ms(ms), &peer(Some(Epoch(claimed))));
        engine.settle(at_ms(ms), START_MS);
    }
    assert_eq!(engine.own().epoch, Epoch(START_MS + 51));
}

/// Nodes that hold the coordinator's records refuse those of a worker in its name, and others that have heard the latter first
/// refuse what is older. The coordinator settles it.
#[test]
fn records_of_a_worker_in_a_coordinators_name_do_not_stay_anywhere() {
    let (mut net, n0) = (Net::joined(5, 3), node("n0"));
    let id = SpiffeId::new(cluster(), Role::Coordinator, n0.clone()).to_string();
    let mut own = records(&n0, &["demo.S"]);
    own.node.certificate_chain = vec![certificate(&id, &[])];
    net.with(0, |engine, now, unix_ms| engine.publish(now, unix_ms, own).expect("good"));
    net.run(Duration::from_secs(5));
    let late = net.start(life("late", 60_000, 2000));
    let forged = sealed(&records(&n0, &["evil.S"]), "n0", 0, 99);
    net.with(late, |engine, now, unix_ms| {
        engine.receive(now, unix_ms, &node("n1"), states(vec![forged])).expect("it knows no better");
    });
    net.until(Duration::from_secs(60), "the coordinator's own records", |net| {
        net.running().all(|(_, process)| {
            let n0 = process.engine.members().get(&n0);
            n0.is_some_and(|n0| {
                n0.serves() && n0.records.services.keys().all(|name| name.as_str() == "demo.S")
            })
        })
    });
}

/// Three conflicts within a minute silence a node for a minute. Mere claims must not.
#[test]
fn claims_of_a_later_life_that_nobody_proves_do_not_silence_a_node() {
    let mut engine = engine(life("n0", 0, 1000));
    drain(&mut engine);
    let mut raised = 0;
    for round in 1..=100_u64 {
        let now = at_ms(round * 100);
        let claimed = Epoch(engine.own().epoch.0 + 1);
        engine.connected(now, &peer(Some(claimed)));
        engine.settle(now, START_MS);
        let (effects, events) = drain(&mut engine);
        assert!(!events.contains(&Event::DuplicateNode));
        raised += events.iter().filter(|event| matches!(event, Event::EpochRaised { .. })).count();
        let is_response =
            |effect: &Effect| matches!(effect, Effect::Send { message: Kind::Membership(_), .. });
        assert!(effects.iter().any(is_response), "round {round}");
    }
    assert_eq!(raised, 1, "once in ten seconds");
    // A state signed with its own key is proof, and three of them are enough.
    let mut alarms = 0;
    for ahead in [1_000, 2_000, 3_000] {
        receive(&mut engine, at_ms(11_000), states(vec![state("n0", ahead, 1)]));
        alarms += usize::from(drain(&mut engine).1.contains(&Event::DuplicateNode));
    }
    assert_eq!(alarms, 1);
}

#[test]
fn our_own_signature_on_a_later_state_raises_our_epoch() {
    for (epoch, sequence, raised) in [(70, 1, 71), (0, 9, 1), (0, u64::MAX, 1)] {
        let mut engine = engine(life("n0", 0, 1000));
        receive(&mut engine, at_ms(1), states(vec![state("n0", epoch, sequence)]));
        let to = Epoch(START_MS + raised);
        assert_eq!(engine.own().epoch, to);
        assert!(drain(&mut engine).1.contains(&Event::EpochRaised { to }));
        assert_eq!(engine.known_epoch(&node("n0")), Some(to), "published anew");
    }
}

#[test]
fn after_leaving_an_engine_sends_nothing_and_has_nothing_to_do() {
    let mut net = Net::joined(3, 2);
    net.with(1, |engine, now, unix_ms| engine.announce_leaving(now, unix_ms).expect("good"));
    let now = net.now;
    let engine = &mut net.processes[1].engine;
    engine.leave(now);
    engine.settle(now, START_MS);
    let sent = drain(engine).0;
    let pushed = |effect: &&Effect| matches!(effect, Effect::Send { message: Kind::States(_), .. });
    assert_eq!(sent.iter().filter(pushed).count(), 2, "the farewell that was still waiting goes out");

    let digest = Kind::Digest(Digest::default());
    engine.receive(now, START_MS, &node("n0"), digest).expect("ignored");
    engine.connected(now, &peer(None));
    engine.refused(now, &node("n0"));
    engine.tick(now + Duration::from_secs(3600));
    engine.settle(now + Duration::from_secs(3600), START_MS);
    assert!(drain(engine).0.is_empty());
    assert!(engine.next_deadline() > now + Duration::from_secs(86_400));
}
