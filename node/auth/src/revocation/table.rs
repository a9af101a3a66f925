//! Lookup tables for revocations.
//!
//! Gossip spreads revocations as logs of signed entries. Every token and connection is checked against them, so they are indexed
//! here. The logs also carry statements that revoke no access token, but that every member must hold: uses and revocations of
//! join tokens, and *notices*, such as that a member is not expected back. An evicted node is also called *banned*.

use super::live::LiveConnections;
use crate::token::admin_subject;
use p2p_gossip::revocation::{MAX_REVOCATIONS, Notice, has_expired};
use p2p_proto::v1::{Revocation, revocation::What};
use p2p_telemetry::Metrics;
use p2p_types::{Epoch, NodeId, Principal, TokenHolder};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::sync::{Notify, futures::Notified};

/// The prefix of the id in an entry about a join token. That id is stored and spread as a `jti`, and a real `jti` never has a
/// space.
pub const JOIN_TOKEN_PREFIX: &str = "join ";

/// Revokes all tokens of a subject that were issued before a certain time.
#[derive(Clone, Copy, Debug)]
struct RevokedSubject {
    before: u64,
    expires_at: u64,
}

/// The revocations, indexed by what they revoke.
#[derive(Debug, Default)]
struct Tables {
    /// Revoked tokens by `jti`, with the Unix time after which the entry is no longer needed.
    tokens: HashMap<Box<str>, u64>,
    /// The entries with [`JOIN_TOKEN_PREFIX`], each with its expiry.
    join_tokens: BTreeMap<String, u64>,
    /// The starts of members that an admin has declared gone, each with its expiry. A new host may take such a worker's name.
    forgotten: BTreeMap<(NodeId, Epoch), u64>,
    /// The highest epoch up to which each member is retired: nobody expects it back until it has a higher epoch. Unlike an entry
    /// of `forgotten`, a retirement never expires, and frees no name.
    retired: BTreeMap<NodeId, Epoch>,
    subjects: HashMap<Box<str>, RevokedSubject>,
    banned: BTreeSet<NodeId>,
    /// Rises with each change.
    version: u64,
}

impl Tables {
    /// Enters a revocation into the table of its kind. An entry that is known already keeps the later expiry.
    fn add(&mut self, entry: &Revocation) {
        match &entry.what {
            Some(What::Token(id)) => {
                // Notices and join tokens travel as entries about tokens, and differ from real tokens by their id.
                let expiry = match Notice::of(entry) {
                    Some(Notice::Forget(node, epoch)) => {
                        self.forgotten.entry((node, epoch)).or_insert(entry.expires_at)
                    }
                    Some(Notice::Retire(node, epoch)) => {
                        let highest = self.retired.entry(node).or_insert(epoch);
                        *highest = epoch.max(*highest);
                        return;
                    }
                    // The other notices are applied elsewhere: whether an admin is revoked depends on the signer.
                    Some(_) => return,
                    None if id.starts_with(JOIN_TOKEN_PREFIX) => {
                        self.join_tokens.entry(id.clone()).or_insert(entry.expires_at)
                    }
                    None => self.tokens.entry(id.as_str().into()).or_insert(entry.expires_at),
                };
                *expiry = later_expiry(*expiry, entry.expires_at);
            }
            Some(What::Subject(subject)) => {
                let new = RevokedSubject { before: subject.before, expires_at: entry.expires_at };
                let known = self.subjects.entry(subject.subject.as_str().into()).or_insert(new);
                known.before = known.before.max(new.before);
                known.expires_at = later_expiry(known.expires_at, new.expires_at);
            }
            // Bans are derived from all evictions together, and set as a whole.
            Some(What::Node(_)) | None => {}
        }
    }

    fn is_revoked(&self, holder: &TokenHolder, issued_at: u64, signer: &NodeId) -> bool {
        let by_subject = self.subjects.get(holder.subject.as_str());
        self.tokens.contains_key(&*holder.jti)
            || by_subject.is_some_and(|subject| issued_at < subject.before)
            || self.banned.contains(signer)
    }
}

/// The later of two expiry times, where 0 means never.
fn later_expiry(one: u64, other: u64) -> u64 {
    if one == 0 || other == 0 { 0 } else { one.max(other) }
}

/// The result of [`Revocations::list`]. Times are Unix seconds; an expiry of 0 means never.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RevocationList {
    /// `jti` and expiry of the entry.
    pub tokens: Vec<(String, u64)>,
    /// Subject, time before which its tokens are revoked, and expiry of the entry.
    pub subjects: Vec<(String, u64, u64)>,
    /// Evicted nodes.
    pub nodes: Vec<NodeId>,
    /// Whether tokens or subjects were omitted.
    pub truncated: bool,
}

