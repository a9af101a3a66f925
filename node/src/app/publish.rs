//! Publication of the node's own records, and the certificates in them.
//!
//! A *token signer* is a coordinator's key that signs access tokens, published as its certificate. A signer is *orphaned* if its
//! coordinator no longer publishes it. Another member then does, so that nodes that start later can still verify its tokens.

use super::parts::Parts;
use bytes::Bytes;
use p2p_auth::token::Issuer;
use p2p_cluster::{gossip::Gossip, policy::EnforcementStatus};
use p2p_config::{Config, Labels};
use p2p_gossip::{
    record::{OwnRecords, RecordRefusal},
    relay,
};
use p2p_identity::{Anchors, IdentityError, IdentityStore, NodeIdentity, Reloaded, UnixTime};
use p2p_proto::v1::{NodeRecord, TokenSigner};
use p2p_proxy::registry::Registry;
use p2p_telemetry::Metrics;
use p2p_types::{Role, address::OUTBOUND_ONLY, lock};
use prometheus_client::metrics::gauge::Gauge;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex, watch},
    task::JoinError,
};

/// Minimum delay between publications of changed services, so that a flapping upstream does not flood the cluster.
const SERVICES_DELAY: Duration = Duration::from_millis(100);

/// How long a token signer must be orphaned before this node publishes it. Random, so that few members begin at once.
const ORPHANED_DELAY: std::ops::Range<Duration> = Duration::from_secs(1)..Duration::from_secs(4);
/// Minimum delay between searches for orphaned signers.
const SIGNERS_DELAY: Duration = Duration::from_millis(200);

/// The feature that every node announces. A coordinator of 0.11.0 considers a member without the feature too old to read the
/// policy.
const POLICY_FEATURE: &str = "policy-0.11";

/// The expiry times of the current certificates, and the renewal time of the node's own certificate.
#[derive(Debug)]
struct ExpiryGauges {
    certificate: Gauge,
    renewal: Gauge,
    ca: Gauge,
}

impl ExpiryGauges {
    fn set(&self, identity: &NodeIdentity) {
        let seconds = |time: UnixTime| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        self.certificate.set(seconds(identity.not_after()));
        self.renewal.set(seconds(identity.renewal_time()));
        self.ca.set(identity.ca_not_after().map_or(0, seconds));
    }
}

/// How far a node's stop has come, as others must know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    /// The node still serves, but only as a last resort.
    Stopping,
    /// Other nodes are to send no more calls. A node that is `detaching` is about to hand its TCP connections over to the next
    /// process.
    Leaving {
        exits_within: Duration,
        detaching: bool,
        /// Whether the node, as a relay, will release its tunnels: tell the nodes at their ends once its last request has ended.
        releases: bool,
    },
}

/// Publishes the node's records whenever they change.
#[derive(Debug)]
pub(super) struct Publisher {
    pub(super) identity: Arc<IdentityStore>,
    issuer: Arc<Issuer>,
    pub(super) anchors: Arc<Anchors>,
    pub(super) gossip: Gossip,
    registry: Arc<Registry>,
    advertised: std::sync::Mutex<Vec<SocketAddr>>,
    /// Where the nodes on its LAN reach an outbound-only node.
    pub(super) local_address: watch::Sender<Option<SocketAddr>>,
    relay_enabled: bool,
    /// Whether the node is ephemeral, so that nobody misses it once it has stopped; `None` if that is unknown.
    pub(super) ephemeral: watch::Sender<Option<bool>>,
    /// Whether the node is known to be permanent, by its configuration or its join. Its name then stays reserved while it is
    /// away.
    pub(super) keeps_name: watch::Sender<bool>,
    /// Whether `p2pctl leave` stops the node, so that the other nodes are not to expect it back.
    pub(super) is_retiring: watch::Sender<bool>,
    zone_and_labels: std::sync::Mutex<(String, Labels)>,
    policy: watch::Receiver<EnforcementStatus>,
    expiry: ExpiryGauges,
    /// The token signers that this node publishes because their coordinators do not.
    orphaned_signers: watch::Sender<Vec<TokenSigner>>,
    departure: watch::Sender<Option<Departure>>,
    /// Held while certificates change, so that the last publication matches the current certificate.
    identity_change: Mutex<()>,
    /// Locked from reading the records until gossip has them, so that older records are never published after newer records.
    publishing: Mutex<()>,
}

