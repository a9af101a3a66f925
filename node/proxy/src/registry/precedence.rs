//! Which providers count for a service: those that name it exactly, or else those with the longest pattern.
//!
//! Health plays no part. A provider with a pattern may not implement the service at all, so falling back to it would turn a
//! restart of the real provider into UNIMPLEMENTED.

use p2p_core::NodeId;
use p2p_proto::v1::{Coverage, ServiceRecord};
use std::collections::HashMap;

/// The rank of a name or pattern; the highest wins.
pub(super) fn specificity(name: &str) -> usize {
    if name.ends_with(".*") { name.len() } else { usize::MAX }
}

/// The packages that `service` is in, the innermost first.
pub(super) fn packages(service: &str) -> impl Iterator<Item = &str> {
    service.rmatch_indices('.').map(|(dot, _)| &service[..dot])
}

/// A record with its owner.
pub(super) type Published<'a> = (&'a NodeId, &'a ServiceRecord);

fn rank(record: &ServiceRecord) -> usize {
    specificity(if record.pattern.is_empty() { &record.name } else { &record.pattern })
}

/// The records that count, by name or pattern.
#[derive(Debug)]
pub(super) struct Precedence<'a> {
    records: HashMap<&'a str, Vec<Published<'a>>>,
    /// The same for patterns alone, by package.
    patterns: HashMap<&'a str, Vec<Published<'a>>>,
}

impl<'a> Precedence<'a> {
    pub(super) fn among(published: impl Iterator<Item = Published<'a>>) -> Self {
        let mut records = HashMap::<_, Vec<Published<'a>>>::new();
        for (node, record) in published {
            records.entry(record.name.as_str()).or_default().push((node, record));
        }
        let patterns = records.iter().filter_map(|(name, all)| Some((name.strip_suffix(".*")?, all.clone())));
        let patterns: HashMap<_, _> = patterns.collect();
        records.retain(|name, all| {
            if !name.ends_with(".*") {
                let longest = packages(name).find_map(|package| patterns.get(package)?.first());
                let best = all.iter().chain(longest).map(|(_, record)| rank(record)).max();
                all.retain(|(_, record)| Some(rank(record)) == best);
            }
            !all.is_empty()
        });
        Self { records, patterns }
    }

    /// Whether a record is not outranked by another.
    pub(super) fn counts(&self, record: &ServiceRecord) -> bool {
        let winner = self.records.get(record.name.as_str()).and_then(|all| all.first());
        record.name.ends_with(".*") || winner.is_some_and(|(_, winner)| rank(winner) == rank(record))
    }

    /// Each name with its providers. A service that one provider of a pattern describes is also served by those that have the
    /// same pattern and no schema.
    pub(super) fn providers(&self) -> impl Iterator<Item = (&'a str, Vec<Published<'a>>)> {
        self.records.iter().map(|(name, own)| {
            let package = own.first().and_then(|(_, record)| record.pattern.strip_suffix(".*"));
            let package =
                package.filter(|package| !name.ends_with(".*") && packages(name).any(|it| it == *package));
            let peers = package.and_then(|package| self.patterns.get(package)).into_iter().flatten();
            (
                *name,
                own.iter()
                    .chain(peers.filter(|(_, record)| record.coverage() == Coverage::All))
                    .copied()
                    .collect(),
            )
        })
    }
}
