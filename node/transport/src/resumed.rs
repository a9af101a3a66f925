//! A body that was partly read ahead.

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};
use tonic::{Status, body::Body};

/// The frames already read of a body, followed by the rest of it.
///
/// It recognizes its last frame, which may be an empty one that only ends the call. Otherwise that frame could be sent without
/// END_STREAM, and h2 closes a connection, with all its calls, at the 101st such frame.
#[derive(Debug)]
pub struct Resumed {
    read: VecDeque<Result<Frame<Bytes>, Status>>,
    rest: Body,
}

impl Resumed {
    /// The frames in `read`, followed by `rest`.
    pub fn new(read: VecDeque<Result<Frame<Bytes>, Status>>, rest: Body) -> Self {
        Self { read, rest }
    }
}

impl HttpBody for Resumed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        match this.read.pop_front() {
            Some(frame) => Poll::Ready(Some(frame)),
            None => Pin::new(&mut this.rest).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.read.is_empty() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.read.is_empty() { self.rest.size_hint() } else { SizeHint::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt as _, Full};

    #[tokio::test]
    async fn a_body_ends_with_its_last_frame_wherever_that_is() {
        let frame = |text: &'static str| Ok::<_, Status>(Frame::data(Bytes::from_static(text.as_bytes())));
        let rest = Body::new(Full::new(Bytes::from_static(b"rest")));
        for (read, rest, frames) in [
            (vec![frame("one"), frame("")], Body::empty(), 2),
            (vec![frame("one")], rest, 2),
            (vec![], Body::empty(), 0),
        ] {
            let mut body = Resumed::new(read.into(), rest);
            for _ in 0..frames {
                assert!(!body.is_end_stream());
                body.frame().await.expect("more").expect("read");
            }
            assert!(body.is_end_stream() && body.frame().await.is_none());
        }
    }
}
