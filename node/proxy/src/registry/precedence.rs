//! Which providers get the calls of a service. Among the providers that the policy permits, the *winners* are the providers that
//! name the service exactly, or else the providers with the longest pattern.
//!
//! Health plays no part. A provider with a pattern may not implement the service at all, so falling back to it would turn a
//! restart of the real provider into UNIMPLEMENTED.
//!
//! A *pattern* such as `shop.*` stands for all services of a package. A record with `Coverage::All` has no schema, and accepts
//! every method. A namespace is only a prefix, so `shop.Orders` may also be `Orders` in the namespace `shop` (`namespaced`).

use p2p_policy::Policy;
use p2p_proto::v1::{Coverage, ServiceRecord};
use p2p_types::NodeId;
use std::collections::{HashMap, HashSet};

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

/// The name or pattern under which the provider has registered `record`.
pub(super) fn registered_as(record: &ServiceRecord) -> &str {
    if record.pattern.is_empty() { &record.name } else { &record.pattern }
}

fn rank(record: &ServiceRecord) -> usize {
    specificity(registered_as(record))
}

/// All records, and the winners among them.
#[derive(Debug)]
pub(super) struct Precedence<'a> {
    /// The records of services, by name.
    named: HashMap<&'a str, Vec<Published<'a>>>,
    /// The records of patterns, by package.
    patterns: HashMap<&'a str, Vec<Published<'a>>>,
    /// The winning records for each name or pattern at which providers change.
    winners: HashMap<Box<str>, Vec<Published<'a>>>,
}

impl<'a> Precedence<'a> {
    /// Finds the winners for each name and pattern that is `published`. A `policy` that only audits excludes nobody.
    pub(super) fn among(published: impl Iterator<Item = Published<'a>>, policy: Option<&Policy>) -> Self {
        let mut all = Self { named: HashMap::new(), patterns: HashMap::new(), winners: HashMap::new() };
        for (node, record) in published {
            match record.name.strip_suffix(".*") {
                Some(package) => all.patterns.entry(package).or_default().push((node, record)),
                None => all.named.entry(&record.name).or_default().push((node, record)),
            }
        }
        let policy = policy.filter(|policy| !policy.audit);
        let mut winners = HashMap::new();
        for name in all.named.keys() {
            let records = all.find_winners(name, policy);
            // A service that none of its winners names needs no entry, since `winners` falls back on its patterns.
            if records.iter().any(|(_, record)| record.name == *name) {
                winners.insert((*name).into(), records);
            }
        }
        // Within a pattern, the policy may permit other providers for a part.
        let in_policy = policy.into_iter().flat_map(|policy| policy.providers.services());
        let in_policy =
            in_policy.filter(|name| packages(name).any(|package| all.patterns.contains_key(package)));
        for name in all.patterns.keys().map(|package| format!("{package}.*")).chain(in_policy) {
            winners.entry(name.as_str().into()).or_insert_with(|| all.find_winners(&name, policy));
        }
        Self { winners, ..all }
    }

    /// The records that could serve `name`, a service or pattern.
    pub(super) fn candidates(&self, name: &str) -> impl Iterator<Item = Published<'a>> {
        let patterns = packages(name).filter_map(|package| self.patterns.get(package));
        self.named.get(name).into_iter().chain(patterns).flatten().copied()
    }

    /// Finds the winners for `name`: the records that `policy` permits, and that are registered under the narrowest name.
    fn find_winners(&self, name: &str, policy: Option<&Policy>) -> Vec<Published<'a>> {
        let is_permitted = |node| policy.is_none_or(|policy| policy.excludes(node, name).is_none());
        let mut records: Vec<_> = self.candidates(name).filter(|(node, _)| is_permitted(node)).collect();
        let best_rank = records.iter().map(|(_, record)| rank(record)).max();
        // A namespace and a package of one name never share calls. The package wins: its callers could not notice a wrong
        // provider, while callers in the namespace are refused. A record claims `name` if it names it, or if it has the best rank
        // and accepts every method.
        let claims = |record: &ServiceRecord| {
            record.name == name || (Some(rank(record)) == best_rank && record.coverage() == Coverage::All)
        };
        if records.iter().any(|(_, record)| !record.namespaced && claims(record)) {
            records.retain(|(_, record)| !record.namespaced);
        }
        // Computed again, since the best rank may have been that of a namespace.
        let best_rank = records.iter().map(|(_, record)| rank(record)).max();
        records.retain(|(_, record)| Some(rank(record)) == best_rank);
        // A service that one provider of a pattern describes is also served by the providers that have the same pattern and no
        // schema.
        if records.iter().any(|(_, record)| record.name == name) {
            records.retain(|(_, record)| record.name == name || record.coverage() == Coverage::All);
        }
        records
    }

    /// The winning records for `name`, a service or pattern.
    pub(super) fn winners(&self, name: &str) -> &[Published<'a>] {
        let of_package = |package| self.winners.get(format!("{package}.*").as_str());
        self.winners.get(name).or_else(|| packages(name).find_map(of_package)).map_or(&[], Vec::as_slice)
    }

    /// The winning records for `name`, if it has an entry of its own rather than that of a pattern.
    pub(super) fn own_winners(&self, name: &str) -> &[Published<'a>] {
        self.winners.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns a test of whether a record of a node is a winner. The record of a pattern always passes: it has no methods, and
    /// may win for a part of the pattern.
    pub(super) fn winner_test(&self) -> impl Fn(&NodeId, &ServiceRecord) -> bool {
        let named = self
            .providers()
            .flat_map(|(name, all)| all.iter().filter(move |(_, record)| record.name == name));
        let named: HashSet<_> = named.map(|(node, record)| (*node, record.name.as_str())).collect();
        move |node, record| record.name.ends_with(".*") || named.contains(&(node, record.name.as_str()))
    }

    /// Each name with its providers.
    pub(super) fn providers(&self) -> impl Iterator<Item = (&str, &[Published<'a>])> {
        self.winners.iter().map(|(name, winners)| (&**name, winners.as_slice()))
    }
}
