//! This coordinator's own log.
//!
//! A coordinator numbers its revocations in a *log*, and signs runs of them as *segments*. Nodes compare the numbers that they
//! have, so a number must never stand for two contents. A coordinator that finds its numbers reused, as after a restored backup,
//! therefore *reopens* its log: it signs everything again in a new log. To *fold* is to replace many small segments with one.

use super::{
    MAX_ENTRIES, MAX_LOGS, MAX_OF_SIGNER, MAX_SKEW, SegmentRefusal, Segments, has_expired,
    segment::{Author, read},
    store::{Log, Span, StoredSegment},
};
use crate::record::Keyring;
use bytes::Bytes;
use p2p_proto::v1::{Revocation, RevocationPositions, RevocationSegment};
use p2p_types::{Epoch, NodeId};
use std::sync::Arc;

/// The number of non-full segments in this coordinator's log at which they are folded. Each entry is then signed and sent
/// about twice, and a node keeps some hundred segments instead of one per revocation.
const FOLD_AT: usize = 64;
/// Segments with fewer live entries than this take part in folding.
const FULL_SEGMENT_ENTRIES: usize = MAX_ENTRIES / 2;

impl Segments {
    /// Signs `entries` as the next entries in `own`'s log and stores them. The returned segments must be on disk before the
    /// revocations are confirmed to anybody.
    pub fn append(
        &mut self,
        own: &NodeId,
        entries: Vec<Revocation>,
        unix_ms: u64,
        keyring: &dyn Keyring,
        chain: &[Bytes],
    ) -> Result<Vec<Arc<RevocationSegment>>, SegmentRefusal> {
        // A new log is numbered by the time at which it is opened.
        let log = self.latest_log(own).unwrap_or(unix_ms);
        let cluster = self.cluster.clone();
        let author = Author { cluster: &cluster, signer: own, keyring, chain, unix_s: unix_ms / 1000 };
        // Do not promise what others would have no capacity for.
        self.check_capacity(own, log, &entries)?;
        let mut signed = Vec::new();
        for run in entries.chunks(MAX_ENTRIES) {
            let highest = self.logs.get(&(own.clone(), log)).map_or(0, Log::highest);
            let span = Span { first: highest + 1, last: highest + run.len() as u64 };
            signed.push(self.sign_and_store(&author, log, span, run.to_vec())?);
            self.first_unpublished.get_or_insert(span.first);
        }
        Ok(signed)
    }

    /// The log in which `own` signs at present, and its number.
    fn present_log(&self, own: &NodeId) -> Option<(u64, &Log)> {
        self.logs_of(own).last()
    }

    fn latest_log(&self, own: &NodeId) -> Option<u64> {
        self.present_log(own).map(|(number, _)| number)
    }

    /// Signs `entries` as the segment of `log` with the numbers of `span`, and stores that.
    fn sign_and_store(
        &mut self,
        author: &Author<'_>,
        log: u64,
        span: Span,
        entries: Vec<Revocation>,
    ) -> Result<Arc<RevocationSegment>, SegmentRefusal> {
        let segment = author.seal(log, span.first, span.last, entries);
        // Do not store what others would refuse.
        let (heading, entries) = read(&segment, &self.cluster)?;
        self.insert(&heading, segment.clone(), &entries);
        Ok(Arc::new(segment))
    }

    /// Once there are many small segments in `own`'s log, folds them into larger segments, without the entries that are
    /// `is_void`: expired or otherwise obsolete. Returns the new segments; they replace the old segments.
    pub(crate) fn fold(
        &mut self,
        own: &NodeId,
        unix_ms: u64,
        keyring: &dyn Keyring,
        chain: &[Bytes],
        is_void: &dyn Fn(&Revocation) -> bool,
    ) -> Result<Vec<Arc<RevocationSegment>>, SegmentRefusal> {
        let cluster = self.cluster.clone();
        let author = Author { cluster: &cluster, signer: own, keyring, chain, unix_s: unix_ms / 1000 };
        let mut signed = Vec::new();
        for run in self.foldable(own, is_void) {
            signed.push(self.sign_and_store(&author, run.log, run.span, run.entries)?);
        }
        Ok(signed)
    }

