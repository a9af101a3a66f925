//! Keeps the table up to date, at a cost that depends on the change and not on the cluster: only the services that it concerns
//! are built again, from their providers, and replace their entries.

use super::{
    LocalServices, Table,
    active::Choices,
    metrics::RequestMetrics,
    precedence::packages,
    table::{BuildContext, Key, RemoteService},
};
use p2p_gossip::{
    engine::{MemberView, View},
    snapshots::{Keyed as _, Snapshots},
};
use p2p_policy::Policy;
use p2p_types::{NodeId, ServiceName};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

/// Everything from which a table is built.
#[derive(Clone, Debug, Default)]
pub(super) struct Inputs {
    pub(super) view: Arc<View>,
    pub(super) local: Arc<LocalServices>,
    /// The cluster's policy, if it has `providers`.
    pub(super) policy: Option<Arc<Policy>>,
    /// The members that do not respond to this node.
    pub(super) unreachable: Arc<BTreeSet<NodeId>>,
    /// The members that are reached through a relay although they are not outbound-only.
    pub(super) detoured: Arc<BTreeSet<NodeId>>,
    /// The outbound-only members that are reached directly.
    pub(super) on_lan: Arc<BTreeSet<NodeId>>,
}

impl Inputs {
    fn zone(&self, node: &NodeId) -> Option<&str> {
        Some(self.view.members.get(node)?.records.node.zone.as_str()).filter(|zone| !zone.is_empty())
    }

    /// The members that this node reaches in another way than `before`, or has ceased or begun to reach.
    fn reached_differently<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a NodeId> {
        let unreachable = before.unreachable.symmetric_difference(&self.unreachable);
        let detoured = before.detoured.symmetric_difference(&self.detoured);
        let on_lan = before.on_lan.symmetric_difference(&self.on_lan);
        unreachable.chain(detoured).chain(on_lan)
    }
}

/// What routing knows of a member, apart from its services.
fn routing_facts(member: &MemberView) -> impl PartialEq {
    let node = &member.records.node;
    (
        member.may_serve(),
        member.serves(),
        member.address,
        member.evicted,
        node.outbound_only,
        node.stopping,
        &node.zone,
        &node.labels,
    )
}

/// The entries that a change concerns.
#[derive(Debug, Default)]
struct AffectedEntries {
    nodes: BTreeSet<NodeId>,
    names: BTreeSet<ServiceName>,
}

/// The table, and what it was built from.
#[derive(Debug, Default)]
pub(super) struct Upkeep {
    pub(super) inputs: Inputs,
    /// Two copies of the table that take turns: calls read the current copy, while a change is applied to the older one.
    tables: Snapshots<Table>,
    /// The other members that publish each name, unless they are evicted.
    publishers: BTreeMap<ServiceName, BTreeSet<NodeId>>,
    /// The active instances. Unlike the rest of the table, they depend on earlier inputs.
    pub(super) choices: Choices,
}

impl Upkeep {
    /// The first of the other members that publish each name.
    pub(super) fn first_publishers(&self) -> impl Iterator<Item = (&ServiceName, &NodeId)> {
        self.publishers.iter().filter_map(|(name, nodes)| Some((name, nodes.first()?)))
    }

    /// The other members that publish `name`.
    pub(super) fn members_publishing(&self, name: &ServiceName) -> impl Iterator<Item = &NodeId> {
        self.publishers.get(name).into_iter().flatten()
    }

