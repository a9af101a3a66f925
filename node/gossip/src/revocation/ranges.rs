//! Sets of numbers, stored as disjoint ranges.
//!
//! They record which entries of a coordinator's revocation log a node has seen. These numbers are mostly consecutive, so a few
//! ranges describe a long log.

use p2p_proto::v1::RevocationRange;
use std::collections::BTreeMap;

/// The maximum number of ranges read from a message. Numbers in further ranges are treated as lacking, and are sent again.
const MAX_READ: usize = 8192;

/// A set of numbers, stored as ranges that neither touch nor overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ranges {
    /// The last number of each range, by its first number.
    last_by_first: BTreeMap<u64, u64>,
}

impl Ranges {
    /// Adds the numbers from `first` to `last`, inclusive.
    pub(crate) fn add(&mut self, mut first: u64, mut last: u64) {
        // The new range absorbs every range that overlaps or touches it.
        let touching: Vec<u64> = self
            .last_by_first
            .range(..=last.saturating_add(1))
            .rev()
            .take_while(|(_, end)| end.saturating_add(1) >= first)
            .map(|(start, _)| *start)
            .collect();
        for start in touching {
            if let Some(end) = self.last_by_first.remove(&start) {
                first = first.min(start);
                last = last.max(end);
            }
        }
        self.last_by_first.insert(first, last);
    }

    /// Whether the set contains all numbers from `first` to `last`, inclusive.
    pub(crate) fn covers(&self, first: u64, last: u64) -> bool {
        self.last_by_first.range(..=first).next_back().is_some_and(|(_, end)| *end >= last)
    }

    /// The highest number in the set.
    pub(crate) fn highest(&self) -> Option<u64> {
        self.last_by_first.values().next_back().copied()
    }

    /// Encodes the set for a message.
    pub(crate) fn to_wire(&self) -> Vec<RevocationRange> {
        self.last_by_first
            .iter()
            .map(|(first, last)| RevocationRange { first: *first, last: *last })
            .collect()
    }

    /// Decodes the set from a message. The ranges may be in any order; empty ones are skipped.
    pub(crate) fn from_wire(ranges: &[RevocationRange]) -> Self {
        let mut set = Self::default();
        for range in ranges.iter().take(MAX_READ).filter(|range| range.first <= range.last) {
            set.add(range.first, range.last);
        }
        set
    }
}
