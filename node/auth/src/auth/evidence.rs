//! Authentication: who makes a request, as far as it is proven.

use super::{
    bearer::{self, Reading},
    listener::{Via, workload_header},
    metrics::ASSERTION,
    session::Session,
};
use crate::{
    revocation::{LiveConnection, UsedToken},
    token::{AccessToken, TokenRefusal, Verifier, claimed_subject},
};
use http::{HeaderMap, HeaderName, HeaderValue, header::AUTHORIZATION};
use p2p_config::Listener;
use p2p_core::{
    ClusterId, NodeId, Principal, SpiffeId, Subject,
    policy::{ActsAs, Requester},
};
use p2p_identity::PeerCertificate;
use p2p_runtime::{
    error::{Fault, Reason},
    pace::Pace,
};
use rustls_pki_types::UnixTime;
use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Instant,
};

/// Set on calls between nodes: this call has made its one hop and must be served here.
pub const HOP: HeaderName = HeaderName::from_static("p2p-hop");
/// The caller that a forwarding node asserts: a SPIFFE id. Services find the caller here: a SPIFFE id, or the subject of an
/// access token. Removed unless a node sets it.
pub const PRINCIPAL: HeaderName = HeaderName::from_static("p2p-principal");
/// The node where the call entered the cluster. Passed to services; removed unless a node sets it.
pub const ENTRY_NODE: HeaderName = HeaderName::from_static("p2p-entry-node");
/// The node whose service answered. Responses without it come from a node itself, and say why the call did not reach its service.
pub const SERVED_BY: HeaderName = HeaderName::from_static("p2p-served-by");
/// Identifies a call at each node that it passes, and in every response. Assigned where the call enters.
pub const CALL_ID: HeaderName = HeaderName::from_static("p2p-call-id");
/// Set by callers: only this node may serve the call.
pub const TARGET_NODE: HeaderName = HeaderName::from_static("p2p-target-node");

/// What a connection proved when it was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The peer's address.
    pub address: IpAddr,
    /// The principal that its certificate names.
    pub principal: Principal,
    /// The certificate, if there is one.
    pub certificate: Option<Arc<PeerCertificate>>,
    session: Option<Arc<Session>>,
    /// The principal as passed to services.
    header: Option<HeaderValue>,
    /// Closes the connection, for example when its credentials are revoked.
    live: Option<LiveConnection>,
    /// The user who opened it over the local socket or a listener, as reported by the system.
    pub user: Option<LocalUser>,
    /// Shared by its copies, and empty until a lookup has succeeded.
    user_name: Option<Arc<OnceLock<String>>>,
    /// The listener that has accepted it, if one has.
    pub(super) via: Option<Box<Via>>,
    /// The header for which a request has lost the rights of its connection.
    pub(super) page_header: Option<&'static str>,
    /// The names of the first workload that has called over the connection. Only a new policy brings another.
    workload_names: OnceLock<Arc<WorkloadNames>>,
}

/// The names of a workload, which are too costly to format for each call.
#[derive(Debug, PartialEq, Eq)]
struct WorkloadNames {
    workload: NodeId,
    /// As rules write it.
    subject: Option<Subject>,
    /// As services see it.
    header: Option<HeaderValue>,
}

impl WorkloadNames {
    fn of(cluster: &ClusterId, workload: &NodeId) -> Self {
        Self {
            workload: workload.clone(),
            subject: format!("workload:{workload}").parse().ok(),
            header: workload_header(cluster, workload),
        }
    }
}

/// A user of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalUser {
    /// The user id.
    pub uid: u32,
    /// Whether it operates the node: root, or the user that the node runs as.
    pub operator: bool,
}

impl Connection {
    /// A connection from `address`, authenticated as `principal`.
    pub fn new(address: IpAddr, principal: Principal) -> Self {
        let header = match &principal {
            Principal::Anonymous => None,
            Principal::Certificate(_) | Principal::Token(_) => {
                HeaderValue::from_str(&principal.to_string()).ok()
            }
        };
        Self {
            address,
            principal,
            certificate: None,
            session: None,
            header,
            live: None,
            user: None,
            user_name: None,
            via: None,
            page_header: None,
            workload_names: OnceLock::new(),
        }
    }

    /// A connection from `address` that was opened with a verified `certificate`.
    pub fn with_certificate(address: IpAddr, certificate: PeerCertificate) -> Self {
        let principal = Principal::Certificate(certificate.spiffe.clone());
        Self { certificate: Some(Arc::new(certificate)), ..Self::new(address, principal) }
    }