    /// Signs `own`'s segments again if they were signed with another certificate than `chain`, which nodes that join after a
    /// rotation of the CA's root could not verify, or while the clock was ahead, which others refuse. Returns the new
    /// segments.
    pub(crate) fn renew_signatures(
        &mut self,
        own: &NodeId,
        unix_ms: u64,
        keyring: &dyn Keyring,
        chain: &[Bytes],
    ) -> Result<Vec<Arc<RevocationSegment>>, SegmentRefusal> {
        let cluster = self.cluster.clone();
        let author = Author { cluster: &cluster, signer: own, keyring, chain, unix_s: unix_ms / 1000 };
        let latest = author.unix_s.saturating_add(MAX_SKEW.as_secs());
        let is_outdated =
            |stored: &StoredSegment| stored.segment.certificate_chain != chain || stored.issued_at > latest;
        let mut due = Vec::new();
        for (number, log) in self.logs_of(own) {
            // A log is always signed as a whole, because its age is that of its earliest signature.
            if log.segments.values().any(is_outdated) {
                due.extend(log.segments.values().map(|stored| (number, stored.segment.clone())));
            }
        }
        let mut signed = Vec::new();
        for (number, segment) in due {
            let (heading, entries) = read(&segment, &self.cluster)?;
            signed.push(self.sign_and_store(&author, number, Span::of(&heading), entries)?);
        }
        Ok(signed)
    }

    /// The runs of several segments, in each log of `own` that has many small segments.
    fn foldable(&self, own: &NodeId, is_void: &dyn Fn(&Revocation) -> bool) -> Vec<Run> {
        let mut runs = Vec::new();
        for (number, log) in self.logs_of(own) {
            let small = log.segments.values().filter(|stored| stored.entries < FULL_SEGMENT_ENTRIES).count();
            if small >= FOLD_AT {
                runs.extend(self.runs_in(number, log, is_void));
            }
        }
        runs.retain(|run| run.segments > 1);
        runs
    }

