//! What closes an open connection: the node's shutdown, the client's certificate, idleness, or malformed HTTP. The first three
//! *drain* it: it takes no new calls, and the calls in flight get time to finish. A revocation closes it at once.

use super::{admission::Permit, expiry::Expiry, preface::Heads};
use crate::server::stop::drain;
use p2p_auth::revocation::LiveConnection;
use p2p_transport::{
    seldom::seldom,
    shutdown::{Phase, ShutdownWatch},
};
use std::{pin::Pin, sync::Arc, time::Duration};

/// Time that a client has to close an idle connection after the node has announced its end.
const LAST_CALLS: Duration = Duration::from_secs(10);

/// The reasons to close a connection that its client keeps open.
pub(super) struct CloseTriggers {
    pub(super) shutdown: ShutdownWatch,
    pub(super) expiry: Expiry,
    /// Closes the connection when its credentials are revoked.
    pub(super) live: LiveConnection,
    /// Measures how long the connection has been idle.
    pub(super) permit: Arc<Permit>,
    /// The idle timeout, if the connection has one.
    pub(super) idle: Option<Duration>,
    /// Records whether the client has begun to speak HTTP.
    pub(super) heads: Arc<Heads>,
}

/// Why a connection accepts no more calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DrainReason {
    Shutdown,
    Expired,
    Idle,
}

impl CloseTriggers {
    /// Waits for the first reason to drain the connection. `None` if it must close at once, because of a revocation.
    async fn wait_for_trigger(&mut self) -> Option<DrainReason> {
        let idle = async {
            match self.idle {
                Some(timeout) => self.permit.idle_for(timeout).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.live.closed() => None,
            () = drain::connection(&mut self.shutdown) => Some(DrainReason::Shutdown),
            () = self.expiry.passed() => Some(DrainReason::Expired),
            () = idle => Some(DrainReason::Idle),
        }
    }

    /// Runs `serving` until the client is done. When the node drains, the client's certificate expires or the connection has
    /// been idle for too long, calls `drain`, which must make `serving` finish only the calls in flight.
    pub(super) async fn serve<E, F: Future<Output = Result<(), E>>>(
        &mut self,
        mut serving: Pin<&mut F>,
        drain: impl FnOnce(Pin<&mut F>),
    ) -> Result<(), E> {
        // The task wakes for every frame. `seldom` polls the triggers only when one of them has woken it.
        let reason = tokio::select! {
            result = &mut serving => return result,
            reason = seldom(self.wait_for_trigger()) => reason,
        };
        let Some(reason) = reason else { return Ok(()) };
        // HTTP/2 would wait for a silent client's preface.
        if !self.heads.is_established() {
            return Ok(());
        }
        if reason == DrainReason::Idle {
            self.permit.record_idle_close();
        }
        drain(serving.as_mut());
        // Resolves when the calls in flight have had their time. Boxed, so that the open connection does not keep the memory that
        // only its end needs.
        let grace_period = Box::pin(async {
            match reason {
                // The stop has its own timeouts, and ends the connection with `Phase::Stopped` below.
                DrainReason::Shutdown => std::future::pending().await,
                DrainReason::Expired => self.expiry.grace_period().await,
                DrainReason::Idle => {
                    let idle = async {
                        // The connection is idle already, so `idle_for` alone could return at once.
                        tokio::time::sleep(LAST_CALLS).await;
                        self.permit.idle_for(LAST_CALLS).await;
                    };
                    // A client that ignores the GOAWAY may begin calls as before, and never end them.
                    let expired = async {
                        self.expiry.passed().await;
                        self.expiry.grace_period().await;
                    };
                    tokio::select! {
                        () = idle => {}
                        () = expired => {}
                    }
                }
            }
        });
        tokio::select! {
            result = &mut serving => result,
            () = self.live.closed() => Ok(()),
            () = self.shutdown.reached(Phase::Stopped) => Ok(()),
            () = grace_period => {
                tracing::debug!(why = ?reason, "a client has not closed a connection that accepts no more calls; closing it");
                Ok(())
            }
        }
    }
}

/// How a client's data ended its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientError {
    /// The head of an HTTP/1 request cannot be parsed. hyper has responded with 400.
    Head,
    /// The head is too large. hyper has responded with 431, or 414 for a long path.
    HeadTooLarge,
    /// The head did not arrive in time.
    HeadLate,
    /// The HTTP/2 frames violate the protocol.
    Frames,
    /// The client reset streams, or forced the node to, more often than h2 allows.
    Resets,
}

impl ClientError {
    /// The client's fault behind an error of HTTP/1, if the client has caused the error.
    pub(super) fn of_http1(error: &hyper::Error) -> Option<Self> {
        if !error.is_parse() {
            return None;
        }
        Some(if error.is_parse_too_large() { Self::HeadTooLarge } else { Self::Head })
    }

    /// The client's fault behind an error of HTTP/2. The client is blamed only for errors that h2 has raised itself.
    pub(super) fn of_http2(error: &h2::Error) -> Option<Self> {
        if !error.is_library() {
            return None;
        }
        let has_too_many_resets = error.reason() == Some(h2::Reason::ENHANCE_YOUR_CALM);
        Some(if has_too_many_resets { Self::Resets } else { Self::Frames })
    }
}
