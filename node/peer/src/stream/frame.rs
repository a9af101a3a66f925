//! Conversion between HTTP and the frames of a stream.

use super::{
    calls::{CHUNK_MAX, HEADERS_MAX, Violation},
    tokens::ReceivedTokens,
};
use bytes::{Buf as _, Bytes};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Version, header::AUTHORIZATION, uri::PathAndQuery,
};
use http_body_util::Full;
use p2p_proto::v1::PeerCall;
use p2p_transport::{
    arena,
    head::{HEADER_LIST_MAX, OVERHEAD},
    outgoing::REQUEST_MAX,
};
use tonic::body::Body;

/// Maximum size of a response's headers, and of its trailers, in bytes. It is the same as for ordinary requests, because a
/// response cannot be resent over another path.
pub(super) const RESPONSE_HEADERS_MAX: usize = HEADER_LIST_MAX as usize;
/// Maximum size of a frame, in bytes: a part of a response with headers and trailers, plus some margin. Requests are smaller.
pub const FRAME_MAX: usize = 2 * RESPONSE_HEADERS_MAX + 2 * CHUNK_MAX;

/// How many headers a request usually has.
const USUAL_HEADERS: usize = 9;

/// The constant for `name`, if it is a header that most calls have. That saves parsing and allocating the name for each call.
fn common_name(name: &[u8]) -> Option<HeaderName> {
    macro_rules! one_of {
        ($($text:literal)*) => {$(
            if name == $text.as_bytes() {
                return Some(const { HeaderName::from_static($text) });
            }
        )*};
    }
    one_of!("content-type" "te" "user-agent" "authorization");
    one_of!("grpc-status" "grpc-timeout" "grpc-encoding" "grpc-accept-encoding");
    one_of!("p2p-call-id" "p2p-entry-node" "p2p-hop" "p2p-principal" "p2p-served-by");
    one_of!("p2p-http-connection" "p2p-http-keep" "p2p-http-status" "p2p-http-target");
    one_of!("p2p-h-host" "p2p-h-content-length" "p2p-h-content-type");
    None
}

/// A complete gRPC request as a call frame has it, which takes a fraction of the memory of a [`Request`].
#[derive(Debug)]
pub struct Packed {
    pub(super) call: PeerCall,
    /// The access token, if it is not in the headers of `call`. A stream sends each token only once, and later calls name its
    /// slot in a table that both ends keep.
    pub(super) token: Option<HeaderValue>,
    /// The size of the request's headers, as HTTP/2 counts it.
    pub(super) head_size: usize,
}

impl Packed {
    /// Keeps the path, the headers and the body.
    pub fn of(request: &Request<Bytes>) -> Self {
        Self::with_token_apart(request, None)
    }

    /// Like [`Self::of`], but keeps `token` apart, which is the last value of the request's `authorization`.
    pub(super) fn with_token_apart(request: &Request<Bytes>, token: Option<&HeaderValue>) -> Self {
        let path = request.uri().path_and_query().map(|path| path.as_str()).unwrap_or_default();
        let FieldLines { bytes: mut headers, head_size } =
            FieldLines::with_prefix(path.as_bytes(), request.headers(), token);
        let path = headers.split_to(path.len());
        let call = PeerCall { path, headers, body: request.body().clone(), ..PeerCall::default() };
        Self { call, token: token.cloned(), head_size }
    }

    /// Restores the request that was packed.
    pub fn unpack(&self) -> Box<Request<Bytes>> {
        let request = request_of(self.call.clone(), self.token.clone(), usize::MAX);
        Box::new(request.expect("it was packed from a request"))
    }
}

/// Encodes headers as field lines (RFC 9292 § 3.6); `None` if they have more than `max` bytes.
pub fn pack(headers: &HeaderMap, max: usize) -> Option<Bytes> {
    let lines = FieldLines::with_prefix(&[], headers, None);
    if lines.head_size <= max { Some(lines.bytes) } else { None }
}

/// Encoded headers.
struct FieldLines {
    bytes: Bytes,
    /// The size of all headers, as HTTP/2 counts it.
    head_size: usize,
}

impl FieldLines {
    /// `prefix`, followed by the lines of all `headers` but the `authorization` that has `token`.
    fn with_prefix(prefix: &[u8], headers: &HeaderMap, token: Option<&HeaderValue>) -> Self {
        let mut head_size = 0;
        let bytes = arena::gathered(|lines| {
            lines.extend_from_slice(prefix);
            for (name, value) in headers {
                let name_bytes = name.as_str().as_bytes();
                head_size += name_bytes.len() + value.len() + OVERHEAD;
                if token == Some(value) && name == AUTHORIZATION {
                    continue;
                }
                put_with_length(lines, name_bytes);
                put_with_length(lines, value.as_bytes());
            }
        });
        Self { bytes, head_size }
    }
}

