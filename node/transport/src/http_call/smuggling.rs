//! A server that responds without reading a body, as handlers of Python's `http.server` may, reads it as the next request. The
//! caller would choose that request's verb and `p2p-principal`, so this module finds bodies that begin with a request line.
//!
//! A request with such a body is sent with `Connection: close`, so that the server reads no second request. If the head has left
//! already, the body fails instead.

use super::headers::Framing;
use crate::resumed::Resumed;
use bytes::{Bytes, BytesMut};
use http::{Method, Request};
use http_body::{Body as HttpBody, Frame};
use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};
use tonic::{Status, body::Body};

/// The longest request line that Python's `http.server` reads, in bytes.
const LINE_MAX: usize = 64 * 1024;
/// An upper bound for the length of the verbs that servers know.
const VERB_MAX: usize = 64;
const VERSION: &[u8] = b"HTTP/";
const LATE_LINE_ERROR: &str = "the body begins with an HTTP request line, which a server could take for a second request, \
    and that line came over a second after the head; send it sooner, or with Transfer-Encoding: chunked; if the server \
    discards the bodies that it does not read, give the service `check_bodies: false` (--no-check-bodies)";
/// How long the head of a request waits for the start of its body. The client may be waiting for a response first.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits for the start of the body of `request`, and returns whether that is a request line. Returns false if the start takes
/// too long. The body then fails later if it has such a line, because the head has left without precautions.
///
/// # Errors
///
/// The body was cut.
pub async fn begins_with_request_line(request: &mut Request<Body>) -> Result<bool, Status> {
    let Some(mut guarded) = GuardedBody::take(request) else { return Ok(false) };
    let start = poll_fn(|context| guarded.poll_start(context));
    let Ok(start) = tokio::time::timeout(VERDICT_TIMEOUT, start).await else {
        *request.body_mut() = Body::new(guarded);
        return Ok(false);
    };
    let (verdict, bytes) = start?;
    *request.body_mut() = Body::new(Resumed::new([Ok(Frame::data(bytes))].into(), guarded.body));
    Ok(verdict == BodyCheck::Request)
}

/// A body that is withheld while it can still become a request line, and fails if it does.
pub(super) struct GuardedBody {
    body: Body,
    length: u64,
    withheld: BytesMut,
    line: FirstLine,
    is_released: bool,
}

impl GuardedBody {
    /// Takes the body out of `request`, if the request has a valid, positive Content-Length.
    pub(super) fn take(request: &mut Request<Body>) -> Option<Self> {
        let Ok(Framing::Length(length @ 1..)) = Framing::of_request(request.headers()) else { return None };
        let body = std::mem::take(request.body_mut());
        Some(Self { body, length, withheld: BytesMut::new(), line: FirstLine::default(), is_released: false })
    }

    /// Reads until the first line is decided. Returns the verdict, and all that was read.
    fn poll_start(&mut self, context: &mut Context<'_>) -> Poll<Result<(BodyCheck, Bytes), Status>> {
        loop {
            // `http.server` takes the end of its connection for the end of a line, so a cut body releases nothing.
            let frame = ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()?;
            let data = frame.and_then(|frame| frame.into_data().ok());
            let mut data = data.ok_or_else(|| Status::cancelled("the body was cut off"))?;
            let is_last = (self.withheld.len() + data.len()) as u64 >= self.length;
            let verdict = self.line.read(&data, is_last);
            if verdict == BodyCheck::Undecided {
                self.withheld.extend_from_slice(&data);
                continue;
            }
            if !self.withheld.is_empty() {
                self.withheld.extend_from_slice(&data);
                data = std::mem::take(&mut self.withheld).freeze();
            }
            return Poll::Ready(Ok((verdict, data)));
        }
    }
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_released {
            return Pin::new(&mut self.body).poll_frame(context);
        }
        let (verdict, bytes) = ready!(self.poll_start(context))?;
        if verdict == BodyCheck::Request {
            return Poll::Ready(Some(Err(Status::invalid_argument(LATE_LINE_ERROR))));
        }
        self.is_released = true;
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }
}

/// Whether a body begins with a request line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BodyCheck {
    Undecided,
    Request,
    Harmless,
}

/// Recognizes `GET TARGET` (a request of HTTP/0.9) and `VERB TARGET HTTP/…`, by the most lenient notion of a space.
#[derive(Debug, Default)]
struct FirstLine {
    length: usize,
    /// The number of words so far, including the current word.
    words: usize,
    /// The length of the current word; zero between words.
    word_length: usize,
    /// Whether the verb so far differs from the start of GET.
    is_other_verb: bool,
}

impl FirstLine {
    /// Reads the next `bytes` of a body.
    fn read(&mut self, bytes: &[u8], are_last: bool) -> BodyCheck {
        // The end of the body also ends the line.
        let end = are_last.then_some(b'\n');
        for byte in bytes.iter().copied().chain(end) {
            let verdict = self.next(byte);
            if verdict != BodyCheck::Undecided {
                return verdict;
            }
        }
        if are_last { BodyCheck::Harmless } else { BodyCheck::Undecided }
    }

    /// Reads one byte. At the end of the line, two words are a request if the verb is GET, and three words with any verb.
    fn next(&mut self, byte: u8) -> BodyCheck {
        self.length += 1;
        // Python also splits words at the ASCII separators FS, GS, RS and US.
        let is_space = char::from(byte).is_whitespace() || (0x1c..=0x1f).contains(&byte);
        let may_be_request = if is_space { self.end_word() } else { self.extend_word(byte) };
        match (byte, self.words) {
            _ if !may_be_request || self.length > LINE_MAX + 1 => BodyCheck::Harmless,
            (b'\n', 2) if !self.is_other_verb => BodyCheck::Request,
            (b'\n', 3) => BodyCheck::Request,
            (b'\n', 1..) => BodyCheck::Harmless,
            _ => BodyCheck::Undecided,
        }
    }

