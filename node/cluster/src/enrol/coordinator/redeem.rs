//! Redeeming a join token: verifies the request, dials the node back, then issues and records the certificate.
//!
//! The dial comes before the token is used, so a node whose port is closed can try again with the same token. A *handover* gives
//! a worker's id to a new host. It voids the certificates of former holders, which have an earlier `held_since`: the time at
//! which the holder obtained the id.

use super::{Enrolment, authority, blocking, certify, holds_id, reuse, sanitize};
use crate::enrol::{
    names::ChosenNames,
    refusal::EnrolRefusal,
    store::TokenStore,
    token::{Base64, NewestCertificate, Redeemable, Redemption, StoredToken, check_secret, hash},
};
use p2p_config::AdvertiseAddress;
use p2p_identity::{Enrolled, LeafRequest, TokenId, TokenSecret, UnixTime, Validity, proven_key};
use p2p_policy::NameGlob;
use p2p_proto::{
    Timestamp,
    v1::{CheckJoinTokenRequest, CheckJoinTokenResponse, JoinTokenState},
};
use p2p_types::{NodeId, Role, SpiffeId, address::OUTBOUND_ONLY, grant::Grant, lock};
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

/// How long to wait for a connection to the new node.
const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit on how far in the future a certificate's `held_since` may lie. A clock may once have been wrong by years, but if a
/// stolen coordinator announces the end of time, the id must remain free for later holders.
const AHEAD_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// An enrolment request as received.
#[derive(Clone)]
pub struct Request {
    /// The sender's address.
    pub from: IpAddr,
    /// Whether another node forwarded it.
    pub forwarded: bool,
    /// A [`TokenId`], not validated yet.
    pub token_id: Vec<u8>,
    /// A [`TokenSecret`], not validated yet.
    pub secret: Vec<u8>,
    /// PKCS #10, DER.
    pub csr: Vec<u8>,
    /// A node id, not validated yet.
    pub node_id: String,
    /// `ip:port`, not validated yet.
    pub advertise_address: String,
    /// Names for the certificate.
    pub sans: Vec<String>,
    /// PKCS #10, DER, for a coordinator's own CA; otherwise empty.
    pub ca_csr: Vec<u8>,
}

/// A verified request.
pub(super) struct VerifiedRequest {
    token: TokenId,
    public_key: Vec<u8>,
    /// The public key for a coordinator's own CA.
    ca_key: Option<Vec<u8>>,
    node: NodeId,
    address: SocketAddr,
    /// Whether the token admits the names that match a pattern.
    has_pattern: bool,
}

/// What follows the verification of a request.
pub(super) enum NextStep {
    /// The key has redeemed the token before, and gets the same certificate.
    Repeat(Box<Redemption>),
    /// The node gets a certificate if it can be reached.
    DialBack(VerifiedRequest),
}

/// Whether a joining node may have the id that it requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IdAvailability {
    Free,
    /// Only if [`reuse::check_reusable`] agrees.
    FreeIfReusable,
}

/// A successful enrolment.
struct Admission {
    enrolled: Enrolled,
    /// The result in metrics and logs: `ok`, or `again` for a key that has redeemed the token before.
    label: &'static str,
}

impl Enrolment {
    /// Redeems a token. Returns the certificate and the cluster's roots, after recording them.
    ///
    /// # Errors
    ///
    /// Every refusal is logged and counted here; the caller receives [`EnrolRefusal::to_fault`].
    pub async fn enrol(self: &Arc<Self>, request: Request) -> Result<Enrolled, EnrolRefusal> {
        let from = request.from;
        let node = sanitize(&request.node_id);
        let token = token_id(&request).map(|id| id.to_string()).unwrap_or_default();
        let result = self.enrol_charged(request).await;
        match &result {
            Ok(Admission { label, .. }) => {
                self.metrics.count(label);
                p2p_types::info!(peer.address = %from, member = node, token.id = token, result = label, "node enrolled");
            }
            Err(refusal) => {
                self.metrics.count(refusal.as_str());
                p2p_types::warn!(
                    peer.address = %from, member = node, token.id = token,
                    reason = refusal.as_str(), error = %refusal, "enrolment refused"
                );
            }
        }
        result.map(|admission| admission.enrolled)
    }

