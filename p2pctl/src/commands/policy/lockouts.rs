//! The clients of the last minute that a change of the policy locks out.
//!
//! `apply`, `rollback`, `diff` and `default` warn of them. Each caller in the cluster's statistics is tried against the old and
//! the new policy. The statistics give only the caller's name, so the decision is made for a typical caller of that name.

use crate::session::Session;
use p2p_policy::{Allow, Decision, NameGlob, Policy, as_caller};
use p2p_proto::v1::{Stats, StatsRow};
use p2p_types::{ClusterId, Role, SpiffeId};
use p2pctl_edit::policy::comma_separated;
use std::collections::BTreeMap;

/// The cluster's statistics. Get them before the change, which ends the connections that it denies.
pub(super) async fn statistics(session: &Session<'_>) -> Option<Stats> {
    let connection = session.connect().await.ok()?;
    connection.stats("").await.ok()
}

/// A warning for each recent caller that loses access when `after` replaces `before`.
pub(super) fn warnings(before: &Policy, after: &Policy, stats: Option<&Stats>) -> Vec<String> {
    let Some(stats) = stats else {
        return vec!["no node has given its statistics, so it is unknown whom this locks out".to_owned()];
    };
    // The policy does not apply to the nodes' own services.
    let in_use = stats
        .rows
        .iter()
        .filter(|row| has_admitted_calls(row) && !p2p_types::method::is_reserved(&row.service));
    let mut methods = BTreeMap::<&str, Vec<String>>::new();
    for row in in_use.clone().filter(|row| row.by == "method") {
        methods.entry(&row.service).or_default().push(format!("{}/{}", row.service, row.name));
    }
    let mut warnings = Vec::new();
    for row in in_use.filter(|row| row.by == "caller") {
        let caller = RecentCaller::of(row);
        // The statistics count callers and methods separately, so each caller of a service is tried with all methods in use.
        let mut lost = BTreeMap::<String, Vec<&String>>::new();
        for path in methods.get(row.service.as_str()).into_iter().flatten() {
            if let Some(condition) = caller.lockout_condition(before, after, path) {
                lost.entry(condition).or_default().push(path);
            }
        }
        for (condition, paths) in lost {
            warnings.push(format!(
                "{} has called {} within the last minute, and is locked out of {}{condition}",
                row.name,
                row.service,
                comma_separated(paths)
            ));
        }
    }
    if !stats.missing.is_empty() {
        warnings.push(format!(
            "the callers at {} of the members are unknown; `p2pctl services stats` says why",
            stats.missing.len()
        ));
    }
    warnings
}

/// Whether `row` includes a call in flight, or a call that was not refused for its credentials or rights.
fn has_admitted_calls(row: &StatsRow) -> bool {
    let denied: u64 =
        ["PERMISSION_DENIED", "UNAUTHENTICATED"].iter().filter_map(|code| row.errors.get(*code)).sum();
    row.calls > denied || row.in_flight > 0
}

/// A caller of one service.
struct RecentCaller {
    principal: Allow,
    /// Whether the caller comes through a listener for TCP or HTTP, where no default admits it.
    needs_rule: bool,
    /// The cluster id for the caller's example certificate. Any id will do, since a real certificate names its own cluster.
    cluster: ClusterId,
}

impl RecentCaller {
    fn of(row: &StatsRow) -> Self {
        let principal: Allow = row.name.parse().unwrap_or(Allow::Anonymous);
        let needs_rule = principal.workload().is_some() && (row.tcp || row.http);
        Self { principal, needs_rule, cluster: "cluster".parse().expect("a valid id") }
    }

    /// The condition under which the caller loses access to the method `path`, as the end of a sentence. Empty if the caller
    /// loses access in any case, and `None` if it loses nothing. There are conditions because the statistics do not say where a
    /// call has entered.
    fn lockout_condition(&self, before: &Policy, after: &Policy, path: &str) -> Option<String> {
        let old = self.decision(before, path);
        let new = self.decision(after, path);
        // 1. The caller had no access to lose.
        if !old.allowed && !old.is_left_to_provider {
            return None;
        }
        // 2. The caller's workload is gone, and another is new. That may be a rename, which the statistics cannot tell: they
        // know a client only by its workload.
        if let Some(workload) = self.principal.workload()
            && !after.workloads.contains_key(workload)
            && after.workloads.keys().any(|name| !before.workloads.contains_key(name))
        {
            return Some(", unless it now counts as another workload that has access".to_owned());
        }
        // 3. The policy no longer admits the caller: it leaves the decision to the provider, or denies the call.
        if new.is_left_to_provider {
            return old.allowed.then(|| ", unless the provider's own `access` lists it".to_owned());
        }
        if !new.allowed {
            return Some(String::new());
        }
        // 4. The caller is still admitted, but its workload may have fewer clients, or it may be admitted at fewer nodes.
        if let Some(workload) = self.principal.workload() {
            return narrowed_workload_condition(workload, before, after);
        }
        if self.is_admitted_through_worker(before, path) && !self.is_admitted_through_worker(after, path) {
            return Some(" if it connects to a worker other than the provider".to_owned());
        }
        None
    }

