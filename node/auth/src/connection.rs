//! What a connection has proved about its client: a certificate, a Unix user, a container's bridge, or nothing.
//!
//! The server builds one [`Connection`] when it accepts a client. Authentication derives the caller of each request from it.

use super::session::Session;
use crate::{
    pace::Pace,
    revocation::{LiveConnection, UsedToken},
    token::AccessToken,
};
use http::HeaderValue;
use p2p_config::Listener;
use p2p_identity::PeerCertificate;
use p2p_transport::last_use::LastUse;
use p2p_types::{ClusterId, NodeId, Principal, SpiffeId, Subject};
use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
};

/// What a connection proved when it was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The peer's address.
    pub address: IpAddr,
    /// The principal that its certificate names, or that its user has at the socket.
    pub principal: Principal,
    kind: ConnectionKind,
    /// `principal` as a value for `p2p-principal`; `None` for an anonymous client.
    pub(super) principal_header: Option<HeaderValue>,
    /// Closes the connection, for example when its credentials are revoked.
    live: Option<LiveConnection>,
    /// The request header that made [`Self::for_page`] drop the connection's rights. A refusal names it.
    pub(super) page_header: Option<&'static str>,
    /// Caches the names of the first workload that has called over the connection. Only a new policy changes the workload.
    pub(super) workload_names: OnceLock<Arc<WorkloadNames>>,
}

/// Where a client has connected, with the facts that identify the client there.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ConnectionKind {
    /// Nothing identifies the client: it has no certificate, or the node runs without TLS.
    Unidentified,
    /// The node's port, with a client certificate.
    Certified {
        certificate: Arc<PeerCertificate>,
        /// Lets the client prove a renewed certificate without a new handshake.
        session: Option<Arc<Session>>,
    },
    /// The node's Unix socket.
    Socket(UnixUser),
    /// A listener.
    Listener(Box<ListenerConnection>),
}

/// A user of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalUser {
    /// The user id.
    pub uid: u32,
    /// Whether the user operates the node: root, or the user that the node runs as.
    pub operator: bool,
}

/// The user who has opened a connection, as the system reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnixUser {
    id: LocalUser,
    /// The lookup of the name can fail and succeed later, so all copies of the connection share one cell.
    name: Arc<OnceLock<String>>,
}

impl UnixUser {
    /// The user `id`, with its name if that is known.
    pub fn new(id: LocalUser, name: Option<String>) -> Self {
        Self { id, name: Arc::new(name.map(OnceLock::from).unwrap_or_default()) }
    }
}

/// What this host knows about the client of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenerClient {
    /// This host knows nothing about the client.
    Unknown,
    /// The client runs as this user.
    User(UnixUser),
    /// The client runs in a container on this bridge.
    Container(Arc<str>),
}

/// A connection that a listener has accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListenerConnection {
    pub(super) listener: Arc<Listener>,
    /// This node.
    pub(super) node: NodeId,
    client: ListenerClient,
    /// The listener's `workload` as a value for `p2p-principal`. [`Connection::anonymous`] clears it.
    workload_header: Option<HeaderValue>,
    /// Whether the connection carries calls of TCP or HTTP services, which admit only callers that a rule names.
    pub(super) is_tcp_or_http: bool,
    /// When the listener last admitted a request.
    last_admission: Arc<LastUse>,
}

/// The names of a workload, which are too costly to format for each call.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WorkloadNames {
    pub(super) workload: NodeId,
    /// The name as rules write it: `workload:NAME`.
    pub(super) subject: Option<Subject>,
    /// The name as services see it: a SPIFFE id.
    pub(super) header: Option<HeaderValue>,
}

impl WorkloadNames {
    pub(super) fn of(cluster: &ClusterId, workload: &NodeId) -> Self {
        Self {
            workload: workload.clone(),
            subject: format!("workload:{workload}").parse().ok(),
            header: workload_header(cluster, workload),
        }
    }
}

/// The SPIFFE id under which services see `workload`.
pub(super) fn workload_header(cluster: &ClusterId, workload: &NodeId) -> Option<HeaderValue> {
    HeaderValue::try_from(format!("spiffe://{cluster}/workload/{workload}")).ok()
}

impl Connection {
    /// A connection from `address`, authenticated as `principal`.
    pub fn new(address: IpAddr, principal: Principal) -> Self {
        let principal_header = match &principal {
            Principal::Anonymous => None,
            Principal::Certificate(_) | Principal::Token(_) => {
                HeaderValue::from_str(&principal.to_string()).ok()
            }
        };
        Self {
            address,
            principal,
            kind: ConnectionKind::Unidentified,
            principal_header,
            live: None,
            page_header: None,
            workload_names: OnceLock::new(),
        }
    }

