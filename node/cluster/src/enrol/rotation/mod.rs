//! Replaces the root CA without an outage, driven by the coordinator that holds the root's key. Each step publishes a *bundle*:
//! the signed, numbered list of trusted roots, of which the first issues certificates.
//!
//! ```text
//! spreading   bundle n   {old, new}   until every member trusts both
//! reissuing   bundle n+1 {new, old}   the new root issues; until every member's certificate leads to it
//! done        bundle n+2 {new}        the old root is dropped; its key is kept under another name
//! ```
//!
//! Coordinators that are present sign their revocations again below the new root. This coordinator takes over the revocations of
//! absent coordinators before the old root is dropped, since nodes that join later could not verify the old signatures.
//!
//! The call that publishes the first bundle stops there, so that the admin can give clients both roots. Each later call
//! advances the rotation as far as possible and returns the members that it waits for. Progress is stored on
//! disk (`ca_rotation.json`), so a call that was interrupted can be repeated, even after a restart. Members that were
//! seen once are waited for during `REMEMBER_SECONDS`, even when the view has forgotten them, so that a node that
//! returns after a week still finds its cluster; naming them explicitly skips them, and so does a retirement or eviction.
//!
//! `forced` holds the members that the admin has named to be skipped. `Anchors` has the bundle that this node has adopted. An
//! *ephemeral* member has declared that its absence is no problem, so it is waited for only during `member_absent_after`.

use crate::gossip::SharedExpectations;
use p2p_auth::not_coordinator;
use p2p_gossip::engine::{MemberView, View, expectations, expected::ExpectedMembers};
use p2p_identity::{
    Anchors, IdentityStore, Reloaded, UnixTime, Usage,
    bundle::{Bundle, RootKey, leads_to, leads_to_for},
    pem,
    rotation::{self as files, RotationStepError},
};
use p2p_persist::{Loaded, PersistError, StateDirectory, StateFile};
use p2p_proto::v1::{RotateCaStatus, RotationStep};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{ClusterId, Epoch, NodeId, Role, lock};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, OnceLock},
};
use tokio::sync::watch;

