//! The life of a connection.

use super::{
    admission::{Activity, Ticket},
    authority::Authority,
    ends::{Ends, Offence},
    expiry::Expiry,
    http2::{self, Requests},
    linger::linger,
    preface::{Missed, Waiting},
    unparsed::Explained,
};
use crate::{
    auth::{Connection, session::Side},
    error::{Fault, Reason},
    identity::{GOSSIP_ALPN, IdentityStore, PeerCertificate, explain},
    pace::Paced,
    peer::{self, reauth, relay::Tunnel},
    revocation::LiveConnection,
    server::{
        AnswerBody, Security, Server, Stack,
        body::whole::WholeBody,
        http_service::{Adapter, Ingress, ListenerConfig},
        local::{self, Reread},
        stop::drain,
    },
    shutdown::{Phase, ShutdownWatch},
    tap::Tap,
};
use futures_util::{FutureExt as _, future::BoxFuture};
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use p2p_core::{NodeId, Principal, Role};
use p2p_transport::{count::CountGuard, head::HEAD_MAX, read_ahead::ReadAhead, settings::PEER_TLS_BUFFER};
use rustls_pki_types::UnixTime;
use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    os::fd::AsFd as _,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;

/// First byte of every TLS handshake (RFC 8446 § 5.1, content type 22).
const TLS_HANDSHAKE: u8 = 22;

/// The answer to plain HTTP.
const SPEAK_TLS: &str = "this port speaks TLS; use https:// in the address";

/// Why a connection ended before its first request.
#[derive(Debug, thiserror::Error)]
pub(in crate::server) enum Refusal {
    #[error("the TLS handshake timed out")]
    Timeout,
    #[error("no HTTP request arrived in time")]
    Preface,
    #[error("plain HTTP on the TLS port")]
    PlainHttp,
    #[error("neither TLS nor HTTP")]
    Garbage,
    #[error("{0}")]
    Handshake(String),
    /// A handshake that has failed because of the client's certificate.
    #[error("{0}")]
    Untrusted(String),
    #[error("{0}")]
    Certificate(String),
    #[error("too many invalid certificates came from this address")]
    Blocked,
    #[error("{0} was evicted from the cluster, or its certificate was revoked")]
    Evicted(NodeId),
    #[error("the connection broke: {0}")]
    Io(#[from] io::Error),
}

impl Refusal {
    /// Whether the client has presented a certificate that this node does not accept.
    pub(in crate::server) fn is_of_credentials(&self) -> bool {
        matches!(self, Self::Untrusted(_) | Self::Certificate(_) | Self::Evicted(_))
    }

    pub(in crate::server) fn word(&self) -> &'static str {
        match self {
            Self::Timeout => "timeout",
            Self::Preface => "preface",
            Self::PlainHttp => "plain_http",
            Self::Garbage => "garbage",
            Self::Handshake(_) | Self::Untrusted(_) => "handshake",
            Self::Certificate(_) => "certificate",
            Self::Blocked => "blocked",
            Self::Evicted(_) => "evicted",
            Self::Io(_) => "io",
        }
    }
}

/// A connection whose peer has been identified.
struct Proven<S> {
    stream: S,
    http2: bool,
    connection: Arc<Connection>,
    /// Closes the connection when its credentials are revoked.
    live: LiveConnection,
    /// Set for HTTP/1 at a listener.
    ingress: Option<Arc<Ingress>>,
}

impl<S> Proven<S> {
    fn new(stream: S, http2: bool, connection: Connection, live: LiveConnection) -> Self {
        Self { stream, http2, connection: Arc::new(connection.closed_by(live.clone())), live, ingress: None }
    }
}