impl Publisher {
    pub(super) fn new(
        config: &Config,
        identity: &Arc<IdentityStore>,
        anchors: &Arc<Anchors>,
        parts: &Parts,
        advertised: &[SocketAddr],
        policy: watch::Receiver<EnforcementStatus>,
        metrics: &Metrics,
    ) -> Arc<Self> {
        let expiry = ExpiryGauges {
            certificate: metrics.create(
                "certificate_expiry_timestamp_seconds",
                "Expiry of this node's certificate, as Unix time",
            ),
            renewal: metrics.create(
                "certificate_renewal_timestamp_seconds",
                "Time at which this node's certificate is due for renewal, as Unix time",
            ),
            ca: metrics.create(
                "ca_certificate_expiry_timestamp_seconds",
                "Expiry of the root certificate that vouches for this node's certificate, as Unix time; 0 without a CA",
            ),
        };
        Arc::new(Self {
            identity: identity.clone(),
            issuer: parts.issuer.clone(),
            anchors: anchors.clone(),
            gossip: parts.local.gossip.clone(),
            registry: parts.registry.clone(),
            advertised: advertised.to_vec().into(),
            local_address: watch::Sender::default(),
            relay_enabled: config.relay_enabled,
            ephemeral: watch::Sender::default(),
            keeps_name: watch::Sender::default(),
            is_retiring: watch::Sender::default(),
            zone_and_labels: (config.zone.clone(), config.labels.clone()).into(),
            policy,
            expiry,
            orphaned_signers: watch::Sender::default(),
            departure: watch::Sender::default(),
            identity_change: Mutex::new(()),
            publishing: Mutex::new(()),
        })
    }

    pub(super) fn advertised(&self) -> Option<SocketAddr> {
        self.addresses().first().copied()
    }

