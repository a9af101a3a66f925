//! Connecting to a process: DNS, TCP or a Unix socket, TLS, and the start of HTTP/2.
//!
//! Many servers let a client from loopback in without a password. So connections that carry the calls of clients start at another
//! address of this host, the *source*.

use super::{
    client_certificate::ClientCertificate,
    own::OwnAddresses,
    preface::ProtocolDetector,
    source::{self, NoSource},
    trust::Trust,
};
use crate::upstream::{Settings, problem::Problem};
use http::uri::Scheme;
use p2p_config::{
    SeedHost, UpstreamAddress, hardening,
    service::{SourceAddress, TlsServerName, UpstreamTarget},
};
use p2p_transport::{
    connect::{Host, HostError, check_dial_result},
    connection::Connection,
    read_ahead::ReadAhead,
    settings::Outbound,
};
use p2p_types::{error_chain, lock};
use rustls::CertificateError;
use rustls_pki_types::ServerName;
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};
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
    /// No response in time.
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
    /// This node has no address to connect from.
    #[error("{url} is not dialled: {reason}")]
    Source {
        /// The URL of the process.
        url: UpstreamTarget,
        /// The reason.
        reason: NoSource,
    },
    /// The TLS handshake failed, or this node does not accept its result.
    #[error("{url}: no TLS connection: {reason}")]
    Tls {
        /// The URL of the process.
        url: UpstreamTarget,
        /// The reason.
        reason: String,
    },
}

impl DialError {
    /// All metric labels, so that every series exists from the start.
    pub(crate) const LABELS: [&str; 5] = ["refused", "timeout", "name", "network", "tls"];

    /// The label for metrics, one of `LABELS`.
    pub(crate) fn as_str(&self) -> &'static str {
        match self {
            Self::Refused(_) => "refused",
            Self::Timeout(_) => "timeout",
            Self::Name(_) => "name",
            Self::Network { .. } | Self::Source { .. } => "network",
            Self::Tls { .. } => "tls",
        }
    }

    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Timeout(_))
    }
}

/// How far a TCP handshake goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handshake {
    Full,
    /// Without its last ACK, and with a reset when the stream is dropped, so that the server never accepts the connection.
    /// MariaDB and sshd ban hosts whose connections end before they have logged in.
    HalfOpen,
}

/// Opens connections to one process.
#[derive(Debug)]
pub(crate) struct Dialler {
    /// The URL at which the process listens.
    pub(crate) url: UpstreamTarget,
    host: Host,
    tls: Option<Trust>,
    tls_server_name: Option<TlsServerName>,
    certificate: ClientCertificate,
    own: Arc<OwnAddresses>,
    /// Whether its connections carry the calls of clients, and so must not come from loopback.
    is_for_clients: bool,
    /// The `source_address` of the service.
    fixed_source: Option<IpAddr>,
    /// The address at which the process has last accepted a connection.
    reached: Mutex<Option<IpAddr>>,
}

impl Dialler {
    /// Dials the process for the calls of clients.
    pub(crate) fn new(settings: &Settings, own: Arc<OwnAddresses>) -> Result<Self, Problem> {
        Ok(Self { is_for_clients: true, ..Self::for_checks(settings, own)? })
    }

    /// Dials the process for the node's own requests, which come from loopback.
    pub(crate) fn for_checks(settings: &Settings, own: Arc<OwnAddresses>) -> Result<Self, Problem> {
        Ok(Self { own, ..Self::at(settings.target(), settings)? })
    }

    /// Dials `url` for the node's own requests. If that is https, it uses the TLS settings in `settings`.
    pub(crate) fn at(url: UpstreamTarget, settings: &Settings) -> Result<Self, Problem> {
        Ok(Self {
            host: Host::new(authority(&url.address)),
            tls: Trust::of(settings)?.filter(|_| url.address.is_tls()),
            url,
            tls_server_name: settings.tls_server_name.clone(),
            certificate: ClientCertificate::new(settings.certificate_paths()),
            own: Arc::default(),
            is_for_clients: false,
            fixed_source: settings.source_address.map(SourceAddress::ip),
            reached: Mutex::default(),
        })
    }