    /// Whether the workers that join with the token `id` are ephemeral, that is, whether the token has a name pattern, under
    /// which a new host may take over a departed worker's id. `None` if the token is unknown.
    pub async fn admits_ephemeral(self: &Arc<Self>, id: TokenId) -> Option<bool> {
        let this = self.clone();
        blocking(move || Some(this.store().find(&id)?.node_pattern.is_some())).await.ok()?
    }

    /// Checks, for the bearer of a token, whether redeeming the token would replace the key of a node. `p2pctl join` asks this on
    /// a host that has joined already, and then fails, since it would leave the old key in place.
    ///
    /// # Errors
    ///
    /// The token is unknown or its secret is wrong, which is charged to `from` like a failed enrolment.
    pub async fn check_token(
        self: &Arc<Self>,
        from: IpAddr,
        request: CheckJoinTokenRequest,
    ) -> Result<CheckJoinTokenResponse, EnrolRefusal> {
        self.charge(from)?;
        let this = self.clone();
        let check = move || -> Result<bool, EnrolRefusal> {
            let store = this.store();
            let token = this.authenticate(&store, &request.token_id, &request.secret)?.info(UnixTime::now());
            Ok(token.replace
                && token.state() == JoinTokenState::Valid
                && !token.joined.contains(&request.node_id))
        };
        let would_replace = blocking(check).await.map_err(|_| EnrolRefusal::Interrupted)??;
        self.attempts().refund(from);
        Ok(CheckJoinTokenResponse { would_replace })
    }

    /// The token with this `id` and `secret`. The lookup takes the same time for any id and secret.
    fn authenticate(
        &self,
        store: &TokenStore,
        id: &[u8],
        secret: &[u8],
    ) -> Result<StoredToken, EnrolRefusal> {
        let stored = id.try_into().ok().and_then(|id| store.find(&TokenId::new(id)));
        check_secret(stored, &TokenSecret::new(secret.try_into().unwrap_or([0; 32])))?;
        Ok(self.replication.merged(stored.ok_or(EnrolRefusal::Unknown)?))
    }

    /// Enrols within the rate limit: the sender is charged one attempt, and gets it back on success.
    async fn enrol_charged(self: &Arc<Self>, request: Request) -> Result<Admission, EnrolRefusal> {
        let from = request.from;
        self.charge(from)?;
        let admission = self.verify_and_issue(request).await?;
        self.attempts().refund(from);
        Ok(admission)
    }

    /// Verifies the request, dials the node back, and issues its certificate.
    async fn verify_and_issue(self: &Arc<Self>, request: Request) -> Result<Admission, EnrolRefusal> {
        if request.forwarded {
            return Err(EnrolRefusal::Forwarded);
        }
        let this = self.clone();
        let request_copy = request.clone();
        let step = blocking(move || this.verify_request(&request_copy, UnixTime::now()));
        let verified = match step.await.map_err(|_| EnrolRefusal::Interrupted)?? {
            NextStep::Repeat(earlier_use) => {
                return Ok(Admission { enrolled: self.respond(*earlier_use), label: "again" });
            }
            NextStep::DialBack(verified) => verified,
        };
        let token = verified.token;
        self.replication.catch_up(token).await?;
        // Whether the id is free depends on the view, which members that are down enter some seconds after the live members. So a
        // coordinator that has just started waits for them: always for a token with a pattern, which may take over an id, and
        // otherwise only if the view shows that it is not alone.
        if verified.has_pattern || self.view.borrow().members.len() > 1 {
            self.replication.await_members().await;
        }
        if verified.address != OUTBOUND_ONLY {
            self.dial_back(verified.address).await?;
        }
        let this = self.clone();
        // A task, so that a use is replicated even if the caller disconnects.
        let issued = tokio::spawn(async move {
            let issuer = this.clone();
            let issued = blocking(move || issuer.issue(&verified, &request, UnixTime::now())).await;
            this.replicate(token).await;
            issued.map_err(|_| EnrolRefusal::Interrupted)?
        });
        let issued = issued.await.map_err(|_| EnrolRefusal::Interrupted)??;
        Ok(Admission { enrolled: self.respond(issued), label: "ok" })
    }