    /// Lets the node that has opened it prove renewed certificates in `session`.
    pub fn with_session(self, session: Arc<Session>) -> Self {
        Self { session: Some(session), ..self }
    }

    /// Its session, if another node has opened it.
    pub fn session(&self) -> Option<&Session> {
        self.session.as_deref()
    }

    /// Marks it as opened by a user of this host.
    pub fn of_user(self, user: LocalUser) -> Self {
        Self { user: Some(user), ..self }
    }

    /// Sets the name of that user.
    #[doc(hidden)]
    pub fn with_user_name(self, name: Option<String>) -> Self {
        Self { user_name: Some(Arc::new(name.map(OnceLock::from).unwrap_or_default())), ..self }
    }

    /// The id of its user, if the name is unknown.
    pub fn unnamed_user(&self) -> Option<u32> {
        self.user.filter(|_| self.user_name().is_none()).map(|user| user.uid)
    }

    /// Sets the name that [`Self::with_user_name`] lacked.
    pub fn name_user(&self, name: String) {
        if let Some(known) = &self.user_name {
            known.get_or_init(|| name);
        }
    }

    /// Marks it as accepted by a `listener` of `node`.
    #[doc(hidden)]
    pub fn through(self, listener: Arc<Listener>, node: &SpiffeId) -> Self {
        let workload = listener.workload.as_ref().and_then(|name| workload_header(&node.cluster, name));
        let needs_rule = listener.service.is_some();
        Self {
            via: Some(Box::new(Via {
                listener,
                node: node.name.clone(),
                workload,
                bridge: None,
                needs_rule,
            })),
            ..self
        }
    }

    /// Marks a connection of a listener as that of a container on `bridge`.
    #[doc(hidden)]
    pub fn behind(self, bridge: Option<Arc<str>>) -> Self {
        Self { via: self.via.map(|via| Box::new(Via { bridge, ..*via })), ..self }
    }

    /// The bridge of the container that has opened it.
    #[doc(hidden)]
    pub fn bridge(&self) -> Option<&str> {
        self.via.as_ref()?.bridge.as_deref()
    }

    /// The same connection of a listener, for requests to HTTP services: only a rule admits its caller.
    pub fn for_http_services(&self) -> Self {
        let via = self.via.clone().map(|via| Box::new(Via { needs_rule: true, ..*via }));
        Self { via, ..self.clone() }
    }

    /// The listener that has accepted it.
    #[doc(hidden)]
    pub fn listener(&self) -> Option<&Listener> {
        self.via.as_ref().map(|via| &*via.listener)
    }

    /// The workload of its listener, with its name for services.
    fn workload(&self) -> Option<(&NodeId, &HeaderValue)> {
        self.via.as_ref().and_then(|via| via.listener.workload.as_ref().zip(via.workload.as_ref()))
    }

    /// The name of its Unix user, if that is known.
    pub fn user_name(&self) -> Option<&str> {
        self.user_name.as_ref()?.get().map(String::as_str)
    }

    /// The node at the other end. A user of this host who counts as its node is none.
    pub fn peer(&self) -> Option<&NodeId> {
        self.principal.node().filter(|_| self.user.is_none())
    }

    /// This connection, if it is that of the client at `origin`. Nodes and proxies make the calls of many clients over one.
    pub fn used_only_by(&self, origin: IpAddr) -> Option<&Self> {
        (self.peer().is_none() && origin == self.address).then_some(self)
    }

    /// The same connection, coming from `address`.
    pub fn from_address(&self, address: IpAddr) -> Self {
        Self { address, ..self.clone() }
    }

    /// The same connection, without the rights that it has proved.
    #[doc(hidden)]
    pub fn anonymous(&self) -> Self {
        let via = self.via.clone().map(|via| Box::new(Via { workload: None, bridge: None, ..*via }));
        Self { live: self.live.clone(), via, ..Self::new(self.address, Principal::Anonymous) }
    }

    /// [`Self::anonymous`], for a request whose `header` shows that a web page may have sent it.
    #[doc(hidden)]
    pub fn for_page(&self, header: &'static str) -> Self {
        let had_rights = self.principal != Principal::Anonymous || self.is_believed_for_its_place();
        Self { page_header: self.page_header.or(had_rights.then_some(header)), ..self.anonymous() }
    }

