//! A server that responds without reading a body, as handlers of Python's `http.server` may, reads it as the next request. The
//! caller would choose that one's verb and `p2p-principal`.

use super::headers::Framing;
use futures_util::{StreamExt as _, stream};
use http::{HeaderValue, Method, Request, header};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use std::time::Duration;
use tonic::body::Body;

/// How long a head waits for the start of its body. The client may be waiting for the response.
const PEEK_TIMEOUT: Duration = Duration::from_millis(50);
/// No server knows a longer verb.
const VERB_MAX: usize = 64;

/// Makes `request` the last one on its connection, unless its body cannot pass for a request. JSON, XML and forms cannot.
pub async fn close_after_ambiguous_body(request: &mut Request<Body>) {
    let is_ambiguous = match Framing::of_request(request.headers()) {
        Ok(Framing::Length(0)) => false,
        // Few servers expect a body here.
        _ if request.method().is_safe() => true,
        // The line with the first chunk's size is no request.
        Ok(Framing::Streamed) => false,
        Ok(Framing::Length(length)) => {
            peek(request.body_mut(), |start| may_begin_request(start, start.len() as u64 == length)).await
        }
        Err(_) => true,
    };
    if is_ambiguous {
        request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}

/// Applies `test` to the first bytes of `body`, which keeps them. There are none if they are late.
async fn peek(body: &mut Body, test: impl FnOnce(&[u8]) -> bool) -> bool {
    let first = tokio::time::timeout(PEEK_TIMEOUT, body.frame()).await.ok().flatten();
    let data = first.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
    let result = test(data.map_or(&[], |data| data));
    let rest = BodyStream::new(std::mem::take(body));
    *body = Body::new(StreamBody::new(stream::iter(first).chain(rest)));
    result
}

/// Whether a body with this `start` may begin with a verb and a space, by the most lenient notion of a space.
pub(super) fn may_begin_request(start: &[u8], is_whole: bool) -> bool {
    let is_space = |byte: &u8| char::from(*byte).is_whitespace() || (0x1c..=0x1f).contains(byte);
    let line = &start[start.iter().position(|byte| !is_space(byte)).unwrap_or(start.len())..];
    let (verb, rest) =
        line.split_at(line.iter().take(VERB_MAX + 1).take_while(|byte| !is_space(byte)).count());
    let is_verb = verb.is_empty() || (verb.len() <= VERB_MAX && Method::from_bytes(verb).is_ok());
    let ends_line = rest.starts_with(b"\r\n") || rest.starts_with(b"\n") || (rest.is_empty() && is_whole);
    is_verb && !ends_line
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, string::bytes_regex};

    proptest! {
        #[test]
        fn a_request_is_noticed_wherever_its_body_is_split(
            body in bytes_regex(r"(?-u)[ \t\r\n\x1c\xa0]{0,3}[A-Za-z-]{1,20}[ \t\r\x0b\x1f\x85]/a( HTTP/1\.1)?\r?\n").unwrap(),
        ) {
            for end in 0..=body.len() {
                prop_assert!(may_begin_request(&body[..end], end == body.len()), "after {end} bytes");
            }
        }
    }

    #[test]
    fn common_bodies_keep_their_connection() {
        for body in
            ["{ }", " [1, 2]", "<?xml ?>", "a=1&b=2", "--boundary\r\n", "\u{8}\u{1} ", &"x".repeat(99)]
        {
            assert!(!may_begin_request(body.as_bytes(), false), "{body}");
        }
        assert!(!may_begin_request(b"true", true));
    }
}
