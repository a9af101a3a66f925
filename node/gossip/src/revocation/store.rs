//! The merged segments of all coordinators.
//!
//! A coordinator numbers its revocations in a *log*, and signs runs of them as *segments*. It may later *fold* small segments
//! into one, which replaces them. A node's *positions* list the numbers that it has of each log, so that a peer can send what it
//! lacks.

use super::{
    EMPTY_LOG_RETENTION, MAX_LOGS, MAX_OF_SIGNER, MAX_REVOCATIONS, MAX_SEGMENTS, MAX_SIGNERS, MAX_SKEW,
    RESERVED, Ranges, SegmentHeading, SegmentRefusal, has_expired,
    segment::{read, verify},
};
use crate::record::Keyring;
use p2p_proto::v1::{
    Revocation, RevocationPosition, RevocationPositions, RevocationSegment, revocation::What,
};
use p2p_types::{ClusterId, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The numbers of a segment, inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span {
    pub(super) first: u64,
    pub(super) last: u64,
}

impl Span {
    pub(super) fn of(heading: &SegmentHeading) -> Self {
        Self { first: heading.first, last: heading.last }
    }

    pub(super) fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && self.last >= other.first
    }

    /// Whether this span has all numbers of `other`, and more.
    pub(super) fn exceeds(self, other: Self) -> bool {
        self != other && self.first <= other.first && self.last >= other.last
    }
}

/// A stored segment.
#[derive(Debug, Clone)]
pub(super) struct StoredSegment {
    pub(super) segment: Arc<RevocationSegment>,
    pub(super) entries: usize,
    pub(super) issued_at: u64,
    /// The time when its last entry expires; 0 for never.
    expires_at: u64,
}

/// A log of a coordinator.
#[derive(Debug, Clone, Default)]
pub(super) struct Log {
    /// The segments by their numbers. No segment lies within another.
    pub(super) segments: BTreeMap<Span, StoredSegment>,
    /// All numbers that are stored or have expired.
    pub(super) covered: Ranges,
    /// The number of revocations in all stored segments.
    pub(super) entries: usize,
    /// When the log became empty, in Unix seconds; 0 while it holds a segment.
    empty_since: u64,
}

impl Log {
    /// Whether a single stored segment covers all these numbers.
    fn contains(&self, span: Span) -> bool {
        let mut starting_earlier = self.segments.range(..=Span { first: span.first, last: u64::MAX });
        starting_earlier.any(|(stored, _)| stored.last >= span.last)
    }

    /// The highest number that is stored or has expired; 0 if there is none.
    pub(super) fn highest(&self) -> u64 {
        self.covered.highest().unwrap_or(0)
    }

    /// Drops the segments that lie within `span`.
    fn remove_within(&mut self, span: Span) {
        let starts = Span { first: span.first, last: 0 }..=Span { first: span.last, last: u64::MAX };
        let starting_within = self.segments.range(starts).map(|(stored, _)| *stored);
        let within: Vec<Span> = starting_within.filter(|stored| stored.last <= span.last).collect();
        for stored in within {
            if let Some(removed) = self.segments.remove(&stored) {
                self.entries -= removed.entries;
            }
        }
    }

    /// The time of the earliest signature among segments that had not expired at `unix_s`; 0 if there are none.
    fn signed_since(&self, unix_s: u64) -> u64 {
        let live =
            self.segments.values().filter(|stored| stored.expires_at == 0 || stored.expires_at > unix_s);
        live.map(|stored| stored.issued_at).min().unwrap_or(0)
    }
}

/// The contents of a segment that [`Segments::merge`] has stored.
#[derive(Debug, PartialEq)]
pub(crate) struct NewSegment {
    pub(crate) heading: SegmentHeading,
    pub(crate) entries: Vec<Revocation>,
}

/// All live segments of all coordinators.
#[derive(Debug)]
pub struct Segments {
    pub(super) cluster: ClusterId,
    /// The logs by coordinator and number.
    pub(super) logs: BTreeMap<(NodeId, u64), Log>,
    /// The first number signed here that no other node can know yet.
    pub(super) first_unpublished: Option<u64>,
    /// Whether this process has opened its present log itself. Nobody had used a number of it before.
    pub(super) reopened: bool,
}

