//! "Slow loris" clients, which hold connections open and send as little as possible, from many addresses. They reconnect when
//! they are cut off.

use crate::{TlsFiles, grpc, on_one_thread};
use clap::{Args, ValueEnum};
use std::{
    cell::Cell,
    net::{Ipv4Addr, SocketAddr},
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
};

/// Delay between the bytes that a client sends.
const DELAY: Duration = Duration::from_secs(1);
/// Delay before a client that was cut off reconnects.
const BACK: Duration = Duration::from_millis(500);
/// The beginning of a Health/Check call whose message is never sent: preface, SETTINGS, HEADERS (POST, https, path, authority,
/// content-type).
const CHECK: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x3e\x01\x04\0\0\0\x01\
    \x83\x87\x04\x1c/grpc.health.v1.Health/Check\x01\x09localhost\x0f\x10\x10application/grpc";

/// A request for /livez with a receive window of 0, so that the server cannot send its response: preface, SETTINGS, HEADERS (GET,
/// https, path, authority).
const UNREAD: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x04\0\0\0\0\0\0\x15\x01\x05\0\0\0\x01\
    \x82\x87\x04\x06/livez\x01\x09localhost";

/// The point at which clients stall.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Point {
    /// A quarter each before TLS, after it, within the headers of a request, and within a call
    Anywhere,
    /// All within a call
    Call,
    /// All before a response that they do not read
    Answer,
}

#[derive(Debug, Args)]
pub(crate) struct LorisArgs {
    /// Address of the server
    #[arg(long)]
    address: SocketAddr,
    #[command(flatten)]
    tls: TlsFiles,
    /// Number of connections
    #[arg(long, default_value_t = 10_000)]
    connections: u32,
    /// First source address
    #[arg(long, default_value_t = Ipv4Addr::new(127, 1, 0, 1))]
    source: Ipv4Addr,
    /// Number of source addresses, counting up from the first
    #[arg(long, default_value_t = 100)]
    sources: u32,
    /// Point at which clients stall
    #[arg(long, value_enum, default_value = "anywhere")]
    at: Point,
    /// Duration in seconds
    #[arg(long, default_value_t = 30.0)]
    seconds: f64,
}

#[derive(Debug, Default)]
struct Tally {
    open: Cell<i64>,
    most: Cell<i64>,
    cut: Cell<u64>,
}

pub(crate) fn run(args: &LorisArgs) -> anyhow::Result<()> {
    on_one_thread(async {
        let tls = |protocol: &[u8]| -> anyhow::Result<Arc<rustls::ClientConfig>> {
            let mut config = grpc::anonymous_config(&args.tls)?;
            config.alpn_protocols = vec![protocol.to_vec()];
            Ok(Arc::new(config))
        };
        let (http1, http2) = (tls(b"http/1.1")?, tls(b"h2")?);
        let (tally, end) =
            (Rc::new(Tally::default()), Instant::now() + Duration::from_secs_f64(args.seconds));
        let mut clients = tokio::task::JoinSet::new();
        for number in 0..args.connections {
            let (tally, http1, http2) = (tally.clone(), http1.clone(), http2.clone());
            let source = Ipv4Addr::from_bits(args.source.to_bits() + number % args.sources.max(1));
            let address = args.address;
            let kind = match args.at {
                Point::Anywhere => number % 4,
                Point::Call => 3,
                Point::Answer => 4,
            };
            clients.spawn_local(async move {
                while Instant::now() < end {
                    let tls = if kind < 3 { http1.clone() } else { http2.clone() };
                    let connection = hold(address, source, kind, tls, &tally);
                    if tokio::time::timeout_at(end.into(), connection).await.is_ok() {
                        tally.cut.set(tally.cut.get() + 1);
                        tokio::time::sleep(BACK).await;
                    }
                }
            });
            if number % 50 == 49 {
                // In small batches, because otherwise the backlog of the server's socket is what limits them.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        while let Some(ended) = clients.join_next().await {
            ended?;
        }
        Ok(serde_json::json!({ "most_open": tally.most.get(), "cut_off": tally.cut.get() }))
    })
}

/// Holds a connection open until the server closes it.
async fn hold(
    address: SocketAddr,
    source: Ipv4Addr,
    kind: u32,
    tls: Arc<rustls::ClientConfig>,
    tally: &Tally,
) -> anyhow::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((source, 0).into())?;
    let tcp: TcpStream = socket.connect(address).await?;
    let _open = Open::new(tally);
    match kind {
        // Before TLS, after it, within the headers of a request, within a call, and before its response.
        0 => drip(tcp, b"", b"").await,
        1 => drip(grpc::secured(tcp, tls).await?, b"", b"").await,
        2 => drip(grpc::secured(tcp, tls).await?, b"GET /livez HTTP/1.1\r\nx: ", b"y").await,
        3 => drip(grpc::secured(tcp, tls).await?, CHECK, b"").await,
        _ => drip(grpc::secured(tcp, tls).await?, UNREAD, b"").await,
    }
}

async fn drip(stream: impl AsyncRead + AsyncWrite, first: &[u8], then: &[u8]) -> anyhow::Result<()> {
    let (mut read, mut write) = tokio::io::split(stream);
    let read = async {
        let mut ignored = [0; 256];
        while read.read(&mut ignored).await.is_ok_and(|read| read > 0) {}
    };
    let write = async {
        write.write_all(first).await?;
        write.flush().await?;
        loop {
            tokio::time::sleep(DELAY).await;
            write.write_all(then).await?;
            write.flush().await?;
        }
    };
    tokio::select! {
        () = read => Ok(()),
        error = write => error,
    }
}

/// Counts a connection for as long as it is open.
struct Open<'a>(&'a Tally);

impl<'a> Open<'a> {
    fn new(tally: &'a Tally) -> Self {
        tally.open.set(tally.open.get() + 1);
        tally.most.set(tally.most.get().max(tally.open.get()));
        Self(tally)
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.open.set(self.0.open.get() - 1);
    }
}
