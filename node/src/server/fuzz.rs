//! Fuzz targets for the parsers of what clients send. `scripts/fuzz.sh` runs them.

use super::{body::boundary::Boundary, connection::authority::Authority, http_service::guard, web::Dialect};
use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use http::Request;
use http_body::Frame;
use http_body_util::StreamBody;
use p2p_proxy::router::{
    GRPC_TIMEOUT, grpc_timeout,
    messages::{Encoding, Messages},
};
use p2p_telemetry::trace::TraceContext;

/// Small enough for mutated messages to exceed it.
const MESSAGE_MAX: usize = 2000;

/// The start of an HTTP/2 connection. The rewrite of `:authority` may only blank a byte or clear its Huffman flag, and must not
/// depend on how the bytes are split into reads.
pub fn connection(bytes: &[u8]) {
    p2p_transport::tcp::fuzz_decoder(bytes);
    p2p_transport::http_call::fuzz_call(bytes);
    p2p_transport::flow::fuzz_meter(bytes.get(24..).unwrap_or_default());
    let rewritten = |size: usize| {
        let (mut bytes, mut authority) = (bytes.to_vec(), Authority::new(true));
        bytes.chunks_mut(size).for_each(|chunk| authority.rewrite(chunk));
        bytes
    };
    let whole = rewritten(usize::MAX);
    assert!(bytes.iter().zip(&whole).all(|(before, after)| [*before, b'x', before & 0x7f].contains(after)));
    assert_eq!((&rewritten(1), &rewritten(7)), (&whole, &whole));
}

/// A body of enveloped messages. Its two readers must agree on where they end.
pub fn body(bytes: &[u8]) {
    for (encoding, size) in [(Encoding::Gzip, usize::MAX), (Encoding::Deflate, 3)] {
        let (mut boundary, mut ends) = (Boundary::default(), 0);
        for mut chunk in bytes.chunks(size) {
            while !chunk.is_empty() {
                chunk = &chunk[boundary.advance(chunk)..];
                ends += usize::from(!boundary.is_within_message());
            }
        }
        let frames = bytes.chunks(size).map(|chunk| Ok(Frame::data(Bytes::copy_from_slice(chunk))));
        let mut messages = Messages::new(StreamBody::new(stream::iter(frames)), encoding, MESSAGE_MAX);
        let next = || messages.next().now_or_never().expect("the body is ready").transpose();
        if let Ok(messages) = std::iter::from_fn(next).collect::<Result<Vec<Bytes>, _>>() {
            assert_eq!((messages.len(), boundary.is_within_message()), (ends, false));
            assert!(messages.iter().all(|message| message.len() <= MESSAGE_MAX));
        }
    }
}

/// The head of a request: `METHOD URI`, then `name: value` on each line.
pub fn head(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.lines();
    let Some((method, uri)) = lines.next().and_then(|line| line.split_once(' ')) else { return };
    let headers = lines.filter_map(|line| line.split_once(": "));
    let request = headers.fold(Request::builder().method(method).uri(uri), |builder, (name, value)| {
        builder.header(name, value.as_bytes())
    });
    let Ok(request) = request.body(()) else { return };
    std::hint::black_box((
        TraceContext::of(request.headers()),
        request.headers().get(GRPC_TIMEOUT).map(grpc_timeout),
    ));
    if let Some((_, timeout)) = Dialect::of(&request).and_then(|dialect| dialect.timeout()) {
        assert!(grpc_timeout(&timeout).is_some(), "{timeout:?} is no grpc-timeout");
    }
    let is_cross_site = request.headers().get("sec-fetch-site").is_some_and(|site| site == "cross-site");
    if let Ok(guard::Initiator::Client) = guard::check(&request, None, &["shop.example".to_owned()]) {
        assert!(!is_cross_site || request.method().is_safe(), "{request:?} is a foreign page's");
    }
}

/// The records of the sockets that a process leaves to the next.
pub fn handover(bytes: &[u8]) {
    super::resume::handover::fuzz(bytes);
}
