//! The declaration of a workload: its Unix user, its bridges and its nodes.
//!
//! A *workload* is a caller without credentials, which a node recognizes by its Unix user or by the network bridge of its
//! containers. Rules name only the workload, so a change of its declaration moves all its rights at once. That is why such a
//! change needs `--replace` or gets a warning.

use super::{Draft, comma_separated, shell_argument, strings, workload_entry};
use crate::yaml::render::display;
use anyhow::{Result, bail, ensure};
use p2p_policy::{Allow, DefaultAccess, InterfaceGlob, NameGlob, Workload};
use p2p_types::{NodeId, scope::MethodGlob};
use serde_yaml::Value;

/// The settings that a command gives for a workload. An omitted setting keeps its current value.
#[derive(Clone, Debug)]
pub struct Declaration {
    /// The workload's name.
    pub name: NodeId,
    /// The name or id of the workload's Unix user.
    pub user: Option<String>,
    /// The nodes on which the workload runs.
    pub nodes: Vec<NameGlob>,
    /// Whether the previous user and nodes may lose the workload's rights.
    pub replace: bool,
}

impl Draft {
    /// Declares a workload that is about to be granted `methods`, or updates its declaration. `interface` is the bridge of the
    /// workload's containers, if the command names one.
    pub fn declare(
        &mut self,
        declaration: &Declaration,
        interface: Option<&InterfaceGlob>,
        methods: &MethodGlob,
    ) -> Result<()> {
        let name = &declaration.name;
        // 1. The workload as it will be.
        let existing = self.policy.workloads.get(name.as_str()).cloned();
        let workload = match &existing {
            Some(existing) => self.updated(existing, declaration, interface)?,
            None => Workload {
                name: name.clone(),
                nodes: declaration.nodes.clone(),
                user: declaration.user.clone().unwrap_or_default(),
                interface: interface.cloned(),
            },
        };
        ensure!(
            !workload.nodes.is_empty(),
            "workload {name} is new; give its --nodes, and --user or --interface"
        );
        // 2. Rules name a workload without its nodes, so the grant also applies on the nodes that the command does not name.
        if !declaration.nodes.is_empty() {
            for node in globs_not_covered(&workload.nodes, &declaration.nodes) {
                self.warnings
                    .push(format!("this also applies to workload {name} on {node}; --replace removes that, with all its other access there"));
            }
        }
        // 3. Only a new or changed declaration is checked and warned of.
        if let Some(existing) = &existing
            && existing.user == workload.user
            && existing.interface == workload.interface
            && existing.nodes == workload.nodes
        {
            return Ok(());
        }
        self.check_distinct(&workload)?;
        if let Some(existing) = &existing {
            self.warn_of_lost_rights(existing, &workload);
        }
        self.warn_of_new_callers(&workload, methods);
        // 4. Write the declaration.
        let mut workloads = self.get("workloads")?;
        // YAML reads a name such as 7 as a number, so the existing key is found by its text and reused.
        let key = workloads
            .as_mapping()
            .and_then(|mapping| mapping.keys().find(|key| display(key) == name.as_str()).cloned());
        let entry = &mut workloads[key.unwrap_or_else(|| name.as_str().into())];
        entry["nodes"] = strings(&workload.nodes);
        if let Some(interface) = interface {
            entry["interface"] = interface.to_string().into();
        }
        let previous_user = existing.map(|existing| existing.user).unwrap_or_default();
        if previous_user != workload.user {
            entry["user"] = Value::from(workload.user);
        }
        self.set("workloads", workloads)
    }

    /// Fails if another workload has the same user or bridge. On each node, a user or a bridge belongs to one workload at most.
    fn check_distinct(&self, workload: &Workload) -> Result<()> {
        if let Some(other) =
            self.other_users_on_same_nodes(workload).find(|other| other.user == workload.user)
        {
            bail!(
                "user {} on {} is already a workload; use --workload {}",
                other.user,
                comma_separated(&other.nodes),
                other.name
            );
        }
        let mut others = self.policy.workloads.values().filter(|other| other.name != workload.name);
        if let Some(other) = others.find(|other| other.shares_bridge_with(workload)) {
            bail!(
                "interface {} on {} is already a workload; use --workload {}",
                comma_separated(&other.interface),
                comma_separated(&other.nodes),
                other.name
            );
        }
        Ok(())
    }

    /// The workloads that may have the same user as the workload `name`: one gives a name and the other a uid. The text of the
    /// policy cannot tell whether those are the same user.
    pub fn possible_namesakes(&self, name: &NodeId) -> Vec<&NodeId> {
        let Some(workload) = self.policy.workloads.get(name.as_str()) else { return Vec::new() };
        let others = self
            .other_users_on_same_nodes(workload)
            .filter(|other| other.user_name().is_some() != workload.user_name().is_some());
        others.map(|other| &other.name).collect()
    }

    /// The other workloads that share a node with `workload`, if both have a user.
    fn other_users_on_same_nodes<'a>(&'a self, workload: &'a Workload) -> impl Iterator<Item = &'a Workload> {
        self.policy.workloads.values().filter(|other| {
            other.name != workload.name
                && !other.user.is_empty()
                && !workload.user.is_empty()
                && other.shares_node_with(workload)
        })
    }

