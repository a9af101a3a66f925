//! Connecting to a process: DNS, TCP or a Unix socket, TLS, and the start of HTTP/2.

use super::{client_certificate::ClientCertificate, own::OwnAddresses, preface::Looking, trust::Trust};
use crate::upstream::{Settings, problem::Problem};
use http::uri::Scheme;
use p2p_config::{SeedHost, UpstreamAddress, hardening, service::UpstreamTarget};
use p2p_transport::{
    connect::{Host, HostError, dial, refuse_self},
    connection::Connection,
    error_chain,
    read_ahead::ReadAhead,
    settings::Outbound,
};
use rustls_pki_types::ServerName;
use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpSocket, TcpStream, UnixStream},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Timeout of a dial: DNS, TCP, TLS and the start of HTTP/2.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of a dial for a TCP or HTTP service. It outlasts three repetitions of a SYN that a full backlog has dropped.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to a process: TCP, with or without TLS, or a Unix socket.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    fn tcp(&self) -> Option<&TcpStream>;
}

impl Stream for TcpStream {
    fn tcp(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

impl Stream for TlsStream<TcpStream> {
    fn tcp(&self) -> Option<&TcpStream> {
        Some(self.get_ref().0)
    }
}

impl Stream for UnixStream {
    fn tcp(&self) -> Option<&TcpStream> {
        None
    }
}

/// Why a dial failed. Nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// Nothing listens there.
    #[error("{0} refuses connections; is the process running?")]
    Refused(UpstreamTarget),
    /// No answer in time.
    #[error("{0} did not answer in time")]
    Timeout(UpstreamTarget),
    /// The name has no address.
    #[error("the host name of {0} does not resolve")]
    Name(UpstreamTarget),
    /// The network failed.
    #[error("{url} cannot be reached: {error}")]
    Network {
        /// The URL of the process.
        url: UpstreamTarget,
        /// The system's error.
        error: io::Error,
    },
    /// The TLS handshake failed, or this node does not accept its result.
    #[error("{url}: no TLS connection: {why}")]
    Tls {
        /// The URL of the process.
        url: UpstreamTarget,
        /// The reason.
        why: String,
    },
}

impl DialError {
    /// All words, so that every series exists from the start.
    pub(crate) const WORDS: [&str; 5] = ["refused", "timeout", "name", "network", "tls"];

    /// The label for metrics, one of `WORDS`.
    pub fn word(&self) -> &'static str {
        match self {
            Self::Refused(_) => "refused",
            Self::Timeout(_) => "timeout",
            Self::Name(_) => "name",
            Self::Network { .. } => "network",
            Self::Tls { .. } => "tls",
        }
    }

    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Timeout(_))
    }
}

/// Opens connections to one process.
#[derive(Debug)]
pub(crate) struct Dialler {
    /// The URL at which it listens.
    pub(crate) url: UpstreamTarget,
    host: Host,
    tls: Option<Trust>,
    certificate: ClientCertificate,
    own: Arc<OwnAddresses>,
}

impl Dialler {
    pub(crate) fn new(settings: &Settings, own: Arc<OwnAddresses>) -> Result<Self, Problem> {
        Ok(Self { own, ..Self::at(settings.target(), settings)? })
    }

    /// Dials `url`. If that is https, it uses the CA and the client certificate of `settings`.
    pub(crate) fn at(url: UpstreamTarget, settings: &Settings) -> Result<Self, Problem> {
        Ok(Self {
            host: Host::new(authority(&url.address)),
            tls: Trust::of(settings)?.filter(|_| url.address.is_tls()),
            url,
            certificate: ClientCertificate::new(settings.client_certificate()),
            own: Arc::default(),
        })
    }

    /// Opens a connection.
    pub(crate) async fn dial(&self) -> Result<Connection, DialError> {
        self.in_time(self.open()).await
    }

    /// Tests whether the process accepts connections, by opening and closing one.
    pub(crate) async fn knock(&self) -> Result<(), DialError> {
        match &self.url.address {
            UpstreamAddress::Tcp(_) => self.in_time(self.connect_with(half_open)).await.map(drop),
            UpstreamAddress::Unix(path) => self.in_time(self.connect_unix(path)).await.map(drop),
        }
    }

