//! The protocol and options of a web request (<https://connectrpc.com/docs/protocol>; gRPC's PROTOCOL-WEB.md).

use crate::gateway::takes_gzip;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Version, header};
use p2p_proxy::router::{GRPC_TIMEOUT, messages::Encoding, timeout_header};
use p2p_transport::error::{Fault, Reason};
use std::{sync::OnceLock, time::Duration};
use tokio::time::Instant;

/// A media type, and what it says about a request.
#[derive(Clone, Copy)]
struct Media {
    name: &'static str,
    protocol: Protocol,
    /// Whether the messages are JSON.
    json: bool,
}

impl Media {
    const UNARY_PROTO: Self = Self { name: "application/proto", protocol: Protocol::Unary, json: false };
    const UNARY_JSON: Self = Self { name: "application/json", protocol: Protocol::Unary, json: true };
    const ALL: [Self; 9] = [
        Self::UNARY_PROTO,
        Self::UNARY_JSON,
        Self { name: "application/connect+proto", protocol: Protocol::Stream, json: false },
        Self { name: "application/connect+json", protocol: Protocol::Stream, json: true },
        Self { name: "application/grpc-web+proto", protocol: Protocol::GrpcWeb { text: false }, json: false },
        Self { name: "application/grpc-web+json", protocol: Protocol::GrpcWeb { text: false }, json: true },
        Self { name: "application/grpc-web", protocol: Protocol::GrpcWeb { text: false }, json: false },
        Self {
            name: "application/grpc-web-text+proto",
            protocol: Protocol::GrpcWeb { text: true },
            json: false,
        },
        Self { name: "application/grpc-web-text", protocol: Protocol::GrpcWeb { text: true }, json: false },
    ];

    /// A POST names its media type in `content-type`. A GET is a unary Connect call, and names its codec in the query.
    fn of<B>(request: &Request<B>) -> Option<Self> {
        if request.method() == Method::GET {
            return match parameter(request.uri().query()?, "encoding")?.as_slice() {
                b"proto" => Some(Self::UNARY_PROTO),
                b"json" => Some(Self::UNARY_JSON),
                _ => None,
            };
        }
        if request.method() != Method::POST {
            return None;
        }
        let content_type = header_text(request.headers(), "content-type")?;
        let named = content_type.split(';').next()?.trim();
        Self::ALL.iter().find(|media| media.name.eq_ignore_ascii_case(named)).copied()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    /// Connect, with one bare message each way.
    Unary,
    /// Connect, with envelopes.
    Stream,
    GrpcWeb {
        /// Whether the body is base64.
        text: bool,
    },
}

/// The names of a protocol's headers for the compression of messages.
struct EncodingHeaders {
    /// Names the compression that is used.
    used: &'static str,
    /// Lists the compressions that are accepted.
    accepted: &'static str,
}

impl Protocol {
    fn encoding_headers(self) -> EncodingHeaders {
        match self {
            Self::Unary => EncodingHeaders { used: "content-encoding", accepted: "accept-encoding" },
            Self::Stream => {
                EncodingHeaders { used: "connect-content-encoding", accepted: "connect-accept-encoding" }
            }
            Self::GrpcWeb { .. } => {
                EncodingHeaders { used: "grpc-encoding", accepted: "grpc-accept-encoding" }
            }
        }
    }

    /// Whether a client that has sent `headers` accepts messages in gzip.
    fn takes_gzip(self, headers: &HeaderMap) -> bool {
        if self == Self::Unary {
            return takes_gzip(headers);
        }
        let accepted = self.encoding_headers().accepted;
        let Some(list) = header_text(headers, accepted) else { return false };
        list.split(',').any(|name| name.trim() == "gzip")
    }
}

/// The protocol and options of a web request. It travels with its request as an extension.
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
    /// Why the request is invalid. The provider sees only that a stream broke off, so this fault replaces its status.
    pub(super) validation_error: OnceLock<Fault>,
}