    /// A connection from `address` that was opened with a verified `certificate`.
    pub fn with_certificate(address: IpAddr, certificate: PeerCertificate) -> Self {
        let principal = Principal::Certificate(certificate.spiffe.clone());
        let kind = ConnectionKind::Certified { certificate: Arc::new(certificate), session: None };
        Self { kind, ..Self::new(address, principal) }
    }

    /// A connection of `user` to the node's socket, where that user has `principal`.
    pub fn at_socket(address: IpAddr, principal: Principal, user: UnixUser) -> Self {
        Self { kind: ConnectionKind::Socket(user), ..Self::new(address, principal) }
    }

    /// A connection of `client` to a `listener` of `node`, which records its requests in `last_admission`.
    pub fn at_listener(
        address: IpAddr,
        client: ListenerClient,
        listener: Arc<Listener>,
        last_admission: Arc<LastUse>,
        node: &SpiffeId,
    ) -> Self {
        let listener_connection = ListenerConnection {
            node: node.name.clone(),
            client,
            workload_header: listener.workload.as_ref().and_then(|name| workload_header(&node.cluster, name)),
            is_tcp_or_http: listener.service.is_some(),
            last_admission,
            listener,
        };
        Self {
            kind: ConnectionKind::Listener(Box::new(listener_connection)),
            ..Self::new(address, Principal::Anonymous)
        }
    }

    /// The client's certificate, if it has presented one.
    pub fn certificate(&self) -> Option<&Arc<PeerCertificate>> {
        let ConnectionKind::Certified { certificate, .. } = &self.kind else { return None };
        Some(certificate)
    }

    /// Lets a client with a certificate prove renewed certificates in `new_session`.
    pub fn with_session(mut self, new_session: Arc<Session>) -> Self {
        if let ConnectionKind::Certified { session, .. } = &mut self.kind {
            *session = Some(new_session);
        }
        self
    }

    /// The TLS session, if the client has presented a certificate.
    pub fn session(&self) -> Option<&Session> {
        let ConnectionKind::Certified { session, .. } = &self.kind else { return None };
        session.as_deref()
    }

    /// The connection with the certificate that its client has since proved in the session; `None` if the certificate is
    /// unchanged.
    pub fn renewed(&self) -> Option<Self> {
        let ConnectionKind::Certified { certificate, session: Some(session) } = &self.kind else {
            return None;
        };
        let latest = session.certificate();
        if Arc::ptr_eq(certificate, &latest) {
            return None;
        }
        let kind = ConnectionKind::Certified { certificate: latest, session: Some(session.clone()) };
        Some(Self { kind, ..self.clone() })
    }

    fn unix_user(&self) -> Option<&UnixUser> {
        match &self.kind {
            ConnectionKind::Socket(user) => Some(user),
            ConnectionKind::Listener(listener_connection)
                if let ListenerClient::User(user) = &listener_connection.client =>
            {
                Some(user)
            }
            ConnectionKind::Listener(_) | ConnectionKind::Certified { .. } | ConnectionKind::Unidentified => {
                None
            }
        }
    }

    /// The user who has opened the connection, at the socket or at a listener.
    pub fn user(&self) -> Option<LocalUser> {
        self.unix_user().map(|user| user.id)
    }

    /// The name of the client's Unix user, if that is known.
    pub fn user_name(&self) -> Option<&str> {
        self.unix_user()?.name.get().map(String::as_str)
    }

    /// The id of the client's Unix user, if the name is unknown.
    pub fn unnamed_user(&self) -> Option<u32> {
        let user = self.unix_user()?;
        if user.name.get().is_some() { None } else { Some(user.id.uid) }
    }

    /// Sets the name of the client's Unix user, which was unknown when the connection was opened.
    pub fn set_user_name(&self, name: String) {
        if let Some(user) = self.unix_user() {
            user.name.get_or_init(|| name);
        }
    }

    pub(super) fn as_listener_connection(&self) -> Option<&ListenerConnection> {
        let ConnectionKind::Listener(listener_connection) = &self.kind else { return None };
        Some(listener_connection)
    }

    /// The listener that has accepted the connection.
    pub fn listener(&self) -> Option<&Listener> {
        Some(&self.as_listener_connection()?.listener)
    }

    /// The bridge of the container that has opened the connection.
    pub fn bridge(&self) -> Option<&str> {
        let ListenerClient::Container(bridge) = &self.as_listener_connection()?.client else { return None };
        Some(bridge)
    }

    /// The same connection of a listener, for requests to HTTP services: only a rule admits its caller.
    pub fn for_http_services(&self) -> Self {
        let mut connection = self.clone();
        if let ConnectionKind::Listener(listener_connection) = &mut connection.kind {
            listener_connection.is_tcp_or_http = true;
        }
        connection
    }