/// Serves a connection from first byte to last, on its `thread`. An `exempt` peer address is shared by many clients.
pub(in crate::server) async fn serve(
    server: &Arc<Server>,
    thread: Option<CountGuard>,
    tcp: std::net::TcpStream,
    peer: SocketAddr,
    exempt: bool,
    ticket: Arc<Ticket>,
    mut shutdown: ShutdownWatch,
) -> Result<(), Refusal> {
    let tcp = TcpStream::from_std(tcp)?;
    tcp.set_nodelay(true).ok();
    match &server.security {
        Security::Plain(principal) => {
            serve_plain(server, tcp, Connection::new(peer.ip(), principal.clone()), None, ticket, shutdown)
                .await
        }
        Security::Tls(identity) => {
            // Boxed, so that the open connection does not keep the memory that only its handshake needs.
            let proof = Box::pin(prove(server, identity, tcp, peer, exempt, &ticket));
            // A connection still in its handshake when the node drains has nothing in flight.
            let proven = tokio::select! {
                proven = proof => proven?,
                () = shutdown.reached(Phase::Draining) => return Ok(()),
            };
            let is_gossip = proven.stream.get_ref().1.alpn_protocol() == Some(GOSSIP_ALPN);
            match server.threads.main().filter(|_| is_gossip && proven.connection.peer().is_some()) {
                None => speak_http(server, proven, ticket, shutdown).await,
                Some(main) => {
                    drop(thread);
                    let serving = main.spawn(serve_moved(server.clone(), proven, ticket, shutdown));
                    AbortOnDropHandle::new(serving).await.map_err(io::Error::other)?
                }
            }
        }
    }
}

/// Serves a connection without TLS.
pub(in crate::server) async fn serve_plain(
    server: &Arc<Server>,
    tcp: TcpStream,
    connection: Connection,
    listener: Option<ListenerConfig>,
    ticket: Arc<Ticket>,
    mut shutdown: ShutdownWatch,
) -> Result<(), Refusal> {
    tcp.set_nodelay(true).ok();
    // There is no ALPN; the first bytes tell HTTP/2 from HTTP/1.1.
    let mut first = [0; 3];
    let wait = tokio::time::timeout(server.admission.limits().preface, tcp.peek(&mut first));
    let read = tokio::select! {
        read = wait => read.map_err(|_elapsed| Refusal::Timeout)??,
        () = drain::connection(&mut shutdown) => return Ok(()),
    };
    let http2 = first[..read] == *b"PRI" && connection.listener().is_none_or(|it| it.service.is_none());
    let live = server.revocations.live().register(connection.principal.clone(), Vec::new());
    let (adapter, stream) = Adapter::new(tcp);
    let mut proven = Proven::new(ReadAhead::of(stream), http2, connection, live);
    proven.ingress = listener
        .filter(|_| !http2)
        .map(|it| Arc::new(Ingress::new(adapter, &server.stack, &proven.connection, it)));
    speak_http(server, proven, ticket, shutdown).await
}

/// Serves a connection whose handshake another runtime has made.
async fn serve_moved(
    server: Arc<Server>,
    mut proven: Proven<Box<TlsStream<Tap<TcpStream, ReadAhead>>>>,
    ticket: Arc<Ticket>,
    shutdown: ShutdownWatch,
) -> Result<(), Refusal> {
    // A socket stays registered with the runtime that it began in, so a duplicate takes its place.
    let tcp = proven.stream.get_mut().0.stream_mut();
    *tcp = TcpStream::from_std(tcp.as_fd().try_clone_to_owned()?.into())?;
    speak_http(&server, proven, ticket, shutdown).await
}

/// Performs the TLS handshake. The stream is boxed, because it is large and moved several times.
async fn prove(
    server: &Server,
    identity: &IdentityStore,
    mut tcp: TcpStream,
    peer: SocketAddr,
    exempt: bool,
    ticket: &Ticket,
) -> Result<Proven<Box<TlsStream<Tap<TcpStream, ReadAhead>>>>, Refusal> {
    let failures = server.stack.limits().failures();
    match (!exempt).then(|| failures.admit_handshake(peer.ip())) {
        None | Some(Ok(Duration::ZERO)) => {}
        // Other hosts may share a member's address; what they do must not keep the member out.
        Some(_) if server.is_home_of_member(peer.ip()) => {}
        Some(Ok(delay)) => tokio::time::sleep(delay).await,
        Some(Err(_)) => return Err(Refusal::Blocked),
    }
    let acceptor = TlsAcceptor::from(identity.listener_config());
    let handshake = tokio::time::timeout(server.admission.limits().handshake, async {
        expect_tls(&mut tcp).await?;
        match acceptor.accept(ReadAhead::of(tcp)).into_fallible().await {
            Ok(tls) => Ok(Box::new(tls)),
            Err((error, mut tcp)) => {
                let refusal = if shows_bad_evidence(&error) {
                    failures.note_handshake(peer.ip());
                    Refusal::Untrusted(explain::handshake(&error))
                } else {
                    Refusal::Handshake(explain::handshake(&error))
                };
                // The alert says why; a connection reset could discard it.
                tcp.shutdown().await?;
                linger(&mut tcp).await;
                Err(refusal)
            }
        }
    });
    let tls = handshake.await.map_err(|_elapsed| Refusal::Timeout)??;
    let connection = connection_of(&tls, peer).inspect_err(|_| failures.note_handshake(peer.ip()))?;
    register(server, identity, tls, connection, ticket)
}

