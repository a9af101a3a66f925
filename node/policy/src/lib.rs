//! The cluster's policy: who may call and provide which user service, and where calls go. It has no I/O:
//! `p2p-config` reads its YAML, and `p2p-gossip` spreads its signed versions.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! | file | contents |
//! |---|---|
//! | `lib` | workloads, rules and providers |
//! | `gate` | the decision about a call |
//! | `allow` `glob` `interface` `rules` | callers, names, bridges and methods as rules write them |
//! | `listener` | the ports that the policy opens |
//! | `route` | the choice of endpoints by labels, weights and hashes |
//!
//! The node's own services are beyond the policy's reach, so no policy can lock admins out.

mod allow;
mod gate;
mod glob;
mod interface;
mod listener;
mod route;
mod rules;
#[cfg(test)]
mod tests;

pub use allow::{Allow, InvalidAllow, SpiffeGlob};
pub use gate::{ActsAs, Decision, Gate, Requester, Verdict, as_caller};
pub use glob::NameGlob;
pub use interface::InterfaceGlob;
pub use listener::{PolicyListener, listener_target};
pub use route::{Instance, Labels, Route, Selection, Subset, Subsets};
pub use rules::Rules;

use p2p_types::{ClusterId, NodeId};
use std::collections::BTreeMap;

/// Who may make a call for which no rule lists the caller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DefaultAccess {
    /// The policy has no `default`: admins, coordinators, and access tokens within their scope.
    #[default]
    Unset,
    /// `default: allow`: every caller with credentials, so also workers and workloads.
    Allow,
    /// `default: deny`: nobody.
    Deny,
}

/// A policy. The default value decides as a cluster without a policy does.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// Whether denials are only logged and counted.
    pub audit: bool,
    /// Who may call methods without a rule.
    pub default: DefaultAccess,
    /// Workloads by name.
    pub workloads: BTreeMap<Box<str>, Workload>,
    /// Who may call what.
    pub access: Rules<Rule>,
    /// Who may provide what.
    pub providers: Rules<Providers>,
    /// Where calls go.
    pub routes: Rules<Route>,
    /// The ports that nodes open.
    pub listeners: Vec<PolicyListener>,
}

/// The processes of one Unix user, the containers on a bridge, or the callers of a listener, on some nodes.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Its name, which has the form of a node id.
    pub name: NodeId,
    /// The nodes that may make calls in the workload's name.
    pub nodes: Vec<NameGlob>,
    /// The user's name or id; empty if the workload has no user.
    pub user: String,
    /// The bridges of its containers.
    pub interface: Option<InterfaceGlob>,
}

impl Workload {
    /// Whether `node` may make calls in the workload's name.
    pub fn runs_on(&self, node: &NodeId) -> bool {
        any_matches(&self.nodes, node)
    }

    /// Its user, if that is given by name.
    pub fn user_name(&self) -> Option<&str> {
        if self.user.is_empty() || self.user.parse::<u32>().is_ok() {
            return None;
        }
        Some(&self.user)
    }

    /// Whether its containers are on the bridge `name`.
    pub(crate) fn is_behind(&self, name: &str) -> bool {
        self.interface.as_ref().is_some_and(|interface| interface.matches(name))
    }

    /// Whether a container could belong to both this workload and `other`.
    pub fn shares_bridge_with(&self, other: &Self) -> bool {
        let Some(own) = &self.interface else { return false };
        let Some(theirs) = &other.interface else { return false };
        own.overlaps(theirs) && self.shares_node_with(other)
    }

    /// Whether both this workload and `other` run on some node.
    pub fn shares_node_with(&self, other: &Self) -> bool {
        self.nodes.iter().any(|own| other.nodes.iter().any(|theirs| own.overlaps(theirs)))
    }

    /// Whether it runs as this user.
    pub fn runs_as(&self, uid: u32, name: Option<&str>) -> bool {
        match self.user.parse::<u32>() {
            Ok(own) => own == uid,
            Err(_) => !self.user.is_empty() && name == Some(&self.user),
        }
    }
}

/// Who may call some methods.
#[derive(Clone, Debug)]
pub struct Rule {
    /// Its line in the document.
    pub line: u64,
    /// The callers.
    pub allow: Vec<Allow>,
    /// The nodes that are trusted to forward a caller's certificate; `None` for the coordinators.
    pub via: Option<Vec<NameGlob>>,
}

/// The nodes that may provide some services.
#[derive(Clone, Debug)]
pub struct Providers {
    /// Its line in the document.
    pub line: u64,
    /// The nodes.
    pub nodes: Vec<NameGlob>,
}

fn any_matches(globs: &[NameGlob], node: &NodeId) -> bool {
    globs.iter().any(|glob| glob.matches(node.as_str()))
}

impl Policy {
    /// The entry of `providers` for `service`. For a pattern, it is the entry for the pattern's services that have no narrower
    /// entry.
    pub fn providers_of(&self, service: &str) -> Option<&Providers> {
        if self.providers.entries().is_empty() { None } else { self.providers.find(&format!("{service}/*")) }
    }

    /// The line of the entry by which `node` may not provide `service`, even if `audit` is set.
    pub fn excludes(&self, node: &NodeId, service: &str) -> Option<u64> {
        let entry = self.providers_of(service)?;
        if any_matches(&entry.nodes, node) { None } else { Some(entry.line) }
    }

    /// The workload of a user at `node`; of several, the first by name.
    pub fn workload_of(&self, node: &NodeId, uid: u32, user: Option<&str>) -> Option<&NodeId> {
        self.workloads
            .values()
            .find(|workload| workload.runs_as(uid, user) && workload.runs_on(node))
            .map(|workload| &workload.name)
    }

    /// The workload of the containers on `bridge` at `node`.
    pub fn workload_behind(&self, node: &NodeId, bridge: &str) -> Option<&NodeId> {
        self.workloads
            .values()
            .find(|workload| workload.is_behind(bridge) && workload.runs_on(node))
            .map(|workload| &workload.name)
    }

    /// The first cluster that a rule names. A policy's tests take their made-up callers from that cluster.
    pub fn cluster(&self) -> Option<&ClusterId> {
        let mut callers = self.access.entries().iter().flat_map(|rule| &rule.allow);
        callers
            .find_map(|allow| if let Allow::Certificate(glob) = allow { Some(&glob.cluster) } else { None })
    }
}
