//! Staggered attempts, as in Happy Eyeballs (RFC 8305).

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use std::{io, time::Duration};
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};

/// How long an address has to respond before the next is tried in parallel (RFC 8305 § 8).
const HEAD_START: Duration = Duration::from_millis(250);

/// Connects to the first address of `to` that responds. A silent address does not delay the others for long.
///
/// # Errors
///
/// A refusal, if there was one, otherwise the last error. A refusal is more informative than, say, the lack of an IPv6 route.
pub(crate) async fn connect(to: impl ToSocketAddrs) -> io::Result<TcpStream> {
    first_address(lookup_host(to).await?.map(super::dial).collect()).await
}

/// The first of `attempts` to connect. The error is a refusal if there was one, and otherwise the last.
pub(super) async fn first_address(
    attempts: Vec<impl Future<Output = io::Result<TcpStream>>>,
) -> io::Result<TcpStream> {
    first_of(attempts, HEAD_START).await.map_err(|errors| {
        let most_informative =
            errors.into_iter().max_by_key(|error| error.kind() == io::ErrorKind::ConnectionRefused);
        most_informative.unwrap_or_else(|| io::ErrorKind::NotFound.into())
    })
}

/// The result of the first of `attempts` to succeed; the others are cancelled. The next attempt starts when an earlier attempt
/// has failed, or `head_start` after the previous start, so that slow attempts may still succeed and silent attempts delay
/// nothing (RFC 8305 § 5).
///
/// # Errors
///
/// The errors of all attempts, in the order in which they failed.
pub async fn first_of<T, E>(
    attempts: Vec<impl Future<Output = Result<T, E>>>,
    head_start: Duration,
) -> Result<T, Vec<E>> {
    let mut unstarted = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        if let Some(attempt) = unstarted.next() {
            running.push(attempt);
        }
        match tokio::time::timeout(head_start, running.next()).await {
            Ok(Some(Ok(output))) => return Ok(output),
            Ok(Some(Err(error))) => errors.push(error),
            Ok(None) => return Err(errors),
            Err(_elapsed) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;
    use tokio::{
        net::{TcpListener, TcpSocket},
        time::timeout,
    };

    /// An address that does not respond, with the sockets that keep it that way.
    async fn silence() -> (SocketAddr, TcpListener, Vec<TcpStream>) {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let listener = socket.listen(1).expect("listens");
        let address = listener.local_addr().expect("an address");
        // Fill the backlog, so that the next connection gets no response.
        let mut waiting = Vec::new();
        while let Ok(taken) = timeout(Duration::from_millis(100), TcpStream::connect(address)).await {
            waiting.push(taken.expect("it waits"));
        }
        (address, listener, waiting)
    }

    #[tokio::test]
    async fn a_silent_address_does_not_block_the_next() {
        let (silent, _listener, _waiting) = silence().await;
        let live = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = live.local_addr().expect("an address");
        let connected = timeout(Duration::from_secs(5), connect(&[silent, address][..])).await;
        let connected = connected.expect("in time").expect("connected");
        assert_eq!(connected.peer_addr().expect("an address"), address);
    }

    #[tokio::test]
    async fn a_refusal_is_reported_rather_than_a_missing_route() {
        let deaf = TcpSocket::new_v4().expect("a socket");
        deaf.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let refusing = deaf.local_addr().expect("an address");
        // TCP has no multicast.
        let nowhere = SocketAddr::from(([224, 0, 0, 1], 1));
        for addresses in [[refusing, nowhere], [nowhere, refusing]] {
            let error = connect(&addresses[..]).await.expect_err("nobody is there");
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused, "{error}");
        }
    }
}