/// How long to wait for a member that was seen, in seconds: 30 days.
const REMEMBER_SECONDS: u64 = 30 * 24 * 60 * 60;
/// How long a step may take before the rotation is reported as stalled, in seconds.
const STALLED_SECONDS: u64 = 24 * 60 * 60;
/// The maximum number of members to wait for.
const MAX_WAITED_FOR: usize = 16_384;
/// The file's name in the state directory.
const FILE: &str = "ca_rotation.json";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct RotationState {
    running: Option<RunningRotation>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct RunningRotation {
    step: Phase,
    /// The serial of the first bundle.
    serial: u64,
    old_root: String,
    new_root: String,
    /// The members that are not ready for the next step, each with the start of its [`REMEMBER_SECONDS`], in Unix seconds.
    waiting_for: BTreeMap<NodeId, u64>,
    /// When this step began, in Unix seconds; 0 if a release before 0.5.0 began it.
    #[serde(default)]
    advanced_at: u64,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Phase {
    Spreading,
    Reissuing,
}

/// The progress of a rotation, and the file that stores it.
#[derive(Debug)]
struct StoredProgress {
    file: StateFile<RotationState>,
    state: RotationState,
}

impl StoredProgress {
    fn save(&mut self, running: Option<RunningRotation>) -> Result<(), PersistError> {
        let state = RotationState { running };
        self.file.save(&state)?;
        self.state = state;
        Ok(())
    }
}

/// The three bundles of a rotation, by their roots. The first root issues.
#[derive(Clone, Copy)]
enum Roots {
    OldAndNew,
    NewAndOld,
    OnlyNew,
}

/// Why a rotation cannot continue. The call can be repeated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RotationError {
    /// This node is not a coordinator.
    #[error("{0} is not a coordinator; rotate the CA at the coordinator that holds the root's key")]
    NoCoordinator(NodeId),
    /// A node to be left behind is not known.
    #[error("no node {0} is known here, so it cannot be left behind; `p2pctl cluster nodes` lists them")]
    Unknown(NodeId),
    /// The revocations of absent coordinators could not be taken over. The old root is kept until that succeeds.
    #[error("the revocations of coordinators that are gone could not be taken over: {0}")]
    Inherit(Fault),
    /// A step failed.
    #[error(transparent)]
    Step(#[from] RotationStepError),
    /// The state could not be written.
    #[error(transparent)]
    State(#[from] PersistError),
}

impl RotationError {
    /// The error to return to the caller.
    pub(crate) fn to_fault(&self) -> Fault {
        match self {
            Self::Unknown(_) => Fault::new(Reason::NotFound, self.to_string()),
            Self::NoCoordinator(_) | Self::Step(_) => Fault::new(Reason::Precondition, self.to_string()),
            Self::Inherit(fault) => Fault::new(fault.reason, self.to_string()),
            Self::State(error) => Fault::internal(error.to_string()),
        }
    }
}

impl From<p2p_identity::bundle::BundleError> for RotationError {
    fn from(error: p2p_identity::bundle::BundleError) -> Self {
        Self::Step(error.into())
    }
}

/// What to do with a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationAction {
    /// Only report the status.
    Status,
    /// Continue a rotation that was started.
    Resume,
    /// Continue a rotation, or start a new one.
    Start,
}

/// Takes over the revocations of coordinators that are gone or are in the given set. Blocks until that is on disk.
pub(crate) type Inherit = dyn Fn(&BTreeSet<NodeId>) -> Result<(), Fault> + Send + Sync;

/// The rotation of this coordinator's root.
pub struct Rotation {
    identity: Arc<IdentityStore>,
    anchors: Arc<Anchors>,
    view: watch::Receiver<Arc<View>>,
    expected_members: OnceLock<Arc<SharedExpectations>>,
    inherit: Box<Inherit>,
    progress: Mutex<StoredProgress>,
}

impl fmt::Debug for Rotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rotation").field("kept", &self.progress).finish_non_exhaustive()
    }
}

/// `ca_rotation.json`, read at startup.
#[derive(Debug)]
pub struct RotationFile(StoredProgress);

impl RotationFile {
    /// Reads the file in `directory`.
    ///
    /// # Errors
    ///
    /// If the file exists but cannot be read.
    pub fn load(directory: &StateDirectory) -> Result<Self, PersistError> {
        let (file, loaded) = StateFile::load(directory, FILE)?;
        let state = match loaded {
            Loaded::Ok(state) => state,
            Loaded::Missing => RotationState::default(),
            Loaded::Corrupt { moved_to } => {
                p2p_types::error!(moved_to = %moved_to.display(), "the progress of the CA's rotation is lost; start it again");
                RotationState::default()
            }
        };
        Ok(Self(StoredProgress { file, state }))
    }
}

impl Rotation {
    /// Restores the rotation from `file`.
    pub fn new(
        file: RotationFile,
        identity: Arc<IdentityStore>,
        anchors: Arc<Anchors>,
        view: watch::Receiver<Arc<View>>,
        inherit: Box<Inherit>,
    ) -> Arc<Self> {
        let RotationFile(stored) = file;
        let progress = Mutex::new(stored);
        Arc::new(Self { identity, anchors, view, expected_members: OnceLock::new(), inherit, progress })
    }

    /// Also waits for the members that `expected_members` misses: after a restart, the view may lack a member that is down.
    pub fn follow(&self, expected_members: Arc<SharedExpectations>) {
        self.expected_members.get_or_init(|| expected_members);
    }

    /// The expected members that the view lacks.
    fn absent(&self) -> ExpectedMembers {
        self.expected_members.get().map(|expected_members| expected_members.absent()).unwrap_or_default()
    }

    /// Whether a coordinator has retired, forgotten or evicted `node` in this `epoch`.
    fn is_dismissed(&self, node: &NodeId, epoch: Epoch) -> bool {
        self.expected_members.get().is_some_and(|expected_members| expected_members.is_dismissed(node, epoch))
    }