    /// Whether Docker has hidden its user, which a refusal then explains. Beyond loopback, a listener for bridges admits only
    /// containers and this host, so a client there that is neither a container nor a known user was masqueraded.
    pub(super) fn has_hidden_user(&self) -> bool {
        self.listener().is_some_and(|listener| listener.admits_bridges())
            && !self.address.is_loopback()
            && !self.is_believed_for_its_place()
    }

    /// Whether its opener is trusted for being on this host, not for credentials.
    pub fn is_believed_for_its_place(&self) -> bool {
        self.user.is_some()
            || self.workload().is_some()
            || self.bridge().is_some()
            || (self.certificate.is_none() && self.principal != Principal::Anonymous)
    }

    /// Sets what closes it when a token that was presented over it is revoked.
    pub fn closed_by(self, live: LiveConnection) -> Self {
        Self { live: Some(live), ..self }
    }

    /// The pace at which it is read, if it is open.
    pub fn pace(&self) -> Option<&Arc<Pace>> {
        self.live.as_ref().map(LiveConnection::pace)
    }

    /// Closes it, with all calls in progress on it. Returns whether it was open.
    pub fn close(&self) -> bool {
        self.live.as_ref().is_some_and(LiveConnection::close)
    }

    /// Makes the connection depend on `token` as well, and on those by which that was issued. A node's connection
    /// carries the tokens of many callers and depends on none of them: the caller's own connection, where the call
    /// entered, is closed instead.
    fn rests_on(&self, token: &AccessToken) {
        if let Some(live) = &self.live {
            for (holder, issued_at, signer) in token.lineage() {
                live.note(holder, || UsedToken { holder: holder.clone(), issued_at, signer: signer.clone() });
            }
        }
    }
}

/// A token as presented, and what it proves.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Shown {
    token: Arc<AccessToken>,
    /// The value of `authorization`, marked as sensitive.
    header: HeaderValue,
}

/// The caller of a request; every handler finds it in the request's extensions as `Arc<Caller>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The connection over which the request came.
    pub connection: Arc<Connection>,
    /// The origin of the request: the connection's address, or the one that a trusted proxy reports.
    pub address: IpAddr,
    /// Who calls: the holder of the token, or else the connection's principal, or the one that a forwarding node asserts.
    pub principal: Principal,
    /// The node that forwarded the call, if one did.
    pub forwarded_by: Option<NodeId>,
    /// When the request arrived.
    pub arrived: Instant,
    shown: Option<Shown>,
    /// The workload of a local user or container, or the one that a forwarding node claims. It counts for user services only.
    workload: Option<NodeId>,
    /// The name that services find in `p2p-principal`.
    header: Option<HeaderValue>,
}

impl Caller {
    /// `principal`, calling over its own connection.
    #[cfg(any(test, feature = "testing"))]
    pub fn of(principal: Principal, address: IpAddr) -> Self {
        let connection = Arc::new(Connection::new(address, principal.clone()));
        let arrived = Instant::now();
        Self {
            connection,
            address,
            principal,
            forwarded_by: None,
            arrived,
            shown: None,
            workload: None,
            header: None,
        }
    }

    /// Returns this caller with `address` as the origin of its request.
    pub(super) fn coming_from(self, address: IpAddr) -> Self {
        Self { address, ..self }
    }

    /// Its workload: that of a local user, or the one that a forwarding node claims.
    #[doc(hidden)]
    pub fn workload(&self) -> Option<&NodeId> {
        self.workload.as_ref()
    }

    /// Makes the caller that `workload`. The connection keeps the names of its first workload, so most calls format none.
    pub(super) fn act_as(&mut self, cluster: &ClusterId, workload: &NodeId) {
        self.workload = Some(workload.clone());
        self.connection.workload_names.get_or_init(|| Arc::new(WorkloadNames::of(cluster, workload)));
        self.header = match self.workload_names() {
            Some(names) => names.header.clone(),
            None => workload_header(cluster, workload),
        };
    }

    /// The names that the connection keeps, if they are those of the caller's workload.
    fn workload_names(&self) -> Option<&Arc<WorkloadNames>> {
        self.connection.workload_names.get().filter(|names| self.workload.as_ref() == Some(&names.workload))
    }

