//! The connection to a collector: a single one, kept open between batches.

use super::{
    otlp::{Exported, PartialSuccess},
    settings::{Endpoint, Protocol, Settings},
};
use bytes::{BufMut as _, Bytes, BytesMut};
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use p2p_client::staggered::connect;
use prost::Message as _;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use std::{path::Path, sync::Arc};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tonic::Code;

/// Maximum size of a response, in bytes.
const ANSWER_MAX: usize = 64 * 1024;
/// The gRPC method of OTLP.
const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Why a batch was not accepted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    /// It may be accepted later.
    #[error("{0}")]
    Later(String),
    /// It will never be accepted.
    #[error("{0}")]
    Never(String),
}

fn later(error: impl std::fmt::Display) -> Failure {
    Failure::Later(error.to_string())
}

/// A client of the collector.
#[derive(Debug)]
pub(super) struct Collector {
    endpoint: Endpoint,
    headers: HeaderMap,
    tls: Option<Arc<ClientConfig>>,
    open: Option<Connection>,
}

#[derive(Debug)]
enum Connection {
    Http(http1::SendRequest<Full<Bytes>>),
    Grpc(http2::SendRequest<Full<Bytes>>),
}

impl Collector {
    /// A client for the collector in `settings`, not connected yet. Blocks on disk I/O to read CA certificates.
    pub(super) fn new(settings: &Settings) -> Result<Self, String> {
        let endpoint = settings.endpoint.clone();
        let tls = endpoint.tls.then(|| tls(settings.ca.as_deref(), endpoint.protocol)).transpose()?;
        let headers = settings.headers.iter().cloned().collect();
        Ok(Self { endpoint, headers, tls, open: None })
    }

    /// Sends an encoded `ExportTraceServiceRequest`. If the collector accepted only a part of it, returns its answer.
    pub(super) async fn send(&mut self, message: &Bytes) -> Result<Option<PartialSuccess>, Failure> {
        // A kept connection may have been closed in the meantime, which does not count as a failure.
        if let Some(kept) = self.open.take()
            && let Ok(answer) = self.send_over(kept, message).await
        {
            return answer;
        }
        let fresh = self.connect().await?;
        self.send_over(fresh, message).await?
    }

    /// The outer `Err` means that the connection broke; otherwise it is kept.
    async fn send_over(
        &mut self,
        mut connection: Connection,
        message: &Bytes,
    ) -> Result<Result<Option<PartialSuccess>, Failure>, Failure> {
        let (response, grpc) = match &mut connection {
            Connection::Http(sender) => {
                sender.ready().await.map_err(later)?;
                let request = self.request(&self.endpoint.path, "application/x-protobuf", message.clone());
                (sender.send_request(request).await.map_err(later)?, false)
            }
            Connection::Grpc(sender) => {
                sender.ready().await.map_err(later)?;
                let scheme = if self.endpoint.tls { "https" } else { "http" };
                let uri = format!("{scheme}://{}{EXPORT}", self.authority());
                let mut request = self.request(&uri, "application/grpc", framed(message));
                request.headers_mut().remove(header::HOST);
                request.headers_mut().insert(header::TE, header::HeaderValue::from_static("trailers"));
                (sender.send_request(request).await.map_err(later)?, true)
            }
        };
        let answer = read(response, grpc).await?;
        self.open = Some(connection);
        Ok(answer)
    }

    fn authority(&self) -> String {
        let Endpoint { host, port, .. } = &self.endpoint;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    fn request(&self, uri: &str, media_type: &'static str, body: Bytes) -> Request<Full<Bytes>> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = uri.parse().unwrap_or_default();
        let headers = request.headers_mut();
        headers.clone_from(&self.headers);
        headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static(media_type));
        let agent = concat!("p2p-node/", env!("CARGO_PKG_VERSION"));
        headers.insert(header::USER_AGENT, header::HeaderValue::from_static(agent));
        if let Ok(host) = self.authority().parse() {
            headers.insert(header::HOST, host);
        }
        request
    }

    async fn connect(&self) -> Result<Connection, Failure> {
        let Endpoint { host, port, .. } = &self.endpoint;
        let tcp = connect((host.as_str(), *port)).await.map_err(later)?;
        match &self.tls {
            None => self.speak(tcp).await,
            Some(config) => {
                let name = ServerName::try_from(host.clone()).map_err(later)?;
                let connector = TlsConnector::from(config.clone());
                self.speak(connector.connect(name, tcp).await.map_err(later)?).await
            }
        }
    }