    /// Opens a connection for a TCP service.
    pub(crate) async fn dial_tcp(&self) -> Result<TcpStream, DialError> {
        let timeout = |_elapsed| Err(DialError::Timeout(self.url.clone()));
        tokio::time::timeout(TCP_TIMEOUT, self.connect()).await.unwrap_or_else(timeout)
    }

    /// Opens a connection for HTTP/1.1.
    pub(crate) async fn dial_http(&self) -> Result<Box<dyn Stream>, DialError> {
        let timeout = |_elapsed| Err(DialError::Timeout(self.url.clone()));
        tokio::time::timeout(TCP_TIMEOUT, self.open_http()).await.unwrap_or_else(timeout)
    }

    /// The host and port of the process, as a `Host` header has them.
    pub(crate) fn authority(&self) -> String {
        authority(&self.url.address)
    }

    async fn in_time<T>(&self, dialling: impl Future<Output = Result<T, DialError>>) -> Result<T, DialError> {
        let timeout = |_elapsed| Err(DialError::Timeout(self.url.clone()));
        tokio::time::timeout(DIAL_TIMEOUT, dialling).await.unwrap_or_else(timeout)
    }

    async fn connect(&self) -> Result<TcpStream, DialError> {
        self.connect_with(dial).await
    }

    /// Resolves the host, and connects with `open`. An address of this node's own listeners is refused.
    async fn connect_with<F>(&self, open: fn(SocketAddr) -> F) -> Result<TcpStream, DialError>
    where
        F: Future<Output = io::Result<TcpStream>> + Send,
    {
        let open = |address| async move {
            self.own.check_port(address)?;
            open(address).await
        };
        self.host.connect(open).await.map_err(|error| match error {
            HostError::Unresolved(_) => DialError::Name(self.url.clone()),
            HostError::Connect(error) => self.failed(error),
        })
    }

    async fn connect_unix(&self, path: &Path) -> Result<UnixStream, DialError> {
        self.own.check_socket(&self.url.address).map_err(|error| self.failed(error))?;
        UnixStream::connect(path).await.map_err(|error| self.failed(hardening::explain(error, path)))
    }

    fn failed(&self, error: io::Error) -> DialError {
        let url = self.url.clone();
        if error.kind() == io::ErrorKind::ConnectionRefused {
            DialError::Refused(url)
        } else if error.kind() == io::ErrorKind::WouldBlock {
            // The backlog of a Unix socket is full, so its process is busy.
            DialError::Timeout(url)
        } else {
            DialError::Network { url, error }
        }
    }

    /// Opens an HTTP/2 connection, with TLS if the URL asks for it.
    async fn open(&self) -> Result<Connection, DialError> {
        let address = match &self.url.address {
            UpstreamAddress::Tcp(url) => &url.address,
            UpstreamAddress::Unix(path) => {
                return self.handshake(self.connect_unix(path).await?).await;
            }
        };
        let tcp = self.connect().await?;
        let Some(trust) = &self.tls else { return self.handshake(ReadAhead::of(tcp)).await };
        self.secure(tcp, trust, &address.host, b"h2", |tls| async move {
            if tls.get_ref().1.alpn_protocol() != Some(b"h2") {
                let why = "the process does not speak HTTP/2 (no ALPN h2); for HTTP/1, add --protocol http";
                return Err(DialError::Tls { url: self.url.clone(), why: why.to_owned() });
            }
            self.handshake(tls).await
        })
        .await
    }

    async fn open_http(&self) -> Result<Box<dyn Stream>, DialError> {
        let host = match &self.url.address {
            UpstreamAddress::Tcp(url) => &url.address.host,
            UpstreamAddress::Unix(path) => return Ok(Box::new(self.connect_unix(path).await?)),
        };
        let tcp = self.connect().await?;
        let Some(trust) = &self.tls else { return Ok(Box::new(tcp)) };
        let tls = self.secure(tcp, trust, host, b"http/1.1", |tls| std::future::ready(Ok(tls))).await?;
        Ok(Box::new(tls))
    }

