//! Packets that must change nothing, and the encoding shared by all releases with the same protocol version.

use super::{
    super::{Life, LifeId, Liveness, MAX_PACKET, Membership, PacketError},
    anybody,
    group::{Group, without_members},
};
use crate::testing::{START_MS, life, node};
use bytes::BufMut;
use foca::{Codec, Header, Member, Message, PostcardCodec, State};
use p2p_types::{Epoch, MonotonicTime};
use proptest::prelude::*;
use std::{assert_matches, time::Duration};

fn packet(from: LifeId, to: &Membership, message: Message<LifeId>, members: &[Member<LifeId>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let header = Header { src: from, src_incarnation: 0, dst: to.own().clone(), message };
    PostcardCodec.encode_header(&header, &mut bytes).expect("encodes");
    if !members.is_empty() {
        bytes.put_u16(u16::try_from(members.len()).expect("few"));
    }
    for member in members {
        PostcardCodec.encode_member(member, &mut bytes).expect("encodes");
    }
    bytes
}

/// Delivers `packet` from n1 to a node that must refuse it, without any change or answer.
fn refused(target: &mut Membership, packet: &[u8]) -> PacketError {
    let before: Vec<(LifeId, Liveness)> = target.lives().map(|(life, l)| (life.clone(), l)).collect();
    let error = target
        .receive(MonotonicTime::default(), START_MS, &node("n1"), packet, anybody)
        .expect_err("refused");
    let after: Vec<(LifeId, Liveness)> = target.lives().map(|(life, l)| (life.clone(), l)).collect();
    assert_eq!(before, after);
    assert!(target.next_packet().is_none());
    error
}

fn ahead() -> LifeId {
    Life { epoch: Epoch(START_MS + Epoch::MAX_AHEAD_MS + 1), ..life("n1", 0, 1001).into() }.into()
}

#[test]
fn a_packet_in_another_name_than_the_connections_is_refused() {
    let mut n0 = without_members(life("n0", 0, 1000));
    let packet = packet(life("n2", 0, 1002), &n0, Message::Announce, &[]);
    let error = refused(&mut n0, &packet);
    assert_matches!(error, PacketError::ForeignSource { .. });
    assert_eq!(error.to_string(), "n1 sent a membership packet in the name of n2");
}

#[test]
fn a_life_more_than_a_day_ahead_is_refused_but_its_reporter_is_not() {
    let mut n0 = without_members(life("n0", 0, 1000));
    let source = packet(ahead(), &n0, Message::Announce, &[]);
    let error = refused(&mut n0, &source);
    assert_matches!(error, PacketError::EpochAhead { .. });
    assert!(error.to_string().ends_with("of node n1 lies more than 24 h ahead of this node's clock"));

    let good = Member::alive(life("n3", 0, 1003));
    let bad: [Member<LifeId>; 2] =
        ["n0", "n2"].map(|name| Member::alive(Life { node: node(name), ..ahead().into() }.into()));
    let piggyback = packet(life("n1", 0, 1001), &n0, Message::Gossip, &[&bad[..], &[good]].concat());
    let (now, peer) = (MonotonicTime::default(), node("n1"));
    n0.receive(now, START_MS, &peer, &piggyback, anybody).expect("taken");
    assert_eq!((n0.active_count(), n0.get(&node("n2")), n0.usurper()), (2, None, None));

    // One millisecond later, the same epoch is within the limit.
    n0.receive(now, START_MS + 1, &peer, &piggyback, anybody).expect("taken");
    assert_eq!(n0.active_count(), 3);
}

/// By its clock, its own life and those of others then start in the far future.
#[test]
fn a_node_whose_clock_falls_back_by_days_hears_and_is_heard() {
    let (mut n0, n1) = (without_members(life("n0", 0, 1000)), life("n1", 0, 1001));
    for (unix_ms, message) in [(START_MS, Message::Announce), (0, Message::Ping(1))] {
        let packet = packet(n1.clone(), &n0, message, &[]);
        n0.receive(MonotonicTime::default(), unix_ms, &n1.node, &packet, anybody).expect("taken");
        assert_eq!(n0.next_packet().map(|(to, _)| to).as_ref(), Some(&n1), "it answers");
    }
}

#[test]
fn a_packet_with_anything_behind_its_members_is_refused_whole() {
    let mut n0 = without_members(life("n0", 0, 1000));
    let mut long = packet(life("n1", 0, 1001), &n0, Message::Gossip, &[Member::alive(life("n2", 0, 1002))]);
    long.push(0);
    assert_eq!(refused(&mut n0, &long).to_string(), "membership packet refused: 1 trailing bytes");
    long.resize(MAX_PACKET + 1, 0);
    let error = refused(&mut n0, &long).to_string();
    assert_eq!(error, "membership packet refused: 1401 bytes, at most 1400");
}

#[test]
fn later_lives_of_this_node_are_reported_and_not_declared_down() {
    let mut n0 = without_members(life("n0", 5, 1000));
    let news = [
        Member::alive(life("n0", 9, 2000)),
        Member::alive(life("n2", 0, 1002)),
        Member::alive(life("n0", 7, 2001)),
        Member::alive(life("n0", 3, 2002)),
    ];
    let packet = packet(life("n1", 0, 1001), &n0, Message::Gossip, &news);
    n0.receive(MonotonicTime::default(), START_MS, &node("n1"), &packet, anybody).expect("taken");
    assert_eq!(n0.usurper(), Some(&life("n0", 9, 2000)));
    assert_eq!(n0.active_count(), 2, "n1 and n2");
    assert_eq!(n0.own(), &life("n0", 5, 1000));
}

#[test]
fn a_full_member_list_refuses_only_unknown_nodes() {
    let mut n0 = without_members(life("n0", 0, 1000));
    n0.swim.max_lives = 3;
    let many: Vec<_> = (2..9).map(|i| Member::alive(life(&format!("n{i}"), 0, 1000 + i))).collect();
    let from_n1 = |n0: &Membership, members: &[_]| packet(life("n1", 0, 1001), n0, Message::Gossip, members);
    let (now, n1) = (MonotonicTime::default(), node("n1"));
    let first = from_n1(&n0, &many[..2]);
    n0.receive(now, START_MS, &n1, &first, anybody).expect("there is room");
    let rest = from_n1(&n0, &[&many[2..], &[Member::new(life("n2", 0, 1002), 0, State::Down)]].concat());
    n0.receive(now, START_MS, &n1, &rest, anybody).expect("taken without the strangers");
    assert_eq!(n0.get(&node("n2")).map(|(_, liveness)| liveness), Some(Liveness::Suspect));
    assert_eq!(n0.lives().count(), 3, "nobody was added");
    let unknown = packet(life("n9", 0, 1009), &n0, Message::Announce, &[]);
    let error = n0.receive(now, START_MS, &node("n9"), &unknown, anybody).expect_err("no room");
    assert_eq!(error.to_string(), "membership packet refused: the member list is full");
}

#[test]
fn a_flood_of_turn_undead_renews_once_per_delay() {
    let mut group = Group::joined(2);
    for _ in 0..300 {
        let packet = packet(life("n1", 0, 1001), &group.nodes[0], Message::TurnUndead, &[]);
        let now = group.now;
        group.nodes[0].receive(now, START_MS, &node("n1"), &packet, anybody).expect("taken");
        group.run(Duration::from_millis(10));
    }
    assert!(group.nodes[0].renewals() <= 4, "{} renewals in 3 s", group.nodes[0].renewals());
}

#[test]
fn a_flood_of_gossip_that_this_life_is_down_renews_once_per_delay() {
    let last = u16::MAX;
    for updates in [&[(0, State::Down)][..], &[(last, State::Suspect)], &[(last - 1, State::Suspect); 2]] {
        let mut group = Group::joined(2);
        for _ in 0..300 {
            let own = group.nodes[0].own().clone();
            let updates: Vec<_> =
                updates.iter().map(|(at, state)| Member::new(own.clone(), *at, *state)).collect();
            let packet = packet(life("n1", 0, 1001), &group.nodes[0], Message::Gossip, &updates);
            let now = group.now;
            group.nodes[0].receive(now, START_MS, &node("n1"), &packet, anybody).expect("taken");
            group.run(Duration::from_millis(10));
        }
        let renewals = group.nodes[0].renewals();
        assert!((1..=4).contains(&renewals), "{renewals} renewals in 3 s by {updates:?}");
    }
}

/// Each life that is down is remembered for a day.
#[test]
fn many_ended_lives_of_a_node_take_no_more_memory_than_one() {
    let mut n0 = without_members(life("n0", 0, 1000));
    for round in 0..1_000 {
        let n1 = |later: u64| life("n1", round * 41 + later, 1001);
        let ended: Vec<_> = (1..=40).map(|later| Member::down(n1(later))).collect();
        let packet = packet(n1(0), &n0, Message::Gossip, &ended);
        n0.receive(MonotonicTime::default(), START_MS, &node("n1"), &packet, anybody).expect("taken");
    }
    assert_eq!(n0.get(&node("n1")), Some((&life("n1", 999 * 41 + 40, 1001), Liveness::Down)));
    assert!(n0.swim.timers.waiting.len() < 16, "{} timers", n0.swim.timers.waiting.len());
    n0.tick(MonotonicTime::at(Duration::from_secs(24 * 60 * 60)));
    assert_eq!(n0.get(&node("n1")), None, "it is forgotten a day later");
}

/// A foca upgrade that changes these bytes splits a cluster during a rolling upgrade: it needs a new protocol
/// version, not new golden bytes.
#[test]
fn the_encoding_is_the_one_that_released_nodes_speak() {
    let mut n0 = without_members(life("n0", 1, 1000));
    n0.announce(MonotonicTime::default(), life("n1", 2, 1001));
    let (_, announce) = n0.next_packet().expect("an announce");
    assert_eq!(hex(&announce), ANNOUNCE);

    let announced = packet(life("n1", 2, 1001), &n0, Message::Announce, &[]);
    n0.receive(MonotonicTime::default(), START_MS, &node("n1"), &announced, anybody).expect("taken");
    n0.next_packet().expect("the feed to n1");
    let announced = packet(life("n2", 3, 1002), &n0, Message::Announce, &[]);
    n0.receive(MonotonicTime::default(), START_MS, &node("n2"), &announced, anybody).expect("taken");
    let (_, feed) = n0.next_packet().expect("the feed to n2, with n1 in it");
    assert_eq!(hex(&feed), FEED);

    let ping = packet(life("n1", 2, 1001), &n0, Message::Ping(7), &[]);
    assert_eq!(hex(&ping), PING);
    n0.receive(MonotonicTime::default(), START_MS, &node("n1"), &ping, anybody).expect("taken");
    let (_, ack) = n0.next_packet().expect("an ack");
    assert_eq!(hex(&ack), ACK);
}

const ANNOUNCE: &str = "026e3081a0f1c2b13400e807007f000001e80700026e3182a0f1c2b13400e907007f000001e90706";
const FEED: &str = "026e3081a0f1c2b13400e807007f000001e80700026e3283a0f1c2b13400ea07007f000001ea07070001026e3182a0f1c2b13400e907007f000001e9070000";
const PING: &str = "026e3182a0f1c2b13400e907007f000001e90700026e3081a0f1c2b13400e807007f000001e8070007";
const ACK: &str = "026e3081a0f1c2b13400e807007f000001e80700026e3182a0f1c2b13400e907007f000001e90701070002026e3182a0f1c2b13400e907007f000001e9070000026e3283a0f1c2b13400ea07007f000001ea070000";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut n0 = without_members(life("n0", 0, 1000));
        if let Err(error) = n0.receive(MonotonicTime::default(), START_MS, &node("n1"), &bytes, anybody) {
            prop_assert!(!error.to_string().is_empty());
        }
    }

    #[test]
    fn a_good_packet_with_any_bytes_changed_never_panics(
        message in 0..11_u8,
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut group = Group::joined(2);
        let (n1, other) = (life("n1", 0, 1001), life("n2", 0, 1002));
        let message = match message {
            0 => Message::Ping(1),
            1 => Message::Ack(1),
            2 => Message::PingReq { target: other, probe_number: 1 },
            3 => Message::IndirectPing { origin: other, probe_number: 1 },
            4 => Message::IndirectAck { target: other, probe_number: 1 },
            5 => Message::ForwardedAck { origin: other, probe_number: 1 },
            6 => Message::Announce,
            7 => Message::Feed,
            8 => Message::Gossip,
            9 => Message::Broadcast,
            _ => Message::TurnUndead,
        };
        let members = [
            Member::new(group.nodes[0].own().clone(), 0, State::Suspect),
            Member::down(life("n3", 0, 1003)),
        ];
        let mut bytes = packet(n1, &group.nodes[0], message, &members);
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        bytes.truncate(cut.index(2 * bytes.len()).max(1));
        let now = group.now;
        // Whether refused or accepted, the detector keeps working.
        if let Err(error) = group.nodes[0].receive(now, START_MS, &node("n1"), &bytes, anybody) {
            prop_assert!(!error.to_string().is_empty());
        }
        group.run(Duration::from_secs(3));
    }
}

