//! Buffering of responses until they are complete. The caller of a unary method cannot use a partial response, and as long as
//! nothing of it was passed on, a repeatable call can be retried.

use super::outcome::retry_reason;
use http::{Response, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use p2p_transport::{flow::cost, resumed::Resumed};
use std::collections::VecDeque;
use tonic::body::Body;

/// The maximum number of bytes of a response to buffer. Larger responses are passed on as they arrive.
const BUFFERED_MAX: usize = 64 * 1024;

/// Waits until a response is complete. If it ends in a status that allows a retry, the result is a response without a body, with
/// that status in its headers.
pub(super) async fn buffer_response(response: Response<Body>) -> Response<Body> {
    if response.body().is_end_stream() {
        return response;
    }
    let (mut head, mut rest) = response.into_parts();
    let (mut frames, mut bytes) = (VecDeque::with_capacity(2), 0);
    while bytes <= BUFFERED_MAX
        && let Some(frame) = rest.frame().await
    {
        match frame.as_ref().map(|frame| (frame.data_ref(), frame.trailers_ref())) {
            Ok((_, Some(trailers))) if retry_reason(trailers).is_some() => {
                // The body is dropped, so its length no longer applies.
                head.headers.remove(header::CONTENT_LENGTH);
                head.headers.extend(trailers.clone());
                return Response::from_parts(head, Body::empty());
            }
            // Data is measured by its cost in memory, which for small pieces is more than their size.
            Ok((Some(data), _)) => bytes += cost(data.len()) as usize,
            // Final trailers or an error end the response. This count ends the loop, once the frame is stored.
            Ok((None, _)) | Err(_) => bytes = usize::MAX,
        }
        frames.push_back(frame);
    }
    Response::from_parts(head, Body::new(Resumed::new(frames, rest)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http::{HeaderMap, HeaderValue};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use p2p_transport::error::LOST;
    use tonic::Status;

    fn respond(sizes: &[usize], trailers: &[(&'static str, &'static str)]) -> Response<Body> {
        let data = sizes.iter().map(|size| Frame::data(Bytes::from(vec![7; *size])));
        let pair = |(name, value)| (http::HeaderName::from_static(name), HeaderValue::from_static(value));
        let trailers: HeaderMap = trailers.iter().copied().map(pair).collect();
        let frames: Vec<_> = data.chain([Frame::trailers(trailers)]).map(Ok::<_, Status>).collect();
        let mut response = Response::new(Body::new(StreamBody::new(tokio_stream::iter(frames))));
        response.headers_mut().insert("x-head", HeaderValue::from_static("1"));
        response.headers_mut().insert(header::CONTENT_LENGTH, sizes.iter().sum::<usize>().into());
        response
    }

    async fn read(response: Response<Body>) -> (usize, HeaderMap) {
        let body = response.into_body().collect().await.expect("read");
        let trailers = body.trailers().cloned().unwrap_or_default();
        (body.to_bytes().len(), trailers)
    }

    #[tokio::test]
    async fn a_response_is_unchanged_whether_it_fits_or_not() {
        for sizes in [
            vec![],
            vec![5],
            vec![BUFFERED_MAX],
            vec![BUFFERED_MAX, 1, 1],
            vec![3, BUFFERED_MAX, 4],
            vec![1; 300],
        ] {
            let buffered = buffer_response(respond(&sizes, &[("grpc-status", "0")])).await;
            assert!(buffered.headers().contains_key("x-head"));
            let (bytes, trailers) = read(buffered).await;
            assert_eq!(
                (bytes, &trailers["grpc-status"]),
                (sizes.iter().sum(), &HeaderValue::from_static("0"))
            );
        }
    }

    #[tokio::test]
    async fn a_status_that_allows_a_retry_is_known_before_anything_is_passed_on() {
        let lost = [("grpc-status", "14"), ("p2p-lost", "1")];
        let pushback = [("grpc-status", "14"), ("grpc-retry-pushback-ms", "5")];
        for trailers in [lost, pushback] {
            let buffered = buffer_response(respond(&[5], &trailers)).await;
            assert!(retry_reason(buffered.headers()).is_some() && buffered.body().is_end_stream());
            assert_eq!(buffered.headers()["x-head"], "1");
            assert_eq!(buffered.headers().get(header::CONTENT_LENGTH), None);
        }
        // Too large to be buffered: its beginning was passed on.
        let (bytes, trailers) = read(buffer_response(respond(&[BUFFERED_MAX + 1], &lost)).await).await;
        assert_eq!((bytes, trailers.contains_key(LOST)), (BUFFERED_MAX + 1, true));
    }
}