    /// Advances the rotation as far as possible without waiting for the nodes in `forced`, on a blocking thread.
    ///
    /// # Errors
    ///
    /// If the rotation cannot continue; steps already done are kept.
    pub async fn run(
        self: &Arc<Self>,
        action: RotationAction,
        forced: BTreeSet<NodeId>,
    ) -> Result<RotateCaStatus, Fault> {
        let this = self.clone();
        let run = move || this.run_blocking(action, &forced, UnixTime::now());
        let result = tokio::task::spawn_blocking(run).await;
        let result = result.map_err(|_| Fault::new(Reason::ShuttingDown, "this node is shutting down"))?;
        result.map_err(|error| {
            p2p_types::warn!(%error, "the CA's rotation cannot continue");
            match &error {
                RotationError::NoCoordinator(_) => {
                    not_coordinator(self.identity.current().spiffe(), "", &self.view.borrow())
                }
                RotationError::Unknown(_)
                | RotationError::Inherit(_)
                | RotationError::Step(_)
                | RotationError::State(_) => error.to_fault(),
            }
        })
    }

    /// Whether a rotation has not advanced for a day. While the lock is held, the rotation is taking a step, and so is not
    /// stalled.
    pub fn is_stalled(&self, now: UnixTime) -> bool {
        let Ok(progress) = self.progress.try_lock() else { return false };
        let Some(running) = &progress.state.running else { return false };
        now.as_secs().saturating_sub(running.advanced_at) >= STALLED_SECONDS
    }

    /// Carries out `action`, and returns the status after it. Blocks on the disk.
    fn run_blocking(
        &self,
        action: RotationAction,
        forced: &BTreeSet<NodeId>,
        now: UnixTime,
    ) -> Result<RotateCaStatus, RotationError> {
        let identity = self.identity.current();
        if identity.spiffe().role != Role::Coordinator {
            return Err(RotationError::NoCoordinator(identity.spiffe().name.clone()));
        }
        let mut progress = lock(&self.progress);
        if action == RotationAction::Start {
            if let Some(node) = forced.iter().find(|node| !self.is_known(node, &progress.state)) {
                return Err(RotationError::Unknown(node.clone()));
            }
            if progress.state.running.is_none() {
                self.start(&mut progress, identity.cluster_id(), now)?;
            }
        }
        let Some(mut running) = progress.state.running.clone() else { return Ok(self.status(None, forced)) };
        if action == RotationAction::Status {
            self.update_readiness(&mut running, now)?;
            return Ok(self.status(Some(&running), forced));
        }
        self.advance(&mut progress, running, forced, now)
    }

    /// Whether `node` is or was a member, so that an admin may leave it behind.
    fn is_known(&self, node: &NodeId, state: &RotationState) -> bool {
        let is_awaited = state.running.as_ref().is_some_and(|running| running.waiting_for.contains_key(node));
        is_awaited
            || self.is_dismissed(node, Epoch(0))
            || self.absent().contains_key(node)
            || self.view.borrow().members.contains_key(node)
    }

    /// Stages a new root, and stores that a rotation has started.
    fn start(
        &self,
        progress: &mut StoredProgress,
        cluster: &ClusterId,
        now: UnixTime,
    ) -> Result<(), RotationError> {
        let staged = files::stage(self.identity.files(), cluster, now)?;
        let running = RunningRotation {
            step: Phase::Spreading,
            serial: self.anchors.serial() + 1,
            old_root: staged.old,
            new_root: staged.new,
            waiting_for: BTreeMap::new(),
            advanced_at: now.as_secs(),
            unknown: Map::new(),
        };
        progress.save(Some(running))?;
        p2p_types::info!(serial = self.anchors.serial() + 1, "rotation of the CA begun");
        Ok(())
    }

