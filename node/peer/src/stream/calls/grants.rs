//! When a caller grants credit for a response, and how much.
//!
//! *Credit* is the number of bytes that the provider may still send; it keeps a slow reader from filling this node's memory. The
//! *window* is the credit plus what was sent and not yet granted anew.

use super::CREDIT;
use p2p_transport::flow::cost;

/// The caller's account of one response. Its window grows with what it reads, so that a large response does not take a round
/// trip for each [`CREDIT`].
#[derive(Debug)]
pub(crate) struct Grants {
    window: u32,
    /// The credit used by the parts that were read since the last grant.
    used: u32,
    /// The bytes read since the window last grew.
    read: usize,
    /// The size of the first message, by its length prefix.
    first_message: Option<u32>,
}

impl Default for Grants {
    fn default() -> Self {
        Self { window: CREDIT, used: 0, read: 0, first_message: None }
    }
}

impl Grants {
    /// Records that the caller has read `part`. If a grant is due, returns the window that the response should have. A grant is
    /// due after half of [`CREDIT`]. A caller that has read half of its window keeps up, so the window grows fourfold, or to the
    /// size of the first message if that is more.
    pub(crate) fn read(&mut self, part: &[u8]) -> Option<u32> {
        let first_message = *self.first_message.get_or_insert_with(|| announced_length(part));
        self.used += cost(part.len());
        self.read += part.len();
        if self.used < CREDIT / 2 {
            return None;
        }
        let keeps_up = self.read >= self.window as usize / 2;
        if keeps_up { Some(first_message.max(4 * self.window)) } else { Some(self.window) }
    }

    /// Moves the window toward `window`, and returns the credit to grant. A window shrinks only by what was read.
    pub(crate) fn grant(&mut self, window: u32) -> u32 {
        let unread = self.window - std::mem::take(&mut self.used);
        if window > self.window {
            self.read = 0;
        }
        self.window = window.max(CREDIT).max(unread);
        self.window - unread
    }

    /// The part of the window beyond [`CREDIT`].
    pub(crate) fn extra(&self) -> u32 {
        self.window - CREDIT
    }
}

/// The length in the prefix of the gRPC message with which `part` begins; 0 if it is shorter than a prefix.
fn announced_length(part: &[u8]) -> u32 {
    let Some([_compressed, length @ ..]) = part.first_chunk::<5>() else { return 0 };
    u32::from_be_bytes(*length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::calls::{CHUNK_MAX, Window};
    use p2p_transport::window::WINDOW_MAX;
    use proptest::prelude::*;

    /// The round trips that a body of `length` bytes takes in parts of `part`. Each grant is bounded by the next of `limits`.
    fn round_trips(length: usize, part: usize, announced: u32, limits: &[u32]) -> u32 {
        let mut body = vec![0; length];
        body[1..5].copy_from_slice(&announced.to_be_bytes());
        let (mut provider, mut caller, mut limits) =
            (Window::default(), Grants::default(), limits.iter().cycle());
        let (mut rest, mut trips) = (&body[..], 0);
        while !rest.is_empty() {
            let (before, mut granted) = (rest.len(), 0);
            while let taken @ 1.. = provider.take(part.min(rest.len())) {
                if let Some(wanted) = caller.read(rest.split_off(..taken).unwrap()) {
                    granted += caller.grant(wanted.min(*limits.next().unwrap()));
                }
            }
            assert!(rest.len() < before, "it stands still");
            provider.grant(granted).unwrap();
            trips += 1;
        }
        trips
    }

    #[test]
    fn a_large_message_takes_two_round_trips_and_a_long_stream_a_few() {
        assert_eq!(round_trips(3 << 20, CHUNK_MAX, 3 << 20, &[WINDOW_MAX]), 2);
        assert_eq!(round_trips(16 << 20, CHUNK_MAX, 1000, &[WINDOW_MAX]), 5);
        assert_eq!(round_trips(3 << 20, CHUNK_MAX, 3 << 20, &[CREDIT]), 48);
    }

    proptest! {
        #[test]
        fn a_response_always_completes_within_the_rules(
            length in 5..1_000_000_usize,
            part in 5..=CHUNK_MAX,
            announced: u32,
            limits in proptest::collection::vec(0..=WINDOW_MAX, 1..5),
        ) {
            round_trips(length, part, announced, &limits);
        }
    }
}
