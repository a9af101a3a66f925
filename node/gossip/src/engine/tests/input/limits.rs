//! Peers that send bad records or requests without end, and a caller that takes nothing.

use super::{
    super::{Net, secs},
    drain, engine, receive, sealed, state, states,
};
use crate::{
    engine::{Effect, Event, output::QUEUE_LIMIT, spread::dissemination::MAX_REFUSALS_PER_MESSAGE},
    testing::{START_MS, at_ms, life, node, records},
};
use p2p_proto::v1::{
    Digest, DigestEntries, DigestRange, OwnerState, StatesRequest, digest_range::Content,
    gossip_message::Kind,
};
use p2p_types::Epoch;

#[test]
fn a_refused_state_is_reported_once_and_verified_again_later() {
    let mut engine = engine(life("n0", 0, 1000));
    drain(&mut engine);
    let mut forged = state("n5", 0, 1);
    forged.signature = b"x".as_slice().into();
    let mut reported = Vec::new();
    for ms in (0..=5_000).step_by(500) {
        receive(&mut engine, at_ms(ms), states(vec![forged.clone()]));
        for event in drain(&mut engine).1 {
            if let Event::Refused { is_repeated, .. } = event {
                reported.push((ms, is_repeated));
            }
        }
    }
    assert_eq!(reported, [(0, false), (5_000, true)]);
    // The genuine state is a different one.
    receive(&mut engine, at_ms(5_000), states(vec![state("n5", 0, 1)]));
    assert_eq!(engine.known_epoch(&node("n5")), Some(Epoch(START_MS)));
}

#[test]
fn who_floods_with_bad_records_is_not_listened_to_and_the_others_are() {
    let mut engine = engine(life("n0", 0, 1000));
    let mut refused = 0;
    for sequence in 1..=600 {
        let mut forged = state("n5", 0, sequence);
        forged.signature = b"x".as_slice().into();
        if let Err(error) = engine.receive(at_ms(0), START_MS, &node("n1"), states(vec![forged])) {
            assert_eq!((error.reason(), error.to_string().as_str()), ("flood", FLOOD));
            refused += 1;
        }
    }
    assert_eq!(refused, 99, "five hundred are verified");
    engine.receive(at_ms(0), START_MS, &node("n2"), states(vec![state("n5", 0, 1)])).expect("heard");
    assert_eq!(engine.known_epoch(&node("n5")), Some(Epoch(START_MS)));
    let late = states(vec![state("n6", 0, 1)]);
    engine.receive(at_ms(1_000), START_MS, &node("n1"), late).expect("heard again after a while");
    assert_eq!(engine.known_epoch(&node("n6")), Some(Epoch(START_MS)));
}

const FLOOD: &str = "n1 sends more bad records than this node accepts";

#[test]
fn what_nobody_drains_is_bounded_and_the_loss_is_reported() {
    let mut engine = engine(life("n0", 0, 1000));
    let request = Kind::StatesRequest(StatesRequest { owners: vec!["n0".into()] });
    // So many peers that each of them gets a response.
    for number in 0..QUEUE_LIMIT + 100 {
        let peer = node(&format!("p{}", number / 100));
        engine.receive(at_ms(0), START_MS, &peer, request.clone()).expect("taken");
    }
    let (effects, events) = drain(&mut engine);
    assert_eq!(effects.len(), QUEUE_LIMIT);
    assert_eq!(events.iter().filter(|event| **event == Event::Overflow).count(), 1);

    // From so many peers that none of them exceeds its limit.
    let bad = |number: usize| OwnerState {
        manifest: number.to_be_bytes().to_vec().into(),
        ..OwnerState::default()
    };
    for message in 0..QUEUE_LIMIT / MAX_REFUSALS_PER_MESSAGE + 5 {
        let some = (0..100).map(|number| bad(message * 100 + number)).collect();
        let peer = node(&format!("p{}", message / 5));
        engine.receive(at_ms(0), START_MS, &peer, states(some)).expect("taken");
    }
    let events = drain(&mut engine).1;
    assert_eq!((events.len(), events.last()), (QUEUE_LIMIT, Some(&Event::Overflow)));
}

/// A request of a few bytes can be for all records.
#[test]
fn responses_are_limited_per_peer() {
    let mut engine = engine(life("n0", 0, 1000));
    let mut large = records(&node("n5"), &["demo.S"]);
    large.services[0].labels.insert("text".into(), "x".repeat(60_000));
    receive(&mut engine, at_ms(0), states(vec![sealed(&large, "n5", 0, 1)]));
    drain(&mut engine);
    let nothing = Some(Content::Entries(DigestEntries::default()));
    let ranges = vec![DigestRange { content: nothing, ..DigestRange::default() }];
    let question = Kind::Digest(Digest { ranges, ..Digest::default() });
    let bytes = |effect: &Effect| match effect {
        Effect::Send { message, .. } => message.encoded_len(),
        Effect::DialSeeds | Effect::PersistEpoch(_) | Effect::Revoked { .. } | Effect::Banned(_) => 0,
    };
    let mut mib_sent = |peer: &str, now| {
        for _ in 0..1_000 {
            engine.receive(now, START_MS, &node(peer), question.clone()).expect("heard");
        }
        (drain(&mut engine).0.iter().map(bytes).sum::<usize>() + (1 << 19)) >> 20
    };
    let sent = [("n1", 0), ("n1", 1_000), ("n2", 1_000)].map(|(peer, ms)| mib_sent(peer, at_ms(ms)));
    assert_eq!(sent, [16, 4, 16]);
}

#[test]
fn member_lists_are_rate_limited_for_requests_and_responses() {
    let mut net = Net::joined(3, 4);
    let (now, engine) = (net.now, &mut net.processes[0].engine);
    for (second, answer) in [(1, false), (2, true)] {
        let digest = Kind::Digest(Digest { members: vec![7; 16].into(), answer, ..Digest::default() });
        for _ in 0..100 {
            engine.receive(now + secs(second), START_MS, &node("n1"), digest.clone()).expect("taken");
        }
        let is_list = |effect: &&Effect| matches!(effect, Effect::Send { message: Kind::MemberList(_), .. });
        assert_eq!(drain(engine).0.iter().filter(is_list).count(), 1, "answer: {answer}");
    }
}
