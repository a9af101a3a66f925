//! Keeps this node on the cluster's current policy: gossip delivers versions, an [`Enforcer`] enforces them.
//!
//! ```text
//! apply ─ check ─ sign ─ disk ─► gossip ─► every node: parse ─ enforce ─ disk ─ publish the stamp
//! ```
//!
//! A *stamp* names one signed version, and orders it among others. The *discarded* version is a former version of this node that
//! has lost to one from the other side of a partition; it is stored beside the current version. *Markers* are files that prove
//! that this node has held a policy, even if `policy.json` is lost.
//!
//! A node that may lack a policy closes its user services; [`PolicyWait`] and `reason_to_close` say when. Two time limits
//! apply, to different states:
//!
//! - A starting node is closed. If it waits for seeds and none responds, it stops waiting after `CONTACT_TIMEOUT`.
//! - A node that serves without a policy is open. If it learns that a policy exists, it closes after `DELIVERY_TIMEOUT`, unless
//!   the policy arrives first.

mod apply;
mod file;
mod history;
mod marker;
mod review;

pub use apply::Change;
pub use file::PolicyFile;
pub use history::Version;
pub use review::Review;

use crate::gossip::{Gossip, NodeKeyring, PolicyStatus};
use apply::VerifiedSignature;
use marker::{Marker, MarkerFiles};
use p2p_auth::{PolicyState, revocation::Revocations};
use p2p_gossip::{
    engine::{PolicyVersions, View},
    policy::Revision,
};
use p2p_identity::IdentityStore;
use p2p_proto::v1::PolicyStamp;
use p2p_telemetry::Metrics;
use p2p_types::{Role, lock};
use prometheus_client::metrics::gauge::Gauge;
use std::{fmt, sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, sleep},
};

/// How long a start waits for a seed that neither responds nor refuses.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node that serves without a policy goes on after it learns that a first policy exists. The policy itself follows
/// within milliseconds.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between rounds of [`PolicyStore::run`] while it has work that no event announces.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// How long a node without a stored policy waits to learn whether its cluster has a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyWait {
    /// The node does not wait: it has no cluster, or its wait is over.
    No,
    /// Until a member responds, or the seeds have failed or timed out.
    ForSeeds,
    /// Until a member responds: the node has just joined, so a member exists.
    ForMember,
}

/// Which policy this node enforces, or why its user services are closed.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EnforcementStatus {
    /// The version that the node enforces.
    pub enforced: Option<PolicyStamp>,
    /// Why its user services are closed, if they are.
    pub closed: Option<String>,
}

/// Applies a policy to calls.
pub trait Enforcer: fmt::Debug + Send + Sync {
    /// Calls that begin after this returns follow `state`.
    fn enforce(&self, state: PolicyState);
}

/// The policy of one node.
#[derive(Debug)]
pub struct PolicyStore {
    keyring: NodeKeyring,
    gossip: Gossip,
    enforcer: Box<dyn Enforcer>,
    revocations: Arc<Revocations>,
    markers: MarkerFiles,
    /// The version that this node had before its start, according to the markers.
    version_before_start: Option<u64>,
    file: PolicyFile,
    /// The version on disk. Locked while the file is written, and for a whole apply.
    stored: Mutex<Option<PolicyStamp>>,
    enforcement_status: watch::Sender<EnforcementStatus>,
    version: Gauge,
    closed: Gauge,
}

/// What [`PolicyStore::run`] remembers from one round to the next.
#[derive(Default)]
struct RunState {
    /// The versions that gossip had in the last round.
    previous: PolicyVersions,
    /// When the user services close, unless the policy arrives first.
    closes_at: Option<Instant>,
    /// Whether the last attempt to store the policy failed.
    store_failed: bool,
    verified: Option<VerifiedSignature>,
}

/// Why user services are closed until a node has learned whether its cluster has a policy.
const STARTING: &str = "it has not reached a member since its start";

impl PolicyStore {
    /// Restores the stored policy. User services stay closed until [`Self::run`] has decided.
    pub async fn new(
        mut file: PolicyFile,
        identity: Arc<IdentityStore>,
        gossip: Gossip,
        enforcer: Box<dyn Enforcer>,
        revocations: Arc<Revocations>,
        metrics: &Metrics,
    ) -> Arc<Self> {
        let markers = MarkerFiles::of(&file.directory, &identity.files().cert);
        let files = markers.clone();
        let roots = identity.current().trust().pins();
        let version_before_start =
            tokio::task::spawn_blocking(move || files.read(&roots)).await.unwrap_or(Some(0));
        let keyring = NodeKeyring(identity);
        let PolicyVersions { current, discarded, .. } = file.take(&keyring);
        let stored = Mutex::new(current.as_ref().map(|revision| revision.stamp.clone()));
        // The discarded version is adopted first, so that the engine detects the conflict between the two again.
        for revision in discarded.into_iter().chain(current) {
            gossip.adopt_policy(revision).await;
        }
        let version =
            metrics.create("policy_version", "Version of the cluster's policy in force; 0 without one");
        let closed =
            metrics.create("policy_awaited", "1 while user services are closed for lack of the policy");
        enforcer.enforce(PolicyState::Awaited(STARTING.to_owned()));
        let enforcement_status =
            watch::Sender::new(EnforcementStatus { enforced: None, closed: Some(STARTING.to_owned()) });
        Arc::new(Self {
            keyring,
            gossip,
            enforcer,
            revocations,
            markers,
            version_before_start,
            file,
            stored,
            enforcement_status,
            version,
            closed,
        })
    }

