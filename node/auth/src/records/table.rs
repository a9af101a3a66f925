//! The records in memory, and their limits. Times are Unix seconds.

use crate::token::issuer::MAX_TTL;
use p2p_proto::v1::TokenRecord;
use prost::Message as _;
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

/// The maximum number of records of tokens.
pub(super) const MAX_TOKENS: usize = 50_000;
/// The maximum encoded size of those records, in bytes.
pub(super) const MAX_BYTES: usize = 16 * 1024 * 1024;
/// The maximum number of remembered subjects.
pub(super) const MAX_SUBJECTS: usize = 10_000;
/// The maximum number of remembered admins.
const MAX_ADMINS: usize = 1_000;
/// How long a record outlasts its token, in seconds.
pub(super) const RETENTION: i64 = 7 * 86_400;

/// A change of the table, as the journal stores it.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Entry {
    #[prost(message, optional, tag = "1")]
    pub(super) token: Option<TokenRecord>,
    #[prost(string, optional, tag = "2")]
    pub(super) subject: Option<String>,
    #[prost(string, optional, tag = "3")]
    pub(super) admin: Option<String>,
    /// Until when a token without a record may be valid.
    #[prost(int64, tag = "4")]
    pub(super) incomplete_until: i64,
}

/// When the token of `record` expires.
pub(super) fn expiry(record: &TokenRecord) -> i64 {
    record.expires_at.as_ref().map_or(0, |end| end.seconds)
}

#[derive(Debug, Default)]
pub(super) struct Table {
    /// By expiry and id.
    tokens: BTreeMap<(i64, String), Arc<TokenRecord>>,
    /// The encoded size of `tokens`.
    bytes: usize,
    subjects: RecentNames,
    admins: RecentNames,
    incomplete_until: i64,
}

/// The contents of a table. It shares them with the table, so that it is made quickly.
pub(super) struct Snapshot {
    pub(super) tokens: Vec<Arc<TokenRecord>>,
    /// The least recently seen first, like `admins`.
    pub(super) subjects: Vec<Arc<str>>,
    pub(super) admins: Vec<Arc<str>>,
    pub(super) incomplete_until: i64,
}

impl Table {
    /// Applies `entry`. Returns whether it has added a token or a name.
    pub(super) fn apply(&mut self, entry: Entry) -> bool {
        self.incomplete_until = self.incomplete_until.max(entry.incomplete_until);
        let mut has_added = false;
        if let Some(subject) = &entry.subject {
            has_added |= self.subjects.insert(subject, MAX_SUBJECTS);
        }
        if let Some(admin) = &entry.admin {
            has_added |= self.admins.insert(admin, MAX_ADMINS);
        }
        if let Some(token) = entry.token {
            self.insert(token);
            has_added = true;
        }
        has_added
    }

    /// Inserts `token`. Beyond the limits, drops the records that expire first.
    fn insert(&mut self, token: TokenRecord) {
        self.bytes += token.encoded_len();
        if let Some(replaced) = self.tokens.insert((expiry(&token), token.id.clone()), Arc::new(token)) {
            self.bytes -= replaced.encoded_len();
        }
        while self.tokens.len() > MAX_TOKENS || self.bytes > MAX_BYTES {
            let Some((_, dropped)) = self.tokens.pop_first() else { return };
            self.bytes -= dropped.encoded_len();
            self.incomplete_until = self.incomplete_until.max(expiry(&dropped));
        }
    }

    /// Drops the records that are obsolete at `now`. Returns whether there were any.
    pub(super) fn prune(&mut self, now: i64) -> bool {
        let count_before = self.tokens.len();
        while let Some(first) = self.tokens.first_entry()
            && expiry(first.get()).saturating_add(RETENTION) < now
        {
            self.bytes -= first.remove().encoded_len();
        }
        self.tokens.len() < count_before
    }

    /// Marks the table as incomplete until every token that was issued before `now` has expired.
    pub(super) fn mark_loss(&mut self, now: i64) {
        self.incomplete_until = self.incomplete_until.max(now.saturating_add_unsigned(MAX_TTL.as_secs()));
    }

    /// The number of tokens and names.
    pub(super) fn count(&self) -> usize {
        self.tokens.len() + self.subjects.turns.len() + self.admins.turns.len()
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot {
            tokens: self.tokens.values().cloned().collect(),
            subjects: self.subjects.by_turn.values().cloned().collect(),
            admins: self.admins.by_turn.values().cloned().collect(),
            incomplete_until: self.incomplete_until,
        }
    }
}

impl Snapshot {
    /// The entries that rebuild the table.
    pub(super) fn into_entries(self) -> Vec<Entry> {
        let mut entries = vec![Entry { incomplete_until: self.incomplete_until, ..Entry::default() }];
        for token in self.tokens {
            entries.push(Entry { token: Some(Arc::unwrap_or_clone(token)), ..Entry::default() });
        }
        for subject in self.subjects {
            entries.push(Entry { subject: Some(subject.to_string()), ..Entry::default() });
        }
        for admin in self.admins {
            entries.push(Entry { admin: Some(admin.to_string()), ..Entry::default() });
        }
        entries
    }
}

/// The names that were seen most recently. Each insertion is a *turn*.
#[derive(Debug, Default)]
struct RecentNames {
    /// The last turn of each name.
    turns: HashMap<Arc<str>, u64>,
    by_turn: BTreeMap<u64, Arc<str>>,
    last_turn: u64,
}

impl RecentNames {
    /// Makes `name` the most recent of at most `limit` names. Returns whether it is new.
    fn insert(&mut self, name: &str, limit: usize) -> bool {
        let name: Arc<str> = name.into();
        self.last_turn += 1;
        self.by_turn.insert(self.last_turn, name.clone());
        if let Some(earlier_turn) = self.turns.insert(name, self.last_turn) {
            self.by_turn.remove(&earlier_turn);
            return false;
        }
        if self.turns.len() > limit
            && let Some((_, oldest)) = self.by_turn.pop_first()
        {
            self.turns.remove(&oldest);
        }
        true
    }
}