    /// Opens an HTTP/2 connection.
    pub(crate) async fn dial(&self) -> Result<Connection, DialError> {
        let mut source_changes = self.own.sources.changes();
        self.with_timeout(async {
            loop {
                let connection = self.open().await?;
                // A change of the source has emptied the pool, which must not get a connection from the old source now.
                if !source_changes.borrow_and_update().has_changed() {
                    return Ok(connection);
                }
            }
        })
        .await
    }

    /// The address from which the process sees its clients connect; `None` if the process is not known to be on loopback.
    pub(crate) fn source(&self) -> Option<IpAddr> {
        let reached = *lock(&self.reached);
        let server = reached.or(self.loopback_addresses().first().copied())?;
        if !server.is_loopback() {
            return None;
        }
        let system_choice = if server.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { server };
        let source = self.own.sources.towards(server, self.fixed_source).ok()?;
        Some(source.unwrap_or(system_choice))
    }

    /// Whether this node has an address from which to connect to `server`.
    pub(crate) fn has_source_towards(&self, server: IpAddr) -> bool {
        self.own.sources.towards(server, self.fixed_source).is_ok()
    }

    /// Fails if the process is on loopback, and this node has no address from which to connect to it.
    pub(crate) fn check_source(&self) -> Result<(), DialError> {
        let mut first_error = None;
        for server in self.loopback_addresses() {
            let Err(reason) = self.own.sources.verified(server, self.fixed_source) else { return Ok(()) };
            if first_error.is_none() {
                first_error = Some(DialError::Source { url: self.url.clone(), reason });
            }
        }
        match first_error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// The loopback addresses that the URL names, in the order in which they are tried.
    fn loopback_addresses(&self) -> Vec<IpAddr> {
        let UpstreamAddress::Tcp(url) = &self.url.address else { return Vec::new() };
        if !url.is_loopback() {
            return Vec::new();
        }
        match url.address.host {
            SeedHost::Ip(ip) => vec![ip.to_canonical()],
            SeedHost::Name(_) => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        }
    }

    /// Tests whether the process accepts connections, by opening and closing one.
    pub(crate) async fn knock(&self) -> Result<(), DialError> {
        match &self.url.address {
            UpstreamAddress::Tcp(_) => {
                self.with_timeout(self.connect_with(Handshake::HalfOpen)).await.map(drop)
            }
            UpstreamAddress::Unix(path) => self.with_timeout(self.connect_unix(path)).await.map(drop),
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

    /// Limits `dialling` to [`DIAL_TIMEOUT`].
    async fn with_timeout<T>(
        &self,
        dialling: impl Future<Output = Result<T, DialError>>,
    ) -> Result<T, DialError> {
        let timeout = |_elapsed| Err(DialError::Timeout(self.url.clone()));
        tokio::time::timeout(DIAL_TIMEOUT, dialling).await.unwrap_or_else(timeout)
    }

    async fn connect(&self) -> Result<TcpStream, DialError> {
        self.connect_with(Handshake::Full).await
    }

    /// Resolves the host, and connects. An address of this node's own listeners is refused.
    async fn connect_with(&self, handshake: Handshake) -> Result<TcpStream, DialError> {
        let open = |address| async move {
            let address = self.own.check_port(address)?;
            let stream = self.connect_to(address, handshake).await?;
            *lock(&self.reached) = Some(address.ip());
            Ok(stream)
        };
        self.host.connect(open).await.map_err(|error| match error {
            HostError::Unresolved(_) => DialError::Name(self.url.clone()),
            HostError::Connect(error) => self.dial_error(error),
        })
    }

    /// Connects from the source address, or from its successor if the host has just lost that address.
    async fn connect_to(&self, address: SocketAddr, handshake: Handshake) -> io::Result<TcpStream> {
        if !self.is_for_clients {
            return connect_from(None, address, handshake).await;
        }
        let sources = &self.own.sources;
        let source = sources.towards(address.ip(), self.fixed_source).map_err(io::Error::other)?;
        let error = match connect_from(source, address, handshake).await {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Err(error),
            Err(error) => error,
        };
        let successor = sources.verified(address.ip(), self.fixed_source).map_err(io::Error::other)?;
        if successor == source {
            return Err(error);
        }
        connect_from(successor, address, handshake).await
    }

    async fn connect_unix(&self, path: &Path) -> Result<UnixStream, DialError> {
        self.own.check_socket(&self.url.address).map_err(|error| self.dial_error(error))?;
        UnixStream::connect(path).await.map_err(|error| self.dial_error(hardening::explain(error, path)))
    }

    /// Classifies the system's `error` of a dial.
    fn dial_error(&self, error: io::Error) -> DialError {
        let url = self.url.clone();
        let error = match error.downcast::<NoSource>() {
            Ok(reason) => return DialError::Source { url, reason },
            Err(error) => error,
        };
        if error.kind() == io::ErrorKind::ConnectionRefused {
            DialError::Refused(url)
        } else if error.kind() == io::ErrorKind::WouldBlock {
            // The backlog of a Unix socket is full, so its process is busy.
            DialError::Timeout(url)
        } else {
            DialError::Network { url, error }
        }
    }

    /// Opens an HTTP/2 connection, with TLS if the URL is https.
    async fn open(&self) -> Result<Connection, DialError> {
        let address = match &self.url.address {
            UpstreamAddress::Tcp(url) => &url.address,
            UpstreamAddress::Unix(path) => {
                return self.handshake(self.connect_unix(path).await?).await;
            }
        };
        let tcp = self.connect().await?;
        let Some(trust) = &self.tls else { return self.handshake(ReadAhead::of(tcp)).await };
        self.start_tls(tcp, trust, &address.host, b"h2", |tls| async move {
            let (_, session) = tls.get_ref();
            if session.alpn_protocol() != Some(b"h2") {
                let reason =
                    "the process does not speak HTTP/2 (no ALPN h2); for HTTP/1, add --protocol http";
                return Err(DialError::Tls { url: self.url.clone(), reason: reason.to_owned() });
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
        let tls = self.start_tls(tcp, trust, host, b"http/1.1", |tls| std::future::ready(Ok(tls))).await?;
        Ok(Box::new(tls))
    }

    /// Makes a TLS handshake that offers the protocol `alpn`, and then runs `start` on the stream. With TLS 1.3, a refused client
    /// certificate shows only as a network error in `start`, so such an error is reported as that refusal if the server has
    /// requested a certificate.
    async fn start_tls<T, F: Future<Output = Result<T, DialError>>>(
        &self,
        tcp: TcpStream,
        trust: &Trust,
        host: &SeedHost,
        alpn: &[u8],
        start: impl FnOnce(TlsStream<TcpStream>) -> F,
    ) -> Result<T, DialError> {
        let tls_error = |reason: String| DialError::Tls { url: self.url.clone(), reason };
        let name = match (&self.tls_server_name, host) {
            (Some(TlsServerName(name)), _) => name.clone(),
            (None, SeedHost::Ip(ip)) => ServerName::IpAddress((*ip).into()),
            (None, SeedHost::Name(name)) => {
                ServerName::try_from(name.clone()).map_err(|error| tls_error(error.to_string()))?
            }
        };
        let offer = self.certificate.offer().await.map_err(tls_error)?;
        let mut config = trust.config().await;
        config.alpn_protocols = vec![alpn.to_vec()];
        config.client_auth_cert_resolver = offer.clone();
        let opened = async {
            let tls = TlsConnector::from(Arc::new(config)).connect(name, tcp).await;
            let tls = tls.map_err(|error| self.handshake_failed(&error, offer.refusal()))?;
            start(tls).await
        };
        opened.await.map_err(|error| match (offer.refusal(), error) {
            (Some(refusal), DialError::Network { .. }) => tls_error(refusal.to_owned()),
            (_, error) => error,
        })
    }

    /// The error for a failed TLS handshake. `refusal` says what it would mean if the server has refused the client certificate.
    fn handshake_failed(&self, error: &io::Error, refusal: Option<&str>) -> DialError {
        // No response, as from a port forwarder whose process is gone.
        if error.kind() != io::ErrorKind::InvalidData {
            return self.dial_error(io::Error::other(format!("no TLS connection: {error}")));
        }
        let reason = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            // With TLS 1.2, the refusal is part of the handshake.
            Some(rustls::Error::AlertReceived(_)) if let Some(refusal) = refusal => {
                format!("{refusal} ({error})")
            }
            Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                expected,
                ..
            })) => {
                // The certificate's names are left out: a server with several sites has presented its default one.
                format!(
                    "its certificate is not for {}; set tls_server_name to your server's name",
                    expected.to_str()
                )
            }
            Some(_) | None => error.to_string(),
        };
        DialError::Tls { url: self.url.clone(), reason }
    }

    /// Starts HTTP/2, and waits until the process responds: the kernel completes TCP connections even if the process does not
    /// accept them.
    async fn handshake<S>(&self, stream: S) -> Result<Connection, DialError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let invalid = |reason: &str| {
            let reason = format!(
                "{reason}; if it is no gRPC server, add --protocol http (`protocol: http` in a file), or write tcp://HOST:PORT"
            );
            self.dial_error(io::Error::new(io::ErrorKind::InvalidData, reason))
        };
        let scheme = if self.url.address.is_tls() { Scheme::HTTPS } else { Scheme::HTTP };
        let authority = authority(&self.url.address)
            .parse()
            .map_err(|_| invalid("the address is not a valid authority"))?;
        let (stream, protocol) = ProtocolDetector::wrap(stream);
        let opened = Connection::open(stream, Outbound::Upstream, (scheme, authority), Arc::default()).await;
        let connection = opened.map_err(|error| invalid(&error_chain(&error)))?;
        protocol.await.unwrap_or(Err("it closes the connection at once")).map_err(invalid)?;
        Ok(connection)
    }
}

/// Connects to `address`. Without a `source`, the system chooses one.
async fn connect_from(
    source: Option<IpAddr>,
    address: SocketAddr,
    handshake: Handshake,
) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(source) = source {
        source::bind(&socket, source)?;
    }
    if handshake == Handshake::HalfOpen {
        // Without quick ACKs, the handshake's last ACK is delayed. A linger of zero makes the close a reset.
        #[cfg(target_os = "linux")]
        rustix::net::sockopt::set_tcp_quickack(&socket, false).ok();
        rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO)).ok();
    }
    check_dial_result(socket.connect(address).await)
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
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_silent_address_of_this_host_keeps_nobody_from_the_other() {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_reuseaddr(true).expect("a socket");
        socket.bind(p2p_testkit::reserve_address()).expect("a port");
        let silent = socket.listen(1).expect("listens");
        let address = silent.local_addr().expect("an address");
        // Fills the backlog of connections to accept; the next one gets no response.
        let mut waiting = Vec::new();
        let moment = Duration::from_millis(100);
        while let Ok(taken) = tokio::time::timeout(moment, TcpStream::connect(address)).await {
            waiting.push(taken.expect("it waits"));
        }
        let Ok(_live) = TcpListener::bind((Ipv6Addr::LOCALHOST, address.port())).await else {
            return p2p_testkit::skip("no IPv6 on loopback");
        };
        let url = format!("http://localhost:{}", address.port()).parse().expect("a URL");
        Dialler::at(url, &crate::upstream::change::commands::tests::stock())
            .unwrap()
            .knock()
            .await
            .expect("somebody accepts");
    }
}
