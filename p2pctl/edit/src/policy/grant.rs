//! The rules that let one caller use some methods.
//!
//! Only the first matching rule decides, so a *narrower* rule, such as one for a single method, hides the rule of its service.
//! Allowing a service therefore also adds the caller to its narrower rules, unless they are meant to restrict. The entry
//! `others:default` leaves unlisted callers to the policy's default, so that a new rule takes nothing from them.

use super::{
    Draft, Methods,
    admitted::{decide, named_workloads},
    rules::new_rule,
    shell_argument,
};
use anyhow::{Result, ensure};
use p2p_policy::{Allow, Policy, as_caller};
use p2p_types::{advice::quoted, scope::MethodGlob};

/// Whether a narrower rule is not meant to restrict its methods: it lists all `service_callers`, those of the service's own rule,
/// and more, or it lists `others:default`, `authenticated` or `anonymous`.
fn is_unrestricted(narrower_callers: &[Allow], service_callers: &[Allow]) -> bool {
    let adds_callers = !service_callers.is_empty()
        && service_callers.iter().all(|caller| narrower_callers.contains(caller))
        && narrower_callers.iter().any(|caller| !service_callers.contains(caller));
    adds_callers
        || [Allow::others_by_default(), Allow::Authenticated, Allow::Anonymous]
            .iter()
            .any(|caller| narrower_callers.contains(caller))
}

/// Whether `glob` is what the command names: the glob of `methods`, or the only method of their TCP service.
fn is_named(glob: &MethodGlob, methods: &Methods) -> bool {
    *glob == methods.glob || glob.to_string() == methods.path()
}

/// Whether the rule that covers `glob` does not list `caller`.
fn has_rule_without(policy: &Policy, glob: &MethodGlob, caller: &Allow) -> bool {
    policy.access.covering(glob).is_some_and(|rule| !rule.allow.contains(caller))
}

impl Draft {
    /// Admits `caller` to `methods`. Methods that a narrower rule reserves stay closed, and are named in notes.
    pub fn allow(&mut self, methods: &Methods, caller: &Allow) -> Result<()> {
        let before = self.policy.clone();
        let named = &methods.glob;
        let service_callers = before.access.covering(named).map_or(&[][..], |rule| &rule.allow);
        // Visits each rule that decides some of `named`, with its callers and the globs that it decides. The rule of `named`
        // itself always gets the caller, and a narrower rule only if it is not meant to restrict.
        self.update_rules(named, |allow, decided_globs| {
            if allow.contains(caller) {
                return;
            }
            if decided_globs.iter().any(|glob| is_named(glob, methods))
                || is_unrestricted(allow, service_callers)
            {
                allow.push(caller.clone());
            }
        })?;
        if self.index.rule_of(named).is_none() {
            self.add_rule(named, caller)?;
        }
        self.report_narrower_rules(&before, methods, caller);
        self.note_missing_via(methods, caller);
        self.verify(&before, methods, caller)
    }

    /// Names each narrower rule that stays closed to `caller`, and each narrower rule that the edit has opened.
    fn report_narrower_rules(&mut self, before: &Policy, methods: &Methods, caller: &Allow) {
        let flag = match caller.workload() {
            Some(workload) => format!("--workload {workload}"),
            None => format!("--caller {}", quoted(&caller.to_string())),
        };
        for Methods { glob, .. } in self.parts_of(methods) {
            if has_rule_without(&self.policy, &glob, caller) {
                self.notes.push(format!(
                    "{glob} keeps its stricter rule. To open it, too: p2pctl policy allow {} {flag}",
                    shell_argument(&glob)
                ));
            } else if !is_named(&glob, methods) && has_rule_without(before, &glob, caller) {
                self.warnings.push(format!(
                    "this also opens {glob}, which has a rule of its own; to close it: p2pctl policy disallow {} {flag}",
                    shell_argument(&glob)
                ));
            }
        }
    }

    /// Notes that a rule without `via` does not trust workers to forward a caller's certificate.
    fn note_missing_via(&mut self, methods: &Methods, caller: &Allow) {
        let has_certificate = matches!(caller, Allow::Admin | Allow::Node | Allow::Certificate(_));
        let lacks_via = self
            .admission(methods, caller)
            .is_some_and(|admission| !admission.through_any_node && admission.via.is_none());
        if has_certificate && lacks_via {
            self.notes.push(format!(
                "A client whose certificate matches {caller} is denied for {} through any worker but the provider or \
                 the certificate's own node. To trust other nodes to forward it, list them in the rule's `via`.",
                methods.glob
            ));
        }
    }

    /// Appends a rule that admits `caller` to the `named` methods, and leaves the other callers to the default.
    fn add_rule(&mut self, named: &MethodGlob, caller: &Allow) -> Result<()> {
        let mut allow = vec![caller.clone(), Allow::others_by_default()];
        allow.dedup();
        let mut rules = self.rules()?;
        rules.push(new_rule(&[named], &allow, None));
        self.set("access", rules.into())
    }

    /// Checks that the edit admits `caller` to `methods`, and changes nothing for unrelated callers. A rule also binds other
    /// spellings of its methods, so the edit may miss its aim or affect other callers.
    fn verify(&self, before: &Policy, methods: &Methods, caller: &Allow) -> Result<()> {
        // The tested callers are made up, and so is the id of their cluster.
        let cluster = "cluster".parse().expect("a valid id");
        let named = methods.glob.to_string().to_ascii_lowercase();
        let service = named.split(['/', '*']).next().unwrap_or_default();
        let similar_paths = self.methods.iter().flatten().map(ToString::to_string);
        let similar_paths = similar_paths.filter(|path| path.to_ascii_lowercase().starts_with(service));
        for path in similar_paths.chain([methods.path()]) {
            let mut workloads = named_workloads(before, &path);
            workloads.extend(named_workloads(&self.policy, &path));
            workloads.extend(caller.workload());
            for tested_caller in self.typical_callers(&path, &workloads) {
                let was_admitted = decide(before, &tested_caller, &path).allowed;
                let is_admitted = decide(&self.policy, &tested_caller, &path).allowed;
                let is_correct = if tested_caller == *caller {
                    let must_be_admitted = was_admitted || path == methods.path();
                    is_admitted || !must_be_admitted
                } else if as_caller(&tested_caller, &cluster, |candidate| candidate.is_among(caller)) {
                    // An entry such as `token` stands for many callers, who may gain but not lose.
                    is_admitted || !was_admitted
                } else {
                    is_admitted == was_admitted
                };
                ensure!(
                    is_correct,
                    "the edit would decide wrongly for {tested_caller} at {path}; do rules spell it in another letter case?"
                );
            }
        }
        Ok(())
    }
}