    /// [`Self::name`], if it is a workload or has a token.
    #[doc(hidden)]
    pub fn subject(&self) -> Option<Subject> {
        // Two shortcuts spare most calls the formatting and parsing of the name.
        if let Some(names) = self.workload_names() {
            return names.subject.clone();
        }
        if self.workload.is_none() {
            let Principal::Token(holder) = &self.principal else { return None };
            if !holder.subject.is_reserved() {
                return Some(holder.subject.clone());
            }
        }
        self.name().parse().ok()
    }

    /// Sets who services and other nodes are told that it is.
    pub(super) fn present_as(&mut self, identity: ActsAs) {
        match identity {
            ActsAs::Own => {}
            ActsAs::WithoutWorkload => self.header = self.connection.header.clone(),
            ActsAs::Anonymous => (self.principal, self.header) = (Principal::Anonymous, None),
        }
    }

    /// What rules see of it in a call of `path`.
    #[doc(hidden)]
    pub fn requester(&self, path: &str) -> Requester<'_> {
        let requester = Requester {
            workload: self.workload.as_ref().map(NodeId::as_str),
            uid: self.user().map(|user| user.uid),
            user_name: self.connection.user_name(),
            bridge: self.bridge(),
            in_scope: self.token().is_some_and(|token| token.scope.matches(path)),
            subject_vouched: self.token().is_some_and(|token| token.is_vouched_for()),
            ..Requester::of(&self.principal)
        };
        match (&self.connection.principal, &self.forwarded_by) {
            (Principal::Certificate(entry), Some(_)) => requester.forwarded(entry),
            _ => requester,
        }
    }

    /// Whether it has neither credentials nor a user of this host.
    #[doc(hidden)]
    pub fn is_anonymous(&self) -> bool {
        self.principal == Principal::Anonymous && self.workload.is_none() && self.user().is_none()
    }

    pub(super) fn header(&self) -> Option<&[u8]> {
        self.header.as_ref().map(HeaderValue::as_bytes)
    }

    /// Its name as rules write it.
    #[doc(hidden)]
    pub fn name(&self) -> String {
        match (&self.workload, &self.principal, self.user()) {
            (Some(workload), _, _) => ["workload:", workload.as_str()].concat(),
            (None, Principal::Anonymous, Some(user)) => format!("uid:{}", user.uid),
            // Releases before 0.2 issued such tokens.
            (None, Principal::Token(holder), _) if holder.subject.is_reserved() => {
                format!("token:{}", holder.subject)
            }
            (None, Principal::Token(holder), _) => holder.subject.as_str().to_owned(),
            (None, principal, _) => principal.to_string(),
        }
    }

    /// The token presented with the request.
    pub fn token(&self) -> Option<&Arc<AccessToken>> {
        self.shown.as_ref().map(|shown| &shown.token)
    }

    /// The user of this host who calls, unless the request has a token: explicit credentials take precedence.
    pub fn user(&self) -> Option<LocalUser> {
        self.connection.user.filter(|_| self.shown.is_none())
    }

    /// The bridge of the container that calls, unless the request has a token.
    pub(super) fn bridge(&self) -> Option<&str> {
        self.connection.bridge().filter(|_| self.shown.is_none())
    }

    /// The caller, by credentials that this node has verified itself: the token, or else the connection's certificate.
    pub fn proven(&self) -> &Principal {
        if self.shown.is_some() { &self.principal } else { &self.connection.principal }
    }

    /// Whether the caller is an admin, or operates this node, by credentials that this node has verified itself.
    pub fn is_in_charge(&self) -> bool {
        self.proven().is_admin() || self.user().is_some_and(|user| user.operator)
    }

    /// Tells a service of this node who calls, and where the call entered the cluster: at the forwarding node, as proven by
    /// its certificate, or else `here`. The token has been removed: it is for nodes only.
    pub fn identify(&self, headers: &mut HeaderMap, here: &HeaderValue) {
        set_principal(headers, self.header.as_ref());
        self.name_entry_node(headers, here);
    }

    /// Names the entry node in `headers`: the forwarding node, or else `here`.
    fn name_entry_node(&self, headers: &mut HeaderMap, here: &HeaderValue) {
        let forwarder = self.forwarded_by.as_ref().and_then(|node| HeaderValue::from_str(node.as_str()).ok());
        headers.insert(ENTRY_NODE, forwarder.unwrap_or_else(|| here.clone()));
    }

    /// Whether its token may change the cluster, and so must not leave this node.
    #[doc(hidden)]
    pub fn has_writing_token(&self) -> bool {
        self.token().is_some_and(|token| token.scope.may_write())
    }

    /// Tells the next node who calls: by the token, which it verifies itself, or else by name. A token that may write never
    /// leaves this node. A built-in method then sees this node as its caller, and a user service an anonymous one.
    #[doc(hidden)]
    pub fn tell_next_node(&self, headers: &mut HeaderMap) {
        let name = if self.shown.is_none() { self.header.as_ref() } else { None };
        set_principal(headers, name);
        headers.insert(HOP, HeaderValue::from_static("1"));
        if let Some(shown) = &self.shown
            && !self.has_writing_token()
        {
            headers.append(AUTHORIZATION, shown.header.clone());
        }
    }

    /// Tells the next node who calls, and names the entry node.
    #[deprecated(note = "the router does this; a node knows the entry node by its certificate")]
    pub fn pass_on(&self, headers: &mut HeaderMap, here: &HeaderValue) {
        self.tell_next_node(headers);
        self.name_entry_node(headers, here);
    }
}