    /// The response to a redemption: its certificate chains, with the roots that are trusted now.
    fn respond(&self, redemption: Redemption) -> Enrolled {
        let trust = self.identity.current().trust();
        let chain_of =
            |leaf: Base64| std::iter::once(leaf).chain(redemption.chain.clone()).map(|der| der.0).collect();
        Enrolled {
            chain: chain_of(redemption.certificate),
            roots: trust.roots().iter().map(|root| root.to_vec()).collect(),
            ca_chain: redemption.ca_certificate.map(chain_of).unwrap_or_default(),
        }
    }

    /// Checks everything that does not require dialling. Until the secret is checked, every request costs the same work, so that
    /// timing reveals nothing about tokens.
    pub(super) fn verify_request(&self, request: &Request, now: UnixTime) -> Result<NextStep, EnrolRefusal> {
        let csr = proven_key(&request.csr);
        let store = self.store();
        let token = &self.authenticate(&store, &request.token_id, &request.secret)?;
        // The state comes first: the holder of an expired or revoked token learns no more than an anonymous client.
        match token.state(now) {
            JoinTokenState::Revoked => return Err(EnrolRefusal::Revoked),
            JoinTokenState::Expired => return Err(EnrolRefusal::Expired),
            JoinTokenState::Unspecified | JoinTokenState::Valid | JoinTokenState::Used => {}
        }
        let public_key = match csr {
            Ok(public_key) => public_key,
            Err(_) if token.uses_left() == 0 => return Err(EnrolRefusal::Used),
            Err(error) => return Err(error.into()),
        };
        let redeemable = token.redeem(&public_key, now)?;
        let node = requested_node(token, &request.node_id)?;
        self.check_may_join(token, &node)?;
        let ca_key = authority::ca_key(token.role, &request.ca_csr, &public_key)?;
        if let Redeemable::Repeat(earlier_use) = redeemable {
            authority::check_same_ca_key(&earlier_use, ca_key.as_deref())?;
            return Ok(NextStep::Repeat(earlier_use));
        }
        self.check_free(&store, token, &node, &public_key, now)?;
        let address = parse_advertised(&request.advertise_address)?;
        let has_pattern = token.node_pattern.is_some();
        Ok(NextStep::DialBack(VerifiedRequest {
            token: token.id,
            public_key,
            ca_key,
            node,
            address,
            has_pattern,
        }))
    }

    /// Fails if `node` is evicted. An evicted node's id is handed over only by a token that names
    /// it: a token for several nodes, found on a stolen host, must not bring that host back.
    fn check_may_join(&self, token: &StoredToken, node: &NodeId) -> Result<(), EnrolRefusal> {
        if hands_over(token) && token.node_id.is_some() { Ok(()) } else { self.check_not_evicted(node) }
    }

    /// Fails if somebody else has the id, unless the token hands it over. A coordinator's id is never handed to a worker.
    fn check_free(
        &self,
        store: &TokenStore,
        token: &StoredToken,
        node: &NodeId,
        public_key: &[u8],
        now: UnixTime,
    ) -> Result<IdAvailability, EnrolRefusal> {
        let taken = |holder: String| Err(EnrolRefusal::NodeIdTaken { node: node.clone(), holder });
        let view = self.view.borrow().clone();
        let member = view.members.get(node);
        let is_own = *node == self.identity.current().spiffe().name;
        let belongs_to_coordinator = member.is_some_and(|member| member.role() == Role::Coordinator);
        // 1. No token takes this coordinator's own id, and only a coordinator's token takes the id of another coordinator.
        if is_own || (token.role != Role::Coordinator && belongs_to_coordinator) {
            return Err(EnrolRefusal::CoordinatorsId(node.clone()));
        }
        // 2. The id may pass to a new host if the token has a name pattern or `replace`, or an admin has declared the holder
        // gone. For `FreeIfReusable`, `check_reusable` decides once the view is up to date.
        if token.node_pattern.is_some() {
            return Ok(IdAvailability::FreeIfReusable);
        }
        if token.replace {
            return Ok(IdAvailability::Free);
        }
        if token.role == Role::Worker && reuse::is_forgotten(self, node, &view) {
            return Ok(IdAvailability::FreeIfReusable);
        }
        // 3. Otherwise the id is taken while another host has a valid certificate for it, or while this coordinator is cut off
        // and cannot know that.
        if let Some(member) = member
            && holds_id(member, now)
        {
            let until = timestamp(member.records.signer.expires_at);
            return taken(format!(
                "a member that is {} has a certificate until {until}",
                member.state.as_str()
            ));
        }
        if let Some(not_after) = self.expiry_of_other_key(store, node, public_key, now) {
            let until = timestamp(i64::try_from(not_after).unwrap_or(i64::MAX));
            return taken(format!("a node that joined with another key has a certificate until {until}"));
        }
        if self.replication.is_cut_off_from(node, &view) {
            return taken(reuse::CUT_OFF.to_owned());
        }
        Ok(IdAvailability::Free)
    }