impl Segments {
    /// An empty store for `cluster`.
    pub fn new(cluster: ClusterId) -> Self {
        Self { cluster, logs: BTreeMap::new(), first_unpublished: None, reopened: false }
    }

    /// Merges a segment. If it was new, returns what it revokes; it should then be passed on.
    pub(crate) fn merge(
        &mut self,
        segment: RevocationSegment,
        unix_s: u64,
        keyring: &dyn Keyring,
    ) -> Result<Option<NewSegment>, SegmentRefusal> {
        let (heading, entries) = read(&segment, &self.cluster)?;
        if self.knows(&heading) {
            return Ok(None);
        }
        verify(&segment, &heading, unix_s, keyring)?;
        self.check_capacity(&heading.signer, heading.log, &entries)?;
        self.insert(&heading, segment, &entries);
        Ok(Some(NewSegment { heading, entries }))
    }

    /// Verifies that the coordinator named in the segment has signed it.
    pub(crate) fn verify(
        &self,
        segment: &RevocationSegment,
        unix_s: u64,
        keyring: &dyn Keyring,
    ) -> Result<(), SegmentRefusal> {
        let (heading, _) = read(segment, &self.cluster)?;
        verify(segment, &heading, unix_s, keyring)
    }

    /// Restores the numbers that this node had seen. Expired segments are not on disk, but their numbers must not be used
    /// again.
    pub(crate) fn load_positions(&mut self, positions: &RevocationPositions) {
        for log in &positions.logs {
            let Ok(signer) = log.signer.parse::<NodeId>() else { continue };
            let known = self.logs.entry((signer, log.log)).or_default();
            known.empty_since = log.empty_since;
            for range in log.held.iter().filter(|range| range.first <= range.last) {
                known.covered.add(range.first, range.last);
            }
        }
    }

    /// Restores a segment that this node had verified and saved. The limits do not apply here: they were checked when the
    /// segment arrived, and segments that a crash has left side by side may exceed them.
    pub(crate) fn load(
        &mut self,
        segment: RevocationSegment,
    ) -> Result<Option<Vec<Revocation>>, SegmentRefusal> {
        let (heading, entries) = read(&segment, &self.cluster)?;
        // After a crash, folded segments may exist beside the segment that they were folded into.
        let log = self.logs.get(&(heading.signer.clone(), heading.log));
        if log.is_some_and(|log| log.contains(Span::of(&heading))) {
            return Ok(None);
        }
        self.insert(&heading, segment, &entries);
        Ok(Some(entries))
    }

    /// Whether the segment lies within a stored segment, is not newer than the stored segment with the same range, or has already
    /// expired here.
    fn knows(&self, heading: &SegmentHeading) -> bool {
        let Some(log) = self.logs.get(&(heading.signer.clone(), heading.log)) else { return false };
        let span = Span::of(heading);
        if let Some(same) = log.segments.get(&span) {
            return same.issued_at >= heading.issued_at;
        }
        if log.contains(span) {
            return true;
        }
        let overlapped = log.segments.keys().any(|stored| stored.overlaps(span));
        !overlapped && log.covered.covers(span.first, span.last)
    }

    /// The logs of `signer` with their numbers, in ascending order.
    pub(super) fn logs_of(&self, signer: &NodeId) -> impl Iterator<Item = (u64, &Log)> {
        let logs = self.logs.iter().filter(move |((other, _), _)| other == signer);
        logs.map(|((_, number), log)| (*number, log))
    }

    /// Checks that a further segment with `entries` fits into the log of `signer` with the number `log`.
    pub(super) fn check_capacity(
        &self,
        signer: &NodeId,
        log: u64,
        entries: &[Revocation],
    ) -> Result<(), SegmentRefusal> {
        let full = |limit| Err(SegmentRefusal::Full { named: signer.clone(), limit });
        if !self.has_capacity_for_entries(signer, entries) {
            return full("number of revocations");
        }
        match self.logs.get(&(signer.clone(), log)) {
            Some(log) if log.segments.len() >= MAX_SEGMENTS => full("number of segments"),
            None if !self.has_capacity_for_log(signer) => full("number of logs"),
            Some(_) | None => Ok(()),
        }
    }

