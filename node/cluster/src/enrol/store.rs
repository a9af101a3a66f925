//! The state of enrolment: a coordinator's join tokens and the newest certificate of each node, durable before any response is
//! sent; and where a joined node found its coordinator. The same file holds a coordinator's keys that sign access tokens. Every
//! call that changes something blocks on the disk.
//!
//! The newest certificates let a coordinator refuse a renewal with an older key, which may be a stolen copy.

use super::{
    observed::ObservedCertificates,
    token::{NewestCertificate, Redemption, StoredToken},
};
use p2p_auth::token::StoredSigner;
use p2p_config::SeedAddress;
use p2p_identity::{TokenId, UnixTime};
use p2p_persist::{Loaded, PersistError, StateDirectory, StateFile};
use p2p_types::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The maximum number of stored tokens, in any state.
pub(crate) const MAX_TOKENS: usize = 10_000;
/// The maximum number of uses of one token.
pub(crate) const MAX_USES: u32 = 1_000;
/// How long an expired token is remembered, in seconds, so that the operator learns why it is refused. If the store is full,
/// expired and revoked tokens are removed earlier.
const REMEMBER_SECONDS: u64 = 24 * 60 * 60;
/// The maximum number of nodes whose newest certificate is remembered; the certificates that expire first are dropped.
pub(crate) const MAX_TRACKED_NODES: usize = 20_000;
/// The maximum size of all tokens once every use is recorded, in bytes; below the limit of a state file.
const MAX_STATE_BYTES: usize = 48 * 1024 * 1024;
/// The maximum size of a token, and of each of its uses, without the grant.
const TOKEN_BYTES: usize = 1024;
const USE_BYTES: usize = 7 * 1024;
/// The file's name in the state directory.
const FILE: &str = "identity_state.json";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct EnrolState {
    #[serde(default)]
    join_tokens: Vec<StoredToken>,
    /// The coordinators where this node joined.
    #[serde(default)]
    coordinators: Vec<String>,
    /// The keys that sign access tokens.
    #[serde(default)]
    token_signers: Vec<StoredSigner>,
    /// The newest certificate issued to each node.
    #[serde(default)]
    newest: BTreeMap<NodeId, NewestCertificate>,
    /// The newest certificate observed of each worker, whoever issued it.
    #[serde(default, rename = "sightings")]
    observed_certificates: ObservedCertificates,
}

impl EnrolState {
    /// Stores `newest` for `node`, and returns the former entry. First drops the certificates that expired before
    /// `forget_before` (Unix seconds), which are too old to be recovered, and, at the limit, the certificate that expires next.
    fn insert_newest(
        &mut self,
        node: &NodeId,
        newest: NewestCertificate,
        forget_before: u64,
    ) -> Option<NewestCertificate> {
        self.newest.retain(|_, known| known.not_after >= forget_before);
        if self.newest.len() >= MAX_TRACKED_NODES
            && !self.newest.contains_key(node)
            && let Some((next_to_expire, _)) = self.newest.iter().min_by_key(|(_, known)| known.not_after)
        {
            let next_to_expire = next_to_expire.clone();
            self.newest.remove(&next_to_expire);
        }
        self.newest.insert(node.clone(), newest)
    }

    /// Puts back the entry that `insert_newest` has returned, after a failed save.
    fn restore_newest(&mut self, node: &NodeId, previous: Option<NewestCertificate>) {
        match previous {
            Some(previous) => self.newest.insert(node.clone(), previous),
            None => self.newest.remove(node),
        };
    }
}

/// Why a token was not stored or changed. The state is unchanged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// The store has no capacity for more tokens.
    #[error(
        "this coordinator cannot store more join tokens (at most {MAX_TOKENS}, fewer if they have many uses); `p2pctl \
         cluster join-token revoke` makes room"
    )]
    Full,
    /// There is no such token.
    #[error("no join token {0} here; `p2pctl cluster join-token list` shows this coordinator's")]
    NotFound(TokenId),
    /// Writing failed.
    #[error(transparent)]
    Persist(#[from] PersistError),
}

/// The tokens and the file that stores them.
#[derive(Debug)]
pub struct TokenStore {
    file: StateFile<EnrolState>,
    state: EnrolState,
}

impl TokenStore {
    /// Reads the file in `directory`. If it is damaged, it is moved aside, and its tokens are no longer known.
    ///
    /// # Errors
    ///
    /// If the file exists but cannot be read.
    pub fn load(directory: &StateDirectory) -> Result<Self, PersistError> {
        let (file, loaded) = StateFile::load(directory, FILE)?;
        let state = match loaded {
            Loaded::Ok(state) => state,
            Loaded::Missing => EnrolState::default(),
            Loaded::Corrupt { moved_to } => {
                p2p_types::error!(moved_to = %moved_to.display(), "all join tokens created so far are no longer valid");
                EnrolState::default()
            }
        };
        Ok(Self { file, state })
    }

    /// All tokens, oldest first.
    pub(crate) fn tokens(&self) -> &[StoredToken] {
        &self.state.join_tokens
    }

    /// The token with that id. Always compares with all tokens, so that the time taken does not reveal which exist.
    pub(crate) fn find(&self, id: &TokenId) -> Option<&StoredToken> {
        let mut matching = None;
        for token in &self.state.join_tokens {
            if token.id == *id {
                matching = Some(token);
            }
        }
        matching
    }

