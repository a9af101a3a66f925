//! Calls `p2p-host`. Each request starts a systemd unit, so the same request is not repeated at once.

use super::CHECK_INTERVAL_MIN;
use crate::host::{
    self, Request, Response,
    passing::{Received, send_socket},
};
use std::{io, net::TcpListener, os::unix::fs::MetadataExt as _, time::Duration};
use tokio::{
    io::{AsyncWriteExt as _, Interest},
    net::UnixStream,
    time::{Instant, timeout},
};

/// How soon a failed request is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(30);

const NO_SOCKET: &str = "p2p-host.socket does not run for this node";

/// Sends one kind of request.
#[derive(Debug, Default)]
pub(super) struct Requester {
    last: Option<Attempt>,
}

/// A request to `p2p-host`, with its response.
#[derive(Debug)]
struct Attempt {
    request: Request,
    started: Instant,
    response: Response,
}

impl Requester {
    /// Sends `request` with `socket`, and returns the sockets of the response. If the same request has just failed, this returns
    /// that error again; if it has just succeeded, this waits until it may be repeated.
    pub(super) async fn send(
        &mut self,
        request: Request,
        socket: Option<&TcpListener>,
    ) -> Result<Vec<TcpListener>, String> {
        if !has_socket() {
            return Err(NO_SOCKET.to_owned());
        }
        if let Some(last) = &self.last
            && last.request == request
        {
            match &last.response {
                Err(reason) if last.started.elapsed() < RETRY_DELAY => return Err(reason.clone()),
                Err(_) => {}
                Ok(()) => tokio::time::sleep_until(last.started + CHECK_INTERVAL_MIN).await,
            }
        }
        let started = Instant::now();
        let result = match timeout(host::TIMEOUT, call(&request, socket)).await {
            Ok(Ok(result)) => result.map_err(|reason| format!("p2p-host has failed: {reason}")),
            Ok(Err(error)) => Err(format!("p2p-host has not responded: {error}")),
            Err(_elapsed) => Err(format!("p2p-host has not responded within {} s", host::TIMEOUT.as_secs())),
        };
        let response = result.as_ref().map(|_| ()).map_err(String::clone);
        self.last = Some(Attempt { request, started, response });
        result
    }

    /// Records that the last request has not helped, so that it is repeated only as a failed one is. Returns `reason`.
    pub(super) fn record_failure(&mut self, reason: &str) -> String {
        if let Some(last) = &mut self.last {
            last.response = Err(reason.to_owned());
        }
        reason.to_owned()
    }

    /// Lets a failed request be repeated at once.
    pub(super) fn forget_failure(&mut self) {
        self.last.take_if(|last| last.response.is_err());
    }
}

/// Whether the socket exists, and belongs to this node's user. Root could open the socket, too, but a second node on the host,
/// such as a node of `p2pctl dev`, must not replace the names of the first.
pub(super) fn has_socket() -> bool {
    let own_user = rustix::process::geteuid().as_raw();
    std::fs::metadata(host::SOCKET).is_ok_and(|socket| socket.uid() == own_user)
}

/// The outer error is that of the connection, and the inner one is the response of `p2p-host`.
async fn call(
    request: &Request,
    socket: Option<&TcpListener>,
) -> io::Result<Result<Vec<TcpListener>, String>> {
    let mut stream = UnixStream::connect(host::SOCKET).await?;
    if let Some(socket) = socket {
        stream.async_io(Interest::WRITABLE, || send_socket(&stream, socket)).await?;
    }
    stream.write_all(&serde_json::to_vec(request)?).await?;
    stream.shutdown().await?;
    // The stream ends with the command's unit, after which the socket accepts the next request.
    let mut received = Received::default();
    while !stream.async_io(Interest::READABLE, || received.read_from(&stream)).await? {}
    let response: Response = serde_json::from_slice(&received.bytes)?;
    Ok(response.map(|()| received.sockets.into_iter().map(TcpListener::from).collect()))
}
