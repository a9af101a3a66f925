//! Uses and revocations of join tokens are also entries in the revocation log, which every member holds. So a coordinator
//! that is restored from a snapshot learns them again.
//!
//! An entry is `join ID revoked` or `join ID KEY NODE`, and expires with its token.
//!
//! A coordinator that has just started also does not know yet which names are in use. So this file remembers the members from
//! before the start, whose names are not given to a new host while their holders may merely be out of reach.

use crate::{
    enrol::{
        refusal::EnrolRefusal,
        store::TokenStore,
        token::{Redemption, StoredToken},
    },
    gossip::{Gossip, RevokeRequest},
};
use futures_util::future::try_join_all;
use p2p_auth::revocation::{Revocations, table::JOIN_TOKEN_PREFIX};
use p2p_gossip::engine::View;
use p2p_identity::{TokenId, UnixTime};
use p2p_proto::v1::{Revocation, revocation::What};
use p2p_transport::error::Fault;
use p2p_types::{NodeId, SpiffeId};
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// How long after its start a coordinator waits for a member's revocations. All members may be gone for good, so the wait
/// ends before a joining node gives up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// [`CATCH_UP_TIMEOUT`] for a coordinator that knows no member: long enough for members that joined after a snapshot to dial it.
const CATCH_UP_TIMEOUT_NO_MEMBERS: Duration = Duration::from_secs(6);
/// How often a coordinator that has just started checks whether it knows the members.
const CATCH_UP_POLL: Duration = Duration::from_millis(100);
/// After this time, a coordinator would have forgotten the members that it has not heard from since its start.
const TRUST_VIEW_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// How many characters of a key's hash an entry has, so that the longest node id fits beside them.
const KEY_CHARS: usize = 22;
const REVOKED: &str = "revoked";

pub(super) struct Replication {
    revocations: Arc<Revocations>,
    /// Set on a coordinator.
    start: OnceLock<StartState>,
}

/// What a coordinator knew at its start.
struct StartState {
    gossip: Gossip,
    /// The tokens that were read from disk, whose state may be out of date.
    loaded_tokens: BTreeSet<TokenId>,
    /// The members before this start.
    saved_names: BTreeSet<NodeId>,
    started: Instant,
    /// When requests stop waiting for the members and their revocations.
    catch_up_deadline: Instant,
}

impl Replication {
    pub(super) fn new(revocations: Arc<Revocations>) -> Self {
        Self { revocations, start: OnceLock::new() }
    }

    /// Records the tokens and members that are known from disk, and begins the time for catching up. Returns those tokens.
    pub(super) fn start(&self, gossip: Gossip, store: &TokenStore, knows_members: bool) -> BTreeSet<TokenId> {
        let loaded_tokens = store.tokens().iter().map(|token| token.id).collect();
        let timeout = if knows_members { CATCH_UP_TIMEOUT } else { CATCH_UP_TIMEOUT_NO_MEMBERS };
        let saved_members = gossip.saved_members.iter().map(|member| &member.node_id);
        let saved_names = store.observed_certificates().names().chain(saved_members).cloned().collect();
        let started = Instant::now();
        let start =
            StartState { gossip, loaded_tokens, saved_names, started, catch_up_deadline: started + timeout };
        self.start.get_or_init(|| start).loaded_tokens.clone()
    }

    /// Waits until the token's state is up to date. This applies after every start, since a coordinator cannot know whether its
    /// disk was restored.
    pub(super) async fn catch_up(&self, id: TokenId) -> Result<(), EnrolRefusal> {
        let Some(start) = self.start.get().filter(|start| start.loaded_tokens.contains(&id)) else {
            return Ok(());
        };
        match timeout_at(start.catch_up_deadline, start.gossip.revocations_compared()).await {
            Ok(true) => {}
            Ok(false) => return Err(EnrolRefusal::Interrupted),
            Err(_elapsed) => {
                p2p_types::warn!(token.id = %id, "no member has responded since the start; using the join token's stored state");
            }
        }
        Ok(())
    }

    /// Waits, after a start, until the view has all members, so that it is known which names are in use.
    pub(super) async fn await_members(&self) {
        let Some(start) = self.start.get() else { return };
        while !self.has_complete_view() && Instant::now() < start.catch_up_deadline {
            tokio::time::sleep(CATCH_UP_POLL).await;
        }
    }

    /// Whether a node that the view lacks can be taken to be gone.
    pub(super) fn has_complete_view(&self) -> bool {
        self.start
            .get()
            .is_some_and(|start| start.gossip.knows_members() || is_long_ago(start.catch_up_deadline))
    }