    /// Brings the table of the node `here` up to `inputs`, and hands it to `install`, which must drop the previous table.
    pub(super) fn update(
        &mut self,
        here: &NodeId,
        inputs: Inputs,
        metrics: &RequestMetrics,
        install: impl Fn(Arc<Table>),
    ) {
        let before = std::mem::replace(&mut self.inputs, inputs);
        let affected = self.affected_since(here, &before);
        let are_methods_same = self.rebuild(here, affected, metrics);
        install(self.tables.current().clone());
        if are_methods_same && Arc::ptr_eq(&before.local, &self.inputs.local) {
            return;
        }
        // The older copy of the table would keep removed processes and the metrics of removed methods alive, so it is dropped.
        self.tables.release();
        if self.remove_unused(metrics) {
            // Only a limited number of methods have metrics of their own, and the others share theirs. Removed methods have made
            // room, so all services are built again, which assigns the metrics anew.
            self.rebuild(
                here,
                AffectedEntries { names: self.all_names().collect(), ..AffectedEntries::default() },
                metrics,
            );
            install(self.tables.current().clone());
            self.tables.release();
            self.remove_unused(metrics);
        }
    }

    /// Forgets the metrics of methods that the table no longer has. Returns whether methods that share their metrics
    /// could now get their own.
    fn remove_unused(&self, metrics: &RequestMetrics) -> bool {
        metrics.remove_unused(self.tables.current().methods.values().map(|method| &method.metrics))
    }

    /// Every service and pattern that a member or this node has, or for which the policy names providers.
    fn all_names(&self) -> impl Iterator<Item = ServiceName> {
        let in_policy = names_in_policy(self.inputs.policy.as_deref());
        self.publishers.keys().chain(self.inputs.local.keys()).cloned().chain(in_policy)
    }

    /// The entries that the changes since `before` concern. Each numbered case names a change, and the entries that it
    /// concerns. Updates `publishers` on the way.
    fn affected_since(&mut self, here: &NodeId, before: &Inputs) -> AffectedEntries {
        let now = self.inputs.clone();
        let mut affected = AffectedEntries::default();
        let mut is_local_changed = !Arc::ptr_eq(&before.local, &now.local);
        // 1. A member has changed: its services, and those whose active instance was there.
        for change in now.view.changes(&before.view) {
            affected.names.extend(self.choices.active_at(change.node));
            let are_facts_same = change.before.map(|member| routing_facts(member))
                == change.now.map(|member| routing_facts(member));
            if change.node == here {
                is_local_changed |= !are_facts_same;
            } else {
                self.record_member_change(
                    change.node,
                    [change.before, change.now],
                    are_facts_same,
                    &mut affected,
                );
            }
        }
        // 2. The way to a member has changed: all its services.
        for node in now.reached_differently(before) {
            if let Some(member) = now.view.members.get(node) {
                affected.names.extend(member.records.services.keys().cloned());
            }
        }
        // 3. This node or its services have changed: its former and current services.
        if is_local_changed {
            affected.names.extend(before.local.keys().chain(now.local.keys()).cloned());
        }
        // 4. This node has moved to another zone: all nodes, since other nodes are near now.
        let has_moved = before.zone(here) != now.zone(here);
        if has_moved {
            affected.nodes.extend(now.view.members.keys().filter(|node| *node != here).cloned());
        }
        // 5. The zone or the policy has changed: all services, since their providers are ordered by zone and filtered by policy.
        let is_policy_changed =
            before.policy.as_ref().map(Arc::as_ptr) != now.policy.as_ref().map(Arc::as_ptr);
        if has_moved || is_policy_changed {
            affected.names.extend(self.all_names().chain(names_in_policy(before.policy.as_deref())));
        }
        // 6. The node has started, or knows more of a missing member: the services with one active instance.
        affected.names.extend(self.choices.take_due());
        self.add_names_below_patterns(&mut affected);
        affected
    }

    /// Widens `affected` by all names in the packages of its patterns, since a pattern may serve, or outrank, each of them.
    fn add_names_below_patterns(&self, affected: &mut AffectedEntries) {
        let patterns: Vec<_> =
            affected.names.iter().filter(|name| name.package_pattern().is_some()).cloned().collect();
        for pattern in &patterns {
            let start = pattern.as_str().trim_end_matches('*');
            let is_below = |name: &ServiceName| name.as_str().starts_with(start);
            let from_start = self.publishers.range::<str, _>((Bound::Included(start), Bound::Unbounded));
            affected.names.extend(from_start.map(|(name, _)| name.clone()).take_while(is_below));
            affected.names.extend(self.inputs.local.keys().filter(|name| is_below(name)).cloned());
            affected.names.extend(names_in_policy(self.inputs.policy.as_deref()).filter(is_below));
        }
    }