    fn addresses(&self) -> std::sync::MutexGuard<'_, Vec<SocketAddr>> {
        lock(&self.advertised)
    }

    /// Advertises `address` from the next publication on. Returns the previous address.
    pub(super) fn move_to(&self, address: SocketAddr) -> Option<SocketAddr> {
        std::mem::replace(&mut *self.addresses(), vec![address]).first().copied()
    }

    /// Publishes this node's record and services, signed with the current identity. If that identity has expired, they are
    /// published later, with its successor.
    pub(super) async fn publish(&self) -> Result<(), RecordRefusal> {
        let _publishing = self.publishing.lock().await;
        loop {
            let identity = self.identity.current();
            match self.publish_as(&identity).await {
                // The certificate was replaced meanwhile, so gossip has signed with the new key. Try again.
                Err(RecordRefusal::Untrusted { .. }) if !Arc::ptr_eq(&identity, &self.identity.current()) => {
                }
                Err(RecordRefusal::Untrusted { .. }) if UnixTime::now() > identity.not_after() => {
                    return Ok(());
                }
                result => return result,
            }
        }
    }

    async fn publish_as(&self, identity: &NodeIdentity) -> Result<(), RecordRefusal> {
        self.expiry.set(identity);
        let node = self.node_record(identity);
        self.gossip.publish(OwnRecords { node, services: self.registry.records() }).await
    }

    fn node_record(&self, identity: &NodeIdentity) -> NodeRecord {
        let signers = self.issuer.chains().into_iter();
        let signers = signers
            .map(|chain| TokenSigner { certificate_chain: chain.into_iter().map(Bytes::from).collect() });
        let (zone, labels) = lock(&self.zone_and_labels).clone();
        let outbound_only = self.advertised() == Some(OUTBOUND_ONLY);
        let departure = *self.departure.borrow();
        // The record of a node that is not leaving.
        let mut node = NodeRecord {
            certificate_chain: identity.chain_der().iter().map(|der| Bytes::copy_from_slice(der)).collect(),
            addresses: Vec::new(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            zone,
            labels: labels.as_map().clone(),
            stopping: departure.is_some(),
            leaving: false,
            ephemeral: *self.ephemeral.borrow(),
            keeps_name: *self.keeps_name.borrow(),
            retired: false,
            exits_within_ms: 0,
            detaching: false,
            token_signers: signers.collect(),
            orphaned_signers: self.orphaned_signers.borrow().clone(),
            bundle_serial: self.anchors.serial(),
            features: vec![POLICY_FEATURE.to_owned()],
            outbound_only,
            local_address: self.local_address.borrow().map(|address| address.to_string()).unwrap_or_default(),
            relays: self.gossip.pool().relays().homes().borrow().iter().map(ToString::to_string).collect(),
            policy: self.policy.borrow().enforced.clone(),
        };
        if !outbound_only {
            node.addresses = self.addresses().iter().map(ToString::to_string).collect();
            if self.relay_enabled {
                node.features.push(relay::RELAY.to_owned());
            }
        }
        if let Some(Departure::Leaving { exits_within, detaching, releases }) = departure {
            node.leaving = true;
            node.retired = *self.is_retiring.borrow();
            node.exits_within_ms = exits_within.as_millis().try_into().unwrap_or(u32::MAX);
            node.detaching = detaching;
            if releases {
                node.features.push(relay::RELEASES.to_owned());
            }
        }
        node
    }

    /// Publishes how far the node's stop has come.
    pub(super) async fn announce(&self, departure: Departure) {
        self.departure.send_replace(Some(departure));
        if let Err(error) = self.publish().await {
            tracing::warn!(%error, "could not tell the cluster that this node is stopping");
        }
    }

    /// Publishes a new zone and new labels.
    pub(super) async fn set_zone_and_labels(
        &self,
        zone: String,
        labels: Labels,
    ) -> Result<(), RecordRefusal> {
        *lock(&self.zone_and_labels) = (zone, labels);
        self.publish().await
    }

    /// Reloads the certificate files, and publishes the new certificate if they have changed. New handshakes use it; open
    /// connections stay.
    ///
    /// # Errors
    ///
    /// The outer error is a panic, the inner one a problem with the files. Either way nothing has changed.
    pub(super) async fn reload(&self) -> Result<Result<Reloaded, IdentityError>, JoinError> {
        self.change_identity(|store| store.reload(UnixTime::now())).await
    }

    /// Reports what [`Self::reload`] would do.
    ///
    /// # Errors
    ///
    /// As for [`Self::reload`].
    pub(super) async fn preview(&self) -> Result<Result<Reloaded, IdentityError>, JoinError> {
        let identity = self.identity.clone();
        tokio::task::spawn_blocking(move || identity.preview(UnixTime::now())).await
    }

    /// Runs `work`, which may block and replace the current identity, and publishes the identity if it was replaced. Only one
    /// change runs at a time.
    pub(super) async fn change_identity<T: Send + 'static>(
        &self,
        work: impl FnOnce(&IdentityStore) -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let _change = self.identity_change.lock().await;
        let before = self.identity.current();
        let identity = self.identity.clone();
        let result = tokio::task::spawn_blocking(move || work(&identity)).await?;
        if !Arc::ptr_eq(&before, &self.identity.current())
            && let Err(error) = self.publish().await
        {
            tracing::error!(%error, "the new certificate could not be published");
        }
        Ok(result)
    }

    /// Creates and replaces the keys that sign access tokens. Returns whether there are new keys. The error says why this node
    /// has no key.
    pub(super) async fn rotate_signers(&self) -> Result<bool, String> {
        let issuer = self.issuer.clone();
        match tokio::task::spawn_blocking(move || issuer.rotate(UnixTime::now())).await {
            Ok(rotated) => rotated.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Publishes the services that this node provides whenever they change.
pub(super) async fn follow_services(publisher: Arc<Publisher>) {
    // Start with a publication: the first one may have missed services added at the same time.
    let mut changes = publisher.registry.local_changes();
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        if let Err(error) = publisher.publish().await {
            tracing::error!(%error, "the services of this node could not be published");
        }
        tokio::time::sleep(SERVICES_DELAY).await;
    }
}

/// Learns and publishes the token signers that their coordinators do not publish.
pub(super) async fn follow_orphaned_signers(
    publisher: Arc<Publisher>,
    verifier: Arc<p2p_auth::token::Verifier>,
) {
    let mut views = publisher.gossip.view();
    let own = publisher.identity.current().spiffe().name.clone();
    // When to publish the changed list of signers; `None` while the published list is current.
    let mut due: Option<tokio::time::Instant> = None;
    loop {
        let view = views.borrow_and_update().clone();
        if verifier.signers().learn_orphaned(&view, &publisher.identity.current().trust(), UnixTime::now()) {
            verifier.clear_cache();
        }
        let orphaned = verifier.signers().orphaned(&view, &own);
        drop(view);
        let now = tokio::time::Instant::now();
        if orphaned == *publisher.orphaned_signers.borrow() {
            due = None;
        } else {
            let publish_at = *due.get_or_insert_with(|| now + rand::random_range(ORPHANED_DELAY));
            if now >= publish_at {
                publisher.orphaned_signers.send_replace(orphaned);
                if let Err(error) = publisher.publish().await {
                    tracing::error!(%error, "the token signers of other nodes could not be published");
                }
            }
        }
        tokio::time::sleep(SIGNERS_DELAY).await;
        if due.is_none() && views.changed().await.is_err() {
            return;
        }
    }
}

/// Publishes which policy this node enforces, if other nodes need to know. If all members published it, every node would receive
/// new records from every other node at each change of the policy.
pub(super) async fn follow_policy(publisher: Arc<Publisher>) {
    let mut policy_status = publisher.policy.clone();
    // Other nodes read the version in a coordinator's record, which proves that there is a policy.
    let is_coordinator = publisher.identity.current().spiffe().role == Role::Coordinator;
    let mut published = None;
    // Whether the node has been refusing calls for lack of the policy. True at first, so that the first policy is published.
    let mut was_closed = true;
    loop {
        let EnforcementStatus { enforced, closed } = policy_status.borrow_and_update().clone();
        // Peers send the document to a node until its record has a policy, so a node that has lacked the policy publishes it.
        if enforced != published && (was_closed || is_coordinator) {
            published.clone_from(&enforced);
            if let Err(error) = publisher.publish().await {
                tracing::error!(%error, "the version of the policy could not be published");
            }
        }
        was_closed = closed.is_some();
        if policy_status.changed().await.is_err() {
            return;
        }
    }
}

/// Replaces token signers when they are due, and publishes the new ones.
pub(super) async fn keep_rotating(publisher: Arc<Publisher>) {
    let mut trust = publisher.anchors.subscribe();
    loop {
        tokio::select! {
            () = tokio::time::sleep(publisher.issuer.rotation_interval()) => {}
            // With a new root or a new CA of our own, the keys need certificates from it at once.
            _changed = trust.changed() => {}
        }
        match publisher.rotate_signers().await {
            Ok(false) => {}
            Ok(true) => {
                if let Err(error) = publisher.publish().await {
                    tracing::error!(%error, "the new token signer could not be published");
                }
            }
            // Only for debugging: it was logged as a warning at start, and `token issue` reports it, too.
            Err(error) => tracing::debug!(error, "this coordinator cannot issue access tokens"),
        }
    }
}
