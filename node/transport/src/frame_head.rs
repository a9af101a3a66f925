//! The head of an HTTP/2 frame (RFC 9113 § 4.1), for code that follows the bytes on their way to or from h2.

/// The types of frames (RFC 9113 § 6).
#[expect(missing_docs, reason = "the names of the RFC")]
pub mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub(crate) const PUSH_PROMISE: u8 = 5;
    pub(crate) const GOAWAY: u8 = 7;
    pub const CONTINUATION: u8 = 9;
}

/// The flags, whose meaning depends on the type.
#[expect(missing_docs, reason = "the names of the RFC")]
pub mod flag {
    pub(crate) const ACK: u8 = 0x01;
    pub const END_STREAM: u8 = 0x01;
    pub(crate) const END_HEADERS: u8 = 0x04;
    pub const PADDED: u8 = 0x08;
    pub const PRIORITY: u8 = 0x20;
}

/// The head of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHead {
    /// The length of the payload.
    pub length: usize,
    /// One of [`kind`], or any other type.
    pub kind: u8,
    flags: u8,
    /// The id of the stream; 0 for the connection.
    pub stream: u32,
}

impl FrameHead {
    /// The length of a head.
    pub const LEN: usize = 9;

    /// The head at the start of `bytes`, if it is complete.
    #[inline]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let [high, middle, low, kind, flags, stream @ ..] = *bytes.first_chunk::<{ Self::LEN }>()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        // The highest bit is reserved.
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        Some(Self { length, kind, flags, stream })
    }

    /// The type of the frame that begins with `start`, which may be less than a whole head.
    #[inline]
    pub fn kind_of(start: &[u8]) -> Option<u8> {
        start.get(3).copied()
    }

    /// Whether a [`flag`] is set.
    #[inline]
    pub fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}