/// Sets [`PRINCIPAL`] to `principal`, or removes it.
fn set_principal(headers: &mut HeaderMap, principal: Option<&HeaderValue>) {
    match principal {
        Some(header) => headers.insert(PRINCIPAL, header.clone()),
        None => headers.remove(PRINCIPAL),
    };
}

/// Why authentication failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Token(#[from] TokenRefusal),
    /// The token in this header has a valid signature, so its claims can be believed.
    #[error("{0}")]
    GenuineToken(TokenRefusal, HeaderValue),
    #[error("p2p-principal is not a SPIFFE id of this cluster")]
    Assertion,
}

impl Failure {
    /// The failure for the token in `header`. The verifier checks times and revocations only after the signature, so those
    /// refusals prove that the token is genuine.
    fn of_token(refusal: TokenRefusal, header: &HeaderValue) -> Self {
        if matches!(refusal, TokenRefusal::Expired | TokenRefusal::NotYetValid | TokenRefusal::Revoked) {
            return Self::GenuineToken(refusal, header.clone());
        }
        Self::Token(refusal)
    }

    /// Whose token was refused, if that is proven.
    pub(super) fn subject(&self) -> Option<Subject> {
        let Self::GenuineToken(_, header) = self else { return None };
        claimed_subject(bearer::text(header))
    }

    pub(super) fn word(&self) -> &'static str {
        match self {
            Self::Token(refusal) | Self::GenuineToken(refusal, _) => refusal.word(),
            Self::Assertion => ASSERTION,
        }
    }

    pub(super) fn to_fault(&self) -> Fault {
        match self {
            Self::Assertion => Fault::new(Reason::InvalidArgument, self.to_string()),
            Self::Token(refusal) | Self::GenuineToken(refusal, _) => {
                let mut fault = Fault::new(Reason::Unauthenticated, refusal.public());
                fault.refused_token = true;
                fault
            }
        }
    }
}

/// Determines the caller. A token takes precedence over the certificate, and over what a forwarding node asserts.
pub(super) fn authenticate(
    connection: &Arc<Connection>,
    headers: &mut HeaderMap,
    reading: Reading<'_>,
    verifier: &Verifier,
    arrived: Instant,
    wall_clock: fn() -> UnixTime,
) -> Result<Caller, Failure> {
    // Only a node can forward a call, and so assert its caller. Services must not see these headers from anybody else.
    let has_hopped = headers.remove(HOP).is_some();
    let asserted = headers.remove(PRINCIPAL);
    headers.remove(ENTRY_NODE);
    let forwarded_by = if has_hopped { connection.peer().cloned() } else { None };

    let shown = match reading.take(headers, forwarded_by.is_some())? {
        Some(header) => Some(verify_token(connection, header, verifier, wall_clock())?),
        None => None,
    };
    let identity = if let Some(shown) = &shown {
        Identity::of_token(&shown.token)
    } else if forwarded_by.is_some() {
        Identity::asserted_by(&connection.principal, asserted)?
    } else {
        Identity::of_connection(connection)
    };
    Ok(Caller {
        connection: connection.clone(),
        address: connection.address,
        principal: identity.principal,
        forwarded_by,
        arrived,
        shown,
        workload: identity.workload,
        header: identity.header,
    })
}

