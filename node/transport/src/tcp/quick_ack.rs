//! Sends the ACK that a program waits for.
//!
//! Without `TCP_NODELAY`, a second write waits for the ACK of the first unless it fills a segment, and loopback's segments have
//! 64 KB. Linux delays that ACK by 40 ms, hoping for a response to carry it, which cannot come before the second write.

use httparse::{Header, ParserConfig, Request, Response, Status};
use std::{mem::MaybeUninit, pin::Pin, task::Context, time::Duration};
use tokio::{
    net::TcpStream,
    time::{Sleep, sleep},
};

/// How long a response may take to carry the ACK. Sending an ACK after each read would slow quick round trips.
const ACK_DELAY: Duration = Duration::from_millis(2);
/// A message with more headers is acknowledged like an incomplete one.
const HEADERS_MAX: usize = 64;
const LAST_CHUNK: &[u8] = b"\r\n0\r\n\r\n";

/// Acknowledges all that was read from `stream`.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux has the option"))]
fn acknowledge(stream: &TcpStream) {
    // This fails only for a broken socket, which the next read reports.
    #[cfg(target_os = "linux")]
    rustix::net::sockopt::set_tcp_quickack(stream, true).ok();
}

/// Acknowledges bytes of an unknown protocol within [`ACK_DELAY`], unless a write has done so.
#[derive(Debug, Default)]
pub(super) struct TimedAck {
    is_due: bool,
    /// Reads do not restart the timer, so a busy connection sets one timer for many.
    timer: Option<Pin<Box<Sleep>>>,
}

impl TimedAck {
    /// Follows a read of `stream`. A completed read makes an ACK due; a read that would block runs the timer that sends it.
    pub(super) fn after_read(&mut self, stream: &TcpStream, would_block: bool, context: &mut Context<'_>) {
        if !would_block {
            self.is_due = true;
            return;
        }
        if self.is_due && self.timer.is_none() {
            self.timer = Some(Box::pin(sleep(ACK_DELAY)));
        }
        let has_fired = self.timer.take_if(|timer| timer.as_mut().poll(context).is_ready()).is_some();
        if has_fired && std::mem::take(&mut self.is_due) {
            acknowledge(stream);
        }
    }

    pub(super) fn after_write(&mut self) {
        self.is_due = false;
    }
}

/// Acknowledges the parts of HTTP/1 messages. A message that arrives whole, as most do, costs no system call.
#[derive(Debug, Default)]
pub struct HttpAck {
    is_due: bool,
    /// `None` before the first read. Clients of HTTP/2 set `TCP_NODELAY`.
    is_http2: Option<bool>,
}

impl HttpAck {
    /// Follows a read of `stream`: its `bytes`, or `None` if it would block.
    pub fn after_read(&mut self, stream: &TcpStream, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => {
                let is_http2 = *self.is_http2.get_or_insert_with(|| bytes.starts_with(b"PRI "));
                self.is_due = !is_http2 && !is_whole_message(bytes);
            }
            None if std::mem::take(&mut self.is_due) => acknowledge(stream),
            None => {}
        }
    }
}

/// Whether `bytes` are exactly one HTTP/1 message. hyper knows this, too, but does not pass it on to the socket.
pub(crate) fn is_whole_message(bytes: &[u8]) -> bool {
    let mut header_slots = [MaybeUninit::<Header<'_>>::uninit(); HEADERS_MAX];
    let (parsed, headers, implies_no_body) = if bytes.starts_with(b"HTTP/") {
        let mut head = Response::new(&mut []);
        let parsed =
            ParserConfig::default().parse_response_with_uninit_headers(&mut head, bytes, &mut header_slots);
        (parsed, head.headers, matches!(head.code, Some(204 | 304)))
    } else {
        let mut head = Request::new(&mut []);
        (head.parse_with_uninit_headers(bytes, &mut header_slots), head.headers, true)
    };
    let Ok(Status::Complete(head_length)) = parsed else { return false };
    let header = |name: &str| headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
    let body_length: Option<usize> = match header("content-length") {
        Some(length) => str::from_utf8(length.value).ok().and_then(|digits| digits.parse().ok()),
        None if header("transfer-encoding").is_some() => return bytes.ends_with(LAST_CHUNK),
        None => implies_no_body.then_some(0),
    };
    body_length == Some(bytes.len() - head_length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_prefix_of_a_message_is_whole() {
        for message in [
            "GET / HTTP/1.1\r\nHost: a\r\n\r\n",
            "PUT / HTTP/1.0\r\nContent-Length: 5\r\n\r\n\r\n\r\na",
            "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n0\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok",
            "HTTP/1.1 204 No Content\r\n\r\n",
        ] {
            let whole = (0..=message.len()).find(|end| is_whole_message(&message.as_bytes()[..*end]));
            assert_eq!(whole, Some(message.len()), "{message}");
        }
        for start in ["HTTP/1.1 100 Continue\r\n\r\n", "HTTP/1.0 200 OK\r\n\r\n", "--part\r\na: b\r\n\r\n"] {
            assert!(!is_whole_message(start.as_bytes()), "{start}");
        }
    }
}
