//! A single connection to another node: its TLS and HTTP/2 handshakes, and what ends it.
//!
//! Three states say what a connection is still good for:
//!
//! - `validity`: whether the certificates allow new calls. Calls in flight may outlast it.
//! - `liveness`: whether the peer responds. Cancelling its `closed` ends the connection with all its calls.
//! - `live`: the connection's entry in the register through which a revocation of the peer's certificate closes it.

use super::{
    class::Traffic,
    reauth::{self, Validity},
    relay::{self, Tunnel},
    stream::DialledStream,
};
use http::uri;
use p2p_auth::{
    revocation::{LiveConnection, LiveConnections},
    session::{Session, Side},
};
use p2p_identity::{GOSSIP_ALPN, PeerCertificate, explain, schedule};
use p2p_transport::{
    connect::connect_to_node,
    connection::Connection,
    liveness::{Liveness, Monitored},
    read_ahead::ReadAhead,
    settings::{Outbound, PEER_TLS_BUFFER},
    tap::{ReadHook, Tap},
    tls::{STALL_ADVICE, STALLED},
};
use p2p_types::{NodeId, error_chain, log::Throttle};
use rustls_pki_types::{ServerName, UnixTime};
use std::{
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tokio_util::io::{InspectReader, InspectWriter};

/// How long a handshake may take before it is logged as stalled. It is less than the timeout of a dial.
const STALL_WARNING: Duration = Duration::from_secs(3);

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
    /// No response in time.
    #[error("{} did not answer within {}s; is a firewall in between?", display_address(address), super::DIAL_TIMEOUT.as_secs())]
    Timeout {
        /// The dialled address.
        address: SocketAddr,
    },
    /// TCP has connected, and the handshake has then run out of time.
    #[error("{} cannot be reached: {STALLED}", display_address(address))]
    Stalled {
        /// The dialled address.
        address: SocketAddr,
    },
    /// The network failed.
    #[error("{} cannot be reached: {error}", display_address(address))]
    Network {
        /// The dialled address.
        address: SocketAddr,
        /// The system's error.
        error: io::Error,
    },
    /// The TLS handshake failed, or one side refused the other's certificate.
    #[error("{address}: {reason}")]
    Tls {
        /// The dialled address.
        address: SocketAddr,
        /// The cause, and which side refused.
        reason: String,
    },
    /// The node that responded is banned from the cluster.
    #[error("{node} at {address} was evicted from the cluster")]
    Evicted {
        /// The dialled address.
        address: SocketAddr,
        /// The node that responded.
        node: NodeId,
    },
    /// Another node responded.
    #[error("{address} is {actual}, expected {expected}")]
    OtherNode {
        /// The dialled address.
        address: SocketAddr,
        /// The expected node.
        expected: NodeId,
        /// The node that responded.
        actual: NodeId,
    },
}

/// `address` for an error message. The address of an outbound-only node is only a placeholder.
fn display_address(address: &SocketAddr) -> String {
    if *address == p2p_types::address::OUTBOUND_ONLY {
        "the outbound-only node".to_owned()
    } else {
        address.to_string()
    }
}

impl DialError {
    /// All labels, so that every series exists from the start.
    pub(super) const LABELS: [&str; 6] = ["refused", "timeout", "network", "tls", "evicted", "other_node"];

    /// Whether the dial has run out of time, before or after TCP connected.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Timeout { .. } | Self::Stalled { .. })
    }

    /// The label for metrics, one of `LABELS`.
    pub(crate) fn as_str(&self) -> &'static str {
        match self {
            Self::Refused { .. } => "refused",
            Self::Timeout { .. } | Self::Stalled { .. } => "timeout",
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
    /// When the first certificate of the handshake expires. The pool [extends](reauth) its connections beyond that.
    pub expires: UnixTime,
    pub(super) validity: Arc<Validity>,
    pub(super) session: Arc<Session>,
    live: LiveConnection,
    connection: Connection,
    /// Why the connection broke: its first read error, or the end of a certificate.
    broken: Arc<OnceLock<String>>,
    /// The peer as the caller of calls that arrive over this connection.
    pub(super) caller: Arc<p2p_auth::Connection>,
    /// The peer stream over this connection.
    pub(super) stream: Arc<DialledStream>,
    via: Option<NodeId>,
    pub(super) carries_tcp: bool,
    pub(super) traffic: Arc<Traffic>,
}

impl PeerConnection {
    /// The certificate that the peer presented in the handshake.
    pub fn peer_certificate(&self) -> Option<&PeerCertificate> {
        self.caller.certificate().map(Arc::as_ref)
    }

    /// Refuses the connection if a node other than `node` responded.
    pub(super) fn expect_node(self, node: &NodeId) -> Result<Self, DialError> {
        if self.node == *node {
            return Ok(self);
        }
        Err(DialError::OtherNode { address: self.address, expected: node.clone(), actual: self.node })
    }