/// Serves a connection that a member has opened through a relay. It has no address: the relay's would pass for its own.
pub(in crate::server) async fn serve_tunnel(
    server: &Arc<Server>,
    relay: &NodeId,
    tunnel: Tunnel,
    ticket: Arc<Ticket>,
    shutdown: ShutdownWatch,
) -> Result<(), Refusal> {
    let Security::Tls(identity) = &server.security else { return Err(Refusal::Garbage) };
    let (tunnel, closed) = tunnel.lingering();
    let handshake = Box::pin(TlsAcceptor::from(identity.current().server_config()).accept(tunnel.0));
    let tls = tokio::time::timeout(server.admission.limits().handshake, handshake)
        .await
        .map_err(|_| Refusal::Timeout)?;
    let tls = Box::new(tls.map_err(|error| Refusal::Handshake(explain::handshake(&error)))?);
    let connection = connection_of(&tls, p2p_core::relay::OUTBOUND_ONLY)?;
    let Some(peer) = connection.peer().cloned() else {
        return Err(Refusal::Certificate("only nodes may connect through a relay".to_owned()));
    };
    let ending = server.stack.gateway().pool().tunnel_ending(&peer, relay);
    let proven = register(server, identity, tls, connection, &ticket)?;
    let serve = |shutdown| async move {
        match server.threads.main().filter(|_| proven.stream.get_ref().1.alpn_protocol() == Some(GOSSIP_ALPN))
        {
            None => speak_http(server, proven, ticket, shutdown).await,
            Some(main) => {
                let server = server.clone();
                let serving = main.spawn(async move { speak_http(&server, proven, ticket, shutdown).await });
                AbortOnDropHandle::new(serving).await.map_err(io::Error::other)?
            }
        }
    };
    drain::tunnel(shutdown, ending, closed, |shutdown| Box::pin(serve(shutdown))).await
}

/// Makes a connection end when its certificate is revoked.
fn register<S>(
    server: &Server,
    identity: &IdentityStore,
    mut tls: Box<TlsStream<S>>,
    mut connection: Connection,
    ticket: &Ticket,
) -> Result<Proven<Box<TlsStream<S>>>, Refusal> {
    if connection.certificate.is_some() {
        ticket.is_member();
    }
    if connection.peer().is_some() {
        tls.get_mut().1.set_buffer_limit(Some(PEER_TLS_BUFFER));
    }
    let chain = tls.get_ref().1.peer_certificates().unwrap_or_default();
    let live = match &connection.certificate {
        Some(certificate) => server.revocations.live().register_holder(certificate),
        None => server.revocations.live().register(connection.principal.clone(), Vec::new()),
    };
    // Resumed sessions are not verified again. Checked after registration, so that an eviction in between closes the connection.
    if let Some(node) = identity.bans().banned_in(chain) {
        return Err(Refusal::Evicted(node));
    }
    if let Some(certificate) = connection.certificate.clone() {
        let session = reauth::session(tls.get_ref().1, Side::Server, certificate, live.clone());
        connection = connection.with_session(session.map_err(|error| Refusal::Handshake(error.to_string()))?);
    }
    let http2 = matches!(tls.get_ref().1.alpn_protocol(), Some(b"h2" | GOSSIP_ALPN));
    Ok(Proven::new(tls, http2, connection, live))
}

