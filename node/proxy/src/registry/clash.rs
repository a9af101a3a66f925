//! Names that are both in a namespace and in a package: `orders` in `shop`, and `shop.orders` in none.
//!
//! The newcomer is refused. If two nodes did not know of each other, `precedence` keeps their calls apart.

use super::{Cause, Offer, Registry, overruled::published, precedence::packages};
use p2p_core::{NodeId, ServiceName};
use p2p_proto::v1::{Coverage, ServiceRecord};
use std::collections::BTreeMap;

fn refusal(node: &NodeId, name: &str, namespaced: bool) -> String {
    let prefix = name.split('.').next().unwrap_or_default();
    let place =
        if namespaced { format!("in the namespace {prefix}") } else { "without a namespace".to_owned() };
    format!(
        "{node} provides {name} {place}, and callers could not tell the two apart; choose another name or namespace"
    )
}

fn covers(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix(".*").is_some_and(|package| packages(name).any(|it| it == package))
}

impl Registry {
    /// Why this node cannot begin to publish `offer`.
    pub(crate) fn clash(&self, offer: &Offer) -> Option<String> {
        let local = self.local();
        let view = self.members();
        offer.names().filter(|name| !self.publishes(name, offer.namespaced)).find_map(|name| {
            // A reload may move an instance into a namespace, or out of it.
            let mut own = local.get(name).into_iter().flat_map(|service| &service.processes);
            let here = own.any(|it| it.offer.name != offer.name || it.offer.instance != offer.instance);
            let elsewhere = view.members.iter().find(|(node, member)| {
                let clashes =
                    member.records.services.get(name).is_some_and(|it| it.namespaced != offer.namespaced);
                clashes && **node != self.node && !member.evicted && self.is_permitted(node, name.as_str())
            });
            let node = here.then_some(&self.node).or(elsewhere.map(|(node, _)| node))?;
            Some(refusal(node, name.as_str(), !offer.namespaced))
        })
    }

    /// Why `offer` cannot be registered. This is stricter: a pattern without a schema may have any name below it.
    pub(crate) fn possible_clash(&self, offer: &Offer) -> Option<String> {
        let own = self.records();
        let view = self.members();
        offer.names().filter(|name| !self.publishes(name, offer.namespaced)).find_map(|name| {
            let name = name.as_str();
            let overlaps = |record: &ServiceRecord| {
                record.name == name
                    || (record.coverage() == Coverage::All && covers(&record.name, name))
                    || (offer.described.is_empty() && covers(name, &record.name))
            };
            let (node, record) = published(&self.node, &own, &view).find(|(node, record)| {
                record.namespaced != offer.namespaced && overlaps(record) && self.is_permitted(node, name)
            })?;
            Some(refusal(node, &record.name, record.namespaced))
        })
    }

    /// Each name that clashes, with a provider that has it in a namespace, and one that has it in none.
    pub fn namespace_clashes(&self) -> Vec<(String, NodeId, NodeId)> {
        let own = self.records();
        let view = self.members();
        let records =
            || published(&self.node, &own, &view).filter(|(node, it)| self.is_permitted(node, &it.name));
        let plain: BTreeMap<_, _> =
            records().filter(|(_, it)| !it.namespaced).map(|(node, it)| (&it.name, node)).collect();
        records()
            .filter(|(_, it)| it.namespaced)
            .filter_map(|(node, it)| Some((it.name.clone(), node.clone(), (*plain.get(&it.name)?).clone())))
            .collect()
    }

    fn publishes(&self, name: &ServiceName, namespaced: bool) -> bool {
        self.local()
            .get(name)
            .is_some_and(|it| it.processes.iter().any(|process| process.offer.namespaced == namespaced))
    }

    fn is_permitted(&self, node: &NodeId, name: &str) -> bool {
        !matches!(Cause::in_policy(self.policy.load().as_deref(), node, name), Some(Cause::Ignored(_)))
    }
}
