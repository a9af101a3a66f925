//! Providers that publish a service, but get none of its calls.
//!
//! Either the policy excludes them, or they are *outranked*: the calls go to the *winners*, the providers that have registered
//! the narrowest name. An exact name is narrower than any pattern, and `shop.eu.*` is narrower than `shop.*`.

use super::{
    Registry,
    precedence::{Precedence, Published, registered_as, specificity},
};
use p2p_gossip::engine::View;
use p2p_policy::Policy;
use p2p_proto::v1::{ServiceRecord, ServiceState};
use p2p_types::NodeId;
use std::{collections::BTreeSet, fmt};

/// A provider that gets no calls of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Overruled {
    /// The service, or a pattern.
    pub service: String,
    /// The provider.
    pub node: NodeId,
    /// Why the provider gets no calls.
    pub cause: OverruleCause,
}

/// Why a provider gets no calls.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OverruleCause {
    /// The entry of `providers` in this line of the policy does not list it.
    Ignored(u64),
    /// The entry in this line does not list the provider, but the policy only audits, so the provider does get calls.
    Audited(u64),
    /// Another provider has registered a narrower name.
    Outranked {
        /// The first such provider.
        winner: NodeId,
        /// Its name or pattern.
        name: String,
        /// Whether the policy has an entry of `providers` for the service. That entry lists the outranked provider, which would
        /// otherwise be `Ignored` or `Audited`.
        permitted: bool,
    },
}

impl fmt::Display for OverruleCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ignored(line) => {
                write!(f, "ignored, because `providers` in line {line} of the policy does not list it")
            }
            Self::Audited(line) => {
                write!(
                    f,
                    "not listed by `providers` in line {line} of the policy, and ignored once that is enforced"
                )
            }
            Self::Outranked { winner, name, .. } => {
                write!(f, "outranked by {winner}, which has registered the narrower name {name}")
            }
        }
    }
}

impl OverruleCause {
    /// Why `policy` objects to `node` as a provider of `service`, if it does.
    pub(crate) fn in_policy(policy: Option<&Policy>, node: &NodeId, service: &str) -> Option<Self> {
        let policy = policy?;
        let line = policy.excludes(node, service)?;
        Some(if policy.audit { Self::Audited(line) } else { Self::Ignored(line) })
    }

    /// Why `node`, which publishes `record`, gets no calls of `service`: it is not among the `winners`, and the first winner has
    /// registered a narrower name. Call it only for a node to which `policy` does not object.
    fn outranked(
        (node, record): Published<'_>,
        winners: &[Published<'_>],
        service: &str,
        policy: Option<&Policy>,
    ) -> Option<Self> {
        if winners.iter().any(|(winner, _)| *winner == node) {
            return None;
        }
        let &(winner, winning_record) = winners.first()?;
        let name = registered_as(winning_record);
        if specificity(name) <= specificity(registered_as(record)) {
            return None;
        }
        let permitted = policy.is_some_and(|policy| policy.providers_of(service).is_some());
        Some(Self::Outranked { winner: winner.clone(), name: name.to_owned(), permitted })
    }
}

impl Registry {
    /// The overruled providers of `service`, or of all services.
    #[cold]
    pub fn overruled(&self, service: Option<&str>) -> Vec<Overruled> {
        let view = self.cluster();
        let own = self.records();
        let policy = self.policy.load_full();
        let policy = policy.as_deref();
        let records = || published(&self.node, &own, &view);
        let precedence = Precedence::among(records(), policy);
        let mut names = BTreeSet::new();
        if let Some(service) = service {
            names.insert(service.to_owned());
        } else {
            names.extend(records().map(|(_, record)| record.name.clone()));
            if let Some(policy) = policy {
                names.extend(policy.providers.services());
            }
        }
        let mut overruled = BTreeSet::new();
        for name in names {
            let winners = precedence.winners(&name);
            for (node, record) in precedence.candidates(&name) {
                let cause = OverruleCause::in_policy(policy, node, &name)
                    .or_else(|| OverruleCause::outranked((node, record), winners, &name, policy));
                if let Some(cause) = cause {
                    overruled.insert(Overruled { service: name.clone(), node: node.clone(), cause });
                }
            }
        }
        overruled.into_iter().collect()
    }

    /// Whether an enforced policy forbids `node` to provide `service`.
    pub fn is_excluded(&self, node: &NodeId, service: &str) -> bool {
        let cause = OverruleCause::in_policy(self.policy.load().as_deref(), node, service);
        matches!(cause, Some(OverruleCause::Ignored(_)))
    }

    /// The state that lists show for an instance of `service` at `node`. What a node has `published` says nothing of the
    /// policy, which each entry node enforces by itself.
    pub fn listed_state(&self, node: &NodeId, service: &str, published: ServiceState) -> ServiceState {
        if published == ServiceState::Serving && self.is_excluded(node, service) {
            return ServiceState::Excluded;
        }
        published
    }

    /// Whether the policy names the providers of `service`, and this node is among them.
    pub(crate) fn is_listed_provider(&self, service: &str) -> bool {
        let policy = self.policy.load();
        let has_entry = policy.as_deref().is_some_and(|policy| policy.providers_of(service).is_some());
        has_entry && self.policy_exclusion(service).is_none()
    }

    /// Why the policy objects to this node as a provider of `service`, if it does.
    pub(crate) fn policy_exclusion(&self, service: &str) -> Option<OverruleCause> {
        OverruleCause::in_policy(self.policy.load().as_deref(), &self.node, service)
    }
}

/// The `own` records of `node`, and the records of the other members. Evicted nodes are left out, although the view keeps their
/// records for a day.
pub(super) fn published<'a>(
    node: &'a NodeId,
    own: &'a [ServiceRecord],
    view: &'a View,
) -> impl Iterator<Item = Published<'a>> {
    let others = view.members.iter().filter(move |(id, member)| *id != node && !member.evicted);
    let others =
        others.flat_map(|(id, member)| member.records.services.values().map(move |record| (id, &**record)));
    own.iter().map(move |record| (node, record)).chain(others)
}