/// Serves a connection over the local socket.
pub(in crate::server) async fn serve_local(
    server: &Arc<Server>,
    stream: std::os::unix::net::UnixStream,
    ticket: Arc<Ticket>,
    mut shutdown: ShutdownWatch,
) -> Result<(), Refusal> {
    let stream = UnixStream::from_std(stream)?;
    let connection = match &server.security {
        Security::Plain(principal) => Connection::new(local::ADDRESS, principal.clone()),
        Security::Tls(identity) => local::connection_of(&stream, identity).await?,
    };
    let ahead = tokio::time::timeout(server.admission.limits().preface, Reread::ahead(stream, 3));
    let stream = tokio::select! {
        read = ahead => read.map_err(|_elapsed| Refusal::Timeout)??,
        () = drain::connection(&mut shutdown) => return Ok(()),
    };
    let http2 = stream.first() == b"PRI";
    let stream = Tap::through(stream, Authority::new(http2));
    let live = server.revocations.live().register(connection.principal.clone(), Vec::new());
    speak_http(server, Proven::new(stream, http2, connection, live), ticket, shutdown).await
}

/// Whether a handshake failed because of the client's certificate, not ours.
fn shows_bad_evidence(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    matches!(error, Some(rustls::Error::InvalidCertificate(_)))
}

/// Answers plain HTTP with a readable hint that this port speaks TLS.
async fn expect_tls(tcp: &mut TcpStream) -> Result<(), Refusal> {
    let mut first = [0; 1];
    if tcp.peek(&mut first).await? == 0 {
        return Err(Refusal::Io(io::ErrorKind::UnexpectedEof.into()));
    }
    match first[0] {
        TLS_HANDSHAKE => Ok(()),
        byte if byte.is_ascii_uppercase() => {
            let problem = Fault::new(Reason::InvalidArgument, SPEAK_TLS).to_problem().to_string();
            let answer = format!(
                "HTTP/1.1 400 Bad Request\r\ncontent-type: application/problem+json\r\nconnection: close\r\n\
                content-length: {}\r\n\r\n{problem}",
                problem.len()
            );
            tcp.write_all(answer.as_bytes()).await?;
            tcp.shutdown().await?;
            linger(tcp).await;
            Err(Refusal::PlainHttp)
        }
        _ => Err(Refusal::Garbage),
    }
}

/// Identifies the client by its certificate. The handshake verified the chain, but a resumed session was not verified again,
/// so the validity period is checked here.
fn connection_of<S>(tls: &TlsStream<S>, peer: SocketAddr) -> Result<Connection, Refusal> {
    let chain = tls.get_ref().1.peer_certificates().unwrap_or_default();
    if chain.is_empty() {
        return Ok(Connection::new(peer.ip(), Principal::Anonymous));
    }
    let certificate =
        PeerCertificate::parse_chain(chain).map_err(|error| Refusal::Certificate(error.to_string()))?;
    if !certificate.is_in_time(UnixTime::now()) {
        return Err(Refusal::Certificate(format!(
            "the certificate of {} has expired or is not valid yet",
            certificate.spiffe
        )));
    }
    if certificate.spiffe.role == Role::TokenSigner {
        return Err(Refusal::Certificate("a token signer's certificate is not valid for TLS".to_owned()));
    }
    Ok(Connection::with_certificate(peer.ip(), certificate))
}

