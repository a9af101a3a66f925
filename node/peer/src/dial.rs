//! A single connection to another node.

use super::{
    liveness::{Liveness, Monitored, probe_request},
    send::{self, SendError},
    severable::{Broken, Severable},
    stream::Slot,
};
use futures_util::future::BoxFuture;
use http::{Request, Response, uri};
use http_body_util::Full;
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::TokioIo;
use p2p_auth::{auth::Connection, revocation::Live};
use p2p_core::NodeId;
use p2p_identity::{GOSSIP_ALPN, Identity, PeerCertificate, explain, schedule};
use p2p_runtime::{cork::Cork, tap::Tap};
use rustls_pki_types::{ServerName, UnixTime};
use std::{
    io,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tonic::body::Body;

/// HTTP/2 window of a stream between nodes, in bytes: how much a node buffers of a call whose receiver does not read.
pub const STREAM_WINDOW: u32 = 256 * 1024;
/// HTTP/2 window of a connection between nodes: the maximum (RFC 9113 § 6.9.1). All calls between two nodes and their
/// gossip share one connection. If its window were smaller than those of its streams together, a few calls whose receivers
/// do not read would stall all others. The memory is bounded by the number of calls in flight times [`STREAM_WINDOW`].
pub const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// Pause between HTTP/2 pings on a connection, which detect a peer that vanished silently.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// How long calls in flight may continue after the peer's certificate has expired. New calls take another connection, so
/// this only ever cuts off a stream that was opened before.
pub const OVERTIME: Duration = Duration::from_secs(24 * 60 * 60);

const CERTIFICATE_ENDED: &str = "the certificate behind the connection was revoked or has expired";

/// Why a dial failed. Nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// Nothing listens there.
    #[error("{address} refuses connections; is the node running there?")]
    Refused {
        /// The dialled address.
        address: SocketAddr,
    },
    /// No answer in time.
    #[error("{} did not answer within {}s; is a firewall in between?", shown(address), super::DIAL_TIMEOUT.as_secs())]
    Timeout {
        /// The dialled address.
        address: SocketAddr,
    },
    /// The network failed.
    #[error("{} cannot be reached: {error}", shown(address))]
    Network {
        /// The dialled address.
        address: SocketAddr,
        /// The system's error.
        error: io::Error,
    },
    /// The TLS handshake failed, or one side refused the other's certificate.
    #[error("{address}: {why}")]
    Tls {
        /// The dialled address.
        address: SocketAddr,
        /// The cause, and which side refused.
        why: String,
    },
    /// The node that answered is banned from the cluster.
    #[error("{node} at {address} is evicted from the cluster")]
    Evicted {
        /// The dialled address.
        address: SocketAddr,
        /// The node that answered.
        node: NodeId,
    },
    /// Another node answered.
    #[error("{address} is {found}, expected {expected}")]
    OtherNode {
        /// The dialled address.
        address: SocketAddr,
        /// The expected node.
        expected: NodeId,
        /// The node that answered.
        found: NodeId,
    },
}

fn shown(address: &SocketAddr) -> String {
    if *address == p2p_core::relay::OUTBOUND_ONLY {
        "the outbound-only node".to_owned()
    } else {
        address.to_string()
    }
}

impl DialError {
    /// All words, so that every series exists from the start.
    pub(super) const WORDS: [&str; 6] = ["refused", "timeout", "network", "tls", "evicted", "other_node"];

    /// The label for metrics, one of `WORDS`.
    pub fn word(&self) -> &'static str {
        match self {
            Self::Refused { .. } => "refused",
            Self::Timeout { .. } => "timeout",
            Self::Network { .. } => "network",
            Self::Tls { .. } => "tls",
            Self::Evicted { .. } => "evicted",
            Self::OtherNode { .. } => "other_node",
        }
    }
}

