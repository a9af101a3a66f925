use super::*;
use futures_util::stream;
use http_body::Frame;
use http_body_util::StreamBody;
use proptest::{collection::vec, prelude::*};

const NAMES: &str = "host|authorization|origin|content-type|cookie|te|grpc-(status|timeout)|x-[ab]";

fn header_map(pairs: &[(impl AsRef<str>, impl AsRef<str>)]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs {
        headers.append(name.as_ref().parse::<HeaderName>().unwrap(), value.as_ref().parse().unwrap());
    }
    headers
}

fn body(parts: &[Vec<u8>], is_cut: bool) -> Body {
    let frames = parts.iter().map(|part| Ok(Frame::data(Bytes::from(part.clone()))));
    let frames: Vec<_> = frames.chain(is_cut.then(|| Err(Status::aborted("cut")))).collect();
    Body::new(StreamBody::new(stream::iter(frames)))
}

fn read(body: Body) -> Option<Vec<u8>> {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(body.collect()).ok().map(|body| body.to_bytes().into())
}

proptest! {
    #[test]
    fn messages_arrive_unchanged_and_a_cut_one_fails(
        target in "/[a-z/.%;=]{0,12}(\\?[a-z&=%?]{0,8})?",
        status in 305..600_u16,
        pairs in vec((NAMES, "[!-~]{0,8}"), 0..8),
        sizes in vec(prop_oneof![0..9_usize, 65_000..140_000_usize], 0..4),
        has_length: bool,
        is_cut: bool,
    ) {
        let parts: Vec<Vec<u8>> = sizes.iter().map(|size| (0..=250).cycle().take(*size).collect()).collect();
        let expected = (!is_cut).then(|| parts.concat());
        let mut headers = header_map(&pairs);
        match has_length {
            true => headers.insert(header::CONTENT_LENGTH, (parts.concat().len() + usize::from(is_cut)).into()),
            false => headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
        };

        let mut request = Request::put(&target).body(body(&parts, is_cut)).unwrap();
        *request.headers_mut() = headers.clone();
        let mut request = from_call(to_call("shop", request).unwrap().0).unwrap().0;
        if let Some(guarded) = smuggling::GuardedBody::take(&mut request) {
            *request.body_mut() = Body::new(guarded);
        }
        assert_eq!((request.method(), request.uri().to_string(), request.headers()), (&Method::PUT, target, &headers));
        assert_eq!(read(request.into_body()), expected);

        let mut response = Response::builder().status(status).body(body(&parts, is_cut)).unwrap();
        *response.headers_mut() = headers.clone();
        let response = to_call_response(response, |_| header_map(&[("grpc-status", "14")]));
        let response = decode_response(&Method::PUT, from_call_response(response).unwrap(), drop).now_or_never().unwrap();
        assert_eq!((response.status().as_u16(), response.headers()), (status, &headers));
        assert_eq!(read(response.into_body()), expected);
    }

    #[test]
    fn a_forged_call_has_one_length_and_the_true_caller(
        call in "(p2p-h-(content-length:[0-3]|transfer-encoding:chunked|p2p-principal:x)\n){1,3}\n(\\x00{4}[\\x00-\\x02]a{0,2}){0,3}",
    ) {
        fuzz_call(call.as_bytes());
    }
}

#[test]
fn a_forged_call_passes_no_rule() {
    let received = |verb: &str, pairs: &[(&str, &str)]| {
        let mut call = Request::post(format!("/shop/{verb}")).body(Body::empty()).unwrap();
        *call.headers_mut() = header_map(&[pairs, &[("p2p-http-target", "/")]].concat());
        from_call(call).ok().map(|(request, _)| request.headers().len())
    };
    for name in
        ["p2p_principal", "p2p.principal", "p2p-h-p2p-principal", "p2p-h-connection", "content-length"]
    {
        assert_eq!(received("GET", &[(name, "1")]), Some(0), "{name}");
    }
    for pairs in [
        &[("p2p-h-upgrade", "websocket, H2C")][..],
        &[("p2p-h-upgrade", "websocket"), ("p2p-h-content-length", "1")],
        &[("p2p-h-content-length", "+1")],
        &[("p2p-h-content-length", "1"), ("p2p-h-content-length", "2")],
        &[("p2p-h-content-length", "1"), ("p2p-h-transfer-encoding", "chunked")],
        &[("p2p-h-transfer-encoding", "identity, chunked")],
        &[("p2p-http-verb", "DELETE")],
        &[("p2p-http-target", "http://other.example/")],
    ] {
        assert_eq!(received("GET", pairs), None, "{pairs:?}");
    }
    assert_eq!([received("CONNECT", &[]), received("delete", &[])], [None; 2]);
}

#[test]
fn metadata_does_not_keep_the_read_buffer_alive() {
    let buffer = Bytes::from(vec![b'a'; 65_536]);
    let value = || HeaderValue::from_maybe_shared(buffer.slice(..8)).unwrap();
    let request = Request::get("/").header("x-id", value()).body(Body::empty()).unwrap();
    let call = to_call("shop", request).unwrap().0;
    let response = Response::builder().header("x-id", value()).body(Body::empty()).unwrap();
    let response = to_call_response(response, |_| HeaderMap::new());

    assert_eq!([&call.headers()["x-id"], &response.headers()["x-id"]], ["aaaaaaaa"; 2]);
    assert!(buffer.is_unique());
}