/// Appends `text` behind its length, a variable-length integer (RFC 9000 § 16).
#[inline(always)]
fn put_with_length(lines: &mut Vec<u8>, text: &[u8]) {
    // Names and values are far shorter than 2^30 bytes.
    match text.len() {
        length @ ..0x40 => lines.push(length as u8),
        length @ ..0x4000 => lines.extend_from_slice(&(0x4000 | length as u16).to_be_bytes()),
        length => lines.extend_from_slice(&(0x8000_0000 | length as u32).to_be_bytes()),
    }
    lines.extend_from_slice(text);
}

/// Decodes field lines, `max` bytes of headers at most. `usual_count` is how many headers such a message usually has; the map
/// starts with that capacity.
pub(super) fn unpack(mut lines: Bytes, max: usize, usual_count: usize) -> Result<HeaderMap, Violation> {
    let mut map = HeaderMap::with_capacity(usual_count);
    let mut size = 0;
    while !lines.is_empty() {
        let length = take_length(&mut lines)?;
        let name = match common_name(&lines[..length]) {
            Some(name) => name,
            None => HeaderName::from_bytes(&lines[..length]).map_err(|_| Violation::Malformed)?,
        };
        lines.advance(length);
        let length = take_length(&mut lines)?;
        let value =
            HeaderValue::from_maybe_shared(lines.split_to(length)).map_err(|_| Violation::Malformed)?;
        size += name.as_str().len() + length + OVERHEAD;
        if size > max {
            return Err(Violation::Headers);
        }
        map.try_append(name, value).map_err(|_| Violation::Malformed)?;
    }
    Ok(map)
}

/// Takes the length of the text at the front of `lines`, which holds at least as many bytes behind it.
fn take_length(lines: &mut Bytes) -> Result<usize, Violation> {
    let first = lines.first().copied().unwrap_or_default();
    // The two highest bits give the width of the integer: 1, 2, 4 or 8 bytes (RFC 9000 § 16).
    let width = 1 << (first >> 6);
    let rest = lines.get(1..width).ok_or(Violation::Malformed)?;
    let length = rest.iter().fold(u64::from(first & 0x3f), |length, byte| (length << 8) | u64::from(*byte));
    lines.advance(width);
    usize::try_from(length).ok().filter(|length| *length <= lines.len()).ok_or(Violation::Malformed)
}

/// The capacity that a frame with `bytes` of headers and body takes in the queue.
pub(super) fn queued_size(bytes: usize) -> u32 {
    u32::try_from(bytes + OVERHEAD).unwrap_or(u32::MAX)
}

/// The request in a call frame, as it would have arrived over HTTP/2. `tokens` are those of its stream.
///
/// # Errors
///
/// The frame violates the protocol.
pub(super) fn request(call: PeerCall, tokens: &mut ReceivedTokens) -> Result<Box<Request<Body>>, Violation> {
    if call.body.len() > REQUEST_MAX {
        return Err(Violation::Request);
    }
    let token = tokens.resolve(&call)?;
    Ok(Box::new(request_of(call, token, HEADERS_MAX)?.map(full_body)))
}

/// The request in `call`, with `token` as the last value of `authorization`. Its headers may have `headers_max` bytes.
fn request_of(
    call: PeerCall,
    token: Option<HeaderValue>,
    headers_max: usize,
) -> Result<Request<Bytes>, Violation> {
    let path = PathAndQuery::from_maybe_shared(call.path).map_err(|_| Violation::Malformed)?;
    let mut request = Request::new(call.body);
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    *request.uri_mut() = path.into();
    *request.headers_mut() = unpack(call.headers, headers_max, USUAL_HEADERS)?;
    if let Some(token) = token {
        request.headers_mut().try_append(AUTHORIZATION, token).map_err(|_| Violation::Malformed)?;
    }
    Ok(request)
}