/// The current revocations, shared by everything that accepts certificates or tokens.
#[derive(Debug)]
pub struct Revocations {
    tables: RwLock<Tables>,
    live: LiveConnections,
    /// Revocations were lost, and no other node has sent them again yet.
    incomplete: AtomicBool,
    incomplete_gauge: Gauge,
    changed: Notify,
    entries: Gauge,
    banned: Gauge,
    closed: Counter,
}

impl Revocations {
    /// Creates an empty table.
    pub fn new(metrics: &Metrics) -> Arc<Self> {
        metrics.constant(
            "revocations_limit",
            "Maximum number of revocations; beyond it, nothing more can be revoked",
            MAX_REVOCATIONS,
        );
        Arc::new(Self {
            tables: RwLock::default(),
            live: LiveConnections::default(),
            incomplete: AtomicBool::new(false),
            incomplete_gauge: metrics.create("revocations_incomplete", "1 after revocations were lost, until another node has sent them again: no token or admin certificate is accepted meanwhile"),
            changed: Notify::new(),
            entries: metrics.create("revocations", "Enforced revocations of tokens and subjects"),
            banned: metrics.create("evicted_nodes", "Nodes evicted from the cluster"),
            closed: metrics.create("revoked_connections", "Connections closed because a certificate or token that they used was revoked"),
        })
    }