    /// Limits the connection's validity to `expires`, the end of this node's own certificate.
    pub(super) fn limit_validity(self, expires: UnixTime) -> Self {
        let expires = self.expires.min(expires);
        Self { expires, validity: Validity::until(expires), ..self }
    }

    /// Closes the connection when the peer's certificate is revoked, or at `end`.
    pub(super) fn close_at(&self, end: impl Future<Output = ()> + Send + 'static) {
        let closed = self.liveness().closed.clone();
        let live = self.live.clone();
        let broken = self.broken.clone();
        let end = Box::pin(end);
        tokio::spawn(async move {
            let certificate_ended = tokio::select! {
                () = closed.cancelled() => false,
                () = live.closed() => true,
                () = end => true,
            };
            if certificate_ended {
                broken.get_or_init(|| CERTIFICATE_ENDED.to_owned());
            }
            // Handles may outlive the connection, so it is marked as closed. Otherwise a later revocation would count it in the
            // metrics.
            live.close();
            closed.cancel();
        });
    }

    /// Records that `relay` carries the connection.
    pub(super) fn with_relay(self, relay: NodeId) -> Self {
        Self { via: Some(relay), ..self }
    }

    /// The relay that carries the connection, if any.
    pub fn via(&self) -> Option<&NodeId> {
        self.via.as_ref()
    }

    /// Whether the connection is in use: by a gossip stream, or a call.
    pub(super) fn is_in_use(&self) -> bool {
        self.connection.is_shared() || self.stream.has_calls()
    }

    /// Whether the connection has open streams that could not be repeated elsewhere.
    pub(super) fn has_tcp_streams(&self) -> bool {
        self.carries_tcp && self.is_in_use()
    }

    /// Why the connection broke, if it did. With TLS 1.3, a client learns only from its first read that it was refused.
    pub fn broken_reason(&self) -> Option<&str> {
        self.broken.get().map(String::as_str)
    }

    /// Whether new calls may use this connection.
    pub(super) fn is_usable(&self) -> bool {
        !self.liveness().is_silent() && self.validity.allows_new_calls()
    }

    /// Waits until the pool has failed to reauthenticate the connection. Streams that can should then move to a new one.
    pub fn superseded(&self) -> impl Future<Output = ()> + use<> {
        self.validity.superseded.clone().cancelled_owned()
    }

    /// Whether the connection still responds.
    pub fn liveness(&self) -> &Arc<Liveness> {
        self.connection.liveness()
    }

    /// The connection as a service for tonic's generated clients.
    pub fn channel(&self) -> Connection {
        self.connection.clone()
    }
}

impl AsRef<Connection> for PeerConnection {
    fn as_ref(&self) -> &Connection {
        &self.connection
    }
}

/// Keeps the first read error, for callers that otherwise only see that their call broke.
struct FirstError(Arc<OnceLock<String>>);

impl ReadHook for FirstError {
    fn poll_read<S: AsyncRead>(
        &mut self,
        stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        stream.poll_read(context, buffer).map_err(|error| {
            self.0.get_or_init(|| explain::handshake(&error));
            error
        })
    }
}

/// Connects to `address` and determines which node responds. The connection is registered in `live`, and closed along with
/// all others that rely on its node's certificate. Unlike the pool's connections it is not reauthenticated, so it also closes
/// `LAST_CALLS` after that certificate expires.
pub async fn dial(
    address: SocketAddr,
    config: Arc<rustls::ClientConfig>,
    live: &LiveConnections,
) -> Result<PeerConnection, DialError> {
    let tcp = connect(address).await?;
    let dialled = warn_if_stalled(address, handshake(Purpose::Calls, address, tcp, config, live)).await?;
    close_after_expiry(&dialled);
    Ok(dialled)
}

/// [`dial`] for the member `node`, through a tunnel of the relay at the other end of `leg`.
pub async fn dial_through(
    leg: PeerConnection,
    node: &NodeId,
    config: Arc<rustls::ClientConfig>,
    live: &LiveConnections,
) -> Result<PeerConnection, DialError> {
    let address = leg.address;
    let via = leg.node.clone();
    let Tunnel(tunnel) = relay::open_to(leg, node)
        .await
        .map_err(|status| DialError::Network { address, error: io::Error::other(status) })?;
    let dialled = handshake(Purpose::Calls, address, tunnel, config, live).await?;
    close_after_expiry(&dialled);
    Ok(dialled.expect_node(node)?.with_relay(via))
}

fn close_after_expiry(connection: &PeerConnection) {
    let end = Duration::from_secs(connection.expires.as_secs()).saturating_add(reauth::LAST_CALLS);
    connection.close_at(schedule::sleep_until(UnixTime::since_unix_epoch(end)));
}

/// Whether TCP connects to `address`, and the handshake on that very connection gets no response.
pub async fn stalls(address: SocketAddr, config: Arc<rustls::ClientConfig>) -> bool {
    let Ok(Ok(tcp)) = tokio::time::timeout(super::DIAL_TIMEOUT, connect(address)).await else { return false };
    let live = LiveConnections::default();
    let handshake = handshake(Purpose::Calls, address, tcp, config, &live);
    tokio::time::timeout(super::DIAL_TIMEOUT, handshake).await.is_err()
}