impl Dialect {
    /// The dialect of `request`; `None` if it uses neither Connect nor gRPC-Web.
    pub(in crate::server) fn of<B>(request: &Request<B>) -> Option<Self> {
        let media = Media::of(request)?;
        let mut dialect = Self {
            protocol: media.protocol,
            media: media.name,
            json: media.json,
            http2: request.version() == Version::HTTP_2,
            query: None,
            encoding: Encoding::Identity,
            takes_gzip: media.protocol.takes_gzip(request.headers()),
            timeout: None,
            validation_error: OnceLock::new(),
        };
        if let Err(fault) = dialect.read_options(request) {
            dialect.validation_error = fault.into();
        }
        Some(dialect)
    }

    /// Reads the timeout, the compression, and the message of a GET. Stops at the first invalid option.
    fn read_options<B>(&mut self, request: &Request<B>) -> Result<(), Fault> {
        let headers = request.headers();
        if let Some(version) = header_text(headers, "connect-protocol-version")
            && version != "1"
        {
            return Err(invalid("connect-protocol-version must be 1"));
        }
        if let Some(millis) = header_text(headers, "connect-timeout-ms") {
            self.timeout = Some(parse_timeout(millis)?);
        }
        if request.method() == Method::GET {
            let query = request.uri().query().unwrap_or_default();
            self.encoding = Encoding::named(parameter(query, "compression").as_deref())?;
            self.query = Some(message_in(query)?);
        } else {
            let encoding = self.protocol.encoding_headers().used;
            self.encoding = Encoding::named(headers.get(encoding).map(HeaderValue::as_bytes))?;
        }
        Ok(())
    }

    /// The timeout as gRPC's header.
    pub(in crate::server) fn timeout(&self) -> Option<(HeaderName, HeaderValue)> {
        let deadline = Instant::now().checked_add(self.timeout?)?;
        Some((GRPC_TIMEOUT, timeout_header(deadline)))
    }

    /// Adds the media type and the compression to a response.
    pub(super) fn describe(&self, headers: &mut HeaderMap) {
        let EncodingHeaders { used, accepted } = self.protocol.encoding_headers();
        headers.entry(header::CONTENT_TYPE).or_insert(HeaderValue::from_static(self.media));
        headers.insert(accepted, HeaderValue::from_static("gzip"));
        if self.protocol == Protocol::Unary {
            headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
        } else if self.takes_gzip {
            headers.insert(used, HeaderValue::from_static("gzip"));
        }
    }

    /// Whether the client may wait for the response before it ends its request.
    pub(in crate::server) fn may_be_duplex(&self) -> bool {
        self.protocol == Protocol::Stream && self.http2
    }
}

fn invalid(message: &str) -> Fault {
    Fault::new(Reason::InvalidArgument, message)
}

/// The value of a header. A value that is not text reads as `?`, which is valid nowhere.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let value = headers.get(name)?;
    Some(value.to_str().unwrap_or("?"))
}

/// Parses the value of `connect-timeout-ms`.
fn parse_timeout(millis: &str) -> Result<Duration, Fault> {
    match millis.parse() {
        Ok(number) if millis.len() <= 10 => Ok(Duration::from_millis(number)),
        Ok(_) | Err(_) => Err(invalid("connect-timeout-ms must be a number of at most 10 digits")),
    }
}

/// The message in the query of a GET request.
fn message_in(query: &str) -> Result<Bytes, Fault> {
    let mut message = parameter(query, "message").ok_or_else(|| invalid("the query has no `message`"))?;
    let is_base64 = parameter(query, "base64").is_some_and(|flag| flag == b"1");
    if is_base64 {
        // Padding is optional.
        message.retain(|byte| *byte != b'=');
        message = URL_SAFE_NO_PAD.decode(message).map_err(|_| invalid("`message` is not URL-safe base64"))?;
    }
    Ok(message.into())
}

/// The decoded value of the parameter `name`: as bytes, because a binary message may be percent-encoded.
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
