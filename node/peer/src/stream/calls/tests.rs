use super::*;
use p2p_transport::flow::{PART_MIN, cost};
use proptest::{prelude::*, sample::Index};
use std::collections::BTreeMap;

fn part(head: bool, body: usize, end: bool) -> Part {
    Part { head, body, end }
}

#[test]
fn a_response_has_one_head_and_one_end_and_keeps_to_its_credit() {
    let mut outbound = OutboundCalls::default();
    let call = outbound.open("caller");
    assert_eq!(outbound.record_part(call, part(true, CHUNK_MAX, false)), Ok(Arrival::More(&mut "caller")));
    for _ in 0..3 {
        assert_eq!(
            outbound.record_part(call, part(false, CHUNK_MAX, false)),
            Ok(Arrival::More(&mut "caller"))
        );
    }
    assert!(outbound.record_consumed(call, PART_MIN));
    assert_eq!(outbound.record_part(call, part(false, 10, false)), Ok(Arrival::More(&mut "caller")));
    assert_eq!(outbound.record_part(call, part(false, 0, true)), Ok(Arrival::Last("caller")));
    assert!(outbound.is_empty() && !outbound.record_consumed(call, 1) && !outbound.forget(call));
    assert_eq!(outbound.record_part(call, part(false, 0, true)), Ok(Arrival::Nobody), "it has ended");
}

#[test]
fn a_response_that_breaks_a_rule_is_a_violation() {
    let open = || {
        let mut outbound = OutboundCalls::default();
        (outbound.open(()), outbound)
    };
    let (call, mut outbound) = open();
    assert_eq!(outbound.record_part(call + 1, part(true, 0, true)), Err(Violation::UnknownCall));
    assert_eq!(outbound.record_part(0, part(true, 0, true)), Err(Violation::UnknownCall));
    assert_eq!(outbound.refused(call + 1), Err(Violation::UnknownCall));
    assert_eq!(outbound.record_part(call, part(true, CHUNK_MAX + 1, false)), Err(Violation::Chunk));
    assert_eq!(outbound.record_part(call, part(false, 1, false)), Err(Violation::Head));
    let (call, mut outbound) = open();
    assert_eq!(outbound.record_part(call, part(false, 0, false)), Err(Violation::Empty));
    assert!(outbound.record_part(call, part(true, 0, false)).is_ok());
    assert_eq!(outbound.record_part(call, part(true, 0, false)), Err(Violation::Head));
    assert_eq!(outbound.refused(call), Err(Violation::Head), "too late to refuse");
    let (call, mut outbound) = open();
    assert!(outbound.record_part(call, part(true, CHUNK_MAX, false)).is_ok());
    for _ in 0..3 {
        assert!(outbound.record_part(call, part(false, CHUNK_MAX, false)).is_ok());
    }
    assert_eq!(outbound.record_part(call, part(false, 1, true)), Err(Violation::OverCredit));
}

#[test]
fn calls_are_taken_up_to_a_number_and_their_own_numbers_rise() {
    let mut served = Served::new(2);
    for number in [1, 5] {
        assert_eq!(served.admit(number), Ok(true));
        served.begin(number, "call");
    }
    assert_eq!(served.admit(5), Err(Violation::NumberReused));
    assert_eq!(served.admit(6), Ok(false), "there is no room");
    assert_eq!(served.get(7).map(|found| found.copied()), Err(Violation::UnknownCall));
    assert_eq!(served.get(0).map(|found| found.copied()), Err(Violation::UnknownCall));
    assert_eq!(served.cancelled(6), Ok(None), "it was refused");
    assert_eq!(served.cancelled(5), Ok(Some("call")));
    assert_eq!((served.cancelled(5), served.get(5).map(|found| found.copied())), (Ok(None), Ok(None)));
    assert_eq!(served.admit(7), Ok(false), "until its handler has ended");
    assert!(!served.end(5) && served.end(1) && served.is_empty());
    assert_eq!(served.admit(8), Ok(true));
}