    /// Makes a TLS handshake that offers the protocol `alpn`, and then runs `start` on the stream. With TLS 1.3, a refused client
    /// certificate shows only as a network error in `start`, so such an error is reported as that refusal if the server has asked
    /// for a certificate.
    async fn secure<T, F: Future<Output = Result<T, DialError>>>(
        &self,
        tcp: TcpStream,
        trust: &Trust,
        host: &SeedHost,
        alpn: &[u8],
        start: impl FnOnce(TlsStream<TcpStream>) -> F,
    ) -> Result<T, DialError> {
        let tls_error = |why: String| DialError::Tls { url: self.url.clone(), why };
        let name = match host {
            SeedHost::Ip(ip) => ServerName::IpAddress((*ip).into()),
            SeedHost::Name(name) => {
                ServerName::try_from(name.clone()).map_err(|error| tls_error(error.to_string()))?
            }
        };
        let offer = self.certificate.offer().await.map_err(tls_error)?;
        let mut config = trust.config().await;
        config.alpn_protocols = vec![alpn.to_vec()];
        config.client_auth_cert_resolver = offer.clone();
        let opened = async {
            let tls = TlsConnector::from(Arc::new(config)).connect(name, tcp).await;
            let tls = tls.map_err(|error| match error.kind() == io::ErrorKind::InvalidData {
                // With TLS 1.2, the refusal is part of the handshake.
                true if let Some(rustls::Error::AlertReceived(_)) =
                    error.get_ref().and_then(|it| it.downcast_ref())
                    && let Some(refusal) = offer.refusal() =>
                {
                    tls_error(format!("{refusal} ({error})"))
                }
                true => tls_error(error.to_string()),
                // No response, as from a port forwarder whose process is gone.
                false => self.failed(io::Error::other(format!("no TLS connection: {error}"))),
            })?;
            start(tls).await
        };
        opened.await.map_err(|error| match (offer.refusal(), error) {
            (Some(refusal), DialError::Network { .. }) => tls_error(refusal.to_owned()),
            (_, error) => error,
        })
    }

    /// Starts HTTP/2, and waits until the process responds: the kernel completes TCP connections even if the process does not
    /// accept them.
    async fn handshake<S>(&self, stream: S) -> Result<Connection, DialError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let invalid = |why: &str| {
            let why = format!(
                "{why}; if it is no gRPC server, add --protocol http (`protocol: http` in a file), or write tcp://HOST:PORT"
            );
            self.failed(io::Error::new(io::ErrorKind::InvalidData, why))
        };
        let scheme = if self.url.address.is_tls() { Scheme::HTTPS } else { Scheme::HTTP };
        let authority = authority(&self.url.address)
            .parse()
            .map_err(|_| invalid("the address is not a valid authority"))?;
        let (stream, protocol) = Looking::at(stream);
        let opened = Connection::open(stream, Outbound::Upstream, (scheme, authority), Arc::default()).await;
        let connection = opened.map_err(|error| invalid(&error_chain(&error)))?;
        protocol.await.unwrap_or(Err("it closes the connection at once")).map_err(invalid)?;
        Ok(connection)
    }
}

/// Connects without the handshake's last ACK, and resets when dropped, so that the server never accepts the connection. MariaDB
/// and sshd ban hosts whose connections end before they have logged in.
async fn half_open(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    #[cfg(target_os = "linux")]
    {
        rustix::net::sockopt::set_tcp_quickack(&socket, false).ok();
        rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO)).ok();
    }
    refuse_self(socket.connect(address).await?)
}

fn authority(url: &UpstreamAddress) -> String {
    match url {
        UpstreamAddress::Tcp(url) => url.address.to_string(),
        // As gRPC's own clients do.
        UpstreamAddress::Unix(_) => "localhost".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv6Addr;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_silent_address_of_this_host_keeps_nobody_from_the_other() {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_reuseaddr(true).expect("a socket");
        socket.bind(p2p_testkit::reserve_address()).expect("a port");
        let silent = socket.listen(1).expect("listens");
        let address = silent.local_addr().expect("an address");
        // Fills the backlog of connections to accept; the next one gets no answer.
        let (mut waiting, moment) = (Vec::new(), Duration::from_millis(100));
        while let Ok(taken) = tokio::time::timeout(moment, TcpStream::connect(address)).await {
            waiting.push(taken.expect("it waits"));
        }
        let Ok(_live) = TcpListener::bind((Ipv6Addr::LOCALHOST, address.port())).await else {
            return p2p_testkit::skip("no IPv6 on loopback");
        };
        let url = format!("http://localhost:{}", address.port()).parse().expect("a URL");
        Dialler::at(url, &crate::upstream::change::orders::tests::stock())
            .unwrap()
            .knock()
            .await
            .expect("somebody accepts");
    }
}