#[test]
fn a_peer_that_lists_an_ended_life_is_corrected() {
    let (n0, n1, n2) = (life("n0", 0, 1000), life("n1", 0, 1001), life("n2", 0, 1002));
    let (mut n0, mut n1) = (without_members(n0), without_members(n1));
    let now = MonotonicTime::default();
    // n0 has missed that n2 is down.
    let alive = packet(n1.own().clone(), &n0, Message::Gossip, &[Member::alive(n2.clone())]);
    n0.receive(now, START_MS, &node("n1"), &alive, anybody).expect("taken");
    let down = packet(n0.own().clone(), &n1, Message::Gossip, &[Member::new(n2, 3, State::Down)]);
    n1.receive(now, START_MS, &node("n0"), &down, anybody).expect("taken");
    while n0.next_packet().or_else(|| n1.next_packet()).is_some() {}
    for part in n0.list_for(&n1.own().clone()) {
        n1.receive_list(now, START_MS, &node("n0"), &part, anybody).expect("taken");
    }
    let (to, message) = n1.next_packet().expect("a contradiction");
    assert_eq!(to, *n0.own());
    assert!(n0.is_active(&node("n2")));
    n0.receive(now, START_MS, &node("n1"), &message, anybody).expect("taken");
    let recipients: Vec<_> = std::iter::from_fn(|| n0.next_packet()).map(|(to, _)| to.node.clone()).collect();
    assert!(n0.is_active(&node("n2")) && recipients.contains(&node("n2")), "n2 may refute first");
    while let Some(due) = n0.next_deadline().filter(|due| *due <= now + Duration::from_secs(6)) {
        n0.tick(due);
    }
    assert!(!n0.is_active(&node("n2")));
    assert_eq!(n0.member_list(), n1.member_list());
}

