//! Accepts the connections of a listener. Waking a second thread for each would cost about as much as a small request, so the
//! acceptor moves to the thread that serves them.

use crate::server::{ACCEPT_DELAY, Server};
use p2p_transport::lane::Lane;
use std::{future::poll_fn, io, net::SocketAddr, sync::Arc, task::Poll};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Handle,
};
use tokio_util::sync::CancellationToken;

/// A new connection, which is registered with the runtime that has accepted it.
pub(super) struct Accepted {
    pub(super) stream: TcpStream,
    pub(super) peer: SocketAddr,
    lane: Lane,
}

impl Accepted {
    /// The next connection in the backlog of `socket`. Fails if there is none.
    pub(super) fn from_backlog(socket: &std::net::TcpListener) -> io::Result<Self> {
        let (stream, peer) = socket.accept()?;
        stream.set_nonblocking(true)?;
        Ok(Self { stream: TcpStream::from_std(stream)?, peer, lane: Lane::current() })
    }

    /// The connection's stream, registered with the current runtime.
    pub(super) fn into_stream(self) -> io::Result<TcpStream> {
        if self.lane == Lane::current() {
            Ok(self.stream)
        } else {
            TcpStream::from_std(self.stream.into_std()?)
        }
    }
}

pub(super) struct Acceptor<F> {
    pub(super) server: Arc<Server>,
    /// The listening socket. It is registered with no runtime, since each connection would wake that runtime's thread.
    pub(super) socket: Arc<std::net::TcpListener>,
    pub(super) stopped: CancellationToken,
    /// Serves a connection. Returns the runtime on which the next connection is best accepted, if any.
    pub(super) admit: F,
}

impl<F: Fn(Accepted) -> Option<Handle> + Send + Sync + 'static> Acceptor<F> {
    /// Accepts until it is `stopped`, at first on `runtime`.
    pub(super) fn spawn(self, runtime: &Handle) {
        // Tracked, so that a stopping node also waits for the connections that the acceptor takes in its last moment.
        let tracker = self.server.connections.clone();
        let task = async move {
            if let Some(next) = self.stopped.run_until_cancelled(self.accept_here()).await {
                self.spawn(&next);
            }
        };
        tracker.spawn_on(task, runtime);
    }

    /// Accepts on this runtime, with a delay after each error, and returns the runtime to move to.
    async fn accept_here(&self) -> Handle {
        loop {
            match self.accept_until_moved().await {
                Ok(next) => return next,
                // The socket of a removed listener is shut down.
                Err(_) if self.stopped.is_cancelled() => {}
                Err(error) => self.server.report_accept_error(&error),
            }
            tokio::time::sleep(ACCEPT_DELAY).await;
        }
    }

    /// Accepts until `admit` names another runtime, and returns that. The acceptor moves only when the backlog is empty,
    /// because the other thread may be busy.
    async fn accept_until_moved(&self) -> io::Result<Handle> {
        let socket = TcpListener::from_std(self.socket.try_clone()?)?;
        let here = Handle::current().id();
        poll_fn(|context| {
            let mut next = None;
            while let Poll::Ready((stream, peer)) = socket.poll_accept(context)? {
                next = (self.admit)(Accepted { stream, peer, lane: Lane::current() });
            }
            match next {
                Some(next) if next.id() != here => Poll::Ready(Ok(next)),
                Some(_) | None => Poll::Pending,
            }
        })
        .await
    }
}
