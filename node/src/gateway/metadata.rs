//! Which headers of an HTTP request reach the service as gRPC metadata.

use http::{HeaderMap, HeaderName, HeaderValue};

/// The headers that are not passed on: the headers of HTTP, browsers and proxies, and those that the node sets itself.
const OMITTED: [&str; 16] = [
    "accept",
    "accept-encoding",
    "connection",
    "cookie",
    "expect",
    "forwarded",
    "host",
    "keep-alive",
    "origin",
    "referer",
    "te",
    "traceparent",
    "tracestate",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
const OMITTED_PREFIXES: [&str; 6] = ["content-", "grpc-", "p2p-", "proxy-", "sec-", "x-forwarded-"];

/// The `headers` that are passed on as metadata. The cluster's token has been removed from them by now.
pub(super) fn of(headers: &HeaderMap) -> HeaderMap {
    let passed = headers.iter().filter(|(name, value)| is_metadata(name, value));
    passed.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Whether a header is passed on. A header with characters that gRPC does not allow is dropped, since servers would fail the call
/// (gRPC over HTTP/2, "Custom-Metadata").
pub(crate) fn is_metadata(name: &HeaderName, value: &HeaderValue) -> bool {
    let name = name.as_str();
    !OMITTED.contains(&name)
        && !OMITTED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && value.as_bytes().iter().all(|byte| (b' '..=b'~').contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_callers_own_headers_pass() {
        let headers = |lines: &[(&str, &str)]| -> HeaderMap {
            let opaque = |value: &str| HeaderValue::from_bytes(value.as_bytes()).unwrap();
            lines.iter().map(|(name, value)| (name.parse().unwrap(), opaque(value))).collect()
        };
        let own = [("x-tenant", "a"), ("x-tenant", "b"), ("authorization", "Basic eDp5")];
        let others = [
            ("cookie", "a"),
            ("p2p-principal", "a"),
            ("content-length", "1"),
            ("x-name", "süd"),
            ("a!", "a"),
        ];
        assert_eq!(of(&headers(&[&own[..], &others].concat())), headers(&own));
    }
}
