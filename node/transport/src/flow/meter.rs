//! What arrives on a connection, by the heads of its frames (RFC 9113 § 4.1). h2 does not tell before a reader asks.

use super::{PART_MIN, Shared, early_ack::EarlyAck};
use crate::{
    frame_head::{
        FrameHead,
        flag::{ACK, END_HEADERS},
        kind::*,
    },
    tap::Reading,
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
/// The length of a setting, and the id of one (RFC 9113 § 6.5).
const SETTING: usize = 6;
const MAX_HEADER_LIST_SIZE: u8 = 6;

/// How much data may arrive before its streams are counted against the budget, in bytes. Small calls have ended by then.
const UNCOUNTED_MAX: usize = 32 * 1024;
/// How much h2 may read in one go. It would go on as long as the socket has data.
const BATCH_MAX: usize = 256 * 1024;

pub(super) fn is_settings_ack(head: &[u8]) -> bool {
    FrameHead::parse(head).is_some_and(|head| head.kind == SETTINGS && head.has(ACK) && head.length == 0)
}

/// What has happened since the connection's task last asked.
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
    /// The head of the current frame, of which `known` bytes have passed.
    head: [u8; HEAD],
    known: usize,
    /// Bytes that follow until the next frame.
    rest: usize,
    /// The stream of the current frame, if that has data.
    current: Option<u32>,
    /// The last bytes of the current frame, if that has settings.
    setting: Option<[u8; SETTING]>,
    /// Whether a CONTINUATION frame must follow.
    is_in_header_block: bool,
    /// The peer's `SETTINGS_MAX_HEADER_LIST_SIZE`, if it was not reported yet.
    header_limit: Option<u32>,
    /// The RST_STREAM frames that were not reported yet.
    resets: usize,
    going_away: bool,
    arrivals: Arrivals,
    /// The streams with data that was not counted yet, and what that costs.
    streams: Vec<u32>,
    uncounted: usize,
}

impl Meter {
    /// A meter whose frames begin after `preface` bytes.
    pub(super) fn after(preface: usize) -> Self {
        Self { rest: preface, ..Self::default() }
    }

    pub(super) fn is_between_frames(&self) -> bool {
        self.rest == 0 && self.known == 0
    }

    /// Whether a frame of any type may come next (RFC 9113 § 4.3).
    pub(super) fn admits_any_frame(&self) -> bool {
        self.is_between_frames() && !self.is_in_header_block
    }

    /// The bytes that complete the current payload, or else the next head.
    pub(super) fn rest_of_part(&self) -> usize {
        if self.rest > 0 { self.rest } else { HEAD - self.known }
    }

    /// Follows the next `bytes` of the connection, which may end anywhere within a frame.
    pub(super) fn read(&mut self, mut bytes: &[u8]) {
        self.arrivals.any |= !bytes.is_empty();
        while !bytes.is_empty() {
            if self.rest > 0 {
                let length = self.rest.min(bytes.len());
                self.scan_settings(&bytes[..length]);
                (self.rest, bytes) = (self.rest - length, &bytes[length..]);
                self.count_data(length);
            } else if let (0, Some(head)) = (self.known, FrameHead::parse(bytes)) {
                bytes = &bytes[HEAD..];
                self.begin(head);
            } else {
                // A head that is split across reads is gathered byte by byte.
                self.head[self.known] = bytes[0];
                (self.known, bytes) = ((self.known + 1) % HEAD, &bytes[1..]);
                if self.known == 0
                    && let Some(head) = FrameHead::parse(&self.head)
                {
                    self.begin(head);
                }
            }
        }
    }

    /// Records what the `head` of a new frame tells.
    fn begin(&mut self, head: FrameHead) {
        let kind = head.kind;
        self.rest = head.length;
        self.current = (kind == DATA).then_some(head.stream);
        self.arrivals.acknowledged |= kind == SETTINGS && head.has(ACK);
        self.is_in_header_block =
            matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION) && !head.has(END_HEADERS);
        self.going_away |= kind == GOAWAY;
        self.setting = (kind == SETTINGS).then_some([0; SETTING]);
        self.resets += usize::from(kind == RST_STREAM);
    }

    /// Looks for the header limit in the next part of a SETTINGS frame; ignores other frames. The bytes slide through `setting`,
    /// which holds a whole setting whenever only whole ones follow.
    fn scan_settings(&mut self, payload: &[u8]) {
        let Some(setting) = &mut self.setting else { return };
        for (byte, following) in payload.iter().zip((0..self.rest).rev()) {
            setting.rotate_left(1);
            setting[SETTING - 1] = *byte;
            if let [0, MAX_HEADER_LIST_SIZE, value @ ..] = *setting
                && following.is_multiple_of(SETTING)
            {
                self.header_limit = Some(u32::from_be_bytes(value));
            }
        }
    }

    /// Counts the next `length` bytes of a DATA frame; ignores other frames.
    fn count_data(&mut self, length: usize) {
        let Some(stream) = self.current else { return };
        self.arrivals.data += length as u64;
        // h2 hands out only whole frames.
        if self.rest == 0 && self.streams.last() != Some(&stream) {
            self.streams.push(stream);
        }
        self.uncounted += length.max(PART_MIN as usize);
    }

    /// What has arrived, and the streams to count against the budget now.
    pub(super) fn take(&mut self) -> (Arrivals, Vec<u32>) {
        let mut streams = Vec::new();
        if self.uncounted >= UNCOUNTED_MAX {
            (self.uncounted, streams) = (0, std::mem::take(&mut self.streams));
        }
        (std::mem::take(&mut self.arrivals), streams)
    }
}

/// What the bytes of a connection pass on their way to h2.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) meter: Meter,
    pub(super) early_ack: EarlyAck,
}

/// Feeds the meter of a connection.
#[derive(Debug)]
pub struct Metered(pub(super) Arc<Shared>);

impl Reading for Metered {
    fn poll_read<S: AsyncRead>(
        &mut self,
        mut stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut reader = lock(&self.0.reader);
        let Reader { meter, early_ack } = &mut *reader;
        while !early_ack.deliver(buffer) {
            // Yields, so that the connection's task can count this batch before h2 reads more.
            if meter.uncounted >= BATCH_MAX {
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

/// Reads `bytes` in one piece and in two, which must come to the same. For the fuzz targets.
pub fn fuzz_meter(bytes: &[u8]) {
    let read = |at: usize| {
        let mut meter = Meter::default();
        meter.read(&bytes[..at]);
        meter.read(&bytes[at..]);
        (meter.arrivals, meter.streams, meter.going_away, meter.header_limit, meter.resets)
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
        fn the_last_announced_header_limit_counts(settings in vec((4..8_u8, 0..8_u32), 0..8), piece in 1..40_usize) {
            let mut bytes = vec![0, 0, u8::try_from(settings.len() * SETTING).unwrap(), SETTINGS, 0, 0, 0, 0, 0];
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
            let mut streams: Vec<u32> = data.clone().map(|frame| frame.2.into()).collect();
            streams.dedup();
            prop_assert_eq!(meter.streams, streams);
            prop_assert_eq!(meter.arrivals.data, data.map(|frame| u64::from(frame.3)).sum::<u64>());
            prop_assert_eq!(meter.arrivals.acknowledged, frames.iter().any(|frame| (frame.0, frame.1) == (SETTINGS, ACK)));
            prop_assert_eq!(meter.going_away, frames.iter().any(|frame| frame.0 == GOAWAY));
        }
    }
}