    /// Takes the remaining steps, until a step has to wait for a member that is not `forced`, or has published the new root.
    fn advance(
        &self,
        progress: &mut StoredProgress,
        mut running: RunningRotation,
        forced: &BTreeSet<NodeId>,
        now: UnixTime,
    ) -> Result<RotateCaStatus, RotationError> {
        if running.step == Phase::Spreading {
            // Clients that trust `ca_cert.pem` are no members. They need a pause even if no member is waited for.
            let is_new_root_unpublished = self.anchors.serial() < running.serial;
            self.adopt_bundle(&running, Roots::OldAndNew, now)?;
            self.update_readiness(&mut running, now)?;
            if is_new_root_unpublished || is_waiting(&running, forced) {
                progress.save(Some(running.clone()))?;
                return Ok(self.status(Some(&running), forced));
            }
            running.step = Phase::Reissuing;
            running.advanced_at = now.as_secs();
            running.waiting_for.clear();
            progress.save(Some(running.clone()))?;
            p2p_types::info!("every member trusts the new root; it issues from now on");
        }

        self.reissue(&running, now)?;
        self.update_readiness(&mut running, now)?;
        if is_waiting(&running, forced) {
            progress.save(Some(running.clone()))?;
            return Ok(self.status(Some(&running), forced));
        }

        (self.inherit)(forced).map_err(RotationError::Inherit)?;
        self.adopt_bundle(&running, Roots::OnlyNew, now)?;
        progress.save(None)?;
        p2p_types::info!(serial = self.anchors.serial(), "rotation of the CA done; the old root is dropped");
        Ok(RotateCaStatus { step: RotationStep::Done.into(), ..self.status(None, forced) })
    }

    /// Makes the new root the issuing root, and reissues this coordinator's certificate.
    fn reissue(&self, running: &RunningRotation, now: UnixTime) -> Result<(), RotationError> {
        files::switch(self.identity.files(), running.serial)?;
        self.adopt_bundle(running, Roots::NewAndOld, now)?;
        if let Some(bundle) = self.anchors.bundle() {
            let files = self.identity.files();
            let issued = self.identity.rewrite(now, |own| files::reissue_own(files, own, &bundle, now))?;
            if issued.map_err(|error| RotationStepError::Reload(error.into()))? == Reloaded::Replaced {
                // Wakes the task that publishes this node's records, so that the new certificate spreads.
                self.anchors.touch();
            }
        }
        Ok(())
    }

    /// Updates which members have yet to complete the current step.
    fn update_readiness(&self, running: &mut RunningRotation, now: UnixTime) -> Result<(), RotationError> {
        let identity = self.identity.current();
        let own = &identity.spiffe().name;
        if running.step == Phase::Spreading {
            let serial = running.serial;
            self.update_waiting_for(running, now, |node, member| {
                node == own || member.records.node.bundle_serial >= serial
            });
            return Ok(());
        }
        let root = parse_root(&running.new_root)?;
        let cluster = identity.cluster_id().clone();
        self.update_waiting_for(running, now, |node, member| {
            let record = &member.records.node;
            // Token signers must be below the new root as well, or their tokens would become invalid with the old one.
            let are_signers_ready = record.token_signers.iter().all(|signer| {
                leads_to_for(&signer.certificate_chain, &cluster, &root, Usage::TokenSigning, now)
            });
            are_signers_ready && (node == own || leads_to(&record.certificate_chain, &cluster, &root, now))
        });
        Ok(())
    }

    /// Signs and adopts the bundle of this rotation that has these `roots`, unless that bundle or a later one is already adopted.
    fn adopt_bundle(
        &self,
        running: &RunningRotation,
        roots: Roots,
        now: UnixTime,
    ) -> Result<(), RotationError> {
        let serial = match roots {
            Roots::OldAndNew => running.serial,
            Roots::NewAndOld => running.serial + 1,
            Roots::OnlyNew => running.serial + 2,
        };
        if self.anchors.serial() >= serial {
            return Ok(());
        }
        let root = |pem: &str| files::root(self.identity.files(), pem, running.serial);
        let old = RootKey::of(&root(&running.old_root)?)?;
        let new = RootKey::of(&root(&running.new_root)?)?;
        let roots = match roots {
            Roots::OldAndNew => vec![old.root().clone(), new.root().clone()],
            Roots::NewAndOld => vec![new.root().clone(), old.root().clone()],
            Roots::OnlyNew => vec![new.root().clone()],
        };
        let identity = self.identity.current();
        let bundle = Bundle::sign(identity.cluster_id(), serial, &roots, &[&old, &new])?;
        self.anchors.accept(bundle.wire(), now)?;
        Ok(())
    }

