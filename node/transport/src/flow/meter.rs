//! Measures what arrives on a connection, by the heads of its frames (RFC 9113 § 4.1). h2 reports data only when a stream's
//! reader polls for it.
//!
//! Data that waits for its reader takes memory, so it is *charged* to the *budget* that all connections share. The meter notes
//! which streams have received data, and the connection's task charges them. A piece of data *costs* its length, but at least
//! `PART_MIN`, which covers what is needed to store it.

use super::{PART_MIN, Shared, early_ack::EarlyAck};
use crate::{
    frame_head::{
        FrameHead,
        flag::{ACK, END_HEADERS},
        kind::*,
    },
    tap::ReadHook,
};
use p2p_types::lock;
use std::{
    io,
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, ReadBuf},
    time::Instant,
};

pub(super) const HEAD: usize = FrameHead::LEN;
/// A whole frame.
pub(super) const SETTINGS_ACK: [u8; HEAD] = [0, 0, 0, SETTINGS, ACK, 0, 0, 0, 0];
/// The length of a setting: two bytes of id, and four of value (RFC 9113 § 6.5).
const SETTING_LEN: usize = 6;
/// The id of the setting that limits headers.
const MAX_HEADER_LIST_SIZE: u8 = 6;

/// How much data may arrive before its streams are charged to the budget, in bytes. Small calls have ended by then.
const UNCHARGED_MAX: usize = 32 * 1024;
/// How much h2 may read in one go. It would go on as long as the socket has data.
const BATCH_MAX: usize = 256 * 1024;

pub(super) fn is_settings_ack(head: &[u8]) -> bool {
    FrameHead::parse(head).is_some_and(|head| head.kind == SETTINGS && head.has(ACK) && head.length == 0)
}

/// What has happened since the last [`Meter::take`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Arrivals {
    /// Whether any byte has arrived.
    pub(super) any: bool,
    /// The bytes in DATA frames.
    pub(super) data: u64,
    /// Whether our settings were acknowledged.
    pub(super) acknowledged: bool,
}

/// Follows the frames of a connection.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// The head of the current frame, of which `head_filled` bytes have passed.
    head: [u8; HEAD],
    head_filled: usize,
    /// Bytes that follow until the next frame.
    payload_left: usize,
    /// The stream of the current frame, if it is a DATA frame.
    data_stream: Option<u32>,
    /// The last bytes of the current frame, if it is a SETTINGS frame.
    setting: Option<[u8; SETTING_LEN]>,
    /// Whether a CONTINUATION frame must follow.
    is_in_header_block: bool,
    /// The peer's `SETTINGS_MAX_HEADER_LIST_SIZE`, if it was not reported yet.
    header_limit: Option<u32>,
    /// The RST_STREAM frames that were not reported yet.
    resets: usize,
    going_away: bool,
    arrivals: Arrivals,
    /// The streams with data that was not charged to the budget yet, and the cost of that data.
    uncharged_streams: Vec<u32>,
    uncharged_cost: usize,
}

impl Meter {
    /// A meter whose frames begin after `preface` bytes.
    pub(super) fn after(preface: usize) -> Self {
        Self { payload_left: preface, ..Self::default() }
    }

    pub(super) fn is_between_frames(&self) -> bool {
        self.payload_left == 0 && self.head_filled == 0
    }

    /// Whether a frame of any type may come next (RFC 9113 § 4.3).
    pub(super) fn admits_any_frame(&self) -> bool {
        self.is_between_frames() && !self.is_in_header_block
    }

    /// The bytes that complete the current payload, or else the next head.
    pub(super) fn rest_of_part(&self) -> usize {
        if self.payload_left > 0 { self.payload_left } else { HEAD - self.head_filled }
    }