proptest! {
    /// Whatever is sent, consumed and granted, the data waiting at the caller never exceeds the credit, and an honest sender
    /// never commits a violation.
    #[test]
    fn an_honest_sender_never_exceeds_the_credit(steps in proptest::collection::vec((any::<bool>(), 0_u32..200_000), 0..200)) {
        let (mut sender, mut receiver, mut waiting) = (Window::default(), Window::default(), 0_u32);
        for (sends, amount) in steps {
            if sends {
                let sent = sender.take(amount as usize);
                prop_assert!(sent <= amount as usize && receiver.received(sent).is_ok());
                prop_assert!(sent > 0 || amount == 0 || waiting > CREDIT - PART_MIN, "only waiting data blocks the sender");
                waiting += cost(sent);
            } else {
                let taken = amount.min(waiting);
                waiting -= taken;
                prop_assert!(receiver.grant(taken).is_ok() && sender.grant(taken).is_ok());
            }
            prop_assert!(waiting <= CREDIT);
            prop_assert_eq!(sender, receiver);
        }
    }

    /// Valid response parts reach only calls in flight, and end each call at most once.
    #[test]
    fn valid_responses_reach_the_calls_in_flight(
        steps in proptest::collection::vec((0_u8..8, any::<Index>(), 0..=CHUNK_MAX), 0..200),
    ) {
        let (mut outbound, mut last_number) = (OutboundCalls::default(), 0);
        // Of each call in flight: whether its head was sent, and the sender's credit.
        let mut open = BTreeMap::new();
        for (kind, which, wanted) in steps {
            if kind == 0 || last_number == 0 {
                last_number += 1;
                prop_assert_eq!(outbound.open(last_number), last_number);
                open.insert(last_number, (false, Window::default()));
            }
            let (mut number, end) = (recent(last_number, which), kind == 2);
            if kind == 1 {
                prop_assert_eq!(outbound.forget(number), open.remove(&number).is_some());
            } else if let Some((has_head, window)) = open.get_mut(&number) {
                let next = part(!std::mem::replace(has_head, true), window.take(wanted), end);
                if end {
                    prop_assert_eq!(outbound.record_part(number, next), Ok(Arrival::Last(number)));
                    open.remove(&number);
                } else if next.head || next.body > 0 {
                    let arrival = outbound.record_part(number, next);
                    prop_assert_eq!(arrival, Ok(Arrival::More(&mut number)));
                }
            } else {
                prop_assert_eq!(outbound.record_part(number, part(true, wanted, end)), Ok(Arrival::Nobody));
            }
            prop_assert_eq!(outbound.is_empty(), open.is_empty());
        }
        let mut waiting: Vec<_> = outbound.drain().collect();
        waiting.sort_unstable();
        prop_assert_eq!(waiting, open.into_keys().collect::<Vec<_>>());
    }

    /// A violation ends the stream, so only the last part is arbitrary.
    #[test]
    fn a_part_is_refused_exactly_if_it_breaks_a_rule(
        chunks in 0..=CREDIT as usize / CHUNK_MAX,
        number in prop_oneof![4 => Just(1), 1 => 0_u64..3],
        head: bool,
        body in prop_oneof![Just(0), 1..CHUNK_MAX, CHUNK_MAX..=CHUNK_MAX + 1],
        end: bool,
    ) {
        let mut outbound = OutboundCalls::default();
        let call = outbound.open(());
        for chunk in 0..chunks {
            prop_assert!(outbound.record_part(call, part(chunk == 0, CHUNK_MAX, false)).is_ok());
        }
        let fits = body <= CHUNK_MAX.min(CREDIT as usize - chunks * CHUNK_MAX);
        let valid = number == call && head == (chunks == 0) && fits && (head || end || body > 0);
        prop_assert_eq!(outbound.record_part(number, part(head, body, end)).is_ok(), valid);
    }

    #[test]
    fn a_served_call_counts_against_the_limit_until_its_handler_ends(
        steps in proptest::collection::vec((0_u8..4, any::<Index>(), 1_u64..3), 1..200),
    ) {
        let (mut served, mut last_number) = (Served::new(3), 0);
        // Whether the peer still waits for each call.
        let mut taken = BTreeMap::new();
        for (kind, which, gap) in steps {
            if kind < 2 || last_number == 0 {
                last_number += gap;
                let has_capacity = taken.len() < 3;
                prop_assert_eq!(served.admit(last_number), Ok(has_capacity));
                if has_capacity {
                    served.begin(last_number, last_number);
                    taken.insert(last_number, true);
                }
            } else {
                // Mostly a call in flight.
                let number = taken.keys().nth(which.index(taken.len() + 1)).copied().unwrap_or(last_number);
                if kind == 2 {
                    let waits = taken.get_mut(&number).is_some_and(std::mem::take);
                    prop_assert_eq!(served.cancelled(number), Ok(waits.then_some(number)));
                } else {
                    prop_assert_eq!(served.end(number), taken.remove(&number) == Some(true));
                }
            }
            prop_assert_eq!(served.is_empty(), taken.is_empty());
        }
        prop_assert_eq!(served.admit(last_number), Err(Violation::NumberReused));
        prop_assert_eq!(served.cancelled(last_number + 1), Err(Violation::UnknownCall));
        prop_assert_eq!(served.drain().count(), taken.values().filter(|waits| **waits).count());
    }
}

/// One of the last three calls, which are the likeliest to be in flight.
fn recent(last_number: u64, which: Index) -> u64 {
    last_number.saturating_sub(which.index(3) as u64).max(1)
}