/// Serves HTTP until the client is done, the node drains, or the client's certificate has expired.
async fn speak_http<S>(
    server: &Arc<Server>,
    Proven { stream, http2, connection, live, ingress }: Proven<S>,
    ticket: Arc<Ticket>,
    shutdown: ShutdownWatch,
) -> Result<(), Refusal>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    if connection.peer().is_none() {
        server.stack.ready.wait().await;
    }
    let (speaker, activity) = (ticket.clone(), ticket.activity());
    let (timeout, of_http1) = (server.admission.limits().preface, (!http2).then(|| activity.clone()));
    let stream = Tap::through(stream, Paced::new(live.pace().clone(), server.metrics.rests.clone()));
    let stream = Waiting::on(stream, timeout, of_http1, move || speaker.speaks());
    let heads = stream.reading().heads();
    if connection.user.is_none()
        && connection.bridge().is_none()
        && connection.listener().is_none_or(|it| it.workload.is_none())
    {
        ticket.rests_on(&live);
    }
    let expiry = Expiry { connection: connection.clone(), server: server.clone() };
    // Nodes decide themselves how long to keep their connections.
    let idle =
        Some(server.admission.limits().idle).filter(|idle| !idle.is_zero() && connection.peer().is_none());
    let mut ends = Ends { shutdown, expiry, live, ticket, idle, heads: heads.clone() };
    let requests = Requests { stack: server.stack.clone(), connection, activity };
    let result = if http2 {
        let (streams, drain) = (server.admission.limits().streams, AtomicBool::new(false));
        let mut serving = Box::pin(http2::serve(stream, requests, streams, &drain, ends.shutdown.clone()));
        let result = ends.serve(serving.as_mut(), |_| drain.store(true, Ordering::Relaxed)).await;
        result.map_err(|error| (Offence::of_http2(&error), peer::error_chain(&error)))
    } else {
        // The builder has its own block, so that the open connection does not keep its memory.
        let mut serving = Box::pin({
            let heads = heads.clone();
            let ingress = ingress.clone();
            let stream = Explained::new(stream, ingress.as_ref().map(|it| it.has_forwarded.clone()));
            let service = service_fn(move |request| {
                heads.ended();
                answer_http1(&requests, ingress.as_ref(), request)
            });
            let mut builder = http1::Builder::new();
            builder.header_read_timeout(None).max_buf_size(HEAD_MAX);
            builder.serve_connection(TokioIo::new(stream), service).with_upgrades()
        });
        let result = ends.serve(serving.as_mut(), |serving| serving.graceful_shutdown()).await;
        drop(serving);
        if let Some(upgraded) = ingress.as_ref().and_then(|ingress| ingress.adapter.take_upgraded()) {
            // Its call ends when the node drains.
            let Ok(()) = ends.serve(pin!(upgraded.never_error()), |_| ()).await;
        }
        result.map_err(|error| (Offence::of_http1(&error), peer::error_chain(&error)))
    };
    let offence = match heads.missed() {
        Some(Missed::First) => return Err(Refusal::Preface),
        Some(Missed::Later) => Some(Offence::HeadLate),
        None => result.as_ref().err().and_then(|(offence, _)| *offence),
    };
    if let Some(offence) = offence {
        server.metrics.offended(offence);
    }
    if let Err((_, error)) = result {
        tracing::debug!(target: "p2p_node::server::accept", error, "connection ended");
    }
    Ok(())
}

/// Boxed, because hyper moves the future several times before running it.
fn answer_http1(
    Requests { stack, connection, activity }: &Requests,
    ingress: Option<&Arc<Ingress>>,
    request: Request<Incoming>,
) -> BoxFuture<'static, Result<Response<AnswerBody>, Infallible>> {
    let (stack, connection, begun) = (stack.clone(), connection.clone(), activity.begin());
    let mut request = Box::new(request.map(|body| Body::new(WholeBody::new(body, activity.clone()))));
    if connection.user.is_some() && connection.listener().is_none() {
        crate::server::stack::host::replace_path(request.headers_mut());
    }
    let version = request.version();
    let activity = activity.clone();
    if let Some(ingress) = ingress.cloned()
        && let Some(service) = ingress.service(&stack, &request)
    {
        return Box::pin(async move {
            Ok(announce_close(
                &stack,
                &activity,
                version,
                ingress.answer(&stack, service, request, begun).await,
            ))
        });
    }
    Box::pin(async move {
        let response = stack.answer(connection, request).await;
        Ok(announce_close(&stack, &activity, version, response.map(|body| body.of_connection(begun))))
    })
}

/// HTTP/1.1 has no GOAWAY: a connection that closes unannounced fails the request that is on its way.
fn announce_close(
    stack: &Stack,
    activity: &Activity,
    version: http::Version,
    mut response: Response<AnswerBody>,
) -> Response<AnswerBody> {
    let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let is_last = stack.is_stopping();
    activity.set_keeps_alive(!is_last && !is_upgraded);
    if is_last && !is_upgraded {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        // Otherwise hyper appends `keep-alive` for a client of HTTP/1.0.
        *response.version_mut() = version;
    }
    response
}