    /// Stores a new token, after removing the tokens that expired long ago. If the store is full, the oldest revoked and expired
    /// tokens are removed. Used tokens stay: a node that did not receive its certificate requests it again.
    ///
    /// # Errors
    ///
    /// [`StoreError::Full`], or a failure to write.
    pub(crate) fn add(&mut self, token: StoredToken, now: UnixTime) -> Result<(), StoreError> {
        let is_long_expired =
            |token: &StoredToken| token.expires_at.saturating_add(REMEMBER_SECONDS) < now.as_secs();
        self.state.join_tokens.retain(|token| !is_long_expired(token));
        let tokens = &mut self.state.join_tokens;
        let mut bytes: usize = tokens.iter().chain([&token]).map(max_stored_bytes).sum();
        while tokens.len() >= MAX_TOKENS || bytes > MAX_STATE_BYTES {
            let is_void = |token: &StoredToken| token.revoked || token.expires_at < now.as_secs();
            let oldest = tokens.iter().position(is_void).ok_or(StoreError::Full)?;
            bytes -= max_stored_bytes(&tokens.remove(oldest));
        }
        tokens.push(token);
        let saved = self.file.save(&self.state);
        if saved.is_err() {
            self.state.join_tokens.pop();
        }
        Ok(saved?)
    }

    /// Revokes a token. Nodes that already joined with it stay enrolled.
    ///
    /// # Errors
    ///
    /// [`StoreError::NotFound`], or a failure to write.
    pub(crate) fn revoke(&mut self, id: &TokenId) -> Result<&StoredToken, StoreError> {
        let index = self.state.join_tokens.iter().position(|token| token.id == *id);
        let index = index.ok_or(StoreError::NotFound(*id))?;
        let was_revoked = std::mem::replace(&mut self.state.join_tokens[index].revoked, true);
        if !was_revoked && let Err(error) = self.file.save(&self.state) {
            self.state.join_tokens[index].revoked = false;
            return Err(error.into());
        }
        Ok(&self.state.join_tokens[index])
    }

    /// Records a redemption of a token, and its certificate as the newest of the node.
    pub(super) fn record(
        &mut self,
        id: &TokenId,
        redemption: Redemption,
        newest: NewestCertificate,
        forget_before: u64,
    ) -> Result<(), PersistError> {
        let Some(index) = self.state.join_tokens.iter().position(|token| token.id == *id) else {
            // The token was revoked in the meantime, and was removed for another token.
            return self.record_newest(&redemption.node_id, newest, forget_before);
        };
        let node = redemption.node_id.clone();
        self.state.join_tokens[index].used.push(redemption);
        let previous = self.state.insert_newest(&node, newest, forget_before);
        let saved = self.file.save(&self.state);
        if saved.is_err() {
            self.state.join_tokens[index].used.pop();
            self.state.restore_newest(&node, previous);
        }
        saved
    }

    /// Records a certificate that was reissued to `node`.
    pub(super) fn record_newest(
        &mut self,
        node: &NodeId,
        newest: NewestCertificate,
        forget_before: u64,
    ) -> Result<(), PersistError> {
        let previous = self.state.insert_newest(node, newest, forget_before);
        let saved = self.file.save(&self.state);
        if saved.is_err() {
            self.state.restore_newest(node, previous);
        }
        saved
    }

    /// The newest certificate that was issued to `node` here.
    pub(super) fn newest(&self, node: &NodeId) -> Option<&NewestCertificate> {
        self.state.newest.get(node)
    }

    pub(super) fn observed_certificates(&self) -> &ObservedCertificates {
        &self.state.observed_certificates
    }

    pub(super) fn save_observed_certificates(
        &mut self,
        observed_certificates: ObservedCertificates,
    ) -> Result<(), PersistError> {
        self.state.observed_certificates = observed_certificates;
        self.file.save(&self.state)
    }

    /// The redemptions of `node` among the stored tokens.
    pub(super) fn issued_to<'a>(&'a self, node: &'a NodeId) -> impl Iterator<Item = &'a Redemption> {
        self.state.join_tokens.iter().flat_map(|token| &token.used).filter(move |used| used.node_id == *node)
    }

    /// Whether this node has had keys that sign access tokens, as only coordinators do.
    pub fn has_signed(&self) -> bool {
        !self.state.token_signers.is_empty()
    }

    /// The keys that sign access tokens.
    pub(super) fn signers(&self) -> Vec<StoredSigner> {
        self.state.token_signers.clone()
    }

    /// Replaces the keys that sign access tokens.
    pub(super) fn save_signers(&mut self, signers: Vec<StoredSigner>) -> Result<(), PersistError> {
        let previous = std::mem::replace(&mut self.state.token_signers, signers);
        self.file.save(&self.state).inspect_err(|_| self.state.token_signers = previous)
    }

    /// The coordinators where this node joined, so that it finds its cluster again without the token.
    pub fn coordinators(&self) -> Vec<SeedAddress> {
        self.state.coordinators.iter().filter_map(|text| text.parse().ok()).collect()
    }

    /// Remembers the coordinators where this node joins.
    ///
    /// # Errors
    ///
    /// If writing fails.
    pub fn remember_coordinators(&mut self, addresses: &[SeedAddress]) -> Result<(), PersistError> {
        let addresses = addresses.iter().map(ToString::to_string).collect();
        let previous = std::mem::replace(&mut self.state.coordinators, addresses);
        self.file.save(&self.state).inspect_err(|_| self.state.coordinators = previous)
    }
}

/// An upper bound of the size of `token` in the file, once all its uses are recorded.
fn max_stored_bytes(token: &StoredToken) -> usize {
    // The grant is stored in the token, and again in the certificate of each use. Twice a glob's length plus 16 bytes allows for
    // its encoding in both places.
    let grant: usize = token.grant.iter().flatten().map(|glob| 2 * glob.len() + 16).sum();
    let uses = usize::try_from(token.uses).unwrap_or(usize::MAX);
    uses.saturating_mul(USE_BYTES.saturating_add(grant)).saturating_add(TOKEN_BYTES).saturating_add(grant)
}