    /// Divides the segments of a log into runs, each as long as possible.
    fn runs_in(&self, number: u64, log: &Log, is_void: &dyn Fn(&Revocation) -> bool) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        for (&span, stored) in &log.segments {
            let Ok((_, mut live)) = read(&stored.segment, &self.cluster) else { continue };
            live.retain(|entry| !is_void(entry));
            match runs.last_mut() {
                Some(run) if run.reaches(span, log) && run.can_take(live.len()) => run.extend(span, live),
                Some(_) | None => runs.push(Run { log: number, span, segments: 1, entries: live }),
            }
        }
        runs
    }

    /// Records that others may now know everything that was signed here.
    pub(crate) fn mark_published(&mut self) {
        self.first_unpublished = None;
    }

    /// Whether a member knows numbers of `own`'s present log that, as far as is known here, were never published. If so, the log
    /// was rolled back, and others would take new segments with these numbers for old copies. Any peer can claim this, again
    /// after each start. So the claim is accepted once per process, and only while most of the capacity for `own`'s revocations
    /// is free.
    pub(crate) fn was_rolled_back(&self, own: &NodeId, theirs: &RevocationPositions) -> bool {
        if self.reopened || !self.has_capacity_to_reopen(own) {
            return false;
        }
        let Some((number, present)) = self.present_log(own) else { return false };
        let last_published = match self.first_unpublished {
            Some(first) => first - 1,
            None => present.highest(),
        };
        let theirs = theirs.logs.iter().filter(|log| log.log == number && log.signer == own.as_str());
        theirs.flat_map(|log| &log.held).any(|range| range.last > last_published)
    }

    /// Whether `own` uses at most half of its logs, and a quarter of its revocations. Each reopening takes one more log, and
    /// other nodes store the revocations once more, so false claims of a rollback must not be able to use up either limit.
    fn has_capacity_to_reopen(&self, own: &NodeId) -> bool {
        let entries: usize = self.logs_of(own).map(|(_, log)| log.entries).sum();
        self.logs_of(own).count() <= MAX_LOGS / 2 && entries <= MAX_OF_SIGNER / 4
    }

    /// Whether a segment in this coordinator's own name is not among the segments that it knows to have signed, although it uses
    /// the same numbers, or later numbers, as after a restored backup.
    pub(crate) fn contradicts(&self, own: &NodeId, segment: &RevocationSegment, unix_s: u64) -> bool {
        let Ok((theirs, their_entries)) = read(segment, &self.cluster) else { return false };
        if theirs.signer != *own {
            return false;
        }
        // A contradiction makes this coordinator sign everything again in a new log. Once it has done so, later numbers are no
        // contradiction any more: two processes with one name would otherwise open new logs in turn for ever.
        let checks_later_numbers = !self.reopened;
        let Some((number, present)) = self.present_log(own) else { return checks_later_numbers };
        if checks_later_numbers && (theirs.log, theirs.last) > (number, present.highest()) {
            return true;
        }
        // This coordinator signs nothing in an earlier log any more, and signing the present log again would not change what
        // others have there.
        if theirs.log != number {
            return false;
        }
        let their_span = Span::of(&theirs);
        for (&span, stored) in &present.segments {
            // A stored segment that exceeds theirs has replaced it in a fold.
            if !span.overlaps(their_span) || span.exceeds(their_span) {
                continue;
            }
            let Ok((_, entries)) = read(&stored.segment, &self.cluster) else { continue };
            let agrees = if their_span.exceeds(span) {
                // Small segments were folded into theirs, and a crash came before that reached the disk.
                is_folded_into(&entries, &their_entries, unix_s)
            } else {
                entries == their_entries
            };
            if !agrees {
                return true;
            }
        }
        false
    }

    /// Whether `own`'s log was opened while the clock was so far ahead that others refuse everything in it.
    pub(crate) fn is_ahead(&self, own: &NodeId, unix_ms: u64) -> bool {
        self.latest_log(own).is_some_and(|log| Epoch(log).is_too_far_ahead(unix_ms))
    }

    /// Opens a new log for `own` and signs everything from its present log, if any, again in the new log.
    pub(crate) fn reopen(
        &mut self,
        own: &NodeId,
        unix_ms: u64,
        keyring: &dyn Keyring,
        chain: &[Bytes],
    ) -> Result<Vec<Arc<RevocationSegment>>, SegmentRefusal> {
        self.reopened = true;
        let present = self.latest_log(own);
        let next = match present {
            Some(present) if !self.is_ahead(own, unix_ms) => unix_ms.max(present + 1),
            Some(_) | None => unix_ms,
        };
        // Removed here, so that the segments that others have under its numbers are merged as new.
        let before = present.map(|log| self.remove_log(own, log)).unwrap_or_default();
        let decoded = before.iter().filter_map(|segment| read(segment, &self.cluster).ok());
        let entries: Vec<Revocation> = decoded.flat_map(|(_, entries)| entries).collect();
        // `append` continues the log with the highest number, even if it is empty.
        self.logs.entry((own.clone(), next)).or_default();
        let signed = self.append(own, entries, unix_ms, keyring, chain);
        if signed.is_err() {
            // On failure, the old log is restored.
            self.remove_log(own, next);
            for segment in before {
                self.load((*segment).clone()).ok();
            }
        }
        signed
    }
}

/// Whether `folded` has every entry of `part` that has not expired.
fn is_folded_into(part: &[Revocation], folded: &[Revocation], unix_s: u64) -> bool {
    part.iter().all(|entry| has_expired(entry.expires_at, unix_s) || folded.contains(entry))
}

/// Consecutive segments that become one.
struct Run {
    /// The number of their log.
    log: u64,
    span: Span,
    segments: usize,
    entries: Vec<Revocation>,
}

impl Run {
    /// Whether all numbers between this run and the `next` segment of `log` have expired. A folded segment replaces all that lie
    /// within it, so it must not span a segment that this node has never seen.
    fn reaches(&self, next: Span, log: &Log) -> bool {
        log.covered.covers(self.span.first, next.first)
    }

    /// Whether a segment with `live` remaining entries is small enough to be folded, and fits into this run.
    fn can_take(&self, live: usize) -> bool {
        live < FULL_SEGMENT_ENTRIES && self.entries.len() + live <= MAX_ENTRIES
    }

    fn extend(&mut self, next: Span, live: Vec<Revocation>) {
        self.span.last = next.last;
        self.segments += 1;
        self.entries.extend(live);
    }
}
