//! What a web request asks for (<https://connectrpc.com/docs/protocol>; gRPC's PROTOCOL-WEB.md).

use crate::{
    error::{Fault, Reason},
    gateway::takes_gzip,
    router::{GRPC_TIMEOUT, messages::Encoding, timeout_header},
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Version, header};
use std::{sync::OnceLock, time::Duration};
use tokio::time::Instant;

/// The media types of POST requests, with whether their messages are JSON.
const MEDIA: [(&str, Protocol, bool); 9] = [
    ("application/proto", Protocol::Unary, false),
    ("application/json", Protocol::Unary, true),
    ("application/connect+proto", Protocol::Stream, false),
    ("application/connect+json", Protocol::Stream, true),
    ("application/grpc-web+proto", Protocol::GrpcWeb { text: false }, false),
    ("application/grpc-web+json", Protocol::GrpcWeb { text: false }, true),
    ("application/grpc-web", Protocol::GrpcWeb { text: false }, false),
    ("application/grpc-web-text+proto", Protocol::GrpcWeb { text: true }, false),
    ("application/grpc-web-text", Protocol::GrpcWeb { text: true }, false),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    /// Connect, with one bare message each way.
    Unary,
    /// Connect, with envelopes.
    Stream,
    GrpcWeb {
        text: bool,
    },
}

impl Protocol {
    /// The headers that name the compression of messages, and those that are accepted.
    fn encoding_headers(self) -> (&'static str, &'static str) {
        match self {
            Self::Unary => ("content-encoding", "accept-encoding"),
            Self::Stream => ("connect-content-encoding", "connect-accept-encoding"),
            Self::GrpcWeb { .. } => ("grpc-encoding", "grpc-accept-encoding"),
        }
    }
}

/// Travels with its request as an extension.
#[derive(Debug)]
pub(in crate::server) struct Dialect {
    pub(super) protocol: Protocol,
    media: &'static str,
    pub(super) json: bool,
    pub(super) http2: bool,
    /// The message of a GET request.
    pub(super) query: Option<Bytes>,
    pub(super) encoding: Encoding,
    pub(super) takes_gzip: bool,
    timeout: Option<Duration>,
    /// What is wrong with the request. The provider sees only that a stream broke off, so this replaces its status.
    pub(super) mistake: OnceLock<Fault>,
}

impl Dialect {
    /// `None` for a request in none of the protocols.
    pub(in crate::server) fn of<B>(request: &Request<B>) -> Option<Self> {
        let headers = request.headers();
        let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
        let get = request.method() == Method::GET;
        let query = request.uri().query().unwrap_or_default();
        let parameter = |name| parameter(query, name);
        let &(media, protocol, json) = if get {
            let codec = parameter("encoding")?;
            MEDIA[..2]
                .iter()
                .find(|(media, ..)| media.as_bytes().strip_prefix(b"application/") == Some(&codec))?
        } else {
            let named =
                text("content-type").filter(|_| request.method() == Method::POST)?.split(';').next()?.trim();
            MEDIA.iter().find(|(media, ..)| media.eq_ignore_ascii_case(named))?
        };
        let (encoding, accepted) = protocol.encoding_headers();
        let mut dialect = Self {
            protocol,
            media,
            json,
            http2: request.version() == Version::HTTP_2,
            query: None,
            encoding: Encoding::Identity,
            takes_gzip: match protocol {
                Protocol::Unary => takes_gzip(headers),
                Protocol::Stream | Protocol::GrpcWeb { .. } => {
                    text(accepted).is_some_and(|list| list.split(',').any(|name| name.trim() == "gzip"))
                }
            },
            timeout: None,
            mistake: OnceLock::new(),
        };
        let invalid = |text: &str| Fault::new(Reason::InvalidArgument, text);
        let mut read = || {
            if text("connect-protocol-version").is_some_and(|version| version != "1") {
                return Err(invalid("connect-protocol-version must be 1"));
            }
            if let Some(millis) = text("connect-timeout-ms") {
                let millis = millis.parse().ok().filter(|_| millis.len() <= 10);
                let millis = millis
                    .ok_or_else(|| invalid("connect-timeout-ms must be a number of at most 10 digits"))?;
                dialect.timeout = Some(Duration::from_millis(millis));
            }
            if !get {
                dialect.encoding = Encoding::named(headers.get(encoding).map(HeaderValue::as_bytes))?;
                return Ok(());
            }
            dialect.encoding = Encoding::named(parameter("compression").as_deref())?;
            let mut message = parameter("message").ok_or_else(|| invalid("the query has no `message`"))?;
            if parameter("base64").is_some_and(|flag| flag == b"1") {
                message.retain(|byte| *byte != b'=');
                message = URL_SAFE_NO_PAD
                    .decode(message)
                    .map_err(|_| invalid("`message` is not URL-safe base64"))?;
            }
            dialect.query = Some(message.into());
            Ok(())
        };
        if let Err(mistake) = read() {
            dialect.mistake = mistake.into();
        }
        Some(dialect)
    }

    /// The timeout as gRPC's header.
    pub(in crate::server) fn timeout(&self) -> Option<(HeaderName, HeaderValue)> {
        Some((GRPC_TIMEOUT, timeout_header(Instant::now().checked_add(self.timeout?)?)))
    }

    /// Adds the media type and the compression to a response.
    pub(super) fn describe(&self, headers: &mut HeaderMap) {
        let (encoding, accepted) = self.protocol.encoding_headers();
        headers.entry(header::CONTENT_TYPE).or_insert(HeaderValue::from_static(self.media));
        headers.insert(accepted, HeaderValue::from_static("gzip"));
        if self.protocol == Protocol::Unary {
            headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
        } else if self.takes_gzip {
            headers.insert(encoding, HeaderValue::from_static("gzip"));
        }
    }

    /// Whether the client may wait for the response before it ends its request.
    pub(in crate::server) fn may_be_duplex(&self) -> bool {
        self.protocol == Protocol::Stream && self.http2
    }
}

/// As bytes, because a binary message may be percent-encoded.
fn parameter(query: &str, name: &str) -> Option<Vec<u8>> {
    let value = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    Some(percent_encoding::percent_decode_str(&value.replace('+', " ")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_message_survives_the_query(message: Vec<u8>, junk in "[a-z0-9%+=]{0,20}") {
            let escaped = percent_encoding::percent_encode(&message, percent_encoding::NON_ALPHANUMERIC);
            let base64 = base64::engine::general_purpose::URL_SAFE.encode(&message);
            for query in [format!("message={escaped}"), format!("base64=1&message={base64}")] {
                let request = Request::get(format!("/a.B/C?x{junk}&encoding=proto&{query}")).body(()).unwrap();
                assert_eq!(Dialect::of(&request).unwrap().query.unwrap(), message);
            }
        }
    }
}