    /// Adds `byte` to the verb, the target or the version. Returns whether the line can still be a request line.
    fn extend_word(&mut self, byte: u8) -> bool {
        let at = self.word_length;
        self.words += usize::from(at == 0);
        self.word_length += 1;
        match self.words {
            1 => {
                self.is_other_verb |= b"GET".get(at) != Some(&byte);
                at < VERB_MAX && Method::from_bytes(&[byte]).is_ok()
            }
            2 => true,
            3 => VERSION.get(at).is_none_or(|expected| *expected == byte),
            _ => false,
        }
    }

    /// Ends the current word, if any. Returns whether the line can still be a request line: not if the version is too short.
    fn end_word(&mut self) -> bool {
        let length = std::mem::take(&mut self.word_length);
        let is_short_verb = self.words == 1 && (1..b"GET".len()).contains(&length);
        let is_short_version = self.words == 3 && (1..VERSION.len()).contains(&length);
        self.is_other_verb |= is_short_verb;
        !is_short_version
    }
}

/// The verdict on a whole `body` that arrives in pieces of this length. The fuzz target checks with it that the verdict does not
/// depend on the pieces.
pub(super) fn check_in_pieces(body: &[u8], piece: usize) -> BodyCheck {
    let mut line = FirstLine::default();
    let last = body.len().div_ceil(piece);
    let mut verdicts = body.chunks(piece).zip(1..).map(|(bytes, number)| line.read(bytes, number == last));
    verdicts.find(|verdict| *verdict != BodyCheck::Undecided).unwrap_or(BodyCheck::Harmless)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::{FutureExt as _, Stream, stream};
    use http_body_util::{BodyExt as _, StreamBody};
    use proptest::{prelude::*, string::bytes_regex, test_runner::RngSeed};

    /// As `http.server` reads it, after any empty lines.
    fn is_request(body: &[u8]) -> bool {
        let text: String = body
            .iter()
            .map(|byte| if (0x1c..=0x1f).contains(byte) { ' ' } else { char::from(*byte) })
            .collect();
        match Vec::from_iter(text.trim_start().split('\n').next().unwrap().split_whitespace())[..] {
            [verb, _] => verb == "GET",
            [verb, _, version] => verb.parse::<Method>().is_ok() && version.starts_with("HTTP/"),
            _ => false,
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 5000, ..ProptestConfig::default() })]

        #[test]
        fn exactly_the_request_lines_are_found_however_they_are_split(
            body in bytes_regex(r"(?-u)[ \n\xa0]{0,2}(GET|GE|GETS|PUT|\{)([ \t\r\n\x1f\x85]{1,2}(/a|HTTP/|HTTP/1\.1|HTT)){0,3}[ \r\n]{0,2}").unwrap(),
            piece in 1..30_usize,
        ) {
            prop_assert_eq!(check_in_pieces(&body, piece) == BodyCheck::Request, is_request(&body));
        }
    }

    #[test]
    fn common_bodies_are_released_with_their_first_bytes() {
        for start in
            ["{", " [1", "<?xml", "a=1", "--boundary\r\n", "\u{8}", "2024-05-01 12:00:00 I", &"x".repeat(65)]
        {
            assert_eq!(FirstLine::default().read(start.as_bytes(), false), BodyCheck::Harmless, "{start}");
        }
    }

    #[test]
    fn no_more_than_a_line_is_withheld() {
        let line = |length| format!("GET {}", "x".repeat(length - 4));
        assert_eq!(check_in_pieces(line(LINE_MAX).as_bytes(), 999), BodyCheck::Request);
        assert_eq!(FirstLine::default().read(line(LINE_MAX + 2).as_bytes(), false), BodyCheck::Harmless);
    }

    fn upload(frames: impl Stream<Item = Result<Frame<Bytes>, Status>> + Send + 'static) -> Request<Body> {
        Request::put("/").header("content-length", 99).body(Body::new(StreamBody::new(frames))).unwrap()
    }

    #[tokio::test]
    async fn a_body_that_is_cut_within_its_first_line_yields_nothing() {
        for end in [None, Some(Err(Status::aborted("cut")))] {
            let frames = [Ok(Frame::data(Bytes::from("GET /a")))].into_iter().chain(end);
            assert!(
                begins_with_request_line(&mut upload(stream::iter(frames))).now_or_never().unwrap().is_err()
            );
        }
    }

    #[tokio::test]
    async fn a_suspicious_body_stays_whole() {
        let pieces = ["GET m", "ilk\nand", " bread"].map(|piece| Ok(Frame::data(Bytes::from(piece))));
        let mut request = upload(stream::iter(pieces));
        assert!(begins_with_request_line(&mut request).await.unwrap());
        assert_eq!(request.collect().await.unwrap().to_bytes(), "GET milk\nand bread");
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_comes_after_its_head_has_left_is_still_refused() {
        let mut request = upload(stream::once(async {
            tokio::time::sleep(2 * VERDICT_TIMEOUT).await;
            Ok(Frame::data(Bytes::from("GET /a\n")))
        }));
        assert!(!begins_with_request_line(&mut request).await.unwrap());
        assert_eq!(request.frame().await.unwrap().unwrap_err().message(), LATE_LINE_ERROR);
    }
}
