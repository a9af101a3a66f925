//! Opening one connection to one node.

use crate::{
    connection::ConnectOptions,
    endpoint::Endpoint,
    error::{ConnectError, connect_error, other_role},
    tls::{has_role, server_name},
};
use http::uri::Scheme;
use p2p_transport::{
    connect::{Host, HostError, connect_to_node, record_resolved},
    connection::Connection,
    settings::Outbound,
};
use p2p_types::Role;
use rustls::ClientConfig;
use std::{error::Error, io, sync::Arc};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::TlsConnector;

/// Opens connections to one node.
#[derive(Debug)]
pub(crate) struct Dialler {
    pub(crate) endpoint: Endpoint,
    host: Arc<Host>,
    tls: Option<Arc<ClientConfig>>,
}

impl Dialler {
    /// Uses `tls` unless the endpoint is plain.
    pub(crate) fn new(endpoint: Endpoint, tls: Option<Arc<ClientConfig>>) -> Self {
        Self {
            host: Arc::new(Host::new(endpoint.authority().to_owned())),
            tls: tls.filter(|_| !endpoint.is_plain()),
            endpoint,
        }
    }

    /// Shares the last known addresses of the dialler in `earlier` that has the same endpoint.
    pub(crate) fn inherit(self, earlier: &[Arc<Self>]) -> Self {
        let same = earlier.iter().find(|dialler| dialler.endpoint == self.endpoint);
        Self { host: same.map_or(self.host, |dialler| dialler.host.clone()), ..self }
    }

    /// Connects within the timeout of `options`, and only to a node with their role.
    pub(crate) async fn dial(&self, options: &ConnectOptions) -> Result<Connection, ConnectError> {
        let mut awaits_tls = false;
        let open = async {
            let connection = self.open(options.role, &mut awaits_tls).await?;
            // With `monitors_nodes`, a silent node is left for another at once. Without a TLS handshake, only the node's kernel
            // has responded so far, so a probe must show that the node itself responds.
            if options.monitors_nodes && self.endpoint.is_plain() && !connection.probe().await {
                return Err(self.unreachable("the other side closed the connection"));
            }
            Ok(connection)
        };
        let opened = tokio::time::timeout(options.timeout, open).await;
        let endpoint = self.endpoint.clone();
        match opened {
            Ok(result) => result,
            Err(_elapsed) if awaits_tls => Err(ConnectError::Stalled { endpoint }),
            Err(_elapsed) => Err(ConnectError::TimedOut { endpoint, timeout: options.timeout }),
        }
    }

    /// Connects over the endpoint's socket, plain TCP or TLS. Only with TLS is the node's `role` checked. `awaits_tls` is true
    /// during the TLS handshake, so that a timeout can distinguish a stalled handshake from a host that is down.
    async fn open(&self, role: Option<Role>, awaits_tls: &mut bool) -> Result<Connection, ConnectError> {
        let endpoint = &self.endpoint;
        let failed = |error: &(dyn Error + 'static)| connect_error(error, endpoint);
        if let Some(path) = endpoint.socket() {
            return self.handshake(UnixStream::connect(path).await.map_err(|error| failed(&error))?).await;
        }
        let tcp = self.connect_tcp().await.map_err(|error| failed(&error))?;
        let Some(tls) = self.tls.clone() else { return self.handshake(tcp).await };
        let name =
            server_name(endpoint).ok_or_else(|| self.unreachable("its name is not a valid host name"))?;
        *awaits_tls = true;
        let stream = TlsConnector::from(tls).connect(name, tcp).await.map_err(|error| failed(&error))?;
        *awaits_tls = false;
        let (_tcp, session) = stream.get_ref();
        if session.alpn_protocol() != Some(b"h2") {
            return Err(self.unreachable("what listens there does not speak HTTP/2"));
        }
        if let Some(role) = role
            && !has_role(session.peer_certificates(), role)
        {
            return Err(other_role(endpoint, role));
        }
        self.handshake(stream).await
    }

    /// Connects to the node's port, through the proxy if there is one.
    pub(crate) async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let (host, _port) = self.endpoint.authority().rsplit_once(':').unwrap_or_default();
        let connect = |address| {
            record_resolved(host, address);
            connect_to_node(address)
        };
        let tcp = self.host.connect(connect).await;
        tcp.map_err(|(HostError::Unresolved(error) | HostError::Connect(error))| error)
    }

    /// Starts HTTP/2 over `stream`.
    async fn handshake<S>(&self, stream: S) -> Result<Connection, ConnectError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let scheme = if self.endpoint.is_plain() { Scheme::HTTP } else { Scheme::HTTPS };
        let authority =
            self.endpoint.authority().parse().map_err(|_| self.unreachable("it is not a valid authority"))?;
        let opened = Connection::open(stream, Outbound::Entry, (scheme, authority), Arc::default()).await;
        opened.map_err(|error| connect_error(&error, &self.endpoint))
    }

    fn unreachable(&self, reason: &str) -> ConnectError {
        ConnectError::Unreachable { endpoint: self.endpoint.clone(), reason: reason.to_owned() }
    }
}
