//! An HTTP/2 connection, directly on h2: hyper would box each request once more, and add headers that gRPC does not use.

mod request;
mod response;

use super::{Stack, admission::Activity};
use crate::{auth::Connection, cork::Cork, peer};
use bytes::Bytes;
use h2::{Ping, PingPong, server::Builder};
use p2p_client::{
    head::HEAD_TAKEN,
    http2::{CLIENT_CONNECTION_WINDOW, CLIENT_STREAM_WINDOW},
};
use request::RequestBody;
use std::{
    future::{pending, poll_fn},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{sleep, timeout},
};
use tokio_util::io::InspectReader;

pub(super) use response::respond;

/// Maximum number of streams that a client has reset before they were accepted; beyond it, the connection ends (CVE-2023-44487).
pub(super) const RESET_STREAMS_MAX: usize = 20;
/// Interval of pings, which detect clients that have vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(30);
/// The same for nodes, which also ping from their side and monitor each other anyway.
const PEER_KEEP_ALIVE: Duration = Duration::from_secs(120);
/// How long the other side may stay silent after a ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// What the requests of a connection share.
pub(super) struct Requests {
    pub(super) stack: Arc<Stack>,
    pub(super) connection: Arc<Connection>,
    pub(super) activity: Activity,
}

/// Serves a connection, each request in its own task. A client may have this many concurrent `streams`. Once `drain` is set, only
/// requests in flight finish.
pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    requests: Requests,
    streams: u32,
    drain: &AtomicBool,
) -> Result<(), h2::Error> {
    let Requests { stack, connection, activity } = requests;
    let received = AtomicBool::new(false);
    let stream = InspectReader::new(stream, |_: &[u8]| received.store(true, Relaxed));
    let stream = Cork::new(stream, || activity.are_several());
    let stream = super::unseen::watched(stream, |unseen| stack.note_unseen(unseen));
    let of_node = connection.peer().is_some();
    // Boxed, so that the open connection does not keep the memory that only its handshake needs.
    let handshake = Box::pin(settings(of_node, streams).handshake::<_, Bytes>(stream));
    let mut http2 = handshake.await?;
    let interval = if of_node { PEER_KEEP_ALIVE } else { KEEP_ALIVE };
    let mut vanished = pin!(vanished(http2.ping_pong(), interval, &received));
    poll_fn(|context| {
        if drain.swap(false, Relaxed) {
            http2.graceful_shutdown();
        }
        if vanished.as_mut().poll(context).is_ready() {
            return Poll::Ready(Ok(()));
        }
        while let Some((request, responder)) = ready!(http2.poll_accept(context)?) {
            let (stack, connection, begun) = (stack.clone(), connection.clone(), activity.begin());
            let request = RequestBody::wrap(request, activity.clone());
            tokio::spawn(respond(responder, move || async move {
                stack.answer(connection, request).await.map(|body| body.of_connection(begun))
            }));
        }
        Poll::Ready(Ok(()))
    })
    .await
}

fn settings(of_node: bool, streams: u32) -> Builder {
    let mut builder = Builder::new();
    builder.max_header_list_size(HEAD_TAKEN);
    if of_node {
        // One connection carries the calls of many clients. Calls beyond a stream limit would silently wait at the sender, and
        // block all others; those refused by `calls_max` go to another provider instead. Nor may one client's cancellations end
        // the connection: they are limited where its calls enter.
        builder
            .max_pending_accept_reset_streams(usize::MAX)
            .max_local_error_reset_streams(None)
            .initial_window_size(peer::STREAM_WINDOW)
            .initial_connection_window_size(peer::CONNECTION_WINDOW);
    } else {
        builder
            .max_concurrent_streams(streams)
            .max_pending_accept_reset_streams(RESET_STREAMS_MAX)
            .initial_window_size(CLIENT_STREAM_WINDOW)
            .initial_connection_window_size(CLIENT_CONNECTION_WINDOW);
    }
    builder
}

/// Waits until nothing is `received` after a ping. Any byte counts, because on a saturated link the ping queues behind other data.
async fn vanished(pings: Option<PingPong>, interval: Duration, received: &AtomicBool) {
    let Some(mut pings) = pings else { return pending().await };
    loop {
        sleep(interval).await;
        received.store(false, Relaxed);
        let mut pong = pin!(pings.ping(Ping::opaque()));
        while timeout(KEEP_ALIVE_TIMEOUT, &mut pong).await.is_err() {
            if !received.swap(false, Relaxed) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn a_client_has_vanished_once_it_ignores_a_ping() {
        let (near, far) = tokio::io::duplex(1024);
        let (_sender, mut client) = h2::client::handshake(far).await.unwrap();
        let mut server = h2::server::handshake(near).await.unwrap();
        let (received, since) = (AtomicBool::new(false), Instant::now());
        let vanished = vanished(server.ping_pong(), KEEP_ALIVE, &received);
        let freezes = async {
            timeout(KEEP_ALIVE * 7 / 2, &mut client).await.unwrap_err();
            pending::<()>().await;
        };
        tokio::select! {
            () = vanished => assert_eq!(since.elapsed(), KEEP_ALIVE * 4 + KEEP_ALIVE_TIMEOUT),
            _ = server.accept() => panic!("the connection has ended"),
            () = freezes => unreachable!(),
        }
    }
}
