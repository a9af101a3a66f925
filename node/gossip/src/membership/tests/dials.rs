//! Which news is worth a dial or a response, and what a dial that waits proves.

use super::{
    super::{Liveness, Membership, packet::Packet},
    anybody,
    group::Group,
    secs,
};
use crate::testing::{START_MS, life, node};
use foca::{Member, Message, State};
use p2p_proto::v1::gossip_message::Kind;
use p2p_types::MonotonicTime;

/// Runs a node that has a stream with n1 only, until `end`. It starts no dial.
fn run(own: &mut Membership, n1: &mut Membership, mut now: MonotonicTime, end: MonotonicTime) {
    while now <= end {
        own.tick(now);
        while let Some((to, packet)) = own.next_packet() {
            if to.node == node("n1") {
                n1.receive(now, START_MS, &node("n0"), &packet, anybody).unwrap();
                pass(n1, own, now);
            } else {
                own.request_dial(now, to.node.clone(), to.address, Kind::Membership(packet));
            }
        }
        now = own.next_deadline().unwrap();
    }
}

/// Delivers the packets between these two, and returns their number.
fn pass(from: &mut Membership, to: &mut Membership, now: MonotonicTime) -> usize {
    let packets: Vec<_> =
        std::iter::from_fn(|| from.next_packet()).filter(|(life, _)| life == to.own()).collect();
    packets
        .iter()
        .for_each(|(_, packet)| to.receive(now, START_MS, &from.own().node, packet, anybody).unwrap());
    packets.len()
}

#[test]
fn a_verdict_on_hearsay_waits_for_a_dial_that_does_not_come_at_once() {
    let Group { now, mut nodes, .. } = Group::joined(3);
    let [own, n1, _] = &mut nodes[..] else { panic!() };
    own.set_neighbours(vec![n1.own().clone()], Vec::new());
    let verdict = vec![Member::new(life("n2", 0, 1002), 0, State::Down)];
    let packet = Packet::new(n1.own(), own.own(), Message::Gossip, verdict).write().unwrap();
    own.receive(now, START_MS, &node("n1"), &packet, anybody).unwrap();
    run(own, n1, now, now + secs(1));
    assert!(own.next_dial(now + secs(1)).is_none());

    run(own, n1, now + secs(1), now + secs(30));
    assert_eq!(own.get(&node("n2")).unwrap().1, Liveness::Suspect);
    assert_eq!(own.next_dial(now + secs(30)).unwrap().node, node("n2"));
    run(own, n1, now + secs(30), now + secs(32));
    assert_eq!(own.get(&node("n2")).unwrap().1, Liveness::Down);
}

#[test]
fn a_probe_fails_only_after_its_dial_has_started() {
    let Group { now, mut nodes, .. } = Group::joined(3);
    let [own, n1, _] = &mut nodes[..] else { panic!() };
    run(own, n1, now, now + secs(30));
    assert_eq!(own.get(&node("n2")).unwrap().1, Liveness::Alive);
    assert_eq!(own.next_dial(now + secs(30)).unwrap().node, node("n2"));
    run(own, n1, now + secs(30), now + secs(35));
    assert_eq!(own.get(&node("n2")).unwrap().1, Liveness::Suspect);
}

#[test]
fn two_nodes_that_suspect_each_other_stop_telling_each_other_so() {
    let Group { now, mut nodes, .. } = Group::joined(3);
    let [n0, n1, n2] = &mut nodes[..] else { panic!() };
    // Their gossip, with its refutations, goes elsewhere.
    for (own, other) in [(&mut *n0, "n1"), (&mut *n1, "n0")] {
        own.set_neighbours(vec![n2.own().clone()], Vec::new());
        own.refused(now, &node(other));
    }
    n0.send_updates(n1.own(), Vec::new());
    assert!((0..4).any(|_| pass(n0, n1, now) + pass(n1, n0, now) == 0));
    assert!(n0.lives().chain(n1.lives()).all(|(_, liveness)| liveness == Liveness::Alive));
}

/// Sends to `name` over an open stream. Returns whether that stream should be replaced.
fn sends_into_silence(own: &mut Membership, now: MonotonicTime, name: &str) -> bool {
    own.record_message(now, &node(name));
    own.is_stream_silent(now, &node(name))
}

#[test]
fn only_a_member_in_doubt_owes_a_response_on_its_stream() {
    let Group { now, mut nodes, .. } = Group::joined(3);
    let own = &mut nodes[0];
    own.expel(now, &node("n2"));
    for name in ["n1", "n2", "stranger"] {
        assert!(!sends_into_silence(own, now, name), "{name} has had no time to respond");
    }
    let later = now + secs(6);
    assert!(sends_into_silence(own, later, "n2"));
    assert!(!sends_into_silence(own, later, "n1"));
    assert!(!sends_into_silence(own, later, "stranger"));
}
