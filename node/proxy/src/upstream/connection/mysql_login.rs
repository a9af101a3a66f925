//! The logins that finish a handshake with MySQL, after a health check or for a client that has left without a byte.
//!
//! All clients share the node's address, which the server blocks after 100 unfinished handshakes. The logins run in the
//! background, and say nothing about health: the plugin `connection_control` delays each failed login longer than the last.

use crate::database::mysql::{self, LoginResult, LoginStep};
use p2p_identity::tls::provider;
use p2p_transport::tcp::enable_keepalive;
use p2p_types::lock;
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    runtime::Handle,
    sync::oneshot,
    task::JoinSet,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// The most logins that await a response at one instance. A delayed login occupies one of the server's connections even after
/// its client has closed. So a login has no timeout, which would only make room for another.
const LOGINS_MAX: usize = 4;

/// The logins at one instance. They end when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct MySqlLogins {
    running: Mutex<JoinSet<()>>,
    /// Whether the server has demanded TLS. Its greeting only offers TLS, perhaps in a version that the node does not speak.
    needs_tls: Arc<AtomicBool>,
}

impl MySqlLogins {
    /// Logs in over `stream`, from which `received` was read already, or closes it if too many logins are running. The login
    /// goes on if the receiver of its result is dropped.
    pub(crate) fn start(&self, stream: TcpStream, received: Vec<u8>) -> oneshot::Receiver<LoginResult> {
        let (sender, receiver) = oneshot::channel();
        let mut running = lock(&self.running);
        while running.try_join_next().is_some() {}
        if running.len() >= LOGINS_MAX {
            return receiver;
        }
        // Ends the login if the server's host vanishes. It fails only for a broken socket, which the next read reports.
        enable_keepalive(&stream).ok();
        let needs_tls = self.needs_tls.clone();
        running.spawn(async move {
            let Ok(result) = log_in(stream, received, needs_tls.load(Ordering::Relaxed)).await else {
                return;
            };
            if result == LoginResult::NeedsTls {
                needs_tls.store(true, Ordering::Relaxed);
            }
            sender.send(result).ok();
        });
        receiver
    }

    /// [`Self::start`] for the connection of a client that has left.
    pub(crate) fn take_over(&self, stream: std::net::TcpStream, received: Vec<u8>) {
        // A node that stops may drop a connection after its runtime.
        if Handle::try_current().is_ok()
            && let Ok(stream) = TcpStream::from_std(stream)
        {
            drop(self.start(stream, received));
        }
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Takes a handshake from the `response` so far to its end.
async fn log_in(stream: TcpStream, mut response: Vec<u8>, mut needs_tls: bool) -> io::Result<LoginResult> {
    let server = ServerName::IpAddress(stream.peer_addr()?.ip().into());
    let mut stream: Box<dyn Stream> = Box::new(stream);
    loop {
        match mysql::next_login_step(&response, needs_tls) {
            LoginStep::Read => {
                if stream.read_buf(&mut response).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                continue;
            }
            LoginStep::Reply(reply) => stream.write_all(&reply).await?,
            LoginStep::StartTls { request, login } => {
                stream.write_all(&request).await?;
                stream = Box::new(start_tls(stream, server.clone()).await?);
                needs_tls = false;
                stream.write_all(&login).await?;
            }
            LoginStep::End(result) => {
                // The server logs a session that ends without this packet.
                if result == LoginResult::Accepted {
                    stream.write_all(&mysql::quit()).await.ok();
                    stream.flush().await.ok();
                }
                return Ok(result);
            }
        }
        stream.flush().await?;
        response.clear();
    }
}

async fn start_tls(
    stream: Box<dyn Stream>,
    server: ServerName<'static>,
) -> io::Result<TlsStream<Box<dyn Stream>>> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer))
        .with_no_client_auth();
    TlsConnector::from(Arc::new(config)).connect(server, stream).await
}

/// Verifies nothing. That is safe only here, where the node sends no secret and no byte of a client.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    const GREETING: &[u8] = b"\x05\0\0\0\x0a9.6\0";
    const ACCESS_DENIED: &[u8] = b"\x03\0\0\x02\xff\x15\x04";

    /// A login, and the server's end of its connection.
    async fn start(logins: &MySqlLogins) -> (oneshot::Receiver<LoginResult>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (logins.start(stream, GREETING.to_vec()), listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn at_most_four_logins_await_a_response() {
        let logins = MySqlLogins::default();
        let mut waiting = Vec::new();
        for _ in 0..LOGINS_MAX {
            let (result, mut server) = start(&logins).await;
            server.read_u8().await.expect("a login");
            waiting.push((result, server));
        }
        let (_, mut server) = start(&logins).await;
        server.read_u8().await.expect_err("only a close");

        let (result, mut answering) = waiting.pop().unwrap();
        answering.write_all(ACCESS_DENIED).await.unwrap();
        assert_eq!(result.await, Ok(LoginResult::Denied));
        let (_, mut server) = start(&logins).await;
        server.read_u8().await.expect("a login");
    }
}