    /// Which policy this node enforces, updated as it changes.
    pub fn enforcement_status(&self) -> watch::Receiver<EnforcementStatus> {
        self.enforcement_status.subscribe()
    }

    /// Waits until the node knows whether there is a policy, but no longer than a seed may take.
    pub async fn started(&self) {
        let mut enforcement_status = self.enforcement_status();
        let known = enforcement_status
            .wait_for(|enforcement_status| enforcement_status.closed.as_deref() != Some(STARTING));
        tokio::time::timeout(CONTACT_TIMEOUT + RECHECK_DELAY, known).await.ok();
    }

    /// Enforces and stores the versions that gossip delivers, until gossip ends.
    pub async fn run(self: Arc<Self>, mut wait: PolicyWait) {
        let mut view = self.gossip.view();
        let mut status = self.gossip.policy();
        let mut coordinators = self.gossip.coordinators();
        let started = Instant::now();
        let mut state = RunState::default();
        loop {
            // The view is read first: gossip reports a policy before the members that it came with.
            let has_met_others = view.borrow_and_update().members.len() > 1;
            let known_coordinators = coordinators.borrow_and_update().clone();
            let PolicyStatus { versions, seeds_failed } = status.borrow_and_update().clone();

            let gave_up = seeds_failed || started.elapsed() >= CONTACT_TIMEOUT;
            if has_met_others || (wait == PolicyWait::ForSeeds && gave_up) {
                wait = PolicyWait::No;
            }
            if let Some(refusal) = &versions.refusal
                && versions.refusal != state.previous.refusal
            {
                p2p_types::warn!(%refusal, "a peer's policy was refused");
            }
            match &versions.current {
                None => self.run_without_policy(
                    self.reason_to_close(&versions, &known_coordinators, wait),
                    &mut state,
                ),
                Some(current) => self.run_with_policy(current, versions.discarded.clone(), &mut state).await,
            }

            let may_sign_again = versions.current.is_some() && self.is_coordinator();
            // No event announces the end of either time limit, that a failed write may now succeed, or that the policy's
            // signature is no longer trusted.
            let needs_timer = wait == PolicyWait::ForSeeds
                || state.store_failed
                || state.closes_at.is_some()
                || may_sign_again;
            state.previous = versions;
            let changed = tokio::select! {
                changed = status.changed() => changed,
                changed = view.changed(), if wait != PolicyWait::No => changed,
                changed = coordinators.changed(), if state.previous.current.is_none() => changed,
                () = sleep(RECHECK_DELAY), if needs_timer => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Closes the user services if there is a reason, and opens them otherwise. A node that already serves without a policy
    /// first waits [`DELIVERY_TIMEOUT`] for the policy.
    fn run_without_policy(&self, reason_to_close: Option<String>, state: &mut RunState) {
        let Some(reason) = reason_to_close else {
            state.closes_at = None;
            self.set_state(None, PolicyState::Absent);
            return;
        };
        let serves_without_policy = *self.enforcement_status.borrow() == EnforcementStatus::default();
        if serves_without_policy {
            let closes_at = *state.closes_at.get_or_insert_with(|| Instant::now() + DELIVERY_TIMEOUT);
            if Instant::now() < closes_at {
                return;
            }
        } else {
            state.closes_at = None;
        }
        self.set_state(None, PolicyState::Awaited(reason));
    }

    /// Enforces and stores `current`, and keeps its signature valid.
    async fn run_with_policy(
        self: &Arc<Self>,
        current: &Arc<Revision>,
        discarded: Option<Arc<Revision>>,
        state: &mut RunState,
    ) {
        state.closes_at = None;
        // A version that is signed again has a new stamp, but the same digest.
        let previous = state.previous.current.as_ref();
        let has_new_content = previous.is_none_or(|previous| previous.stamp.digest != current.stamp.digest);
        let has_new_stamp = previous.is_none_or(|previous| previous.stamp != current.stamp);

        if has_new_content {
            self.enforce(current.clone()).await;
        }
        let stored = self.store(&mut *self.stored.lock().await, current, discarded).await;
        if let Err(error) = &stored
            && !state.store_failed
        {
            p2p_types::error!(%error, "the policy is in force, but could not be stored; trying again");
        }
        state.store_failed = stored.is_err();
        if has_new_stamp {
            self.record_version(current).await;
        }
        self.sign_again(current, &mut state.verified).await;
    }

    fn is_coordinator(&self) -> bool {
        self.keyring.0.current().spiffe().role == Role::Coordinator
    }

    /// Why a node without a policy must not act as if the cluster had no policy; `None` if it may. Only coordinators'
    /// announcements of a policy are trusted: a worker could close all nodes.
    fn reason_to_close(
        &self,
        versions: &PolicyVersions,
        coordinators: &View,
        wait: PolicyWait,
    ) -> Option<String> {
        let coordinators = coordinators.members.values().filter(|member| !member.evicted);
        let own = self.keyring.0.current().spiffe().clone();
        let is_announced = coordinators
            .filter(|member| member.records.signer.id != own)
            .any(|member| member.records.node.policy.is_some());
        let reason = if self.file.existed {
            "policy.json was damaged, and no member has sent the policy yet"
        } else if self.version_before_start.is_some() {
            "it has held one, but policy.json is missing, and no member has sent the policy yet"
        } else if versions.orphaned {
            "its signer is evicted, and no other coordinator has signed it yet"
        } else if is_announced {
            "no member has sent it with a valid signature yet"
        } else if wait != PolicyWait::No {
            STARTING
        } else {
            return None;
        };
        Some(reason.to_owned())
    }

    /// Enforces `revision`, or closes the user services if this release cannot read it.
    async fn enforce(&self, revision: Arc<Revision>) {
        let stamp = revision.stamp.clone();
        let node = self.keyring.0.current().spiffe().clone();
        let applied_by = revision.content.applied_by.clone();
        let parse = move || p2p_config::policy::parse(&revision.content.document);
        let parsed = match tokio::task::spawn_blocking(parse).await {
            Ok(parsed) => parsed.map_err(|errors| errors.to_string()),
            Err(error) => Err(error.to_string()),
        };
        match parsed {
            Ok(document) => {
                p2p_types::info!(version = stamp.version, by = applied_by, "policy in force");
                self.set_state(Some(stamp), PolicyState::Active { policy: Arc::new(document.policy), node });
            }
            Err(error) => {
                let reason = format!("this release cannot read version {}: {error}", stamp.version);
                self.set_state(None, PolicyState::Awaited(reason));
            }
        }
    }

    /// Passes `state` to the enforcer, and publishes the new status, unless that is unchanged. `enforced` is the version in
    /// `state`.
    fn set_state(&self, enforced: Option<PolicyStamp>, state: PolicyState) {
        let closed = if let PolicyState::Awaited(reason) = &state { Some(reason.clone()) } else { None };
        let enforcement_status = EnforcementStatus { enforced, closed };
        self.closed.set(enforcement_status.closed.is_some().into());
        if *self.enforcement_status.borrow() == enforcement_status {
            return;
        }
        if let Some(reason) = enforcement_status.closed.as_deref()
            && reason != STARTING
        {
            p2p_types::error!(reason, "user services are closed until this node has the cluster's policy");
        }
        self.version.set(enforcement_status.enforced.as_ref().map_or(0, |stamp| stamp.version.cast_signed()));
        self.enforcer.enforce(state);
        self.enforcement_status.send_replace(enforcement_status);
    }

    /// Writes the markers that prove that this node has held `revision`, and adds it to a coordinator's history.
    async fn record_version(self: &Arc<Self>, revision: &Arc<Revision>) {
        let store = self.clone();
        let revision = revision.clone();
        let write = move || {
            let roots = store.keyring.0.current().trust().pins();
            store.markers.write(&Marker { version: revision.content.version, roots });
            if store.is_coordinator() {
                lock(&store.file.history).add(&revision.content);
            }
        };
        tokio::task::spawn_blocking(write).await.ok();
    }

    /// The last versions that this coordinator has held, the newest first.
    pub async fn history(self: &Arc<Self>) -> Vec<Version> {
        let store = self.clone();
        let read = move || lock(&store.file.history).versions();
        tokio::task::spawn_blocking(read).await.unwrap_or_default()
    }

    /// Whether a version in the history has this `document`.
    async fn is_in_history(self: &Arc<Self>, document: String) -> bool {
        let store = self.clone();
        let search = move || lock(&store.file.history).contains(&document);
        tokio::task::spawn_blocking(search).await.unwrap_or_default()
    }

    /// Writes `revision` unless the version on disk, `stored`, is at least as new.
    async fn store(
        self: &Arc<Self>,
        stored: &mut Option<PolicyStamp>,
        revision: &Arc<Revision>,
        discarded: Option<Arc<Revision>>,
    ) -> Result<(), String> {
        if stored.as_ref().is_some_and(|stored| Revision::order(stored) >= Revision::order(&revision.stamp)) {
            return Ok(());
        }
        let store = self.clone();
        let current = revision.clone();
        let save = move || {
            store.file.save(&current, discarded.as_deref(), &store.keyring).map_err(|error| error.to_string())
        };
        tokio::task::spawn_blocking(save).await.map_err(|error| error.to_string())??;
        *stored = Some(revision.stamp.clone());
        Ok(())
    }
}
