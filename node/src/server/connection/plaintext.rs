//! Tells a client without TLS, in its own protocol, that the node's port needs TLS.

use super::{
    accept::{ConnectionRefusal, HTTP2_START},
    linger::linger,
};
use bytes::Bytes;
use h2::server::SendResponse;
use http::{HeaderMap, Response, StatusCode, header};
use p2p_transport::{
    error::{Fault, Reason},
    head::HEADER_LIST_MAX,
};
use std::io;
use tokio::{
    io::AsyncWriteExt as _,
    net::TcpStream,
    time::{Instant, timeout_at},
};
use tonic::Status;

/// First byte of every TLS handshake (RFC 8446 § 5.1, content type 22).
const TLS_HANDSHAKE: u8 = 22;
/// How many requests of one HTTP/2 connection get the advice. A client may send this many before it has our settings.
const REQUESTS_MAX: u32 = 100;

const HTTP_ADVICE: &str = "this port speaks TLS; use https:// in the address";
const GRPC_ADVICE: &str = "this port speaks TLS; give your gRPC client the cluster's CA certificate, or connect to \
    a listener on the client's host";

/// Returns the connection if its first byte begins a TLS handshake. A client of HTTP or gRPC gets advice until `deadline`.
pub(super) async fn expect_tls(
    mut tcp: TcpStream,
    deadline: Instant,
) -> Result<TcpStream, ConnectionRefusal> {
    let mut buffer = [0; HTTP2_START.len()];
    let length = timeout_at(deadline, tcp.peek(&mut buffer))
        .await
        .map_err(|_elapsed| ConnectionRefusal::Timeout)??;
    let start = &buffer[..length];
    let Some(&first) = start.first() else {
        return Err(ConnectionRefusal::Io(io::ErrorKind::UnexpectedEof.into()));
    };
    if first == TLS_HANDSHAKE {
        return Ok(tcp);
    }
    // An HTTP request begins with its method, such as GET.
    if !first.is_ascii_uppercase() {
        return Err(ConnectionRefusal::Garbage);
    }
    // The client is refused for the same reason whether or not the advice reaches it.
    timeout_at(deadline, advise(&mut tcp, start == HTTP2_START)).await.ok();
    Err(ConnectionRefusal::PlainHttp)
}

async fn advise(tcp: &mut TcpStream, is_http2: bool) -> io::Result<()> {
    if is_http2 {
        advise_http2(tcp).await.map_err(io::Error::other)?;
    } else {
        advise_http1(tcp).await?;
    }
    linger(tcp).await;
    Ok(())
}

async fn advise_http1(tcp: &mut TcpStream) -> io::Result<()> {
    let problem = problem();
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: application/problem+json\r\nconnection: close\r\n\
        content-length: {}\r\n\r\n{problem}",
        problem.len()
    );
    tcp.write_all(response.as_bytes()).await?;
    tcp.shutdown().await
}

/// Responds to the first request and to the requests that are already on their way, and then closes the connection.
async fn advise_http2(tcp: &mut TcpStream) -> Result<(), h2::Error> {
    let mut builder = h2::server::Builder::new();
    builder.max_header_list_size(HEADER_LIST_MAX).max_concurrent_streams(REQUESTS_MAX);
    let mut connection = builder.handshake(tcp).await?;
    let mut responded = 0;
    while let Some(accepted) = connection.accept().await {
        if responded == REQUESTS_MAX {
            break;
        }
        let (request, responder) = accepted?;
        respond(request.headers(), responder)?;
        responded += 1;
        connection.graceful_shutdown();
    }
    Ok(())
}

fn respond(headers: &HeaderMap, mut responder: SendResponse<Bytes>) -> Result<(), h2::Error> {
    let content_type = headers.get(header::CONTENT_TYPE);
    if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
        // UNAVAILABLE is what a gRPC client reports for any other failure to connect.
        responder.send_response(Status::unavailable(GRPC_ADVICE).into_http(), true)?;
        return Ok(());
    }
    let response = Response::builder()
        .status(StatusCode::BAD_REQUEST)
        .header(header::CONTENT_TYPE, "application/problem+json")
        .body(())
        .expect("constant headers are valid");
    responder.send_response(response, false)?.send_data(problem().into(), true)
}

/// The advice as an RFC 9457 problem document.
fn problem() -> String {
    Fault::new(Reason::InvalidArgument, HTTP_ADVICE).to_problem().to_string()
}