    async fn speak<S>(&self, stream: S) -> Result<Connection, Failure>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        // Errors of the connection task are ignored: the requests sent over the connection fail with the cause.
        match self.endpoint.protocol {
            Protocol::Http => {
                let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(later)?;
                tokio::spawn(async move { connection.await.ok() });
                Ok(Connection::Http(sender))
            }
            Protocol::Grpc => {
                let builder = http2::Builder::new(TokioExecutor::new());
                let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(later)?;
                tokio::spawn(async move { connection.await.ok() });
                Ok(Connection::Grpc(sender))
            }
        }
    }
}

fn tls(ca: Option<&Path>, protocol: Protocol) -> Result<Arc<ClientConfig>, String> {
    let mut roots = RootCertStore::empty();
    match ca {
        None => {
            let found = rustls_native_certs::load_native_certs();
            roots.add_parsable_certificates(found.certs);
        }
        Some(path) => {
            let unusable =
                |error: String| format!("OTEL_EXPORTER_OTLP_CERTIFICATE {}: {error}", path.display());
            let certificates =
                CertificateDer::pem_file_iter(path).map_err(|error| unusable(error.to_string()))?;
            for certificate in certificates {
                let certificate = certificate.map_err(|error| unusable(error.to_string()))?;
                roots.add(certificate).map_err(|error| unusable(error.to_string()))?;
            }
        }
    }
    if roots.is_empty() {
        return Err(
            "no CA certificate to verify the collector with; set OTEL_EXPORTER_OTLP_CERTIFICATE".to_owned()
        );
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let mut config =
        builder.map_err(|error| error.to_string())?.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = match protocol {
        Protocol::Grpc => vec![b"h2".to_vec()],
        Protocol::Http => vec![b"http/1.1".to_vec()],
    };
    Ok(Arc::new(config))
}

/// `message` with the length prefix of gRPC.
fn framed(message: &Bytes) -> Bytes {
    let mut frame = BytesMut::with_capacity(message.len() + 5);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    frame.put_slice(message);
    frame.freeze()
}

/// The outer `Err` means that the response was incomplete.
async fn read(
    response: Response<Incoming>,
    grpc: bool,
) -> Result<Result<Option<PartialSuccess>, Failure>, Failure> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, ANSWER_MAX).collect().await.map_err(later)?;
    let status = p2p_client::status::read(body.trailers().unwrap_or(&head.headers));
    let mut message = body.to_bytes();
    let refusal = match (head.status, status.filter(|_| grpc)) {
        (StatusCode::OK, Some(status)) if status.code() == Code::Ok => {
            message = message.get(5..).map(|rest| message.slice_ref(rest)).unwrap_or_default();
            None
        }
        (StatusCode::OK, Some(status)) => {
            let text = format!("{}: {}", super::super::code_word(status.code()), status.message());
            Some((may_pass(status.code()), text))
        }
        (StatusCode::OK, None) if grpc => Some((false, "it answered without a gRPC status".to_owned())),
        (status, _) if status.is_success() => None,
        // "Retryable Response Codes" in the OTLP specification.
        (status, _) => Some((matches!(status.as_u16(), 429 | 502..=504), format!("HTTP {status}"))),
    };
    Ok(match refusal {
        None => Ok(Exported::decode(message).ok().and_then(|exported| exported.partial_success)),
        Some((true, why)) => Err(Failure::Later(why)),
        Some((false, why)) => Err(Failure::Never(why)),
    })
}

/// Whether the batch may be sent again after this code ("Failures" in the specification of OTLP/gRPC).
fn may_pass(code: Code) -> bool {
    match code {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::ResourceExhausted
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unavailable
        | Code::DataLoss => true,
        Code::Ok
        | Code::Unknown
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::Unimplemented
        | Code::Internal
        | Code::Unauthenticated => false,
    }
}

#[cfg(test)]
mod tests {
    /// Without the system's CAs, no https:// collector can be verified.
    #[test]
    fn the_image_and_the_package_bring_the_cas_of_the_system() {
        let image = include_str!("../../../../../deploy/Dockerfile");
        let last_stage = image.rsplit("\nFROM ").next().expect("a stage");
        assert!(last_stage.contains("--no-install-recommends ca-certificates "));
        let package = include_str!("../../../../../scripts/build_release.sh");
        assert!(package.contains("\nRecommends: ca-certificates\n"));
    }
}