/// Seen in a cluster: a node that started together with 127 others heard a suspicion but missed its refutation, and ten
/// seconds later declared the living member down for all.
#[test]
fn a_peer_that_repeats_a_refuted_suspicion_is_corrected() {
    let (n0, n1, n2) = (life("n0", 0, 1000), life("n1", 0, 1001), life("n2", 0, 1002));
    let (mut n0, mut n1) = (without_members(n0), without_members(n1));
    let now = MonotonicTime::default();
    let hear = |hearer: &mut Membership, speaker: &LifeId, incarnation, state| {
        let message = Member::new(n2.clone(), incarnation, state);
        let message = packet(speaker.clone(), hearer, Message::Gossip, &[message]);
        hearer.receive(now, START_MS, &speaker.node, &message, anybody).expect("taken");
    };
    hear(&mut n0, n1.own(), 1, State::Alive);
    hear(&mut n1, n0.own(), 0, State::Suspect);
    while n0.next_packet().or_else(|| n1.next_packet()).is_some() {}
    hear(&mut n0, n1.own(), 0, State::Suspect);
    let (to, message) = n0.next_packet().expect("a contradiction");
    assert_eq!(to, *n1.own());
    assert_eq!(n1.get(&n2.node), Some((&n2, Liveness::Suspect)));
    n1.receive(now, START_MS, &node("n0"), &message, anybody).expect("taken");
    assert_eq!(n1.get(&n2.node), Some((&n2, Liveness::Alive)));
    hear(&mut n0, n1.own(), 2, State::Suspect);
    assert_eq!(n0.get(&n2.node), Some((&n2, Liveness::Suspect)), "a later suspicion is news");
}

#[test]
fn a_list_brings_members_and_no_doubts() {
    let (n0, n1, n2) = (life("n0", 0, 1000), life("n1", 0, 1001), life("n2", 0, 1002));
    let (mut n0, mut n1) = (without_members(n0), without_members(n1));
    let now = MonotonicTime::default();
    let suspect = Member::new(n2.clone(), 0, State::Suspect);
    let message = packet(n1.own().clone(), &n0, Message::Gossip, &[suspect]);
    n0.receive(now, START_MS, &node("n1"), &message, anybody).expect("taken");
    assert_eq!(n0.get(&n2.node), Some((&n2, Liveness::Suspect)));
    for part in n0.list_for(&n1.own().clone()) {
        n1.receive_list(now, START_MS, &node("n0"), &part, anybody).expect("taken");
    }
    assert_eq!(n1.get(&n2.node), Some((&n2, Liveness::Alive)));
}
