//! Where the messages of a gRPC body end, found from their length prefixes without keeping their bytes.

/// The length of a message's prefix: a flag, and four bytes of length.
const PREFIX: u8 = 5;

/// The position within the current message.
#[derive(Debug, Default)]
pub(in crate::server) struct Boundary {
    /// How many bytes of its prefix have passed.
    prefix: u8,
    /// Its length while the prefix passes; then what is left of it.
    left: u32,
}

impl Boundary {
    pub(in crate::server) fn is_within_message(&self) -> bool {
        self.prefix > 0
    }

    /// How many bytes the current message lacks, once its prefix has passed.
    pub(super) fn missing(&self) -> Option<usize> {
        (self.prefix == PREFIX).then_some(self.left as usize)
    }

    /// Passes `data` up to the end of the current message, and returns how many bytes that were.
    pub(in crate::server) fn advance(&mut self, data: &[u8]) -> usize {
        let head = data.len().min(usize::from(PREFIX - self.prefix));
        for byte in &data[..head] {
            // The four bytes of the length shift out the flag.
            (self.prefix, self.left) = (self.prefix + 1, (self.left << 8) | u32::from(*byte));
        }
        let body = self.left.min(u32::try_from(data.len() - head).unwrap_or(u32::MAX));
        self.left -= body;
        if self.prefix == PREFIX && self.left == 0 {
            self.prefix = 0;
        }
        head + body as usize
    }
}
