//! A server's socket to which no byte has been written yet.
//!
//! Some servers block a host whose connections end before a login. The owner of such a socket can take it back if its client
//! leaves without a byte. The server then sees no end of the connection, and the client gets the server's greeting and an end.

use std::{net::TcpStream, task::Waker};

/// The most bytes of a server that are kept for the owner.
const RECEIVED_MAX: usize = 4096;

/// Gets the connection, in non-blocking mode, and the bytes that the server has sent so far.
type TakeBack = Box<dyn FnOnce(TcpStream, Vec<u8>) + Send>;

pub(super) struct Unused {
    take_back: TakeBack,
    received: Vec<u8>,
    /// Whether the client has ended its output, which the server is not told.
    has_client_ended: bool,
    reader_waker: Waker,
}

impl std::fmt::Debug for Unused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Unused")
    }
}

impl Unused {
    pub(super) fn new(take_back: TakeBack) -> Self {
        Self { take_back, received: Vec::new(), has_client_ended: false, reader_waker: Waker::noop().clone() }
    }

    pub(super) fn record_read(&mut self, bytes: &[u8]) {
        let room = RECEIVED_MAX - self.received.len();
        self.received.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }

    /// Makes the end of the client's output wake a read that waits.
    pub(super) fn wake_at_client_end(&mut self, waker: &Waker) {
        self.reader_waker.clone_from(waker);
    }

    pub(super) fn record_client_end(&mut self) {
        self.has_client_ended = true;
        self.reader_waker.wake_by_ref();
    }

    /// Whether the client has ended, and has got the server's greeting.
    pub(super) fn is_finished(&self) -> bool {
        self.has_client_ended && !self.received.is_empty()
    }

    pub(super) fn give_back(self, stream: TcpStream) {
        (self.take_back)(stream, self.received);
    }
}

#[cfg(test)]
mod tests {
    use crate::tcp::Socket;
    use std::sync::mpsc::{Receiver, channel};
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpStream},
    };

    struct Connection {
        socket: Socket,
        /// Has sent a greeting.
        server: TcpStream,
        taken_back: Receiver<(std::net::TcpStream, Vec<u8>)>,
    }

    async fn connect() -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = Socket::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap()).unwrap();
        let (sender, taken_back) = channel();
        socket.take_back_if_unused(move |stream, received| sender.send((stream, received)).unwrap());
        let (mut server, _) = listener.accept().await.unwrap();
        server.write_all(b"hello").await.unwrap();
        Connection { socket, server, taken_back }
    }

    #[tokio::test]
    async fn a_client_without_a_byte_gets_the_greeting_and_the_server_sees_no_end() {
        let Connection { mut socket, mut server, taken_back } = connect().await;
        socket.shutdown().await.unwrap();
        let mut greeting = Vec::new();
        socket.read_to_end(&mut greeting).await.unwrap();
        assert_eq!(greeting, b"hello");
        drop(socket);

        let (stream, received) = taken_back.try_recv().unwrap();
        assert_eq!(received, b"hello");
        TcpStream::from_std(stream).unwrap().write_all(b"login").await.unwrap();
        let mut login = Vec::new();
        server.read_to_end(&mut login).await.unwrap();
        assert_eq!(login, b"login");
    }

    #[tokio::test]
    async fn a_socket_that_is_used_or_parked_is_not_taken_back() {
        let Connection { mut socket, server: _server, taken_back } = connect().await;
        socket.write_all(b"x").await.unwrap();
        drop(socket);
        assert!(taken_back.try_recv().is_err());

        let Connection { socket, server: _server, taken_back } = connect().await;
        let _parked = socket.duplicate().unwrap();
        drop(socket);
        assert!(taken_back.try_recv().is_err());
    }
}
