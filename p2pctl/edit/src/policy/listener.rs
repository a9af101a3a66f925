//! The listeners of a workload's nodes.
//!
//! A *workload* is a caller that the policy names by its nodes and its Unix user or bridge. Its programs reach a service through
//! a *listener*, a port without TLS on their own host, so each of its nodes needs that listener. These edits change the policy's
//! `listeners`.

use super::{Draft, comma_separated, strings, workload::globs_not_covered};
use anyhow::{Context as _, Result, bail};
use p2p_policy::{NameGlob, PolicyListener};
use p2p_types::{NodeId, Protocol, advice::quoted, host_name, scope::MethodGlob};
use serde_yaml::{Mapping, Value};
use std::collections::BTreeSet;

impl Draft {
    /// Opens `listener` on the nodes of `workload`. If the policy has the same listener for other nodes, that entry gains the
    /// nodes. An existing entry also gains the `hosts` and `allowed_origins` of `listener`.
    pub fn listen(&mut self, workload: &NodeId, listener: PolicyListener) -> Result<()> {
        let workload =
            self.policy.workloads.get(workload.as_str()).context("the workload is not declared")?;
        let desired = PolicyListener { nodes: workload.nodes.clone(), ..listener };
        let existing = &self.policy.listeners;
        let is_conflicting = |listener: &&PolicyListener| {
            listener.listen == desired.listen
                && !listener.is_like(&desired)
                && listener.opens_on_any(&desired.nodes)
        };
        if let Some(other) = existing.iter().find(is_conflicting) {
            bail!(
                "on {}, the policy already has the listener {} ({}); choose another port",
                comma_separated(&other.nodes),
                other.described(),
                other.protocol.as_str()
            );
        }
        self.open_on_missing_nodes(&desired)?;
        self.add_hosts_and_origins(&desired)
    }

    /// Opens `desired` on those of its nodes that lack it.
    fn open_on_missing_nodes(&mut self, desired: &PolicyListener) -> Result<()> {
        let existing = &self.policy.listeners;
        let missing = globs_not_covered(&desired.nodes, &self.policy.nodes_with(desired));
        if missing.is_empty() {
            return Ok(());
        }

        let mut entries = self.get("listeners")?.as_sequence().cloned().unwrap_or_default();
        match existing.iter().position(|other| other.is_like(desired)) {
            Some(index) => entries[index]["nodes"] = strings(existing[index].nodes.iter().chain(missing)),
            None => entries.push(new_entry(desired)),
        }
        self.set("listeners", entries.into())
    }

    /// Adds the `hosts` and `allowed_origins` of `desired` to each entry that opens it on one of its nodes.
    fn add_hosts_and_origins(&mut self, desired: &PolicyListener) -> Result<()> {
        let mut entries = self.get("listeners")?.as_sequence().cloned().unwrap_or_default();
        let mut is_changed = false;
        for (entry, existing) in entries.iter_mut().zip(&self.policy.listeners) {
            if !existing.is_like(desired) || !existing.opens_on_any(&desired.nodes) {
                continue;
            }
            for (key, current, requested) in [
                ("hosts", &existing.hosts, &desired.hosts),
                ("allowed_origins", &existing.allowed_origins, &desired.allowed_origins),
            ] {
                let added: BTreeSet<_> = requested.iter().filter(|item| !current.contains(item)).collect();
                if added.is_empty() {
                    continue;
                }
                entry[key] = strings(current.iter().chain(added));
                is_changed = true;
                let Some(nodes) = NameGlob::remainder(&existing.nodes, &desired.nodes) else { continue };
                let label = existing.label();
                if key == "allowed_origins" {
                    self.side_effects
                        .push(format!("let pages of the new origins use the listener {label} on {nodes}"));
                } else {
                    self.notes
                        .push(format!("The new `{key}` of the listener {label} also apply on {nodes}."));
                }
            }
        }
        if !is_changed {
            return Ok(());
        }
        self.set("listeners", entries.into())
    }

