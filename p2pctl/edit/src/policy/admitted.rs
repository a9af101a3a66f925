//! Who may call what, as a node's authorization decides it.
//!
//! A rule lists kinds of callers, but the policy decides for one caller at a time. So each question is answered by running the
//! policy on a *typical* caller: a made-up sample of the kind, such as a worker for `node`. A *part* of some methods is a glob
//! within them that one rule decides.

use super::{Draft, comma_separated, shell_argument, workload_entry};
use p2p_policy::{Allow, Decision, NameGlob, Policy, Rule, Workload, as_caller};
use p2p_types::{ClusterId, Protocol, Role, SpiffeId, scope::MethodGlob};
use std::collections::BTreeSet;

/// Some methods, with the protocol of their service if that is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Methods {
    /// The methods.
    pub glob: MethodGlob,
    /// The protocol of their service.
    pub protocol: Option<Protocol>,
}

impl Methods {
    /// A path that stands for the methods without a narrower rule: the only method of a TCP service, or else the glob itself.
    pub(super) fn path(&self) -> String {
        let glob = self.glob.to_string();
        if self.protocol == Some(Protocol::Tcp)
            && let Some(service) = glob.strip_suffix("/*")
        {
            return format!("{service}/{}", Protocol::TCP_METHOD);
        }
        glob
    }
}

/// A caller that the policy admits, with the reason.
#[derive(Debug)]
pub struct Admission<'a> {
    /// The caller.
    pub caller: Allow,
    /// The rule that lists the caller; `None` if the default or `mode: audit` admits the caller.
    pub rule: Option<&'a Rule>,
    /// Whether only `mode: audit` admits the caller.
    pub is_audited: bool,
    /// Whether a listener for the service admits the caller, too.
    pub at_listener: bool,
    /// Whether the caller is `node`, and workers are not admitted.
    pub is_coordinators_only: bool,
    /// Whether the caller is admitted through a worker that is not trusted to forward a certificate.
    pub through_any_node: bool,
    /// The `via` of the rule for the methods.
    pub via: Option<&'a [NameGlob]>,
}

/// The cluster of the sample certificates. No rule names this cluster, so a sample matches only the rules for its whole role, and
/// never a rule for particular certificates.
const OTHER_CLUSTER: &str = "any-other-cluster";

fn other_cluster() -> ClusterId {
    OTHER_CLUSTER.parse().expect("a valid id")
}

/// What `policy` decides if a typical caller that matches `caller` calls `path`.
pub(super) fn decide(policy: &Policy, caller: &Allow, path: &str) -> Decision {
    as_caller(caller, &other_cluster(), |requester| policy.decide_typical(requester, path))
}

/// Whether the provider admits a typical caller that matches `caller`, if the call has entered at some other worker.
fn is_admitted_through_worker(policy: &Policy, caller: &Allow, path: &str) -> bool {
    let cluster = other_cluster();
    let worker =
        SpiffeId::new(cluster.clone(), Role::Worker, "any-other-worker".parse().expect("a valid id"));
    as_caller(caller, &cluster, |requester| {
        policy.decide_typical(&requester.forwarded(&worker), path).allowed
    })
}

/// The workloads that the rules for `path` name.
pub(super) fn named_workloads<'a>(policy: &'a Policy, path: &str) -> BTreeSet<&'a str> {
    policy.access.find_all(path).flat_map(|rule| &rule.allow).filter_map(Allow::workload).collect()
}

/// A rule that lists `admin`, `node` or `token`, and has `*` in its `via`.
#[derive(Debug)]
pub struct WideRule {
    /// What the rule admits.
    pub description: String,
    /// The command that narrows the rule.
    pub command: String,
}

impl Draft {
    /// Splits `methods` by the rules that decide them: first each glob within `methods` that has an earlier rule, and last
    /// `methods` itself, which stands for the rest.
    pub fn parts_of(&self, methods: &Methods) -> Vec<Methods> {
        // A TCP service has only one method, so there is nothing to split.
        let is_tcp = methods.protocol == Some(Protocol::Tcp);
        let mut globs = if is_tcp { Vec::new() } else { self.index.narrower(&methods.glob) };
        globs.push(&methods.glob);
        globs.into_iter().map(|glob| Methods { glob: glob.clone(), protocol: methods.protocol }).collect()
    }

    /// A workload that is not among the `named`. Rules treat all such workloads alike, so one sample stands for all.
    fn unnamed_workload(&self, named: &BTreeSet<&str>) -> Option<&str> {
        self.policy.workloads.keys().map(|name| &**name).find(|name| !named.contains(name))
    }

    /// The callers worth testing: the `named` workloads, one sample of the other workloads, each kind of caller, and the callers
    /// that the rule for `path` names.
    pub(super) fn typical_callers(&self, path: &str, named: &BTreeSet<&str>) -> Vec<Allow> {
        let mut workloads = named.clone();
        workloads.extend(self.unnamed_workload(named));
        self.callers(path, workloads.into_iter().filter_map(|name| self.policy.workloads.get(name)))
    }