/// Verifies the token in `header`. From then on, its revocation closes a client's `connection`.
fn verify_token(
    connection: &Connection,
    header: HeaderValue,
    verifier: &Verifier,
    now: UnixTime,
) -> Result<Shown, Failure> {
    let token = verifier
        .verify_bytes(bearer::bytes(&header), now)
        .map_err(|refusal| Failure::of_token(refusal, &header))?;
    if connection.peer().is_none() {
        connection.rests_on(&token);
        // Checked again, because a revocation in between did not find this connection.
        verifier.check(&token)?;
    }
    Ok(Shown { token, header })
}

/// Who a request is from.
struct Identity {
    principal: Principal,
    workload: Option<NodeId>,
    /// The name that services find in [`PRINCIPAL`].
    header: Option<HeaderValue>,
}

impl Identity {
    fn of_token(token: &AccessToken) -> Self {
        Self { principal: token.principal(), workload: None, header: Some(token.header.clone()) }
    }

    /// The opener of `connection`, or the workload that its listener makes of every caller.
    fn of_connection(connection: &Connection) -> Self {
        let principal = connection.principal.clone();
        match connection.workload() {
            Some((name, header)) => {
                Self { principal, workload: Some(name.clone()), header: Some(header.clone()) }
            }
            None => Self { principal, workload: None, header: connection.header.clone() },
        }
    }

    /// The caller that the node `forwarder` names in `header`. Without one, the caller is anonymous, not that node.
    fn asserted_by(forwarder: &Principal, header: Option<HeaderValue>) -> Result<Self, Failure> {
        let Some(value) = &header else {
            return Ok(Self { principal: Principal::Anonymous, workload: None, header: None });
        };
        if let Some(workload) = asserted_workload(value, forwarder) {
            // For limits, workloads count as their node.
            return Ok(Self { principal: forwarder.clone(), workload: Some(workload), header });
        }
        let principal = Principal::Certificate(asserted_id(value, forwarder)?);
        Ok(Self { principal, workload: None, header })
    }
}

/// The workload that `value` names, if it is the SPIFFE id of a workload in the cluster of `forwarder`.
fn asserted_workload(value: &HeaderValue, forwarder: &Principal) -> Option<NodeId> {
    let Principal::Certificate(own) = forwarder else { return None };
    let path = value.as_bytes().strip_prefix(b"spiffe://")?.strip_prefix(own.cluster.as_str().as_bytes())?;
    str::from_utf8(path.strip_prefix(b"/workload/")?).ok()?.parse().ok()
}

/// The member that `value` names. A node may assert members of its own cluster only.
fn asserted_id(value: &HeaderValue, forwarder: &Principal) -> Result<SpiffeId, Failure> {
    let Principal::Certificate(own) = forwarder else { return Err(Failure::Assertion) };
    let text = value.to_str().map_err(|_| Failure::Assertion)?;
    let id: SpiffeId = text.parse().map_err(|_| Failure::Assertion)?;
    if id.cluster != own.cluster {
        return Err(Failure::Assertion);
    }
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        auth::{Auth, OVERTIME},
        revocation::Revocations,
        token::tests::{Coordinator, NOW},
    };
    use p2p_runtime::telemetry::Metrics;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn a_stream_outlives_its_token_only_by_the_overtime() {
        let coordinator = Coordinator::new("shop", "c1");
        let token = coordinator.verifier.verify(&coordinator.token("ci", "*"), NOW).unwrap();
        let metrics = Metrics::default();
        let auth = Auth::new(Arc::new(coordinator.verifier), Revocations::new(&metrics), &metrics);
        for (expired_for, expected) in [(OVERTIME / 2, None), (OVERTIME, Some(Reason::Unauthenticated))] {
            let mut token = AccessToken::clone(&token);
            token.expires_at = UnixTime::now().as_secs() - expired_for.as_secs();
            let mut caller = Caller::of(token.principal(), [127, 0, 0, 1].into());
            caller.shown = Some(Shown { header: token.header.clone(), token: Arc::new(token) });
            let ended = tokio::time::timeout(Duration::from_secs(1), auth.withdrawn(&caller).unwrap()).await;
            let bounded = auth.withdrawn_within(&caller, Duration::from_secs(2)).unwrap();
            assert_eq!(tokio::time::timeout(Duration::from_secs(1), bounded).await.is_ok(), ended.is_ok());
            assert_eq!(ended.ok().map(|fault| fault.reason), expected);
        }
    }
}