    fn has_capacity_for_entries(&self, signer: &NodeId, entries: &[Revocation]) -> bool {
        let of_signer: usize = self.logs_of(signer).map(|(_, log)| log.entries).sum();
        // Evictions have reserved capacity: if a thief has filled the store, it must still be possible to evict the thief.
        if entries.iter().all(|entry| matches!(entry.what, Some(What::Node(_)))) {
            return of_signer + entries.len() <= MAX_OF_SIGNER + RESERVED;
        }
        of_signer + entries.len() <= MAX_OF_SIGNER && self.entries() + entries.len() <= MAX_REVOCATIONS
    }

    fn has_capacity_for_log(&self, signer: &NodeId) -> bool {
        let logs = self.logs_of(signer).count();
        if logs > 0 {
            return logs < MAX_LOGS;
        }
        let signers: BTreeSet<&NodeId> = self.logs.keys().map(|(signer, _)| signer).collect();
        signers.len() < MAX_SIGNERS
    }

    /// Stores a segment instead of the segments that lie within it.
    pub(super) fn insert(
        &mut self,
        heading: &SegmentHeading,
        segment: RevocationSegment,
        entries: &[Revocation],
    ) {
        let log = self.logs.entry((heading.signer.clone(), heading.log)).or_default();
        let span = Span::of(heading);
        log.covered.add(span.first, span.last);
        log.remove_within(span);
        log.entries += entries.len();
        let stored = StoredSegment {
            segment: Arc::new(segment),
            entries: entries.len(),
            issued_at: heading.issued_at,
            expires_at: last_expiry(entries),
        };
        log.segments.insert(span, stored);
    }

    pub(super) fn remove_log(&mut self, signer: &NodeId, log: u64) -> Vec<Arc<RevocationSegment>> {
        let removed = self.logs.remove(&(signer.clone(), log)).unwrap_or_default();
        removed.segments.into_values().map(|stored| stored.segment).collect()
    }

    /// The segments stored under the numbers of `segment` whose contents differ from it.
    pub(crate) fn conflicting_segments(&self, segment: &RevocationSegment) -> Vec<Arc<RevocationSegment>> {
        let Ok((heading, entries)) = read(segment, &self.cluster) else { return Vec::new() };
        let span = Span::of(&heading);
        let Some(log) = self.logs.get(&(heading.signer, heading.log)) else { return Vec::new() };
        let mut others = Vec::new();
        for (stored_span, stored) in &log.segments {
            if stored_span.overlaps(span)
                && let Ok((_, stored_entries)) = read(&stored.segment, &self.cluster)
                && stored_entries != entries
            {
                others.push(stored.segment.clone());
            }
        }
        others
    }

    /// When the newest of the segments was signed, in Unix seconds.
    pub(crate) fn newest_signature(&self) -> Option<u64> {
        self.logs.values().flat_map(|log| log.segments.values()).map(|stored| stored.issued_at).max()
    }

    /// Drops segments whose entries have all expired; nothing else drops any. Returns whether there were any.
    pub(crate) fn expire(&mut self, unix_s: u64) -> bool {
        let before = self.len();
        for log in self.logs.values_mut() {
            let entries = &mut log.entries;
            log.segments.retain(|_, stored| {
                let gone = has_expired(stored.expires_at, unix_s);
                if gone {
                    *entries -= stored.entries;
                }
                !gone
            });
        }
        self.len() != before
    }

    /// Forgets the numbers of other coordinators' logs that have been empty for [`EMPTY_LOG_RETENTION`]. Most of these
    /// coordinators are gone, and new coordinators need the capacity.
    pub(crate) fn forget_empty(&mut self, own: &NodeId, unix_s: u64) {
        self.logs.retain(|(signer, _), log| {
            if !log.segments.is_empty() {
                log.empty_since = 0;
                return true;
            }
            if log.empty_since == 0 {
                log.empty_since = unix_s;
            }
            signer == own || unix_s < log.empty_since.saturating_add(EMPTY_LOG_RETENTION.as_secs())
        });
    }

