//! The declaration of a workload: its Unix user, its bridges and its nodes.
//!
//! A *workload* is a caller without credentials, which a node recognizes by its Unix user or by the network bridge of its
//! containers. Rules name only the workload, so a change of its declaration moves all its rights at once. So only `--replace`
//! removes a node, user or bridge, and adding one is a side effect if the workload has other grants.

use super::{Draft, comma_separated, shell_argument, strings, workload_entry};
use crate::yaml::render::display;
use anyhow::{Result, bail, ensure};
use p2p_config::policy::unused_workload_name;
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
    /// Whether the settings replace the previous ones, with all that this means for the workload's other grants.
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
            Some(existing) => updated(existing, declaration, interface)?,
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
        // 2. Rules name a workload without its nodes, so a new grant also applies on the nodes that the command does not name.
        let is_granted = self.granted_methods(name).iter().any(|glob| glob.covers(methods));
        if !is_granted
            && !declaration.nodes.is_empty()
            && let Some(nodes) = NameGlob::remainder(&workload.nodes, &declaration.nodes)
        {
            self.side_effects
                .push(format!("let workload {name} call {} from {nodes}", shell_argument(methods)));
        }
        // 3. Only a new or changed declaration is checked and reported.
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
            self.report_widening(existing, &workload, methods, declaration.replace);
        }
        self.note_implied_access(&workload, methods);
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

    /// A new workload for the callers that `declaration` and `interface` would add to an existing workload. `None` if they add
    /// no callers, or if those cannot be told from the callers of a declared workload.
    pub fn separate_workload(
        &self,
        declaration: &Declaration,
        interface: Option<&InterfaceGlob>,
    ) -> Option<Workload> {
        let mut workload = self.policy.workloads.get(declaration.name.as_str())?.clone();
        let new_nodes: Vec<_> =
            globs_not_covered(&declaration.nodes, &workload.nodes).into_iter().cloned().collect();
        let mut user = declaration.user.clone();
        let mut interface = interface.cloned();
        let qualifier = if let Some(node) = new_nodes.first() {
            workload.nodes.clone_from(&new_nodes);
            node.to_string()
        } else {
            // On the same nodes, the existing workload keeps its user and bridge.
            user = user.filter(|user| *user != workload.user);
            interface = interface.filter(|interface| Some(interface) != workload.interface.as_ref());
            if !declaration.nodes.is_empty() {
                workload.nodes.clone_from(&declaration.nodes);
            }
            if interface.is_some() { "containers".to_owned() } else { user.clone()? }
        };
        if user.is_some() || interface.is_some() {
            workload.user = user.unwrap_or_default();
            workload.interface = interface;
        }
        workload.name = unused_workload_name(&self.policy, declaration.name.as_str(), &qualifier)?;
        self.check_distinct(&workload).ok()?;
        Some(workload)
    }

    /// Fails if another workload has the same user or bridge. On each node, a user or a bridge belongs to one workload at most.
    fn check_distinct(&self, workload: &Workload) -> Result<()> {
        if let Some(other) =
            self.other_users_on_same_nodes(workload).find(|other| other.user == workload.user)
        {
            bail!(
                "user {} on {} is already a workload; use --workload {} without --user, --interface or --nodes",
                other.user,
                comma_separated(&other.nodes),
                other.name
            );
        }
        let mut others = self.policy.workloads.values().filter(|other| other.name != workload.name);
        if let Some(other) = others.find(|other| other.shares_bridge_with(workload)) {
            bail!(
                "interface {} on {} is already a workload; use --workload {} without --user, --interface or --nodes",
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

    /// The methods whose rules list the workload `name` or `authenticated`. A rule that lists only `anonymous` is left out, since
    /// it grants the workload nothing that others lack.
    pub(super) fn granted_methods(&self, name: &NodeId) -> Vec<&MethodGlob> {
        self.methods_listing(&[workload_entry(name), Allow::Authenticated])
    }

    /// The methods whose rules list one of `callers`.
    fn methods_listing(&self, callers: &[Allow]) -> Vec<&MethodGlob> {
        let rules = self.policy.access.entries().iter().zip(&self.methods);
        rules
            .filter(|(rule, _)| callers.iter().any(|caller| rule.allow.contains(caller)))
            .flat_map(|(_, globs)| globs)
            .collect()
    }

    /// The methods besides `methods` whose rules list `caller`, separated by commas.
    fn other_grants(&self, caller: Allow, methods: &MethodGlob) -> String {
        let granted = self.methods_listing(&[caller]);
        comma_separated(granted.into_iter().filter(|glob| !methods.covers(glob)).map(shell_argument))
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

    /// Reports the callers that `updated` has and `existing` lacks, if they gain more than `methods`. With `--replace`, the
    /// command asks for that.
    fn report_widening(
        &mut self,
        existing: &Workload,
        updated: &Workload,
        methods: &MethodGlob,
        replace: bool,
    ) {
        let name = &existing.name;
        let grants = self.other_grants(workload_entry(name), methods);
        if grants.is_empty() {
            return;
        }
        let mut new_callers = Vec::new();
        if let Some(nodes) = NameGlob::remainder(&updated.nodes, &existing.nodes) {
            new_callers.push(format!("clients on {nodes}"));
        }
        if updated.user != existing.user {
            new_callers.push(format!("the user {}", updated.user));
        }
        if let Some(interface) = &updated.interface
            && updated.interface != existing.interface
        {
            new_callers.push(format!("the containers on {interface}"));
        }
        for callers in new_callers {
            if replace {
                self.warnings.push(format!("as workload {name}, {callers} may also call {grants}"));
            } else {
                self.side_effects.push(format!("let {callers} call {grants}, as workload {name}"));
            }
        }
    }

    /// Notes what the policy grants to every workload besides `methods`, and the effect of having no user, or root.
    fn note_implied_access(&mut self, workload: &Workload, methods: &MethodGlob) {
        let name = &workload.name;
        let grants = self.other_grants(Allow::Authenticated, methods);
        if !grants.is_empty() {
            self.notes.push(format!("Like every workload, {name} may also call {grants}."));
        }
        if self.policy.default == DefaultAccess::Allow {
            self.notes.push(format!(
                "Workload {name} can also call every service without a rule, because the default is allow."
            ));
        }
        match workload.user.as_str() {
            "" if workload.interface.is_none() => self.notes.push(format!(
                "Workload {name} has no --user or --interface, so only a listener with `--workload {name}` uses it."
            )),
            "root" | "0" => {
                let is_everywhere = workload.nodes.iter().any(|nodes| nodes.to_string() == "*");
                let nodes = if is_everywhere { "every node".to_owned() } else { comma_separated(&workload.nodes) };
                self.notes.push(format!(
                    "On {nodes}, root now calls your services only as workload {name}, and no longer as the node or an admin."
                ));
            }
            _ => {}
        }
    }
}

/// The `existing` workload with the settings of the command. It loses no user, interface or node without `--replace`, even if no
/// rule lists it: a node's own `access` may.
fn updated(
    existing: &Workload,
    declaration: &Declaration,
    interface: Option<&InterfaceGlob>,
) -> Result<Workload> {
    let name = &existing.name;
    let user = declaration.user.clone().unwrap_or_else(|| existing.user.clone());
    ensure!(
        declaration.replace || existing.user.is_empty() || user == existing.user,
        "workload {name} is declared with the user {}; choose another --workload, or add --replace to take all its access from \
         its present clients, and give it to {user}",
        existing.user
    );
    if !declaration.replace
        && let Some(previous) = &existing.interface
        && let Some(interface) = interface
        && interface != previous
    {
        bail!(
            "workload {name} is declared with the interface {previous}; choose another --workload, or add --replace to take \
             all its access from its present containers, and give it to {interface}"
        );
    }
    let nodes = if declaration.replace && !declaration.nodes.is_empty() {
        declaration.nodes.clone()
    } else {
        existing.nodes.iter().chain(globs_not_covered(&declaration.nodes, &existing.nodes)).cloned().collect()
    };
    let interface = interface.or(existing.interface.as_ref()).cloned();
    Ok(Workload { name: name.clone(), nodes, user, interface })
}

/// The `globs` that no glob of `covering` covers.
pub(super) fn globs_not_covered<'a>(globs: &'a [NameGlob], covering: &[NameGlob]) -> Vec<&'a NameGlob> {
    globs.iter().filter(|glob| !covering.iter().any(|wider| wider.covers(glob))).collect()
}