    /// Follows the next `bytes` of the connection, which may end anywhere within a frame.
    pub(super) fn read(&mut self, mut bytes: &[u8]) {
        self.arrivals.any |= !bytes.is_empty();
        while !bytes.is_empty() {
            if self.payload_left > 0 {
                let length = self.payload_left.min(bytes.len());
                self.scan_settings(&bytes[..length]);
                self.payload_left -= length;
                bytes = &bytes[length..];
                self.count_data(length);
            } else if self.head_filled == 0
                && let Some(head) = FrameHead::parse(bytes)
            {
                bytes = &bytes[HEAD..];
                self.start_frame(head);
            } else {
                // A head that is split across reads is gathered byte by byte.
                self.head[self.head_filled] = bytes[0];
                self.head_filled = (self.head_filled + 1) % HEAD;
                bytes = &bytes[1..];
                if self.head_filled == 0
                    && let Some(head) = FrameHead::parse(&self.head)
                {
                    self.start_frame(head);
                }
            }
        }
    }

    /// Records the `head` of a new frame.
    fn start_frame(&mut self, head: FrameHead) {
        let kind = head.kind;
        self.payload_left = head.length;
        self.data_stream = (kind == DATA).then_some(head.stream);
        self.arrivals.acknowledged |= kind == SETTINGS && head.has(ACK);
        self.is_in_header_block =
            matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION) && !head.has(END_HEADERS);
        self.going_away |= kind == GOAWAY;
        self.setting = (kind == SETTINGS).then_some([0; SETTING_LEN]);
        self.resets += usize::from(kind == RST_STREAM);
    }

    /// Looks for the header limit in the next part of a SETTINGS frame; ignores other frames. The bytes slide through `setting`,
    /// which holds exactly one setting whenever the rest of the payload is a multiple of a setting's length.
    fn scan_settings(&mut self, payload: &[u8]) {
        let Some(setting) = &mut self.setting else { return };
        for (byte, following) in payload.iter().zip((0..self.payload_left).rev()) {
            setting.rotate_left(1);
            setting[SETTING_LEN - 1] = *byte;
            if let [0, MAX_HEADER_LIST_SIZE, value @ ..] = *setting
                && following.is_multiple_of(SETTING_LEN)
            {
                self.header_limit = Some(u32::from_be_bytes(value));
            }
        }
    }

    /// Counts the next `length` bytes of a DATA frame; ignores other frames.
    fn count_data(&mut self, length: usize) {
        let Some(stream) = self.data_stream else { return };
        self.arrivals.data += length as u64;
        // h2 hands out only whole frames, so the stream has nothing to charge before the frame is complete.
        if self.payload_left == 0 && self.uncharged_streams.last() != Some(&stream) {
            self.uncharged_streams.push(stream);
        }
        self.uncharged_cost += length.max(PART_MIN as usize);
    }

    /// Takes the arrivals, and the ids of the streams whose data is now due to be charged to the budget.
    pub(super) fn take(&mut self) -> (Arrivals, Vec<u32>) {
        let mut due_streams = Vec::new();
        if self.uncharged_cost >= UNCHARGED_MAX {
            self.uncharged_cost = 0;
            due_streams = std::mem::take(&mut self.uncharged_streams);
        }
        (std::mem::take(&mut self.arrivals), due_streams)
    }
}

/// The two stages that the bytes of a connection pass on their way to h2. The meter only watches. After a larger window was
/// announced, `early_ack` inserts a SETTINGS ACK and hides the peer's own, so that h2 applies the window at once.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) meter: Meter,
    pub(super) early_ack: EarlyAck,
}

/// Feeds the meter of a connection.
#[derive(Debug)]
pub struct Metered(pub(super) Arc<Shared>);