    /// Removes the entries for which `should_remove` holds.
    pub fn unlisten(&mut self, should_remove: impl Fn(&PolicyListener) -> bool) -> Result<()> {
        let entries = self.get("listeners")?.as_sequence().cloned().unwrap_or_default();
        let mut retained = Vec::new();
        for (entry, listener) in entries.iter().zip(&self.policy.listeners) {
            if !should_remove(listener) {
                retained.push(entry.clone());
            }
        }
        if retained.len() == entries.len() {
            return Ok(());
        }
        self.set("listeners", retained.into())
    }

    /// Names each listener that the `previous_nodes` of `workload` have for one of its services, and that its new nodes lack.
    pub fn warn_of_missing_listeners(&mut self, workload: &NodeId, previous_nodes: &[NameGlob]) {
        let Some(declaration) = self.policy.workloads.get(workload.as_str()) else { return };
        let added: Vec<_> =
            globs_not_covered(&declaration.nodes, previous_nodes).into_iter().cloned().collect();
        let mut warnings = BTreeSet::new();
        for listener in &self.policy.listeners {
            if !listener.opens_on_any(previous_nodes) || !self.may_use(workload, listener) {
                continue;
            }
            let Some(nodes) = NameGlob::remainder(&added, &self.policy.nodes_with(listener)) else {
                continue;
            };
            let remedy = match &listener.service {
                Some(_) if self.is_granted_whole(workload, &listener.target()) => format!(
                    "p2pctl policy allow {} --workload {workload} {}",
                    quoted(&listener.target()),
                    flags_of(listener)
                ),
                // `allow` would grant more than the workload has.
                Some(_) | None => {
                    "add the nodes to that entry of `listeners`, and apply the policy".to_owned()
                }
            };
            warnings.insert(format!(
                "the listener {} is missing on {nodes}; to open it: {remedy}",
                listener.described()
            ));
        }
        self.warnings.extend(warnings);
    }

    /// Whether `workload` may be a client of `listener`.
    fn may_use(&self, workload: &NodeId, listener: &PolicyListener) -> bool {
        if listener.service.is_none() {
            return true;
        }
        let Ok(all_methods) = format!("{}/*", listener.target()).parse::<MethodGlob>() else { return false };
        self.granted_methods(workload)
            .iter()
            .any(|glob| glob.covers(&all_methods) || all_methods.covers(glob))
    }

    /// Whether a rule admits `workload` to all methods of `service`.
    fn is_granted_whole(&self, workload: &NodeId, service: &str) -> bool {
        let Ok(all_methods) = format!("{service}/*").parse() else { return false };
        self.granted_methods(workload).iter().any(|glob| glob.covers(&all_methods))
    }
}

/// The value of `listen` in the entry of `listener`; `None` if the listener's name implies both the address and the port.
fn listen_value(listener: &PolicyListener) -> Option<Value> {
    let port = listener.listen.port();
    let has_address_of_name =
        listener.name.as_ref().is_some_and(|name| listener.listen.ip() == name.address());
    if has_address_of_name && port == host_name::PORT {
        return None;
    }
    if has_address_of_name || listener.is_localhost {
        return Some(port.into());
    }
    Some(listener.listen.to_string().into())
}

/// The flags of `policy allow` that open `listener`.
fn flags_of(listener: &PolicyListener) -> String {
    let listen = format!("--listen {}", quoted(&listener.listen.to_string()));
    match (&listener.name, listen_value(listener)) {
        (None, _) => listen,
        (Some(_), None) => "--by-name".to_owned(),
        (Some(_), Some(_)) => format!("--by-name {listen}"),
    }
}

fn new_entry(listener: &PolicyListener) -> Value {
    let mut entry = Mapping::new();
    if let Some(namespace) = &listener.namespace {
        entry.insert("namespace".into(), namespace.as_str().into());
    }
    if let Some(service) = &listener.service {
        entry.insert("service".into(), service.as_str().into());
    }
    // An entry with a service and without a protocol is for TCP.
    if listener.protocol == Protocol::Http {
        entry.insert("protocol".into(), listener.protocol.as_str().into());
    }
    if listener.name.is_some() {
        entry.insert("by_name".into(), true.into());
    }
    if let Some(listen) = listen_value(listener) {
        entry.insert("listen".into(), listen);
    }
    entry.insert("nodes".into(), strings(&listener.nodes));
    entry.into()
}
