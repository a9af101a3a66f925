//! Responses that clients do not read.
//!
//! With HTTP/2 flow control, a client decides how much of a response it reads. The rest waits in the sender or in h2, neither of
//! which then polls the response body, so the body cannot enforce a timeout. But the bytes exist until they have been sent. So
//! they carry a timer, which is aborted when they are dropped.

use bytes::Bytes;
use p2p_types::lock;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

/// Time that a part of a response may wait for its client, in addition to its transfer time.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The rate of the slowest link, from which a part's transfer time is computed.
const SLOWEST_BYTES_PER_SECOND: usize = 16 * 1024;

/// For how long further small parts share the timer of the first small part.
const SHARED_FOR: Duration = Duration::from_millis(500);

type Timer = Arc<AbortOnDropHandle<()>>;

/// The timers of one connection. Small parts share a timer, because a task for each would cost a tenth of a call. The field is
/// the timer that the next small part may share.
#[derive(Debug, Default)]
pub(in crate::server) struct ReadTimers(Arc<Mutex<Option<Timer>>>);

impl ReadTimers {
    /// Returns `part` with a timer that calls `on_timeout` unless the bytes are sent, and so dropped, in time.
    pub(in crate::server) fn with_read_timer(
        &self,
        part: Bytes,
        on_timeout: impl FnOnce() + Send + 'static,
    ) -> Bytes {
        let transfer_time =
            Duration::from_secs(u64::try_from(part.len() / SLOWEST_BYTES_PER_SECOND).unwrap_or(u64::MAX));
        let start_timer = |shared: Option<Arc<Mutex<Option<Timer>>>>| {
            Arc::new(AbortOnDropHandle::new(tokio::spawn(async move {
                sleep(SHARED_FOR).await;
                // Later parts start a new timer. From here, only the parts that have this timer keep it running.
                if let Some(shared) = shared {
                    let timer = lock(&shared).take();
                    drop(timer);
                }
                sleep(READ_TIMEOUT.saturating_add(transfer_time)).await;
                on_timeout();
            })))
        };
        let is_small = transfer_time.is_zero();
        let timer = if is_small {
            lock(&self.0).get_or_insert_with(|| start_timer(Some(self.0.clone()))).clone()
        } else {
            start_timer(None)
        };
        Bytes::from_owner(TimedPart { part, _timer: timer })
    }
}

/// A part of a response, with the timer that runs for as long as the part exists.
struct TimedPart {
    part: Bytes,
    _timer: Timer,
}

impl AsRef<[u8]> for TimedPart {
    fn as_ref(&self) -> &[u8] {
        &self.part
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::{
        ResponseBody,
        connection::{
            admission::tests::{A, admission},
            http2::respond,
        },
    };
    use http::{Request, Response};
    use http_body_util::Full;
    use p2p_auth::revocation::LiveConnections;
    use p2p_types::Principal;
    use tokio::time::Instant;
    use tonic::body::Body;

    /// How long a client with a window of `window` bytes may leave `length` bytes unread; `None`: for ever.
    async fn time_until_closed(principal: Principal, window: u32, length: usize) -> Option<Duration> {
        let permit =
            admission(1, 1, 1).admit(A, crate::server::connection::admission::Entrance::Port).expect("room");
        permit.bind_credentials(&LiveConnections::default().register(principal, Vec::new()));
        let (near, far) = tokio::io::duplex(1024);
        let calls = permit.calls();
        let server = tokio::spawn(async move {
            let mut connection = h2::server::handshake(near).await.expect("HTTP/2");
            while let Some(Ok((_, responder))) = connection.accept().await {
                let reply = ResponseBody::new(Body::new(Full::new(Bytes::from(vec![0; length]))));
                let response = Response::new(reply.with_call_guard(calls.begin()));
                tokio::spawn(respond(responder, || std::future::ready(response)));
            }
        });
        let client = h2::client::Builder::new().initial_window_size(window).handshake::<_, Bytes>(far).await;
        let (mut send, connection) = client.expect("HTTP/2");
        let client = tokio::spawn(connection);
        let (reply, _) = send.send_request(Request::new(()), true).expect("sent");
        let _response = reply.await.expect("its head");
        let since = Instant::now();
        let hour = Duration::from_secs(3600);
        let ended = tokio::time::timeout(hour, permit.ended()).await;
        server.abort();
        client.abort();
        ended.is_ok().then(|| since.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn an_anonymous_client_reads_its_response_in_time_or_loses_its_connection() {
        let admin = Principal::Certificate("spiffe://c/admin/a".parse().expect("an id"));
        let seconds = |limit: Option<Duration>| limit.map(|limit| limit.as_secs());
        // With a window of one byte, h2 holds the whole response, and its body is gone.
        for window in [0, 1] {
            assert_eq!(seconds(time_until_closed(Principal::Anonymous, window, 100).await), Some(30));
            assert_eq!(
                seconds(time_until_closed(Principal::Anonymous, window, 10 * SLOWEST_BYTES_PER_SECOND).await),
                Some(40)
            );
        }
        assert_eq!(time_until_closed(Principal::Anonymous, 1000, 100).await, None, "it has left");
        assert_eq!(time_until_closed(admin, 0, 100).await, None, "it takes of its own share");
    }
}