    fn read(&self) -> RwLockReadGuard<'_, Tables> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the tables for a change, and raises their version.
    fn write(&self) -> RwLockWriteGuard<'_, Tables> {
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        tables.version += 1;
        tables
    }

    /// A number that rises whenever an entry may have changed. It tells a reader when to recompute what it has derived from the
    /// tables.
    pub fn version(&self) -> u64 {
        self.read().version
    }

    /// Whether revocations may be missing, so that neither a token nor an admin's certificate can be accepted.
    pub fn is_incomplete(&self) -> bool {
        self.incomplete.load(Ordering::Acquire)
    }

    /// Sets whether revocations may be missing.
    pub fn set_incomplete(&self, incomplete: bool) {
        self.incomplete.store(incomplete, Ordering::Release);
        self.incomplete_gauge.set(incomplete.into());
    }

    /// The open connections, where each new connection must be registered.
    pub fn live(&self) -> &LiveConnections {
        &self.live
    }

    /// Resolves upon the next change after this future was enabled.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Whether an access token is revoked: itself, through its subject, or because the coordinator that issued it was evicted.
    pub fn is_revoked(&self, holder: &TokenHolder, issued_at: u64, signer: &NodeId) -> bool {
        self.read().is_revoked(holder, issued_at, signer)
    }

    /// The Unix time before which tokens of the subject are revoked. The issuer dates a new token no earlier, or the token would
    /// be revoked at once.
    pub fn subject_before(&self, subject: &str) -> Option<u64> {
        self.read().subjects.get(subject).map(|subject| subject.before)
    }

    /// Whether the tokens of `admin` are revoked that stem from a certificate issued at the Unix time `certified_at`.
    pub fn has_revoked_tokens_of(&self, admin: &NodeId, certified_at: u64) -> bool {
        self.subject_before(admin_subject(admin).as_str()).is_some_and(|before| certified_at < before)
    }

    /// The entries about join tokens that start with `prefix`, without it. With the prefix of one token, these are that token's
    /// uses and its revocation.
    pub fn join_token_entries(&self, prefix: &str) -> BTreeSet<String> {
        let tables = self.read();
        let entries = tables.join_tokens.range(prefix.to_owned()..);
        entries.map_while(|(entry, _)| entry.strip_prefix(prefix)).map(str::to_owned).collect()
    }

    /// Whether the node is evicted from the cluster.
    pub fn is_evicted(&self, node: &NodeId) -> bool {
        self.read().banned.contains(node)
    }

    /// Whether an admin has declared this start of the node gone.
    pub fn is_forgotten(&self, node: &NodeId, epoch: Epoch) -> bool {
        self.read().forgotten.contains_key(&(node.clone(), epoch))
    }

    /// Whether a coordinator has retired this start of the node, or a later one.
    pub fn is_retired(&self, node: &NodeId, epoch: Epoch) -> bool {
        self.read().retired.get(node).is_some_and(|highest| epoch <= *highest)
    }

    /// Lists the revocations for display: at most `limit` tokens by id, at most `limit` subjects, and every evicted node.
    pub fn list(&self, limit: usize) -> RevocationList {
        let tables = self.read();
        let mut tokens: Vec<(String, u64)> =
            tables.tokens.iter().map(|(id, expires_at)| (id.to_string(), *expires_at)).collect();
        tokens.sort_unstable();
        let mut subjects: Vec<(String, u64, u64)> = tables
            .subjects
            .iter()
            .map(|(name, subject)| (name.to_string(), subject.before, subject.expires_at))
            .collect();
        subjects.sort_unstable();
        let truncated = tokens.len() > limit || subjects.len() > limit;
        tokens.truncate(limit);
        subjects.truncate(limit);
        RevocationList { tokens, subjects, nodes: tables.banned.iter().cloned().collect(), truncated }
    }

    /// Adds and enforces `entries`. Returns the number of connections closed.
    pub fn apply(&self, entries: &[Revocation]) -> usize {
        {
            let mut tables = self.write();
            entries.iter().for_each(|entry| tables.add(entry));
            self.set_gauges(&tables);
        }
        self.enforce()
    }

    /// Replaces the set of evicted nodes. Returns the number of connections closed.
    pub fn set_banned(&self, banned: BTreeSet<NodeId>) -> usize {
        {
            let mut tables = self.write();
            tables.banned = banned;
            self.set_gauges(&tables);
        }
        self.enforce()
    }

    /// Closes the connections of nodes that have lost their id to another host since the time that `held_since` contains for
    /// it. Returns the number of connections closed.
    pub fn close_former_holders(&self, held_since: &BTreeMap<NodeId, u64>) -> usize {
        let closed = self.live.close_former_holders(held_since);
        self.closed.inc_by(closed as u64);
        closed
    }

    /// Closes the connections of admins whose certificates were issued before the time that `revoked` contains for them.
    /// Returns the number of connections closed.
    pub fn close_admins(&self, revoked: &BTreeMap<NodeId, u64>) -> usize {
        let closed = self.live.close_older(|principal| match principal {
            Principal::Certificate(id) if principal.is_admin() => revoked.get(&id.name).copied(),
            Principal::Certificate(_) | Principal::Token(_) | Principal::Anonymous => None,
        });
        self.closed.inc_by(closed as u64);
        closed
    }

    /// Removes expired entries.
    pub fn expire(&self, unix_s: u64) {
        let mut tables = self.write();
        tables.tokens.retain(|_, expires_at| !has_expired(*expires_at, unix_s));
        tables.join_tokens.retain(|_, expires_at| !has_expired(*expires_at, unix_s));
        tables.forgotten.retain(|_, expires_at| !has_expired(*expires_at, unix_s));
        tables.subjects.retain(|_, subject| !has_expired(subject.expires_at, unix_s));
        tables.tokens.shrink_to_fit();
        tables.subjects.shrink_to_fit();
        self.set_gauges(&tables);
    }

    fn set_gauges(&self, tables: &Tables) {
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.entries.set(count(tables.tokens.len() + tables.subjects.len()));
        self.banned.set(count(tables.banned.len()));
    }

    /// Closes the connections that depend on anything revoked, and wakes the tasks that wait for a change. Returns the number of
    /// connections closed.
    fn enforce(&self) -> usize {
        let tables = self.read();
        let closed = self.live.close_dependent(
            |node| tables.banned.contains(node),
            |used| tables.is_revoked(&used.holder, used.issued_at, &used.signer),
        );
        drop(tables);
        self.closed.inc_by(closed as u64);
        self.changed.notify_waiters();
        closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revocation::live::UsedToken;
    use p2p_gossip::revocation::EXPIRY_GRACE;
    use p2p_proto::v1::SubjectRevocation;
    use p2p_types::Principal;

    fn used(id: &str, subject: &str, issued_at: u64) -> UsedToken {
        let holder = TokenHolder { subject: subject.parse().expect("a subject"), jti: id.into() };
        UsedToken { holder, issued_at, signer: node("c") }
    }

    fn is_revoked(revocations: &Revocations, token: &UsedToken) -> bool {
        revocations.is_revoked(&token.holder, token.issued_at, &token.signer)
    }

    fn node(name: &str) -> NodeId {
        name.parse().expect("a node id")
    }

    fn token(id: &str, expires_at: u64) -> Revocation {
        Revocation { expires_at, what: Some(What::Token(id.into())) }
    }

    fn subject(name: &str, before: u64, expires_at: u64) -> Revocation {
        Revocation {
            expires_at,
            what: Some(What::Subject(SubjectRevocation { subject: name.into(), before })),
        }
    }

    fn revocations() -> Arc<Revocations> {
        Revocations::new(&Metrics::default())
    }

    #[test]
    fn a_token_is_refused_for_itself_its_subject_or_its_signer() {
        let revocations = revocations();
        let token_used = used("t", "alice", 100);
        assert!(!is_revoked(&revocations, &token_used));
        revocations.apply(&[token("other", 0), subject("bob", 1000, 0), subject("alice", 100, 0)]);
        assert!(!is_revoked(&revocations, &token_used), "issued at the very second counts as after");
        revocations.apply(&[subject("alice", 101, 0)]);
        assert!(is_revoked(&revocations, &token_used) && !is_revoked(&revocations, &used("u", "alice", 101)));
        assert_eq!(revocations.subject_before("alice"), Some(101));
        revocations.apply(&[subject("alice", 50, 0)]);
        assert_eq!(revocations.subject_before("alice"), Some(101), "an older revocation takes nothing back");
        revocations.apply(&[token("u", 0)]);
        assert!(is_revoked(&revocations, &used("u", "alice", 101)));
        assert!(!is_revoked(&revocations, &used("v", "carol", 101)));
        revocations.set_banned([node("c")].into());
        assert!(
            is_revoked(&revocations, &used("v", "carol", 101)),
            "the coordinator that issued it is evicted"
        );
        revocations.set_banned(BTreeSet::new());
        assert!(!is_revoked(&revocations, &used("v", "carol", 101)));
    }

    #[test]
    fn one_entry_revokes_the_tokens_of_an_admin_but_not_of_a_namesake() {
        let revocations = revocations();
        let ann = node("ann");
        revocations.apply(&[subject(admin_subject(&ann).as_str(), 100, 0)]);
        for (certified_at, expected) in [(99, true), (100, false)] {
            let minter = crate::token::admin_minter(&ann, certified_at, node("c"));
            assert_eq!(revocations.is_revoked(&minter.holder, minter.issued_at, &minter.signer), expected);
            assert_eq!(revocations.has_revoked_tokens_of(&ann, certified_at), expected);
        }
        assert!(!is_revoked(&revocations, &used("t", "ann", 1)), "a subject of that name is another party");
    }

    #[test]
    fn join_token_entries_are_not_listed_as_access_tokens_and_expire() {
        let revocations = revocations();
        revocations.apply(&[token("join a x", 10), token("join a y", 20), token("join b z", 20)]);
        assert_eq!(revocations.list(10), RevocationList::default());
        assert_eq!(Vec::from_iter(revocations.join_token_entries("join a ")), ["x", "y"]);
        revocations.expire(10 + EXPIRY_GRACE.as_secs());
        assert_eq!(Vec::from_iter(revocations.join_token_entries("join a ")), ["y"]);
    }

    #[test]
    fn what_forbids_nothing_any_more_vanishes() {
        let revocations = revocations();
        let grace = EXPIRY_GRACE.as_secs();
        revocations.apply(&[token("a", 10), token("b", 20), token("c", 0), subject("s", 5, 10)]);
        revocations.expire(9 + grace);
        assert_eq!(revocations.entries.get(), 4);
        revocations.expire(10 + grace);
        assert_eq!(revocations.entries.get(), 2);
        assert!(
            !is_revoked(&revocations, &used("a", "x", 0)) && is_revoked(&revocations, &used("b", "x", 0))
        );
        revocations.apply(&[token("b", 0)]);
        revocations.expire(u64::MAX);
        assert_eq!(revocations.entries.get(), 2, "0 is never");
    }

    #[test]
    fn connections_that_rest_on_what_is_revoked_are_closed_and_others_are_not() {
        let revocations = revocations();
        let worker =
            |name: &str| Principal::Certificate(format!("spiffe://c/worker/{name}").parse().expect("an id"));
        let open = |principal| revocations.live().register(principal, Vec::new());
        let (w1, w2, client) = (open(worker("w1")), open(worker("w2")), open(Principal::Anonymous));
        let token_used = used("t", "alice", 1);
        client.record_token(&token_used.holder.clone(), || token_used);
        assert_eq!(revocations.set_banned([node("w1")].into()), 1);
        assert!(w1.is_closed() && !w2.is_closed() && !client.is_closed());
        assert_eq!(revocations.set_banned([node("w1")].into()), 0, "each is counted once");
        assert_eq!(revocations.apply(&[token("t", 0)]), 1);
        assert!(client.is_closed() && !w2.is_closed());
        // Evicting a coordinator also closes connections that depend on its CA.
        let enrolled = revocations.live().register(worker("w3"), vec![node("c9")]);
        assert_eq!(revocations.set_banned([node("c9")].into()), 1);
        assert!(enrolled.is_closed());
        drop((w1, w2, client, enrolled));
        assert_eq!(revocations.live().len(), 0);
    }

    #[test]
    fn a_hundred_thousand_revocations_are_looked_up_as_fast_as_one() {
        let revocations = revocations();
        let entries: Vec<Revocation> =
            (0..100_000).map(|number| token(&format!("{number:032x}"), 0)).collect();
        revocations.apply(&entries);
        assert_eq!(revocations.entries.get(), 100_000);
        assert!(is_revoked(&revocations, &used(&format!("{:032x}", 99_999), "x", 0)));
        assert!(!is_revoked(&revocations, &used(&format!("{:032x}", 100_000), "x", 0)));
    }
}