    /// The expiry, in Unix seconds, of a valid certificate of `node` for another key than `public_key`, if this coordinator has
    /// issued or observed such a certificate.
    fn expiry_of_other_key(
        &self,
        store: &TokenStore,
        node: &NodeId,
        public_key: &[u8],
        now: UnixTime,
    ) -> Option<u64> {
        let key = hash(public_key);
        let is_valid_for_other_key =
            |holder: &Base64, not_after: u64| not_after >= now.as_secs() && *holder != key;
        for used in store.issued_to(node) {
            if is_valid_for_other_key(&used.key_sha256, used.not_after) {
                return Some(used.not_after);
            }
        }
        if let Some(newest) = store.newest(node)
            && is_valid_for_other_key(&newest.key_sha256, newest.not_after)
        {
            return Some(newest.not_after);
        }
        if let Some(observed) = self.workers.observed_certificate(node)
            && is_valid_for_other_key(&observed.key_sha256, observed.not_after)
        {
            return Some(observed.not_after);
        }
        None
    }

    /// Fails if the address that the new node advertises does not accept connections.
    async fn dial_back(&self, address: SocketAddr) -> Result<(), EnrolRefusal> {
        let unreachable = |reason: String| EnrolRefusal::Unreachable { address, reason };
        let _permit = self.dial_backs.acquire().await.map_err(|_| EnrolRefusal::Interrupted)?;
        match tokio::time::timeout(DIAL_BACK_TIMEOUT, p2p_transport::connect::dial(address)).await {
            Ok(Ok(_stream)) => Ok(()),
            Ok(Err(error)) => Err(unreachable(error.to_string())),
            Err(_elapsed) => Err(unreachable(format!("no answer within {} s", DIAL_BACK_TIMEOUT.as_secs()))),
        }
    }

    /// Issues and records the certificate. The token is checked again, since others may have used it up in the meantime.
    fn issue(
        &self,
        verified: &VerifiedRequest,
        request: &Request,
        now: UnixTime,
    ) -> Result<Redemption, EnrolRefusal> {
        let _redeeming = lock(&self.redeem_lock);
        let identity = self.identity.current();
        let names = self.taken_names(&identity, &verified.node, request.from, now);
        let ca = self.authority.ca(now)?;
        let store = self.store();
        let token = &self.replication.merged(store.find(&verified.token).ok_or(EnrolRefusal::Unknown)?);
        self.check_may_join(token, &verified.node)?;
        if let Redeemable::Repeat(earlier_use) = token.redeem(&verified.public_key, now)? {
            authority::check_same_ca_key(&earlier_use, verified.ca_key.as_deref())?;
            return Ok(*earlier_use);
        }
        let availability = self.check_free(&store, token, &verified.node, &verified.public_key, now)?;
        let mut hands_over = hands_over(token);
        if !hands_over && availability == IdAvailability::FreeIfReusable {
            hands_over =
                reuse::check_reusable(self, &store, &verified.node, now)? == reuse::NameHistory::HadHolder;
        }

        let grant = token.grant.as_ref().map(|globs| Grant::parse(globs)).transpose()?;
        let spiffe = SpiffeId::new(identity.cluster_id().clone(), token.role, verified.node.clone());
        // An outbound-only node was not dialled, so its certificate gets the loopback address instead.
        let dialled = if verified.address == OUTBOUND_ONLY {
            std::net::Ipv4Addr::LOCALHOST.into()
        } else {
            verified.address.ip()
        };
        let ChosenNames { accepted: sans, rejected } = names.choose(dialled, &request.sans);
        if !rejected.is_empty() {
            p2p_types::warn!(member = %verified.node, names = ?rejected, "names left out of the certificate: not valid, or another node's");
        }
        let validity = Validity::lasting(now, self.policy.ttl);
        let held_since = self.held_since(&verified.node, hands_over, now);
        // A certificate without `held_since` says that its holder obtained the id at `not_before`.
        let held_since = if held_since > validity.not_before { Some(held_since) } else { None };
        // A coordinator vouches for itself, as in the certificates that it will issue to itself. So members know that it
        // holds no root.
        let vouchers = if token.role == Role::Coordinator { vec![verified.node.clone()] } else { Vec::new() };
        let leaf = LeafRequest { spiffe, sans, grant, vouchers, validity };
        let (certificate, parsed) = certify(&ca, &leaf, held_since, &verified.public_key)?;
        let own_ca = match &verified.ca_key {
            Some(key) => Some(self.authority.certify_coordinator(&ca, &verified.node, key, now)?.to_vec()),
            None => None,
        };

        let redemption =
            Redemption::new(verified.node.clone(), &verified.public_key, &certificate, parsed.not_after)
                .with_authority(ca.chain(), own_ca);
        // The store is released during the handover, since threads that wait for the store could hold up gossip.
        drop(store);
        if hands_over {
            (self.hand_over)(&verified.node, parsed.held_since.as_secs()).map_err(EnrolRefusal::HandOver)?;
        }
        let newest = NewestCertificate::of(&parsed);
        self.store().record(&verified.token, redemption.clone(), newest, self.forget_before(now))?;
        Ok(redemption)
    }