    /// The number of segments.
    pub(crate) fn len(&self) -> usize {
        self.logs.values().map(|log| log.segments.len()).sum()
    }

    /// Whether there are no segments.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of revocations in all segments.
    pub(crate) fn entries(&self) -> usize {
        self.logs.values().map(|log| log.entries).sum()
    }

    /// All segments, ordered by coordinator, log and number.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<RevocationSegment>> {
        self.logs.values().flat_map(|log| log.segments.values().map(|stored| &stored.segment))
    }

    /// Describes the numbers that this node has of every log at `unix_s`.
    pub(crate) fn positions(&self, reply_wanted: bool, unix_s: u64) -> RevocationPositions {
        let logs = self.logs.iter().map(|((signer, number), log)| RevocationPosition {
            signer: signer.to_string(),
            log: *number,
            held: log.covered.to_wire(),
            signed_since: log.signed_since(unix_s),
            empty_since: log.empty_since,
        });
        RevocationPositions { logs: logs.collect(), reply_wanted, incomplete: false }
    }

    /// The segments that the sender of `theirs` lacks at `unix_s`. Segments that were merely signed again are sent only for a
    /// request, not for a response. Otherwise a node that always seems to lack them would respond again and be sent them again
    /// without end.
    pub(crate) fn lacking(
        &self,
        theirs: &RevocationPositions,
        unix_s: u64,
        keyring: &dyn Keyring,
    ) -> Vec<Arc<RevocationSegment>> {
        let is_request = theirs.reply_wanted;
        // A node whose clock is behind still includes segments that have just expired here in its `signed_since`.
        let latest = unix_s.saturating_sub(MAX_SKEW.as_secs());
        let their_logs = read_positions(theirs);
        let nothing = TheirLog::default();
        let mut lacking = Vec::new();
        for (id, log) in &self.logs {
            let known = their_logs.get(id).unwrap_or(&nothing);
            // All our segments of this log were signed later than some of theirs. The peer may need the newer certificate, so
            // that other nodes accept the segments from it.
            let sends_all =
                is_request && known.signed_since != 0 && log.signed_since(latest) > known.signed_since;
            let mut segments = Vec::new();
            for (span, stored) in &log.segments {
                if sends_all || !known.covered.covers(span.first, span.last) {
                    segments.push(stored.segment.clone());
                }
            }
            if !segments.is_empty() && self.is_trusted(log, unix_s, keyring) {
                lacking.append(&mut segments);
            }
        }
        lacking
    }

    /// Whether others would accept the contents of a log. If a coordinator that is gone signed them under a root that has since
    /// been replaced, the contents still apply at nodes that knew them before, but everybody else refuses them.
    fn is_trusted(&self, log: &Log, unix_s: u64, keyring: &dyn Keyring) -> bool {
        let newest = log.segments.values().max_by_key(|stored| stored.issued_at);
        newest.is_some_and(|stored| {
            !matches!(self.verify(&stored.segment, unix_s, keyring), Err(SegmentRefusal::Untrusted { .. }))
        })
    }
}

/// When the last of `entries` expires; 0 for never. A segment without entries has expired long ago.
fn last_expiry(entries: &[Revocation]) -> u64 {
    if entries.iter().any(|entry| entry.expires_at == 0) {
        return 0;
    }
    entries.iter().map(|entry| entry.expires_at).max().unwrap_or(1)
}

/// What another node reports to have of a log.
#[derive(Default)]
struct TheirLog {
    covered: Ranges,
    /// See [`Log::signed_since`].
    signed_since: u64,
}

/// The logs in `positions` by signer and number, without the malformed ones.
fn read_positions(positions: &RevocationPositions) -> BTreeMap<(NodeId, u64), TheirLog> {
    let mut logs = BTreeMap::new();
    for position in positions.logs.iter().take(MAX_SIGNERS * MAX_LOGS) {
        let Ok(signer) = position.signer.parse::<NodeId>() else { continue };
        let log =
            TheirLog { covered: Ranges::from_wire(&position.held), signed_since: position.signed_since };
        logs.insert((signer, position.log), log);
    }
    logs
}