/// A body from memory.
fn full_body(bytes: Bytes) -> Body {
    Body::new(Full::new(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn headers_arrive_as_sent(
            pairs in proptest::collection::vec(("[a-z-]{1,20}", proptest::collection::vec(32_u8..127, 0..40)), 0..20),
        ) {
            let mut headers = HeaderMap::new();
            for (name, value) in &pairs {
                let name: HeaderName = name.parse().expect("a name");
                headers.append(name, HeaderValue::from_bytes(value).expect("a value"));
            }
            let packed = pack(&headers, HEADERS_MAX).expect("small");
            prop_assert_eq!(unpack(packed, HEADERS_MAX, 0), Ok(headers));
        }

        #[test]
        fn any_path_is_kept_or_refused(path in "/[a-zA-Z0-9./?%]{0,9}|/?[^#]{0,9}") {
            let call = PeerCall { path: path.clone().into(), ..PeerCall::default() };
            match request(call, &mut ReceivedTokens::default()) {
                Ok(request) => prop_assert_eq!(request.uri().path_and_query().expect("a path").as_str(), path),
                Err(violation) => prop_assert_eq!(violation, Violation::Malformed),
            }
        }

        #[test]
        fn damaged_headers_are_read_or_refused(
            pairs in proptest::collection::vec(("[a-z]{1,9}", "[ -~]{0,80}"), 1..5),
            at: prop::sample::Index,
            byte: u8,
            // Rarely, because almost every truncation is refused.
            end in prop::option::weighted(0.25, any::<prop::sample::Index>()),
        ) {
            let mut lines = Vec::new();
            for (name, value) in &pairs {
                put_with_length(&mut lines, name.as_bytes());
                put_with_length(&mut lines, value.as_bytes());
            }
            let at = at.index(lines.len());
            lines[at] = byte;
            lines.truncate(end.map_or(lines.len(), |end| end.index(lines.len())));
            if let Ok(headers) = unpack(Bytes::from(lines), HEADERS_MAX, 0) {
                let packed = pack(&headers, HEADERS_MAX).expect("small");
                prop_assert_eq!(unpack(packed, HEADERS_MAX, 0), Ok(headers));
            }
        }
    }

    #[test]
    fn a_token_that_is_kept_apart_returns_behind_the_services_own_credentials() {
        let token = HeaderValue::from_static("Bearer cluster");
        let request =
            Request::post("/a.B/C").header(AUTHORIZATION, "Basic own").header(AUTHORIZATION, &token);
        let request = request.body(Bytes::new()).unwrap();
        let packed = Packed::with_token_apart(&request, Some(&token));
        assert!(packed.call.headers.ends_with(b"Basic own"));
        assert_eq!(packed.head_size, p2p_transport::head::size(request.headers()));
        assert_eq!(packed.unpack().headers(), request.headers());
    }

    #[test]
    fn what_is_too_large_is_not_carried() {
        let mut headers = HeaderMap::new();
        headers.insert("x-large", HeaderValue::try_from("x".repeat(HEADERS_MAX)).expect("a value"));
        assert_eq!(pack(&headers, HEADERS_MAX), None);
        let value = "x".repeat(HEADERS_MAX - OVERHEAD - "x-large".len());
        headers.insert("x-large", HeaderValue::try_from(value).expect("a value"));
        let packed = pack(&headers, HEADERS_MAX).expect("just small enough");
        assert_eq!(unpack(packed, HEADERS_MAX, 0), Ok(headers));
        // Headers of a few bytes take far more in a map, so the limit counts 32 more for each.
        let line = |name: &[u8], value: usize| {
            let mut line = Vec::new();
            put_with_length(&mut line, name);
            put_with_length(&mut line, &vec![b'x'; value]);
            line
        };
        for (count, name, value) in [(40_000, "x", 0), (2, "x-large", HEADERS_MAX)] {
            let lines = line(name.as_bytes(), value).repeat(count);
            assert_eq!(unpack(lines.into(), HEADERS_MAX, 0), Err(Violation::Headers));
        }
        let call =
            PeerCall { path: "/a.B/C".into(), body: vec![0; REQUEST_MAX + 1].into(), ..PeerCall::default() };
        assert_eq!(request(call, &mut ReceivedTokens::default()).expect_err("too large"), Violation::Request);
    }

    #[test]
    fn lengths_are_encoded_as_in_rfc_9000() {
        let encode = |length| {
            let mut lines = Vec::new();
            put_with_length(&mut lines, &vec![7; length]);
            Bytes::from(lines)
        };
        for (value, encoded) in [(37, &[0x25][..]), (15_293, &[0x7b, 0xbd]), (20_000, &[0x80, 0, 0x4e, 0x20])]
        {
            assert!(encode(value).starts_with(encoded), "{value}");
            assert_eq!(take_length(&mut encode(value)), Ok(value));
        }
        assert_eq!(
            take_length(&mut Bytes::from_static(&[0x40, 1, 7])),
            Ok(1),
            "longer than necessary, but valid"
        );
        for cut in
            [&[1][..], &[0x40], &[0x9d, 0x7f, 0x3e, 0x7d], &[0xc2, 0x19, 0x7c, 0x5e, 0xff, 0x14, 0xe8, 0x8c]]
        {
            assert_eq!(take_length(&mut Bytes::from_static(cut)), Err(Violation::Malformed), "{cut:?}");
        }
    }
}