/// An open connection to a node. Clones share it; each call is a separate HTTP/2 stream.
#[derive(Clone, Debug)]
pub struct PeerConnection {
    /// The peer, as proven by its certificate.
    pub node: NodeId,
    /// The dialled address.
    pub address: SocketAddr,
    /// When the first of both sides' certificates expires. New calls then take another connection.
    pub expires: UnixTime,
    /// The TLS configuration that it was opened with.
    config: Arc<rustls::ClientConfig>,
    sender: http2::SendRequest<Body>,
    /// For probes, which hold it weakly so as not to keep the connection open.
    probes: Arc<http2::SendRequest<Body>>,
    liveness: Arc<Liveness>,
    authority: uri::Authority,
    broken: Broken,
    /// The peer as the caller of calls that arrive over this connection.
    pub(super) caller: Arc<Connection>,
    /// The peer stream over this connection.
    pub(super) stream: Arc<Slot>,
    via: Option<NodeId>,
}

impl PeerConnection {
    /// Refuses the connection if a node other than `node` answered.
    pub(super) fn expect(self, node: &NodeId) -> Result<Self, DialError> {
        if self.node == *node {
            return Ok(self);
        }
        Err(DialError::OtherNode { address: self.address, expected: node.clone(), found: self.node })
    }

    /// Limits the connection's validity to `expires`, the end of this node's own certificate.
    pub(super) fn until(self, expires: UnixTime) -> Self {
        Self { expires: self.expires.min(expires), ..self }
    }

    pub(super) fn through(self, relay: NodeId) -> Self {
        Self { via: Some(relay), ..self }
    }

    /// The relay that carries it, if any.
    #[doc(hidden)]
    pub fn via(&self) -> Option<&NodeId> {
        self.via.as_ref()
    }

    /// Whether it is in use: by a gossip stream, or a call.
    pub(super) fn is_held(&self) -> bool {
        // Two references: ours, and that of the task that drives the connection.
        !self.sender.is_closed() && (Arc::strong_count(&self.broken) > 2 || self.stream.has_calls())
    }

    /// Why the connection broke, if it did. With TLS 1.3, a client learns only from its first read that it was refused.
    pub fn why_broken(&self) -> Option<&str> {
        self.broken.get().map(String::as_str)
    }

    /// Whether new calls to `address` may use this connection. A connection that was opened with an identity other than
    /// `present` is not reused, so that a renewed certificate takes effect without cutting off any call.
    pub(super) fn is_usable_at(&self, address: SocketAddr, present: &Identity) -> bool {
        self.address == address
            && !self.sender.is_closed()
            && !self.liveness.is_silent()
            && Arc::ptr_eq(&self.config, &present.peer_client_config())
            && self.expires >= UnixTime::now()
    }

    #[doc(hidden)]
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.liveness
    }

    /// A function that probes this connection.
    pub(super) fn prober(&self) -> impl Fn() -> BoxFuture<'static, ()> + use<> {
        let (sender, authority, liveness) =
            (Arc::downgrade(&self.probes), self.authority.clone(), self.liveness.clone());
        move || {
            let Some(sender) = sender.upgrade() else {
                // The pool has let go of it, which is no evidence against it.
                liveness.received();
                return Box::pin(async {});
            };
            let mut request = probe_request().map(|message| Body::new(Full::new(message)));
            send::address(&mut request, uri::Scheme::HTTPS, &authority);
            let response = Arc::unwrap_or_clone(sender).send_request(request);
            Box::pin(async { drop(response.await) })
        }
    }

    /// Sends a request. Its URI needs only a path.
    pub async fn send(&mut self, mut request: Box<Request<Body>>) -> Result<Response<Incoming>, SendError> {
        send::address(&mut request, uri::Scheme::HTTPS, &self.authority);
        send::send(&mut self.sender, request).await
    }
}

/// For tonic's generated clients.
impl tower::Service<Request<Body>> for PeerConnection {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = std::pin::Pin<Box<dyn Future<Output = Result<Self::Response, hyper::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.sender.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.sender.send_request(request))
    }
}

