//! A stolen node that floods others with valid states signed by itself.

use super::{Net, secs};
use crate::{
    record::{MAX_OWNER_BYTES, OwnRecords},
    testing::{START_MS, TestKeyring, cluster, life, node, records},
};
use p2p_proto::v1::{OwnerState, OwnerStates, gossip_message::Kind};
use p2p_types::{Epoch, NodeId};
use std::{collections::BTreeSet, time::Duration};

/// Records of nearly the maximum size.
fn large(owner: &NodeId) -> OwnRecords {
    let mut own = records(owner, &["a.S", "b.S", "c.S", "d.S", "e.S", "f.S", "g.S", "h.S"]);
    for service in &mut own.services {
        service.labels.insert("text".into(), "x".repeat(63_000));
    }
    own
}

#[test]
fn a_node_that_signs_large_states_without_end_has_others_pass_on_one_a_second() {
    let (mut net, seconds, nodes) = (Net::new(40), 5, 8);
    net.interval = secs(10);
    for index in 0..nodes {
        net.start(life(&format!("n{index}"), 0, 1000 + index));
    }
    net.until(secs(5), "join", Net::all_alive);
    net.run(secs(15));
    let (thief, keyring) = (node("thief"), TestKeyring::of(&node("thief")));
    let (own, before, mut sequence) = (large(&thief), net.record_bytes, 0);
    // A different state to each node, eight times a second.
    for _ in 0..seconds * 8 {
        for index in 0..usize::from(nodes) {
            sequence += 1;
            let state: OwnerState = own.seal(&cluster(), &thief, Epoch(START_MS), sequence, &keyring);
            let states = Kind::States(OwnerStates { states: vec![state], ..OwnerStates::default() });
            net.with(index, |engine, now, unix_ms| {
                engine.receive(now, unix_ms, &thief, states).expect("it is good");
            });
        }
        net.run(Duration::from_millis(125));
    }
    let each = (net.record_bytes - before) / usize::from(nodes) / MAX_OWNER_BYTES;
    // A few at once, then one per second, to seven others; plus those sent after comparisons.
    assert!(each <= (5 + seconds) * 7 + 30, "each node has sent {each} states");

    net.with(3, |engine, now, unix_ms| {
        engine.publish(now, unix_ms, records(&node("n3"), &["demo.S", "new.S"])).expect("good");
    });
    let arrived =
        |net: &Net| net.running().all(|(_, p)| p.engine.members()[&node("n3")].records.services.len() == 2);
    net.until(Duration::from_millis(200), "the changes of others spread as fast as ever", arrived);

    let all_have_newest = |net: &Net| {
        let newest = net.running().map(|(_, p)| p.engine.cx.store.version(&thief));
        newest.collect::<BTreeSet<_>>() == BTreeSet::from([Some((Epoch(START_MS), sequence))])
    };
    net.until(secs(3), "the newest state reaches all", all_have_newest);
}