    /// Updates `publishers` for a change of another member, and adds what that concerns to `affected`. `entries` holds the member
    /// before and after the change. If its `routing_facts` are the same, only its changed services are concerned.
    fn record_member_change(
        &mut self,
        node: &NodeId,
        entries: [Option<&Arc<MemberView>>; 2],
        are_facts_same: bool,
        affected: &mut AffectedEntries,
    ) {
        if !are_facts_same {
            affected.nodes.insert(node.clone());
        }
        let [before, now] = entries
            .map(|member| member.filter(|member| !member.evicted).map(|member| &member.records.services));
        for name in before.into_iter().chain(now).flat_map(BTreeMap::keys) {
            let [before, now] = [before, now].map(|services| services?.get(name));
            if are_facts_same && before == now {
                continue;
            }
            affected.names.insert(name.clone());
            let nodes = self.publishers.entry(name.clone()).or_default();
            if now.is_some() {
                nodes.insert(node.clone());
            } else {
                nodes.remove(node);
            }
            if nodes.is_empty() {
                self.publishers.remove(name);
            }
        }
    }

    /// Builds the entries in `affected` again. Returns whether the table has the same methods as before.
    fn rebuild(
        &mut self,
        here: &NodeId,
        AffectedEntries { nodes, mut names }: AffectedEntries,
        metrics: &RequestMetrics,
    ) -> bool {
        let Self { inputs, tables, publishers, choices } = self;
        if !nodes.is_empty() {
            let table = tables.edit(nodes.iter().cloned().map(Key::Node));
            for node in &nodes {
                table.set_node(
                    node,
                    inputs.view.members.get(node).map(Arc::as_ref),
                    inputs.zone(here),
                    metrics,
                );
            }
            // Every node provides the built-in services.
            names.extend(inputs.local.keys().filter(|name| name.is_reserved()).cloned());
        }
        if names.is_empty() {
            return true;
        }
        // A pattern may serve each name below it, so the records of the patterns above `names` are read, too.
        let patterns = names.iter().flat_map(|name| packages(name.as_str()));
        let patterns = patterns.filter_map(|package| ServiceName::or_pattern(&format!("{package}.*")).ok());
        let names_to_read: BTreeSet<ServiceName> = patterns.chain(names.iter().cloned()).collect();
        let mut published = Vec::new();
        for (name, nodes) in names_to_read.iter().filter_map(|name| publishers.get_key_value(name)) {
            for node in nodes {
                if let Some(member) = inputs.view.members.get(node)
                    && let Some(record) = member.records.services.get(name)
                {
                    published.push(RemoteService { node, member, name, record });
                }
            }
        }
        let table = tables.edit(names.iter().cloned().map(Key::Service));
        let context = BuildContext {
            here,
            inputs,
            names: &names,
            local: names_to_read.iter().filter_map(|name| inputs.local.get(name)).collect(),
            published,
            before: table,
            metrics,
        };
        let partial_table = Table::build(&context, choices);
        let are_methods_same = names.iter().all(|name| table.has_same_methods(&partial_table, name));
        for name in names {
            table.copy_entry(&partial_table, &Key::Service(name));
        }
        table.count_disagreements(metrics);
        are_methods_same
    }
}

/// The services and patterns for which `policy` names providers.
fn names_in_policy(policy: Option<&Policy>) -> impl Iterator<Item = ServiceName> {
    let names = policy.into_iter().flat_map(|policy| policy.providers.services());
    names.filter_map(|name| ServiceName::or_pattern(&name).ok())
}