/// Connects to `address` and determines which node answers. The connection is registered in `live`, and closed along with
/// all others that rely on its node's certificate.
pub async fn dial(
    address: SocketAddr,
    config: Arc<rustls::ClientConfig>,
    live: &Live,
) -> Result<PeerConnection, DialError> {
    handshake(false, address, connect(address).await?, config, live).await
}

pub(super) async fn connect(address: SocketAddr) -> Result<TcpStream, DialError> {
    let network = |error: io::Error| match error.kind() == io::ErrorKind::ConnectionRefused {
        true => DialError::Refused { address },
        false => DialError::Network { address, error },
    };
    let tcp = TcpStream::connect(address).await.map_err(network)?;
    tcp.set_nodelay(true).map_err(network)?;
    Ok(tcp)
}

/// Opens a connection over `tcp`, or a tunnel. Tells the peer whether it is only for `gossip`.
pub(super) async fn handshake(
    gossip: bool,
    address: SocketAddr,
    tcp: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    config: Arc<rustls::ClientConfig>,
    live: &Live,
) -> Result<PeerConnection, DialError> {
    let liveness = Arc::<Liveness>::default();
    let tcp = Tap::through(tcp, Monitored(liveness.clone()));
    let tls_error = |why: String| DialError::Tls { address, why };
    // The verifier checks the SPIFFE id; the name would only be used for SNI.
    let name = ServerName::IpAddress(address.ip().into());
    let protocols =
        gossip.then(|| GOSSIP_ALPN.to_vec()).into_iter().chain(config.alpn_protocols.iter().cloned());
    let tls = TlsConnector::from(config.clone())
        .with_alpn(protocols.collect())
        .connect(name, tcp)
        .await
        .map_err(|error| tls_error(explain::handshake(&error)))?;
    let chain = tls.get_ref().1.peer_certificates().unwrap_or_default();
    if chain.is_empty() {
        return Err(tls_error("the peer presented no certificate".to_owned()));
    }
    let certificate = PeerCertificate::parse_chain(chain).map_err(|error| tls_error(error.to_string()))?;
    // Needed because a resumed session is not verified again.
    if !certificate.is_in_time(UnixTime::now()) {
        return Err(tls_error(format!("the certificate of {} is not currently valid", certificate.spiffe)));
    }
    let node = certificate.spiffe.node().cloned();
    let node = node.ok_or_else(|| tls_error(format!("{} is not a node", certificate.spiffe)))?;
    let live = live.register_holder(&certificate);
    let (expires, broken) = (certificate.not_after, Broken::default());
    let caller = Arc::new(Connection::with_certificate(address.ip(), certificate));
    let abandoned = liveness.closed.clone();
    let cut = async move {
        let overtime = Duration::from_secs(expires.as_secs()).saturating_add(OVERTIME);
        tokio::select! {
            () = abandoned.cancelled() => "the node has stopped responding on this connection",
            () = live.closed() => CERTIFICATE_ENDED,
            () = schedule::reached(UnixTime::since_unix_epoch(overtime)) => CERTIFICATE_ENDED,
        }
    };
    let (sender, connection) = p2p_client::http2::builder()
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_while_idle(true)
        .handshake(TokioIo::new(Severable::new(Cork::of_requests(tls), cut, broken.clone())))
        .await
        .map_err(|error| tls_error(error_chain(&error)))?;
    let authority = address.to_string().parse().map_err(|_| tls_error("no authority".to_owned()))?;
    let closed_node = node.clone();
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            p2p_runtime::debug!(peer.id = %closed_node, error = error_chain(&error), "peer connection ended");
        }
    });
    let (stream, probes) = (Arc::default(), Arc::new(sender.clone()));
    Ok(PeerConnection {
        node,
        address,
        expires,
        config,
        sender,
        probes,
        liveness,
        authority,
        broken,
        caller,
        stream,
        via: None,
    })
}

/// Formats an error and its causes in one line.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}