    /// The `workloads`, each kind of caller, and the certificates and subjects that the rule for `path` names.
    fn callers<'a>(&self, path: &str, workloads: impl Iterator<Item = &'a Workload>) -> Vec<Allow> {
        let workloads = workloads.map(|workload| workload_entry(&workload.name));
        // Workloads and `others:default` have the form of a subject, but are not the subjects of tokens.
        let named = self.policy.access.find(path).into_iter().flat_map(|rule| &rule.allow).filter(|entry| {
            matches!(entry, Allow::Certificate(_) | Allow::Subject(_))
                && entry.workload().is_none()
                && **entry != Allow::others_by_default()
        });
        workloads
            .chain(named.cloned())
            .chain([Allow::Admin, Allow::Node, Allow::Token, Allow::Anonymous])
            .collect()
    }

    /// How `caller` is admitted to the `methods` that have no narrower rule; `None` if the caller is denied.
    pub fn admission(&self, methods: &Methods, caller: &Allow) -> Option<Admission<'_>> {
        let path = methods.path();
        // A typical `node` is a worker. If a worker is denied, a coordinator may still be admitted.
        let is_coordinators_only = *caller == Allow::Node && !decide(&self.policy, caller, &path).allowed;
        let sample_caller = if is_coordinators_only {
            format!("spiffe://{OTHER_CLUSTER}/coordinator/*").parse().expect("a valid pattern")
        } else {
            caller.clone()
        };
        let decision = decide(&self.policy, &sample_caller, &path);
        // A listener has no TLS, so no caller can present a certificate there.
        let can_use_listener = match caller {
            Allow::Admin | Allow::Node | Allow::Certificate(_) => false,
            Allow::Anonymous | Allow::User(_) => true,
            // A TCP connection cannot carry a token.
            Allow::Authenticated | Allow::Token | Allow::Subject(_) => {
                caller.workload().is_some() || methods.protocol != Some(Protocol::Tcp)
            }
        };
        if !decision.allowed {
            return None;
        }
        Some(Admission {
            caller: caller.clone(),
            rule: if decision.is_by_rule() { self.policy.access.find(&path) } else { None },
            is_audited: decision.audited,
            // At a listener for TCP or HTTP, only a rule admits a caller. At a listener for gRPC, a default does, too.
            at_listener: can_use_listener
                && (decision.without_defaults().allowed || methods.protocol == Some(Protocol::Grpc)),
            is_coordinators_only,
            through_any_node: is_admitted_through_worker(&self.policy, &sample_caller, &path),
            via: self.policy.access.find(&path).and_then(|rule| rule.via.as_deref()),
        })
    }

    /// [`Self::admission`] for all callers.
    pub fn admissions(&self, methods: &Methods) -> Vec<Admission<'_>> {
        // If the sample of the unnamed workloads is denied, all of them are, and need not be tested one by one.
        if self.admission_of_unnamed_workloads(methods).is_none() {
            return self.typical_admissions(methods);
        }
        let callers = self.callers(&methods.path(), self.policy.workloads.values());
        callers.iter().filter_map(|caller| self.admission(methods, caller)).collect()
    }

    /// The callers that are admitted to some of `methods`: each caller that a rule admits, and samples of the callers that a
    /// default admits.
    pub fn admissions_to_any_part(&self, methods: &Methods) -> Vec<Admission<'_>> {
        let parts = self.parts_of(methods);
        let mut admissions: Vec<_> = parts.iter().flat_map(|part| self.typical_admissions(part)).collect();
        let has_rule_for_all_workloads = |part: &&Methods| {
            self.admission_of_unnamed_workloads(part).is_some_and(|admission| admission.rule.is_some())
        };
        if let Some(part) = parts.iter().find(has_rule_for_all_workloads) {
            admissions.extend(self.admissions(part));
        }
        admissions
    }

    fn typical_admissions(&self, methods: &Methods) -> Vec<Admission<'_>> {
        let path = methods.path();
        let callers = self.typical_callers(&path, &named_workloads(&self.policy, &path));
        callers.iter().filter_map(|caller| self.admission(methods, caller)).collect()
    }

    fn admission_of_unnamed_workloads(&self, methods: &Methods) -> Option<Admission<'_>> {
        let name = self.unnamed_workload(&named_workloads(&self.policy, &methods.path()))?;
        self.admission(methods, &workload_entry(&self.policy.workloads[name].name))
    }

    /// Warnings of the wide rules that `policy allow` of 0.3.0 wrote for any of `methods`.
    pub fn wide_rule_warnings(&self, methods: &MethodGlob) -> Vec<String> {
        let rules = self.find_wide_rules(methods).into_iter();
        rules
            .map(|WideRule { description, command }| format!("{description}; to narrow it: {command}"))
            .collect()
    }

    /// The wide rules for any of `methods`.
    pub fn find_wide_rules(&self, methods: &MethodGlob) -> Vec<WideRule> {
        let mut wide_rules = Vec::new();
        for (rule, globs) in self.policy.access.entries().iter().zip(&self.methods) {
            let kinds: Vec<_> = [Allow::Admin, Allow::Node, Allow::Token]
                .into_iter()
                .filter(|allow| rule.allow.contains(allow))
                .collect();
            let trusts_any_node = rule.via.iter().flatten().any(|node| node.to_string() == "*");
            if kinds.is_empty() || !trusts_any_node {
                continue;
            }
            let flags: String = kinds.iter().map(|kind| format!(" --caller {kind}")).collect();
            wide_rules.extend(globs.iter().filter(|glob| methods.covers(glob) || glob.covers(methods)).map(|glob| {
                let description = format!(
                    "line {}: {glob} allows every {} through any node, whatever the default, as `policy allow` of 0.3.0 \
                     wrote it",
                    rule.line, comma_separated(&kinds)
                );
                WideRule { description, command: format!("p2pctl policy disallow {}{flags}", shell_argument(glob)) }
            }));
        }
        wide_rules
    }
}