impl ReadHook for Metered {
    fn poll_read<S: AsyncRead>(
        &mut self,
        mut stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut reader = lock(&self.0.reader);
        let Reader { meter, early_ack } = &mut *reader;
        while !early_ack.deliver(buffer) {
            // Yields, so that the connection's task can charge this batch to the budget before h2 reads more.
            if meter.uncharged_cost >= BATCH_MAX {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let before = buffer.filled().len();
            ready!(stream.as_mut().poll_read(context, buffer))?;
            let bytes = &buffer.filled()[before..];
            if bytes.is_empty() || !early_ack.is_active() {
                meter.read(bytes);
                break;
            }
            early_ack.receive(bytes, meter);
            // h2 gets these bytes from `deliver` instead.
            buffer.set_filled(before);
        }
        // Publishes what the meter has seen: a new limit of headers, reset streams, and GOAWAY.
        if let Some(limit) = meter.header_limit.take() {
            self.0.header_limit.store(limit as usize, Relaxed);
        }
        if meter.resets > 0 {
            lock(&self.0.resets).add(std::mem::take(&mut meter.resets));
        }
        if meter.going_away {
            self.0.going_away.get_or_init(Instant::now);
        }
        Poll::Ready(Ok(()))
    }

    fn wrote(&mut self, length: usize) {
        self.0.written.fetch_add(length, Relaxed);
    }
}

/// Reads `bytes` in one piece and in two, which must give the same result. For the fuzz targets.
pub fn fuzz_meter(bytes: &[u8]) {
    let read = |at: usize| {
        let mut meter = Meter::default();
        meter.read(&bytes[..at]);
        meter.read(&bytes[at..]);
        (meter.arrivals, meter.uncharged_streams, meter.going_away, meter.header_limit, meter.resets)
    };
    assert_eq!(read(0), read(bytes.len() / 2));
    let (before, after) = bytes.split_at(bytes.len() / 2);
    assert_eq!(EarlyAck::replay(before, after, 1), EarlyAck::replay(before, after, usize::MAX));
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    proptest! {
        #[test]
        fn the_last_announced_header_limit_applies(settings in vec((4..8_u8, 0..8_u32), 0..8), piece in 1..40_usize) {
            let mut bytes = vec![0, 0, u8::try_from(settings.len() * SETTING_LEN).unwrap(), SETTINGS, 0, 0, 0, 0, 0];
            for &(id, value) in &settings {
                bytes.extend([0, id]);
                bytes.extend(value.to_be_bytes());
            }
            bytes.extend([0, 0, 6, DATA, 0, 0, 0, 0, 1, 0, MAX_HEADER_LIST_SIZE, 0, 0, 0, 99]);
            let mut meter = Meter::default();
            bytes.chunks(piece).for_each(|piece| meter.read(piece));
            let last = settings.iter().rfind(|(id, _)| *id == MAX_HEADER_LIST_SIZE);
            prop_assert_eq!(meter.header_limit, last.map(|(_, value)| *value));
        }

        #[test]
        fn frames_are_followed_however_they_are_cut(
            frames in vec((0..9_u8, 0..2_u8, 1..4_u8, 0..=255_u8), 0..20),
            piece in 1..40_usize,
        ) {
            let mut bytes = vec![GOAWAY; 24];
            for &(kind, flags, stream, length) in &frames {
                bytes.extend([0, 0, length, kind, flags, 0, 0, 0, stream]);
                bytes.extend(vec![GOAWAY; length.into()]);
            }
            let mut meter = Meter::after(24);
            bytes.chunks(piece).for_each(|piece| meter.read(piece));
            let data = frames.iter().filter(|(kind, .., length)| *kind == DATA && *length > 0);
            let mut uncharged_streams: Vec<u32> = data.clone().map(|frame| frame.2.into()).collect();
            uncharged_streams.dedup();
            prop_assert_eq!(meter.uncharged_streams, uncharged_streams);
            prop_assert_eq!(meter.arrivals.data, data.map(|frame| u64::from(frame.3)).sum::<u64>());
            prop_assert_eq!(meter.arrivals.acknowledged, frames.iter().any(|frame| (frame.0, frame.1) == (SETTINGS, ACK)));
            prop_assert_eq!(meter.going_away, frames.iter().any(|frame| frame.0 == GOAWAY));
        }
    }
}
