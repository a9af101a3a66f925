//! HTTP/2 frames made by hand, for input that no library sends.

use crate::support::Certificates;
use std::net::SocketAddr;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Frame types and flags (RFC 9113 § 6).
pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const ACK: u8 = 1;
pub(crate) const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;
/// An error code (RFC 9113 § 7).
pub(crate) const ENHANCE_YOUR_CALM: u32 = 11;
const REFUSED_STREAM: u32 = 7;

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short frame").to_be_bytes();
    let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&head, payload].concat()
}

/// A header field whose name has index `name` in HPACK's static table (RFC 7541 § 6.2.2, appendix A).
pub(crate) fn field(name: u8, value: &str) -> Vec<u8> {
    let mut field = match name {
        0..15 => vec![name],
        15.. => vec![15, name - 15],
    };
    match value.len() {
        length @ 0..127 => field.push(u8::try_from(length).expect("below 127")),
        mut rest => {
            field.push(127);
            rest -= 127;
            while rest >= 128 {
                field.push(u8::try_from(rest % 128 + 128).expect("a byte"));
                rest /= 128;
            }
            field.push(u8::try_from(rest).expect("below 128"));
        }
    }
    [field, value.as_bytes().to_vec()].concat()
}

/// An HTTP/2 connection without a library.
pub(crate) struct Raw {
    tls: TlsStream<TcpStream>,
    head: Vec<u8>,
    stream: u32,
    /// The number of calls that the node has refused unprocessed.
    pub(crate) refused: usize,
}

impl Raw {
    /// Connects without a certificate, to call `path` with the header fields `more`.
    pub(crate) async fn connect(
        certificates: &Certificates,
        address: SocketAddr,
        path: &str,
        more: &[u8],
    ) -> Self {
        Self::connect_as(None, certificates, address, path, more).await
    }

    /// Like [`Self::connect`], with the certificate `name` if there is one.
    pub(crate) async fn connect_as(
        name: Option<&str>,
        certificates: &Certificates,
        address: SocketAddr,
        path: &str,
        more: &[u8],
    ) -> Self {
        let tcp = TcpStream::connect(address).await.expect("connected");
        let tls = TlsConnector::from(certificates.tls_client(name, &[b"h2"]));
        let mut tls = tls.connect("localhost".try_into().expect("a name"), tcp).await.expect("a handshake");
        tls.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("sent");
        tls.write_all(&frame(SETTINGS, 0, 0, &[])).await.expect("sent");
        // POST, https; path, authority, content-type.
        let head = [
            vec![0x83, 0x87],
            field(4, path),
            field(1, "localhost"),
            field(31, "application/grpc"),
            more.to_vec(),
        ];
        Self { tls, head: head.concat(), stream: 1, refused: 0 }
    }

    /// The HEADERS frame of the next call, whose body does not follow, and its stream id.
    pub(crate) fn begin(&mut self) -> (u32, Vec<u8>) {
        let stream = self.stream;
        self.stream += 2;
        (stream, frame(HEADERS, END_HEADERS, stream, &self.head))
    }

    /// Sends `frames` and waits until the node has read them. Once the node has closed the connection, returns `Err` with
    /// the error code of its GOAWAY, if it sent one.
    pub(crate) async fn send(&mut self, frames: &[u8]) -> Result<(), Option<u32>> {
        let ping = frame(PING, 0, 0, &[0; 8]);
        let sent = self.tls.write_all(&[frames, &ping].concat()).await;
        let mut reason = None;
        // What the node sent before it closed can still be read, even if the write failed.
        loop {
            let mut head = [0; 9];
            if self.tls.read_exact(&mut head).await.is_err() {
                return Err(reason);
            }
            let mut payload = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
            if self.tls.read_exact(&mut payload).await.is_err() {
                return Err(reason);
            }
            match (head[3], head[4]) {
                (PING, ACK) if sent.is_ok() => return Ok(()),
                (RST_STREAM, _) if payload == REFUSED_STREAM.to_be_bytes() => self.refused += 1,
                (GOAWAY, _) => reason = payload[4..8].try_into().ok().map(u32::from_be_bytes),
                _ => {}
            }
        }
    }
}
