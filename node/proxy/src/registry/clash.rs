//! Names that are both in a namespace and in a package: `orders` in `shop`, and `shop.orders` without a namespace.
//!
//! The later registration is refused. If two nodes did not know of each other, `precedence` keeps their calls apart.
//!
//! An *offer* is what a process behind this node provides. A name that this node already publishes in the same form, with or
//! without a namespace, is not checked again: a further instance of it adds no clash.

use super::{Offer, OverruleCause, Registry, overruled::published, precedence::packages};
use p2p_proto::v1::{Coverage, ServiceRecord};
use p2p_types::{NodeId, ServiceName};
use std::collections::BTreeMap;

/// The message for a registration whose name `node` already provides; `namespaced` says how `node` provides it.
fn clash_message(node: &NodeId, name: &str, namespaced: bool) -> String {
    let prefix = name.split('.').next().unwrap_or_default();
    let location =
        if namespaced { format!("in the namespace {prefix}") } else { "without a namespace".to_owned() };
    format!(
        "{node} provides {name} {location}, and callers could not tell the two apart; choose another name or namespace"
    )
}

/// Whether `pattern` is a package pattern, and `name` lies in that package.
fn covers(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix(".*").is_some_and(|package| packages(name).any(|parent| parent == package))
}

fn is_same_instance(one: &Offer, other: &Offer) -> bool {
    one.name == other.name && one.instance == other.instance
}

/// Whether `record` and the `name` of `offer` may mean one service: they are equal, or a pattern without a schema covers the
/// other.
fn may_overlap(record: &ServiceRecord, offer: &Offer, name: &str) -> bool {
    let record_covers_offer = record.coverage() == Coverage::All && covers(&record.name, name);
    let offer_covers_record = offer.described.is_empty() && covers(name, &record.name);
    record.name == name || record_covers_offer || offer_covers_record
}

impl Registry {
    /// Why this node cannot begin to publish `offer`: a provider has one of its names in a namespace while `offer` has no
    /// namespace, or the reverse.
    pub(crate) fn clash_error(&self, offer: &Offer) -> Option<String> {
        let local = self.local();
        let view = self.members();
        for name in offer.names() {
            if self.publishes(name, offer.namespaced) {
                continue;
            }
            // Any process here that has the name differs from `offer` in whether it has a namespace. A reload may move an
            // instance into a namespace, or out of it, so the instance of `offer` itself is skipped.
            if let Some(service) = local.get(name)
                && service.processes.iter().any(|process| !is_same_instance(&process.offer, offer))
            {
                return Some(clash_message(&self.node, name.as_str(), !offer.namespaced));
            }
            for (node, member) in view.members.iter() {
                if *node == self.node || member.evicted {
                    continue;
                }
                let Some(record) = member.records.services.get(name) else { continue };
                if record.namespaced != offer.namespaced && self.is_permitted(node, name.as_str()) {
                    return Some(clash_message(node, name.as_str(), record.namespaced));
                }
            }
        }
        None
    }

    /// Why `offer` cannot be registered; `None` if it can. This is stricter than `clash_error`: a pattern without a schema may
    /// have any name below it.
    pub(crate) fn possible_clash_error(&self, offer: &Offer) -> Option<String> {
        let own = self.records();
        let view = self.members();
        for name in offer.names() {
            if self.publishes(name, offer.namespaced) {
                continue;
            }
            for (node, record) in published(&self.node, &own, &view) {
                if record.namespaced != offer.namespaced
                    && may_overlap(record, offer, name.as_str())
                    && self.is_permitted(node, name.as_str())
                {
                    return Some(clash_message(node, &record.name, record.namespaced));
                }
            }
        }
        None
    }

    /// Each name that clashes, with a provider that has it in a namespace, and a provider that has it without a namespace.
    pub fn namespace_clashes(&self) -> Vec<(String, NodeId, NodeId)> {
        let own = self.records();
        let view = self.members();
        let records = || {
            published(&self.node, &own, &view).filter(|(node, record)| self.is_permitted(node, &record.name))
        };
        let without_namespace: BTreeMap<_, _> = records()
            .filter(|(_, record)| !record.namespaced)
            .map(|(node, record)| (&record.name, node))
            .collect();
        let mut clashes = Vec::new();
        for (node, record) in records() {
            if record.namespaced
                && let Some(other_node) = without_namespace.get(&record.name)
            {
                clashes.push((record.name.clone(), node.clone(), (*other_node).clone()));
            }
        }
        clashes
    }

    /// Whether a process behind this node already provides `name`, with or without a namespace as `namespaced` says.
    fn publishes(&self, name: &ServiceName, namespaced: bool) -> bool {
        self.local().get(name).is_some_and(|service| {
            service.processes.iter().any(|process| process.offer.namespaced == namespaced)
        })
    }

    /// Whether the policy lets `node` provide `name`. A policy that only audits permits every node.
    fn is_permitted(&self, node: &NodeId, name: &str) -> bool {
        !matches!(
            OverruleCause::in_policy(self.policy.load().as_deref(), node, name),
            Some(OverruleCause::Ignored(_))
        )
    }
}
