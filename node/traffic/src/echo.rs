//! The service of the benchmarks and of scripts/bench/train.py. It returns the messages of any gRPC call, directly on h2, so that it
//! leaves the machine to what is measured. A method named `Watch` then stays open, and prints a line.

use bytes::Bytes;
use h2::{RecvStream, server::SendResponse};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header::CONTENT_TYPE};
use std::{
    env,
    error::Error,
    future::poll_fn,
    io::{self, Write as _},
    net::SocketAddr,
};
use tokio::net::{TcpListener, TcpStream};

const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 1 << 26;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let address: SocketAddr = env::args().nth(1).ok_or("usage: p2p-echo IP:PORT")?.parse()?;
    let listener = TcpListener::bind(address).await?;
    loop {
        let (tcp, _) = listener.accept().await?;
        tcp.set_nodelay(true)?;
        tokio::spawn(serve(tcp));
    }
}

async fn serve(tcp: TcpStream) -> Result<(), h2::Error> {
    let mut builder = h2::server::Builder::new();
    builder.initial_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    let mut connection = builder.handshake(tcp).await?;
    while let Some(accepted) = connection.accept().await {
        let (request, responder) = accepted?;
        tokio::spawn(echo(request, responder));
    }
    Ok(())
}

async fn echo(mut request: Request<RecvStream>, mut responder: SendResponse<Bytes>) -> Result<(), h2::Error> {
    let mut head = Response::new(());
    head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut response = responder.send_response(head, false)?;
    while let Some(data) = request.body_mut().data().await.transpose()? {
        request.body_mut().flow_control().release_capacity(data.len())?;
        response.send_data(data, false)?;
    }
    if request.uri().path().ends_with("/Watch") {
        writeln!(io::stdout(), "open").ok();
        return poll_fn(|context| response.poll_reset(context)).await.map(drop);
    }
    let status = (HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
    response.send_trailers(HeaderMap::from_iter([status]))
}