    /// Whether `node` was a member before this start, and the view has none of the members of that time; never after
    /// [`TRUST_VIEW_AFTER`]. Hosts that have joined meanwhile are ignored, since they know no more than this coordinator.
    pub(super) fn is_cut_off_from(&self, node: &NodeId, view: &View) -> bool {
        let Some(start) = self.start.get() else { return false };
        start.saved_names.contains(node)
            && !is_long_ago(start.catch_up_deadline)
            && !start.saved_names.iter().any(|saved| view.members.contains_key(saved))
    }

    /// Whether `node` may have been a member within the last `period`, before this start.
    pub(super) fn was_member_within(&self, node: &NodeId, period: Duration) -> bool {
        let Some(start) = self.start.get() else { return false };
        let saved_members = &start.gossip.saved_members;
        // A member has a `forgotten_at` if it had been down for long before this start, so it is no recent member.
        let was_purged = saved_members.iter().any(|saved| saved.node_id == *node && saved.forgotten_at != 0);
        start.saved_names.contains(node) && !was_purged && start.started.elapsed() < period
    }

    pub(super) fn gossip(&self) -> Option<&Gossip> {
        self.start.get().map(|start| &start.gossip)
    }

    /// The token, with the uses and the revocation that only the revocation log has.
    pub(super) fn merged(&self, token: &StoredToken) -> StoredToken {
        let mut entries = self.revocations.join_token_entries(&prefix(token));
        let revoked = entries.remove(REVOKED) || token.revoked || self.is_revoked_with_creator(token);
        for used in &token.used {
            entries.remove(&use_entry(used));
        }
        // Each remaining entry is `KEY NODE`, for a use that the store has lost.
        let lost_uses =
            entries.iter().filter_map(|entry| Some(super::sanitize(entry.split_once(' ')?.1))).collect();
        StoredToken { revoked, lost_uses, ..token.clone() }
    }

    /// Whether the token was revoked together with the admin who created it.
    fn is_revoked_with_creator(&self, token: &StoredToken) -> bool {
        let Ok(creator) = token.created_by.parse::<SpiffeId>() else { return false };
        // The certificate's time also covers a token that was created here before the revocation arrived.
        let certified_at = token.creator_certified_at.unwrap_or(token.created_at);
        self.revocations.has_revoked_tokens_of(&creator.name, certified_at)
    }

    /// Appends the `missing` entries of a token. A failure is only logged: the store has the change, and the next start tries
    /// again.
    pub(super) async fn append(
        &self,
        id: TokenId,
        missing: impl Future<Output = Result<Vec<Revocation>, Fault>>,
    ) {
        let Some(gossip) = self.gossip() else { return };
        let append = async {
            try_join_all(missing.await?.into_iter().map(|entry| gossip.revoke(RevokeRequest::Entry(entry))))
                .await
        };
        if let Err(error) = append.await {
            p2p_types::warn!(token.id = %id, %error, "join token's state not replicated; a restore could undo it");
        }
    }

    /// The entries for the token `id` that the revocation log lacks. An expired token needs no entries.
    pub(super) fn missing_entries(&self, store: &TokenStore, id: TokenId, now: UnixTime) -> Vec<Revocation> {
        let Some(token) = store.find(&id).filter(|token| token.expires_at >= now.as_secs()) else {
            return Vec::new();
        };
        let prefix = prefix(token);
        let logged = self.revocations.join_token_entries(&prefix);
        let mut entries: Vec<String> = token.used.iter().map(use_entry).collect();
        if token.revoked {
            entries.push(REVOKED.to_owned());
        }
        entries
            .into_iter()
            .filter(|entry| !logged.contains(entry))
            .map(|entry| Revocation {
                expires_at: token.expires_at,
                what: Some(What::Token(format!("{prefix}{entry}"))),
            })
            .collect()
    }
}

/// Whether [`TRUST_VIEW_AFTER`] has passed since `time`.
fn is_long_ago(time: Instant) -> bool {
    time.elapsed() >= TRUST_VIEW_AFTER
}

/// The text with which all log entries of `token` begin.
fn prefix(token: &StoredToken) -> String {
    format!("{JOIN_TOKEN_PREFIX}{} ", token.id)
}

/// The log entry of a use, without its prefix: the start of the key's hash, and the node.
fn use_entry(used: &Redemption) -> String {
    format!("{:.KEY_CHARS$} {}", String::from(used.key_sha256.clone()), used.node_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lone_coordinator_trusts_its_view_after_a_day() {
        let start = Instant::now();
        for (hours, expected) in [(23, false), (1, true)] {
            tokio::time::advance(Duration::from_secs(hours * 60 * 60)).await;
            assert_eq!(is_long_ago(start), expected);
        }
    }
}
