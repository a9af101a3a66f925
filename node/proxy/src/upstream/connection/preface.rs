//! Detection of the protocol by the first bytes received. Without it, h2 would report HTTP/1 as a frame with an invalid size, and
//! regard a connection as open before the process has accepted it.

use p2p_transport::{
    frame_head::{FrameHead, kind::SETTINGS},
    tap::{ReadHook, Tap},
};
use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, ReadBuf},
    sync::oneshot,
};

/// `Ok` for HTTP/2, otherwise a description of what was found instead.
type Detection = Result<(), &'static str>;

/// Inspects the first bytes of a stream.
pub(crate) struct ProtocolDetector {
    /// The first bytes, up to the length of a frame's head.
    head: Vec<u8>,
    /// `None` once the result is sent.
    sender: Option<oneshot::Sender<Detection>>,
}

impl ProtocolDetector {
    /// Wraps the stream. The receiver gets the result, or is closed if the stream ends first.
    pub(crate) fn wrap<S>(stream: S) -> (Tap<S, Self>, oneshot::Receiver<Detection>) {
        let (sender, receiver) = oneshot::channel();
        (Tap::through(stream, Self { head: Vec::new(), sender: Some(sender) }), receiver)
    }

    fn report(&mut self, detection: Detection) {
        if let Some(sender) = self.sender.take() {
            // An error means that nobody is waiting any more.
            sender.send(detection).ok();
        }
    }
}

/// What a server speaks, if its first bytes show that it is not HTTP/2; `None` if it is, or they are too few to decide.
fn foreign_protocol(head: &[u8]) -> Option<&'static str> {
    if head.len() < 5 && b"HTTP/".starts_with(head) {
        None
    } else if head.starts_with(b"HTTP/") {
        Some("it speaks HTTP/1, and gRPC needs HTTP/2")
    } else if head.first() == Some(&0x15) && head.get(1) == Some(&3) {
        // A TLS record of the type alert (0x15), and of the major version 3.
        Some("it speaks TLS; write https:// and give its CA")
    } else if FrameHead::kind_of(head).is_some_and(|kind| kind != SETTINGS) {
        // A server's first frame has its settings.
        Some("it does not speak HTTP/2")
    } else {
        None
    }
}

impl ReadHook for ProtocolDetector {
    fn poll_read<S: AsyncRead>(
        &mut self,
        stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Another read means that h2 has processed the previous bytes, so the settings of the process are in effect.
        if self.head.len() == FrameHead::LEN {
            self.report(Ok(()));
        }
        let before = buffer.filled().len();
        ready!(stream.poll_read(context, buffer))?;
        if self.head.len() < FrameHead::LEN {
            let new = &buffer.filled()[before..];
            self.head.extend(new.iter().take(FrameHead::LEN - self.head.len()));
            if let Some(description) = foreign_protocol(&self.head) {
                self.report(Err(description));
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, description)));
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::foreign_protocol;

    #[test]
    fn other_protocols_are_detected_by_their_first_bytes() {
        assert_eq!(foreign_protocol(&[0, 0, 18, 4, 0, 0, 0, 0, 0]), None);
        assert_eq!(foreign_protocol(b"HT"), None, "not enough to tell");
        assert!(
            foreign_protocol(b"HTTP/1.1 400 Bad Request")
                .is_some_and(|description| description.contains("HTTP/1"))
        );
        assert!(
            foreign_protocol(&[0x15, 3, 3, 0, 2, 2, 40])
                .is_some_and(|description| description.contains("TLS"))
        );
        assert!(
            foreign_protocol(b"SSH-2.0-")
                .is_some_and(|description| description.contains("does not speak HTTP/2"))
        );
    }
}