    /// Updates the list of members to wait for: the known members for which `is_ready` is false.
    fn update_waiting_for(
        &self,
        running: &mut RunningRotation,
        now: UnixTime,
        is_ready: impl Fn(&NodeId, &MemberView) -> bool,
    ) {
        // Epoch 0 precedes every start, so any retirement of the node matches. A member that has returned since its retirement is
        // added again below.
        running.waiting_for.retain(|node, _| !self.is_dismissed(node, Epoch(0)));
        // Absent members are read before the view, so that a member that returns meanwhile is in one of the two.
        for (node, member) in self.absent() {
            if running.waiting_for.len() < MAX_WAITED_FOR {
                running.waiting_for.insert(node, member.down_since.map_or(now.as_secs(), |ms| ms / 1000));
            }
        }
        let absent_after = self
            .expected_members
            .get()
            .map_or(REMEMBER_SECONDS, |shared| shared.with(|expected, _| expected.absent_after.as_secs()));
        let view = self.view.borrow().clone();
        for (node, member) in &view.members {
            let is_gone = expectations::is_gone(member);
            let is_retired =
                expectations::has_retired(member) || (is_gone && self.is_dismissed(node, member.epoch));
            if member.evicted || is_retired || is_ready(node, member) {
                running.waiting_for.remove(node);
            } else if running.waiting_for.len() < MAX_WAITED_FOR {
                let last_seen = if is_gone { member.since_unix_ms / 1000 } else { now.as_secs() };
                // The time of an ephemeral member is backdated, so that it ends after `member_absent_after`.
                let backdated_by = if expectations::is_ephemeral(member) {
                    REMEMBER_SECONDS.saturating_sub(absent_after)
                } else {
                    0
                };
                running.waiting_for.insert(node.clone(), last_seen.saturating_sub(backdated_by));
            }
        }
        running
            .waiting_for
            .retain(|_, last_seen| last_seen.saturating_add(REMEMBER_SECONDS) >= now.as_secs());
    }

    /// The report for the admin: the step, the members that hold it up, and which of these members are away.
    fn status(&self, running: Option<&RunningRotation>, forced: &BTreeSet<NodeId>) -> RotateCaStatus {
        let step = match running.map(|running| running.step) {
            None => RotationStep::Idle,
            Some(Phase::Spreading) => RotationStep::Spreading,
            Some(Phase::Reissuing) => RotationStep::Reissuing,
        };
        let view = self.view.borrow().clone();
        let mut waiting_for = Vec::new();
        let mut away = Vec::new();
        if let Some(running) = running {
            for node in running.waiting_for.keys().filter(|node| !forced.contains(*node)) {
                waiting_for.push(node.to_string());
                if view.members.get(node).is_none_or(|member| expectations::is_gone(member)) {
                    away.push(node.to_string());
                }
            }
        }
        RotateCaStatus { step: step.into(), waiting_for, away, serial: self.anchors.serial() }
    }
}

/// Whether the current step waits for a member that is not `forced`.
fn is_waiting(running: &RunningRotation, forced: &BTreeSet<NodeId>) -> bool {
    running.waiting_for.keys().any(|node| !forced.contains(node))
}

/// The first certificate in `cert_pem`.
fn parse_root(cert_pem: &str) -> Result<CertificateDer<'static>, RotationError> {
    let certificates = pem::certificates(cert_pem.as_bytes()).map_err(p2p_identity::CaError::from);
    Ok(certificates.map_err(RotationStepError::from)?.swap_remove(0))
}

#[cfg(test)]
mod tests;
