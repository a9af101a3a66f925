//! A stolen node that invents members must not do any harm.

use super::{Net, secs};
use crate::{
    membership::{LifeId, Membership},
    testing::{START_MS, life, node},
};
use bytes::Bytes;
use p2p_proto::v1::{MemberState, gossip_message::Kind};
use p2p_types::{MonotonicTime, NodeId};
use rand::{SeedableRng, rngs::StdRng};

fn without_members(own: LifeId) -> Membership {
    Membership::new(own, START_MS, StdRng::seed_from_u64(1))
}

/// Member lists in which `liar` tells `to` about `count` nodes that do not exist.
fn inventions(liar: LifeId, to: &LifeId, round: usize, count: usize) -> Vec<Bytes> {
    let mut liar = without_members(liar);
    for invented in (0..count).map(|i| life(&format!("x{round}-{i}"), 0, 1)) {
        let mut invented = without_members(invented);
        invented.announce(MonotonicTime::default(), liar.own().clone());
        let (_, packet) = invented.next_packet().expect("an announcement");
        let everybody = |_: &NodeId| true;
        liar.receive(MonotonicTime::default(), START_MS, &invented.own().node, &packet, everybody)
            .expect("taken");
    }
    liar.list_for(to)
}

#[test]
fn a_node_that_invents_members_troubles_nobody() {
    let mut net = Net::joined(4, 1);
    let (n0, n1) = (net.processes[0].engine.own().clone(), net.processes[1].engine.own().clone());
    for round in 0..20 {
        for part in inventions(n1.clone(), &n0, round, 1_000) {
            net.with(0, |engine, now, unix_ms| {
                engine.receive(now, unix_ms, &n1.node, Kind::MemberList(part)).expect("taken");
            });
        }
    }
    let newcomer = net.start(life("n9", 0, 1009));
    net.until(secs(5), "a newcomer joins as ever", Net::all_alive);
    for (index, process) in net.running() {
        assert_eq!(
            process.engine.cx.membership.active_count(),
            4,
            "at {index}, and {newcomer} is one of them"
        );
    }
    net.run(secs(130));
    let engine = &net.processes[0].engine;
    assert_eq!(engine.missing.count(), 0, "no records are missing any more");
    assert!(engine.members().values().all(|member| member.state == MemberState::Alive));
    assert!(!engine.members().contains_key(&node("x0-0")));
}