    /// When `node` obtains its id at the earliest: later than its former holder, whose first certificate may have been issued
    /// within this very second, or with a clock that was ahead.
    fn held_since(&self, node: &NodeId, hands_over: bool, now: UnixTime) -> UnixTime {
        let announced = self.identity.bans().held_since(node);
        let earliest = if hands_over {
            let holder = self.published_certificate(node).map_or(0, |holder| holder.held_since.as_secs());
            holder.max(announced).saturating_add(1)
        } else {
            announced
        };
        let latest = now.as_secs().saturating_add(AHEAD_MAX.as_secs());
        UnixTime::since_unix_epoch(Duration::from_secs(earliest.min(latest)))
    }
}

/// Whether the token hands over the id from all former holders. That is impossible for a coordinator's id: with its CA
/// key, the former holder can issue itself another certificate.
fn hands_over(token: &StoredToken) -> bool {
    token.replace && token.role == Role::Worker
}

fn token_id(request: &Request) -> Option<TokenId> {
    request.token_id.as_slice().try_into().ok().map(TokenId::new)
}

/// Parses the id that a node has `requested`. Fails if the token is for another node, or its pattern does not match.
fn requested_node(token: &StoredToken, requested: &str) -> Result<NodeId, EnrolRefusal> {
    let malformed =
        |error| EnrolRefusal::Malformed(format!("the node id {:?} is invalid: {error}", sanitize(requested)));
    let requested: NodeId = requested.parse().map_err(malformed)?;
    if let Some(pattern) = &token.node_pattern
        && !pattern.parse::<NameGlob>().is_ok_and(|glob| glob.matches(requested.as_str()))
    {
        return Err(EnrolRefusal::Malformed(format!(
            "the join token is for nodes named {pattern}, and this is {requested}"
        )));
    }
    match &token.node_id {
        Some(bound) if *bound != requested => {
            Err(EnrolRefusal::OtherNode { bound: bound.clone(), requested })
        }
        Some(_) | None => Ok(requested),
    }
}

/// Parses the address that a joining node advertises, which must be fit to dial or be `OUTBOUND_ONLY`.
fn parse_advertised(text: &str) -> Result<SocketAddr, EnrolRefusal> {
    let malformed = |reason: String| {
        EnrolRefusal::Malformed(format!("the address {:?} cannot be dialled: {reason}", sanitize(text)))
    };
    let address: SocketAddr =
        text.parse().map_err(|_| malformed("it is not of the form ip:port".to_owned()))?;
    if address == OUTBOUND_ONLY {
        return Ok(address);
    }
    let checked: Result<AdvertiseAddress, _> = text.parse();
    checked.map(|_| address).map_err(|error| malformed(error.to_string()))
}

fn timestamp(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 0 }
}