/// Opens the TCP connection to a node.
pub(super) async fn connect(address: SocketAddr) -> Result<TcpStream, DialError> {
    connect_to_node(address).await.map_err(|error| {
        if error.kind() == io::ErrorKind::ConnectionRefused {
            DialError::Refused { address }
        } else {
            DialError::Network { address, error }
        }
    })
}

/// Awaits the `handshake` of a TCP connection to `address`, and logs the likely causes if it stalls.
pub(super) async fn warn_if_stalled<T>(address: SocketAddr, handshake: impl Future<Output = T>) -> T {
    static WARNINGS: Throttle = Throttle::new();
    let mut handshake = pin!(handshake);
    if let Ok(result) = tokio::time::timeout(STALL_WARNING, &mut handshake).await {
        return result;
    }
    if WARNINGS.admit(address).is_some() {
        p2p_types::warn!(peer.address = %address, "{STALLED}. {STALL_ADVICE}");
    }
    handshake.await
}

/// What a new connection will carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Calls,
    /// Only gossip. The peer learns that by ALPN, and keeps the connection off its call threads.
    Gossip,
    /// Streams that cannot be repeated.
    Tcp,
}

/// The protocols that a handshake offers by ALPN, preferred first.
fn offered_protocols(purpose: Purpose, config: &rustls::ClientConfig) -> Vec<Vec<u8>> {
    let mut protocols = Vec::new();
    if purpose == Purpose::Gossip {
        protocols.push(GOSSIP_ALPN.to_vec());
    }
    protocols.extend_from_slice(&config.alpn_protocols);
    protocols
}

/// The certificate that the peer has presented, if it is valid now. TLS does not verify the certificate of a resumed session
/// again.
fn valid_certificate(tls: &rustls::ClientConnection) -> Result<PeerCertificate, String> {
    let chain = tls.peer_certificates().unwrap_or_default();
    if chain.is_empty() {
        return Err("the peer presented no certificate".to_owned());
    }
    let certificate = PeerCertificate::parse_chain(chain).map_err(|error| error.to_string())?;
    if !certificate.is_valid_at(UnixTime::now()) {
        return Err(format!("the certificate of {} is not currently valid", certificate.spiffe));
    }
    Ok(certificate)
}

/// Opens a connection over `tcp`, or a tunnel. The caller must go on with [`PeerConnection::close_at`].
pub(super) async fn handshake(
    purpose: Purpose,
    address: SocketAddr,
    tcp: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    config: Arc<rustls::ClientConfig>,
    live: &LiveConnections,
) -> Result<PeerConnection, DialError> {
    let liveness = Arc::<Liveness>::default();
    let traffic = Arc::<Traffic>::default();
    let tcp = InspectReader::new(InspectWriter::new(tcp, traffic.counter()), traffic.counter());
    let tcp = ReadAhead::of(Tap::through(tcp, Monitored(liveness.clone())));
    let tls_error = |reason: String| DialError::Tls { address, reason };
    // The verifier checks the SPIFFE id; the name would only be used for SNI.
    let name = ServerName::IpAddress(address.ip().into());
    let tls = TlsConnector::from(config.clone())
        .with_alpn(offered_protocols(purpose, &config))
        .connect_with(name, tcp, |tls| tls.set_buffer_limit(Some(PEER_TLS_BUFFER)))
        .await
        .map_err(|error| tls_error(explain::handshake(&error)))?;
    let (_, tls_state) = tls.get_ref();
    let certificate = valid_certificate(tls_state).map_err(tls_error)?;
    let Some(node) = certificate.spiffe.node().cloned() else {
        return Err(tls_error(format!("{} is not a node", certificate.spiffe)));
    };
    let live = live.register_holder(&certificate);
    let expires = certificate.not_after;
    let broken = Arc::<OnceLock<String>>::default();
    let session = reauth::session(tls_state, Side::Client, Arc::new(certificate.clone()), live.clone());
    let session = session.map_err(|error| tls_error(error.to_string()))?;
    let caller = Arc::new(p2p_auth::Connection::with_certificate(address.ip(), certificate));
    let authority = address.to_string().parse().map_err(|_| tls_error("no authority".to_owned()))?;
    let tls = Tap::through(tls, FirstError(broken.clone()));
    let connection = Connection::open(tls, Outbound::Peer, (uri::Scheme::HTTPS, authority), liveness).await;
    let connection = connection.map_err(|error| tls_error(error_chain(&error)))?;
    Ok(PeerConnection {
        node,
        address,
        expires,
        validity: Validity::until(expires),
        session,
        live,
        connection,
        broken,
        caller,
        stream: Arc::default(),
        via: None,
        carries_tcp: purpose == Purpose::Tcp,
        traffic,
    })
}
