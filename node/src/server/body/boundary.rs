//! Where the messages of a gRPC body end, found from their length prefixes without keeping their bytes.

/// The length of a message's prefix: a flag, and four bytes of length.
const PREFIX_LEN: u8 = 5;

/// The position within the current message.
#[derive(Debug, Default)]
pub(in crate::server) struct Boundary {
    /// How many bytes of the message's prefix have passed.
    prefix_read: u8,
    /// While the prefix passes, the part of the length that has been read. After that, the bytes that the message still lacks.
    left: u32,
}

impl Boundary {
    pub(in crate::server) fn is_within_message(&self) -> bool {
        self.prefix_read > 0
    }

    /// How many bytes the current message lacks, once its prefix has passed.
    pub(super) fn missing(&self) -> Option<usize> {
        (self.prefix_read == PREFIX_LEN).then_some(self.left as usize)
    }

    /// Passes `data` up to the end of the current message, and returns the number of bytes passed.
    pub(in crate::server) fn advance(&mut self, data: &[u8]) -> usize {
        let head = data.len().min(usize::from(PREFIX_LEN - self.prefix_read));
        for byte in &data[..head] {
            self.prefix_read += 1;
            // The flag is shifted in first, and the four bytes of the length shift it out again.
            self.left = (self.left << 8) | u32::from(*byte);
        }
        let body = self.left.min(u32::try_from(data.len() - head).unwrap_or(u32::MAX));
        self.left -= body;
        if self.prefix_read == PREFIX_LEN && self.left == 0 {
            self.prefix_read = 0;
        }
        head + body as usize
    }
}