    /// Records at the connection's listener, if there is one, that a request was admitted.
    pub fn record_admission(&self, now: tokio::time::Instant) {
        if let Some(listener_connection) = self.as_listener_connection() {
            listener_connection.last_admission.record(now);
        }
    }

    /// The workload that the listener's configuration makes of every client, and its value for `p2p-principal`.
    pub(super) fn listener_workload(&self) -> Option<(&NodeId, &HeaderValue)> {
        let listener_connection = self.as_listener_connection()?;
        let name = listener_connection.listener.workload.as_ref()?;
        let header = listener_connection.workload_header.as_ref()?;
        Some((name, header))
    }

    /// The node at the other end, if another node has opened the connection. An operator at the local socket has the principal
    /// of this node, but is no peer.
    pub fn peer(&self) -> Option<&NodeId> {
        if self.user().is_some() { None } else { self.principal.node() }
    }

    /// Returns this connection if only the client at `origin` uses it. A node or a proxy makes the calls of many clients over
    /// one connection.
    pub fn used_only_by(&self, origin: IpAddr) -> Option<&Self> {
        if self.peer().is_none() && origin == self.address { Some(self) } else { None }
    }

    /// The same connection, without its certificate, user, bridge and workload.
    pub fn anonymous(&self) -> Self {
        let mut kind = ConnectionKind::Unidentified;
        // The listener still says which namespace and services a request is for.
        if let Some(listener_connection) = self.as_listener_connection() {
            let listener_connection = ListenerConnection {
                client: ListenerClient::Unknown,
                workload_header: None,
                ..listener_connection.clone()
            };
            kind = ConnectionKind::Listener(Box::new(listener_connection));
        }
        Self { kind, live: self.live.clone(), ..Self::new(self.address, Principal::Anonymous) }
    }

    /// [`Self::anonymous`], for a request whose `header` shows that a web page may have sent it. Any site can make a browser
    /// send requests to this host (cross-site request forgery), so only a token authenticates such a request.
    pub fn for_page(&self, header: &'static str) -> Self {
        let had_rights = self.principal != Principal::Anonymous || self.is_locally_trusted();
        // A refusal names the first header that has cost the connection its rights.
        let mut page_header = self.page_header;
        if page_header.is_none() && had_rights {
            page_header = Some(header);
        }
        Self { page_header, ..self.anonymous() }
    }

    /// Whether Docker's NAT has hidden the client's Unix user, which a refusal then explains. On a bridge's address, a listener
    /// admits only containers and this host. A client there that is neither a container nor a known user was masqueraded.
    pub(super) fn has_hidden_user(&self) -> bool {
        self.listener().is_some_and(|listener| listener.admits_bridges())
            && !self.address.is_loopback()
            && !self.is_locally_trusted()
    }

    /// Whether this host knows who the client is: a Unix user, a container on a bridge, or the workload of a listener.
    pub fn has_local_identity(&self) -> bool {
        self.user().is_some() || self.listener_workload().is_some() || self.bridge().is_some()
    }

    /// Whether the client is *locally trusted*: it has rights without having presented credentials. Either it has a local
    /// identity (a Unix user, a bridge or a listener's workload), or the node runs without TLS and gives every client the same
    /// principal.
    pub fn is_locally_trusted(&self) -> bool {
        let has_principal_without_tls =
            self.certificate().is_none() && self.principal != Principal::Anonymous;
        self.has_local_identity() || has_principal_without_tls
    }

    /// Sets the handle by which a revocation of its certificate or tokens closes the connection.
    pub fn with_live_connection(self, live: LiveConnection) -> Self {
        Self { live: Some(live), ..self }
    }

    /// Slows down the reading of the connection while its client exceeds a limit. `None` without [`Self::with_live_connection`].
    pub fn pace(&self) -> Option<&Arc<Pace>> {
        self.live.as_ref().map(LiveConnection::pace)
    }

    /// Closes the connection, with all its calls in progress. Returns whether the connection was open.
    pub fn close(&self) -> bool {
        self.live.as_ref().is_some_and(LiveConnection::close)
    }

    /// Whether the connection was ordered to close, for example by a revocation.
    pub(super) fn is_closed(&self) -> bool {
        self.live.as_ref().is_some_and(LiveConnection::is_closed)
    }

    /// Arranges that the connection closes when `token` is revoked, or a token with which `token` was issued.
    pub(super) fn bind_token(&self, token: &AccessToken) {
        if let Some(live) = &self.live {
            for (holder, issued_at, signer) in token.lineage() {
                live.record_token(holder, || UsedToken {
                    holder: holder.clone(),
                    issued_at,
                    signer: signer.clone(),
                });
            }
        }
    }
}
