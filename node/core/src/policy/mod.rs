//! The cluster's policy: who may call which user service, and where calls go. `p2p-config` reads its YAML.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | workloads, and the decision about a call |
//! | `allow` `glob` `rules` | callers, names and methods as rules write them |
//! | `route` | the choice of endpoints by labels, weights and hashes |
//! | `signed` | versions, their signatures and their order; `gossip::policy` spreads them |
//!
//! The node's own services are beyond its reach, so no policy can lock admins out.

mod allow;
mod glob;
mod route;
mod rules;
mod signed;
#[cfg(test)]
mod tests;

pub use allow::{Allow, InvalidAllow, SpiffeGlob};
pub use glob::{InvalidNameGlob, NameGlob};
pub use route::{Instance, Labels, Route, Selection, Subset};
pub use rules::Rules;
pub use signed::{MAX_DOCUMENT_BYTES, PolicyRefusal, Revision};

use crate::{ClusterId, NodeId, Principal, Role, SpiffeId, TokenHolder};
use std::collections::BTreeMap;

/// The feature in a node's record that says that it enforces policies.
pub const FEATURE: &str = "policy";

/// A policy. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// Whether denials are only logged and counted.
    pub audit: bool,
    /// Whether methods without a rule are denied.
    pub default_deny: bool,
    /// Workloads by name.
    pub workloads: BTreeMap<NodeId, Workload>,
    /// Who may call what.
    pub access: Rules<Rule>,
    /// Where calls go.
    pub routes: Rules<Route>,
}

/// The processes of one Unix user on some nodes.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The nodes that may speak for it.
    pub nodes: Vec<NameGlob>,
    /// The user's name or id.
    pub user: String,
}

impl Workload {
    /// Whether `node` may speak for it.
    pub fn runs_on(&self, node: &NodeId) -> bool {
        self.nodes.iter().any(|glob| glob.matches(node.as_str()))
    }

    /// Whether it runs as this user.
    pub fn runs_as(&self, uid: u32, name: Option<&str>) -> bool {
        self.user.parse().map_or(name == Some(&self.user), |own: u32| own == uid)
    }
}

/// Who may call some methods.
#[derive(Clone, Debug)]
pub struct Rule {
    /// Its line in the document.
    pub line: u64,
    /// The callers.
    pub allow: Vec<Allow>,
    /// The nodes that are believed about a caller's certificate; `None` for the coordinators.
    pub via: Option<Vec<NameGlob>>,
}

impl Rule {
    /// Whether it believes what `requester` is said to be. Every node is believed about itself.
    pub fn believes(&self, requester: &Requester<'_>) -> bool {
        let (Principal::Certificate(claimed), Some(node)) = (requester.principal, requester.forwarded_by)
        else {
            return true;
        };
        let listed = |via: &Vec<NameGlob>| via.iter().any(|glob| glob.matches(node.name.as_str()));
        claimed == node || self.via.as_ref().map_or(node.role == Role::Coordinator, listed)
    }
}

/// A caller, as far as rules are concerned.
#[derive(Clone, Copy, Debug)]
pub struct Requester<'a> {
    /// Anonymous for a workload.
    pub principal: &'a Principal,
    /// Its workload, which must have been checked against the node that speaks for it.
    pub workload: Option<&'a str>,
    /// The local user.
    pub uid: Option<u32>,
    /// The node that forwarded the call.
    pub forwarded_by: Option<&'a SpiffeId>,
    /// Whether the scope of its token includes the method.
    pub in_scope: bool,
    /// Whether an admin chose the subject of its token, or allowed the token that issued it to choose it.
    pub subject_vouched: bool,
}

impl Requester<'_> {
    /// Whether `who` includes it, by the rules of a node's own `access`.
    pub fn is(&self, who: &Allow) -> bool {
        let as_workload = |name| *who == Allow::Authenticated || who.workload() == Some(name);
        self.workload.is_some_and(as_workload) || who.admits(self.principal, self.in_scope, self.uid)
    }

    /// The same in a policy, where a token passes neither for a workload nor for a subject that nobody vouches for.
    fn is_strictly(&self, who: &Allow) -> bool {
        match who.workload() {
            Some(name) => self.workload == Some(name),
            None => (self.subject_vouched || !matches!(who, Allow::Subject(_))) && self.is(who),
        }
    }
}

/// What a policy says about a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No rule matches, and the default is to allow: all is as without a policy.
    Unruled,
    /// The rule in this line lists the caller.
    Allowed(u64),
    /// The rule in this line does not.
    Denied(u64),
    /// It does, but does not believe the node that forwarded the call.
    Doubted(u64),
    /// No rule matches, and the default is to deny.
    DeniedByDefault,
}

impl Policy {
    /// Decides about a call of `path`, a method of a user service. The mode is up to the caller.
    pub fn decide(&self, requester: &Requester<'_>, path: &str) -> Verdict {
        let Some(rule) = self.access.find(path) else {
            return if self.default_deny { Verdict::DeniedByDefault } else { Verdict::Unruled };
        };
        if !rule.allow.iter().any(|who| requester.is_strictly(who)) {
            Verdict::Denied(rule.line)
        } else if rule.believes(requester) || rule.allow.contains(&Allow::Anonymous) {
            Verdict::Allowed(rule.line)
        } else {
            Verdict::Doubted(rule.line)
        }
    }

    /// The workload of a user at `node`; of several, the first by name.
    pub fn workload_of(&self, node: &NodeId, uid: u32, user: Option<&str>) -> Option<&NodeId> {
        let found = self.workloads.iter().find(|(_, it)| it.runs_as(uid, user) && it.runs_on(node));
        found.map(|(name, _)| name)
    }

    /// The first cluster that a rule names.
    pub fn cluster(&self) -> Option<&ClusterId> {
        let mut callers = self.access.entries().iter().flat_map(|rule| &rule.allow);
        callers.find_map(|who| if let Allow::Certificate(glob) = who { Some(&glob.cluster) } else { None })
    }
}

/// Runs `ask` with a typical caller among `who`, who presents credentials at the provider and has the method in scope.
pub fn as_caller<T>(who: &Allow, cluster: &ClusterId, ask: impl FnOnce(&Requester<'_>) -> T) -> T {
    let certificate = |cluster: &ClusterId, role: Role, name: Option<&NodeId>| {
        let name = name.cloned().unwrap_or_else(|| role.as_str().parse().expect("a valid name"));
        Principal::Certificate(SpiffeId::new(cluster.clone(), role, name))
    };
    let token = |subject| Principal::Token(TokenHolder { subject, jti: "".into() });
    let principal = match who {
        Allow::Anonymous | Allow::User(_) => Principal::Anonymous,
        Allow::Subject(_) if who.workload().is_some() => Principal::Anonymous,
        Allow::Admin => certificate(cluster, Role::Admin, None),
        Allow::Node => certificate(cluster, Role::Worker, None),
        Allow::Certificate(glob) => certificate(&glob.cluster, glob.role, glob.name.as_ref()),
        Allow::Authenticated | Allow::Token => token("token".parse().expect("a valid subject")),
        Allow::Subject(subject) => token(subject.clone()),
    };
    let uid = if let Allow::User(uid) = who { Some(*uid) } else { None };
    let workload = who.workload();
    ask(&Requester {
        principal: &principal,
        workload,
        uid,
        forwarded_by: None,
        in_scope: true,
        subject_vouched: true,
    })
}