    /// The `existing` workload with the settings of the command. A workload that has rights loses no user, interface or node
    /// without `--replace`.
    fn updated(
        &self,
        existing: &Workload,
        declaration: &Declaration,
        interface: Option<&InterfaceGlob>,
    ) -> Result<Workload> {
        let has_rights =
            self.policy.default == DefaultAccess::Allow || !self.granted_methods(&existing.name).is_empty();
        let replaces = declaration.replace || !has_rights;
        let user = declaration.user.clone().unwrap_or_else(|| existing.user.clone());
        ensure!(
            replaces || user == existing.user,
            "workload {} is declared with {}; add --replace to correct that, or choose another --workload",
            existing.name,
            if existing.user.is_empty() {
                "no user".to_owned()
            } else {
                format!("the user {}", existing.user)
            }
        );
        let interface = interface.or(existing.interface.as_ref()).cloned();
        if !replaces
            && interface != existing.interface
            && let Some(previous) = &existing.interface
        {
            bail!(
                "workload {} is declared with the interface {previous}; add --replace to correct that, or choose another --workload",
                existing.name
            );
        }
        let nodes = if replaces && !declaration.nodes.is_empty() {
            declaration.nodes.clone()
        } else {
            existing
                .nodes
                .iter()
                .chain(globs_not_covered(&declaration.nodes, &existing.nodes))
                .cloned()
                .collect()
        };
        Ok(Workload { name: existing.name.clone(), nodes, user, interface })
    }

    /// The methods whose rules list the workload `name` or `authenticated`. A rule that lists only `anonymous` is left out, since
    /// it grants the workload nothing that others lack.
    pub(super) fn granted_methods(&self, name: &NodeId) -> Vec<&MethodGlob> {
        let entries = [workload_entry(name), Allow::Authenticated];
        let rules = self.policy.access.entries().iter().zip(&self.methods);
        rules
            .filter(|(rule, _)| entries.iter().any(|who| rule.allow.contains(who)))
            .flat_map(|(_, globs)| globs)
            .collect()
    }

    /// Warns of the nodes, the user and the interface that the `existing` workload has and `updated` lacks, with the services
    /// that they lose.
    fn warn_of_lost_rights(&mut self, existing: &Workload, updated: &Workload) {
        let mut services: Vec<String> =
            self.granted_methods(&existing.name).into_iter().map(shell_argument).collect();
        if self.policy.default == DefaultAccess::Allow {
            services.push("every service without a rule".to_owned());
        }
        if services.is_empty() {
            return;
        }
        let mut affected_callers = Vec::new();
        if let Some(nodes) = NameGlob::remainder(&existing.nodes, &updated.nodes) {
            affected_callers.push(format!("on {nodes}, workload {}", existing.name));
        }
        if existing.user != updated.user && !existing.user.is_empty() {
            affected_callers.push(format!(
                "on {}, the user {}",
                comma_separated(&existing.nodes),
                existing.user
            ));
        }
        if let Some(interface) = &existing.interface
            && existing.interface != updated.interface
        {
            affected_callers
                .push(format!("on {}, the interface {interface}", comma_separated(&existing.nodes)));
        }
        for callers in affected_callers {
            self.warnings.push(format!("{callers} loses access to {}", comma_separated(&services)));
        }
    }

    /// Warns of what declaring `workload` does besides granting `methods`: the other methods that its callers gain, and the
    /// effect of having no user, or root.
    fn warn_of_new_callers(&mut self, workload: &Workload, methods: &MethodGlob) {
        let name = &workload.name;
        let others = self.granted_methods(name).into_iter().filter(|glob| !methods.covers(glob));
        let gains = comma_separated(others);
        if !gains.is_empty() {
            self.warnings.push(format!("as workload {name}, these callers may also call {gains}"));
        }
        if self.policy.default == DefaultAccess::Allow {
            self.warnings.push(format!(
                "workload {name} can also call every service without a rule, because the default is allow"
            ));
        }
        match workload.user.as_str() {
            "" if workload.interface.is_none() => self.warnings.push(format!(
                "workload {name} has no --user, so only a listener with `--workload {name}` uses it; for a Unix user, \
                 repeat this with --user USER --replace, and for containers with --interface BRIDGE"
            )),
            "root" | "0" => {
                let is_everywhere = workload.nodes.iter().any(|nodes| nodes.to_string() == "*");
                let nodes = if is_everywhere { "every node".to_owned() } else { comma_separated(&workload.nodes) };
                self.warnings.push(format!(
                    "on {nodes}, root now calls your services only as workload {name}, and no longer as the node or an admin"
                ));
            }
            _ => {}
        }
    }
}

/// The `globs` that no glob of `covering` covers.
pub(super) fn globs_not_covered<'a>(globs: &'a [NameGlob], covering: &[NameGlob]) -> Vec<&'a NameGlob> {
    globs.iter().filter(|glob| !covering.iter().any(|wider| wider.covers(glob))).collect()
}