    fn decision(&self, policy: &Policy, path: &str) -> Decision {
        let decision =
            as_caller(&self.principal, &self.cluster, |caller| policy.decide_typical(caller, path));
        if self.needs_rule { decision.without_defaults() } else { decision }
    }

    /// Whether the caller is an admin who may call `path` through a worker. A worker is trusted to forward an admin's certificate
    /// only if the rule's `via` names it, so a change of `via` alone can lock an admin out.
    fn is_admitted_through_worker(&self, policy: &Policy, path: &str) -> bool {
        let worker =
            SpiffeId::new(self.cluster.clone(), Role::Worker, "any-worker".parse().expect("a valid id"));
        let is_admitted = as_caller(&self.principal, &self.cluster, |caller| {
            policy.decide_typical(&caller.forwarded(&worker), path).allowed
        });
        self.principal.is_admin() && is_admitted
    }
}

/// Which clients no longer belong to `workload`, as the end of a sentence; `None` if all still do.
fn narrowed_workload_condition(workload: &str, before: &Policy, after: &Policy) -> Option<String> {
    let old = before.workloads.get(workload)?;
    let new = after.workloads.get(workload)?;
    if !old.user.is_empty() && old.user != new.user {
        return Some(format!(" if it runs as the user {}", old.user));
    }
    if let Some(interface) = &old.interface
        && old.interface != new.interface
    {
        return Some(format!(" if its bridge matches only {interface}"));
    }
    let nodes = NameGlob::remainder(&old.nodes, &new.nodes)?;
    Some(format!(" if it runs on {nodes}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(by: &str, service: &str, name: &str, calls: u64) -> StatsRow {
        StatsRow { by: by.into(), service: service.into(), name: name.into(), calls, ..StatsRow::default() }
    }

    fn locked_out(before: &str, after: &str, rows: Vec<StatsRow>) -> Vec<String> {
        let [before, after] = [before, after].map(|text| p2p_config::policy::parse(text).unwrap().policy);
        warnings(&before, &after, Some(&Stats { rows, ..Stats::default() }))
    }

    #[test]
    fn a_caller_is_locked_out_only_of_methods_in_use() {
        let rows = vec![
            row("caller", "a.B", "ci", 1),
            row("caller", "a.B", "idle", 0),
            row("method", "a.B", "Get", 1),
            row("method", "a.B", "Put", 0),
            row("method", "a.C", "List", 1),
        ];
        assert_eq!(
            locked_out("", "default: deny", rows),
            ["ci has called a.B within the last minute, and is locked out of a.B/Get"]
        );
    }

    #[test]
    fn without_a_default_workers_and_workloads_are_locked_out_and_admins_at_workers() {
        let callers = [
            "ci",
            "spiffe://c/coordinator/c-1",
            "spiffe://c/worker/w-1",
            "workload:shop",
            "spiffe://c/admin/dana",
        ];
        let mut rows = Vec::from(callers.map(|name| row("caller", "a.B", name, 1)));
        rows.push(row("method", "a.B", "Get", 1));
        let workloads = "workloads: {shop: {nodes: [w-1]}}";
        let warnings = locked_out(&format!("{workloads}\ndefault: allow"), workloads, rows);
        assert_eq!(
            Vec::from_iter(warnings.iter().filter_map(|warning| warning.split(' ').next())),
            callers[2..]
        );
        assert!(warnings[2].ends_with("if it connects to a worker other than the provider"), "{warnings:?}");
    }

    #[test]
    fn an_open_connection_is_lost_with_its_rule_its_user_or_its_node() {
        let before = "default: allow
workloads: {shop: {nodes: [w-1, w-2], user: shop}}
access: [{methods: ['db/*'], allow: ['workload:shop']}]";
        let open = |by, name| StatsRow { in_flight: 1, tcp: true, ..row(by, "db", name, 0) };
        let lost = |old, new| {
            let rows = vec![open("caller", "workload:shop"), open("method", "Connect")];
            locked_out(before, &before.replace(old, new), rows).concat()
        };
        assert!(lost("db/*", "other/*").ends_with("is locked out of db/Connect"));
        assert!(lost("user: shop", "user: www").ends_with("if it runs as the user shop"));
        assert!(lost("w-1, w-2", "w-1").ends_with("if it runs on w-2"));
        assert!(lost("shop", "store").ends_with("unless it now counts as another workload that has access"));
        assert_eq!(lost("w-1, w-2", "'w-*'"), "");
    }
}
