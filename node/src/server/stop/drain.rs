//! How the connections and streams of a stopping node end. Its ports are closed meanwhile, so they get little time.

use crate::server::body::idle::Activity;
use p2p_transport::{
    error::{Fault, Reason},
    shutdown::{Phase, Shutdown, ShutdownWatch},
};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// A connection or stream without traffic for this long is not in the middle of an exchange.
const QUIET: Duration = Duration::from_millis(250);
/// How long a stream has to fall quiet.
pub(crate) const STREAM_GRACE: Duration = Duration::from_secs(1);
/// How long a new connection has to send its first request, which its client would not repeat.
const FIRST_REQUEST: Duration = Duration::from_millis(500);
/// Time for the last bytes of a tunnel to leave: unlike those of a socket, they are lost with the process.
pub(crate) const TUNNEL_FLUSH: Duration = Duration::from_millis(500);

/// Resolves when a connection that was just opened should take no more requests.
pub(in crate::server) async fn connection(shutdown: &mut ShutdownWatch) {
    let earliest = Instant::now() + FIRST_REQUEST;
    shutdown.reached(Phase::Draining).await;
    sleep_until(earliest).await;
}

/// Resolves when an HTTP/2 connection that has no streams from now on should close.
pub(in crate::server) async fn idle(mut shutdown: ShutdownWatch) {
    shutdown.reached(Phase::Draining).await;
    sleep(QUIET).await;
}

/// Resolves when one of the node's own watches should end. At a listener, that is after the GOAWAY: if a client's health watch
/// ended first, the client would fail its calls instead of connecting again.
pub(in crate::server) async fn watch(mut shutdown: ShutdownWatch, at_listener: bool) -> Fault {
    if at_listener {
        connection(&mut shutdown).await;
        sleep(QUIET).await;
    }
    shutdown.reached(Phase::Draining).await;
    Fault::new(Reason::ShuttingDown, "this node is shutting down").planned("shutdown")
}

/// Resolves when a stream of a user service should end. Without a schema, it `may_be_unary` until it has responded.
pub(in crate::server) async fn stream(
    mut shutdown: ShutdownWatch,
    activity: Activity,
    may_be_unary: bool,
) -> Fault {
    shutdown.reached(Phase::Draining).await;
    let quiet = async {
        // A call that will finish by itself is not ended here: the stop waits for it.
        while !activity.is_stream(may_be_unary) {
            sleep(QUIET).await;
        }
        timeout(STREAM_GRACE, activity.wait_until_quiet(QUIET)).await.ok();
    };
    // Boxed, so that an open stream does not keep the memory that only its end needs.
    Box::pin(quiet).await;
    // Not `ShuttingDown`, which would tell the entry node that the call was not processed.
    Fault::new(Reason::NoProvider, "a node that carries this stream is shutting down").planned("shutdown")
}

/// Serves a tunnel with a shutdown signal of its own. The tunnel drains when the node does, and when `ending` announces that its
/// relay stops: the relay cannot tell the calls inside from streams. After a drain, waits a moment for the tunnel to be `closed`.
pub(in crate::server) async fn tunnel<F: Future>(
    mut node: ShutdownWatch,
    ending: impl Future<Output = ()>,
    closed: impl Future<Output = ()>,
    serve: impl FnOnce(ShutdownWatch) -> F,
) -> F::Output {
    let (signal, watch) = Shutdown::new();
    let follow = async {
        tokio::select! {
            () = node.reached(Phase::Draining) => {}
            () = ending => {}
        }
        signal.advance(Phase::Draining);
        node.reached(Phase::Stopped).await;
        signal.advance(Phase::Stopped);
    };
    // Only `serve` ends this wait.
    let served = p2p_transport::liveness::with_background(follow, serve(watch.clone())).await;
    if watch.phase() == Phase::Draining {
        timeout(TUNNEL_FLUSH, closed).await.ok();
    }
    served
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How long a stream with this `traffic` lasts at a draining node.
    async fn lasts(may_be_unary: bool, traffic: impl AsyncFnOnce(&Activity)) -> Duration {
        let (signal, watch) = Shutdown::new();
        signal.advance(Phase::Draining);
        let activity = Activity::default();
        let began = Instant::now();
        let end = async {
            stream(watch, activity.clone(), may_be_unary).await;
            began.elapsed()
        };
        tokio::join!(traffic(&activity), end).1
    }

    #[tokio::test(start_paused = true)]
    async fn only_what_may_be_a_unary_call_outlasts_the_grace_of_streams() {
        let slow = async |activity: &Activity| {
            activity.record_request_message();
            sleep(5 * STREAM_GRACE).await;
            activity.record_response_message();
        };
        let busy = async |activity: &Activity| {
            for _ in 0..100 {
                activity.record_response_message();
                sleep(QUIET / 3).await;
            }
        };
        assert_eq!(lasts(false, async |_| ()).await, QUIET);
        assert_eq!(lasts(false, slow).await, STREAM_GRACE);
        assert_eq!(lasts(true, busy).await, STREAM_GRACE);
        assert!(lasts(true, slow).await > 5 * STREAM_GRACE);
    }
}
