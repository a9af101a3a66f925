//! What coordinators do: sign new versions, and sign the current version again when its signature is no longer trusted.

use super::PolicyStore;
use bytes::Bytes;
use p2p_config::policy::NO_RULES;
use p2p_gossip::{
    engine::{PolicyVersions, View},
    policy::{PolicyRefusal, Revision},
};
use p2p_identity::NodeIdentity;
use p2p_proto::v1::{PolicyContent, PolicyOrigin, PolicyStamp};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, POLICY_CONFLICT, Role, unix::unix_ms};
use prost::Message as _;
use std::sync::Arc;

/// The document of a new version.
#[derive(Debug)]
pub enum Change {
    /// The given document.
    Document(String),
    /// The document of the version before the current version.
    Rollback,
}

impl Change {
    /// The document that follows the `current` version. A rollback of the first version leaves a policy without rules.
    fn into_document(self, current: Option<&Revision>) -> Result<String, Fault> {
        match self {
            Self::Document(document) => Ok(document),
            Self::Rollback => {
                let Some(current) = current else {
                    return Err(refused("the cluster has no policy to roll back".to_owned()));
                };
                let previous = &current.content.previous_document;
                Ok(if previous.is_empty() { format!("{NO_RULES}\n") } else { previous.clone() })
            }
        }
    }
}

/// A signature that was verified, and what its validity depends on. It is cached, since verifying it again would hash the whole
/// document.
pub(super) struct VerifiedSignature {
    stamp: PolicyStamp,
    /// Replaced when the trusted roots change.
    identity: Arc<NodeIdentity>,
    signer: NodeId,
}

impl PolicyStore {
    /// Creates a version that follows `base`. It is on disk, and on its way to the other nodes, when this returns. Applying the
    /// current document creates no version, whatever its base: the request may be a retry.
    ///
    /// # Errors
    ///
    /// For validation errors, a stale base, members that could not enforce it, or a failing disk. Nothing has changed then.
    pub async fn apply(
        self: &Arc<Self>,
        change: Change,
        base: u64,
        applied_by: String,
        origin: Option<PolicyOrigin>,
    ) -> Result<Arc<Revision>, Fault> {
        let mut stored = self.stored.lock().await;
        let view = self.gossip.view().borrow().clone();
        let PolicyVersions { current, offered, .. } = self.gossip.policy().borrow().versions.clone();
        let own_version = current.as_ref().map_or(0, |current| current.content.version);
        let newest_version = own_version.max(highest_announced(&view, |role| role == Role::Coordinator));
        if let (Change::Document(document), Some(current)) = (&change, &current)
            && *document == current.content.document
            && own_version == newest_version
        {
            return Ok(current.clone());
        }
        if base != own_version || own_version != newest_version {
            return Err(stale_base(base, newest_version));
        }
        let document = change.into_document(current.as_deref())?;
        self.check_successor(document.clone(), current.clone()).await?;

        // The new version must exceed any version that only workers hold, such as a version from a coordinator that has been
        // lost. It must also exceed a version that a peer has `offered` but this node could not accept, and the version that this
        // node had before its start.
        let highest = own_version
            .max(highest_announced(&view, |_| true))
            .max(offered)
            .max(self.version_before_start.unwrap_or(0));
        let content = PolicyContent {
            cluster_id: self.gossip.cluster().to_string(),
            version: highest + 1,
            applied_at_ms: unix_ms(),
            applied_by,
            document,
            origin,
            ..PolicyContent::default()
        };
        let content = match &current {
            Some(current) => current.followed_by(content),
            None => content,
        };
        let revision = self.sign(content.encode_to_vec().into(), unix_ms());
        let revision = revision.map_err(|message| {
            refused(format!("other nodes would refuse this coordinator's policy: {message}"))
        })?;
        let saved = self.store(&mut stored, &revision, None).await;
        saved.map_err(|error| refused(format!("the policy could not be stored: {error}")))?;
        p2p_types::info!(
            version = revision.content.version,
            by = revision.content.applied_by,
            "policy changed"
        );
        self.gossip.adopt_policy(revision.clone()).await;
        self.record_version(&revision).await;
        Ok(revision)
    }

    /// Checks that `document` may follow `current`.
    async fn check_successor(
        self: &Arc<Self>,
        document: String,
        current: Option<Arc<Revision>>,
    ) -> Result<(), Fault> {
        match self.review(document, current).await?.refusal {
            Some(refusal) => Err(Fault::new(Reason::InvalidArgument, refusal)),
            None => Ok(()),
        }
    }

    /// At a coordinator, signs `current` again if its signature is no longer trusted. New nodes refuse a signature whose root was
    /// replaced, or whose signer was evicted.
    pub(super) async fn sign_again(&self, current: &Revision, verified: &mut Option<VerifiedSignature>) {
        let identity = self.keyring.0.current();
        let is_still_valid = |known: &VerifiedSignature| {
            known.stamp == current.stamp
                && Arc::ptr_eq(&known.identity, &identity)
                && !self.revocations.is_evicted(&known.signer)
        };
        if !self.is_coordinator() || verified.as_ref().is_some_and(is_still_valid) {
            return;
        }
        let reason = match self.verify(current) {
            Ok(signer) => {
                *verified = Some(VerifiedSignature { stamp: current.stamp.clone(), identity, signer });
                return;
            }
            Err(reason) => reason,
        };
        let signed_at_ms = unix_ms().max(current.stamp.signed_at_ms + 1);
        // Signing fails until this coordinator's own certificate is trusted.
        if let Ok(revision) = self.sign(current.signed.content.clone(), signed_at_ms) {
            p2p_types::info!(version = current.content.version, %reason, "signed the policy again");
            self.gossip.adopt_policy(revision).await;
        }
    }

    /// Signs `content`, and fails if other nodes would refuse the result.
    fn sign(&self, content: Bytes, unix_ms: u64) -> Result<Arc<Revision>, PolicyRefusal> {
        let chain =
            self.keyring.0.current().chain_der().iter().map(|der| Bytes::copy_from_slice(der)).collect();
        let revision = Revision::sign(content, unix_ms, chain, &self.keyring)?;
        self.verify(&revision).map(|_| Arc::new(revision))
    }

    /// Verifies `revision` as other nodes do, and returns its signer.
    fn verify(&self, revision: &Revision) -> Result<NodeId, PolicyRefusal> {
        revision
            .verify(self.gossip.cluster(), unix_ms(), &self.keyring, |node| self.revocations.is_evicted(node))
    }
}

fn refused(message: String) -> Fault {
    Fault::new(Reason::Precondition, message)
}

/// The refusal of a change that is not based on `newest_version`. If `base` is older, the fault is marked as a conflict.
fn stale_base(base: u64, newest_version: u64) -> Fault {
    let mut fault = refused(format!(
        "the policy is at version {newest_version}, but this change is based on version {base}; review it with `p2pctl policy diff`"
    ));
    if newest_version > base {
        fault.metadata = Some(Box::new((POLICY_CONFLICT, newest_version.to_string())));
    }
    fault
}

/// The highest version that members announce, among the roles that `is_included` accepts.
fn highest_announced(view: &View, is_included: impl Fn(Role) -> bool) -> u64 {
    let members = view.members.values().filter(|member| member.may_serve() && is_included(member.role()));
    let versions = members.filter_map(|member| Some(member.records.node.policy.as_ref()?.version));
    versions.filter(|version| Revision::is_credible(*version, unix_ms())).max().unwrap_or(0)
}
