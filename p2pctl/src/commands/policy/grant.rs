//! The edit of a policy's text that lets one workload call one service, and its verification.

#[cfg(test)]
mod tests;

use crate::commands::config::edit::{as_block, edit};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use p2p_core::{
    NodeId, Protocol,
    policy::{Allow, NameGlob, Policy, Rule, Verdict, as_caller},
    scope::MethodGlob,
};
use p2p_node::config::{policy, raw};
use serde_yaml::{Mapping, Value};

/// What to allow.
#[derive(Clone, Debug)]
pub(super) struct Grant {
    pub(super) methods: MethodGlob,
    pub(super) workload: NodeId,
    pub(super) user: Option<String>,
    pub(super) nodes: Vec<NameGlob>,
    pub(super) protocol: Protocol,
}

/// An edited policy.
#[derive(Debug)]
pub(super) struct Edited {
    pub(super) text: String,
    /// Effects that the diff does not show.
    pub(super) warnings: Vec<String>,
}

impl Grant {
    /// Adds the grant to the policy `text`, which may be empty.
    pub(super) fn add_to(&self, text: &str) -> Result<Edited> {
        let before = policy::parse(text)?.policy;
        let mut edited = Edited { text: text.to_owned(), warnings: Vec::new() };
        let globs: Vec<_> = edited.rules()?.iter().flat_map(methods_of).collect();
        self.declare(&before, &mut edited)?;
        let mut granted = Vec::new();
        for glob in globs.iter().filter(|glob| **glob != self.methods && self.methods.covers(glob)) {
            if self.is_restricted(&before, glob) {
                edited.warnings.push(format!("{glob} keeps its stricter rule; name the method to allow it"));
            } else {
                granted.push(glob);
            }
        }
        granted.push(&self.methods);
        for glob in &granted {
            self.admit(glob, &mut edited)?;
        }
        if edited.text != text && serde_json::from_str::<serde_json::Value>(without_bom(text)).is_ok() {
            edited.text = as_json(&edited.text)?;
        }
        let after = policy::review(&edited.text).context("the edited policy would be refused")?.policy;
        self.verify(&before, &after, &globs, &granted)?;
        Ok(edited)
    }

    fn caller(&self) -> Allow {
        format!("workload:{}", self.workload).parse().expect("a node id fits in a subject")
    }

    /// Whether a method's own rule excludes the workload on purpose: it is for admins, or stricter than its service's.
    fn is_restricted(&self, policy: &Policy, method: &MethodGlob) -> bool {
        let Some(rule) = policy.access.covering(method) else { return false };
        let is_whole_service = self.protocol.needs_rule() && method.to_string().ends_with("/Connect");
        let service = policy.access.covering(&self.methods);
        if is_whole_service || service.is_some_and(|it| std::ptr::eq(it, rule)) || self.is_listed(rule) {
            return false;
        }
        rule.allow.iter().all(Allow::is_admin)
            || service.is_some_and(|it| it.allow.iter().any(|who| !rule.allow.contains(who)))
    }

    fn is_listed(&self, rule: &Rule) -> bool {
        [self.caller(), Allow::Authenticated, Allow::Anonymous].iter().any(|who| rule.allow.contains(who))
    }

    /// Declares the workload, or adds the nodes that it lacks.
    fn declare(&self, policy: &Policy, edited: &mut Edited) -> Result<()> {
        let name = self.workload.as_str();
        let known = policy.workloads.get(name);
        let user = known.map(|it| it.user.as_str()).or(self.user.as_deref()).unwrap_or_default();
        ensure!(
            self.user.as_ref().is_none_or(|it| it == user),
            "workload {name} is declared with {}; omit --user, or choose another --workload",
            if user.is_empty() { "no user".to_owned() } else { format!("the user {user}") }
        );
        ensure!(
            known.is_some() || !self.nodes.is_empty(),
            "workload {name} is new; give its --nodes and --user"
        );
        let placed = known.map_or(&[][..], |it| &it.nodes);
        if !self.nodes.is_empty() {
            for node in uncovered(placed, &self.nodes) {
                edited.warnings.push(format!("this also applies to workload {name} on {node}"));
            }
        }
        let added = uncovered(&self.nodes, placed);
        if added.is_empty() {
            return Ok(());
        }
        let same_user = policy.workloads.values().filter(|it| !user.is_empty() && it.user == user);
        for other in same_user.filter(|it| it.name != self.workload) {
            if let Some(node) = other.nodes.iter().find(|node| added.iter().any(|it| overlap(it, node))) {
                bail!("user {user} on {node} is already a workload; use --workload {}", other.name);
            }
        }
        let rules = edited.rules()?;
        let listing = rules.iter().zip(policy.access.entries()).filter(|(_, rule)| self.is_listed(rule));
        let others = listing.flat_map(|(rule, _)| methods_of(rule)).filter(|it| !self.methods.covers(it));
        let mut gains: Vec<_> = others.map(|glob| glob.to_string()).collect();
        if !policy.default_deny {
            let by_default = "services with no rule or with `others:default` \
                (TCP and HTTP only over the node's socket; `default: deny` closes them)";
            gains.push(by_default.to_owned());
        }
        if !gains.is_empty() {
            edited
                .warnings
                .push(format!("as workload {name}, these callers may also call {}", gains.join(", ")));
        }
        let mut workloads = edited.get("workloads")?;
        workloads[name]["nodes"] = strings(placed.iter().chain(added));
        if known.is_none()
            && let Some(user) = &self.user
        {
            workloads[name]["user"] = user.as_str().into();
        }
        edited.set("workloads", &workloads)
    }

    /// Makes the rule that decides `glob` list the workload. A rule that also decides other methods is split.
    fn admit(&self, glob: &MethodGlob, edited: &mut Edited) -> Result<()> {
        let policy = policy::parse(&edited.text)?.policy;
        let mut rules = edited.rules()?;
        let mut new = Value::Null;
        new["methods"] = strings([glob]);
        let Some(index) = rules.iter().position(|rule| methods_of(rule).iter().any(|it| it.covers(glob)))
        else {
            if policy.default_deny {
                new["allow"] = strings([self.caller()]);
            } else if self.protocol == Protocol::Http {
                new["allow"] = strings([self.caller(), Allow::others_by_default()]);
            } else if self.protocol.needs_rule() {
                // Nodes of 0.2.0 ignore that entry, so those with credentials are listed. TCP listeners never see any.
                let others = (policy.workloads.len() > 1).then(Allow::others_by_default);
                new["allow"] = strings(
                    [self.caller(), Allow::Admin, Allow::Node, Allow::Token].into_iter().chain(others),
                );
                new["via"] = strings(["*"]);
            } else {
                edited
                    .warnings
                    .push(format!("{glob} needs no rule, since the default admits every workload"));
                return Ok(());
            }
            rules.push(new);
            return edited.set("access", &rules.into());
        };
        let rule = policy.access.entries().get(index).context("`access` cannot be edited here")?;
        if self.is_listed(rule) {
            return Ok(());
        }
        let allow = strings(rule.allow.iter().chain([&self.caller()]));
        let mut others = methods_of(&rules[index]);
        others.retain(|it| it != glob);
        if others.is_empty() {
            rules[index]["allow"] = allow;
            return edited.set("access", &rules.into());
        }
        new["allow"] = allow;
        if let Some(via) = &rule.via {
            new["via"] = strings(via);
        }
        rules.insert(index, new);
        edited.set("access", &rules.clone().into())?;
        rules[index + 1]["methods"] = strings(others);
        if edited.set("access", &rules.into()).is_err() {
            edited.warnings.push(format!("{glob} stays in its old rule, where it no longer has an effect"));
        }
        Ok(())
    }

    /// Compares the decisions for every kind of caller, and every spelling of the service's methods.
    fn verify(
        &self,
        before: &Policy,
        after: &Policy,
        globs: &[MethodGlob],
        granted: &[&MethodGlob],
    ) -> Result<()> {
        let caller = self.caller();
        let target = self.methods.to_string().to_ascii_lowercase();
        let service = target.split('/').next().unwrap_or_default();
        let affected = globs.iter().filter(|it| it.to_string().to_ascii_lowercase().starts_with(service));
        for glob in affected.chain([&self.methods]) {
            let path = glob.to_string();
            let named = after.access.entries().iter().flat_map(|rule| &rule.allow);
            for who in named.chain([&caller, &Allow::Admin, &Allow::Node, &Allow::Token, &Allow::Anonymous]) {
                let is_granted = *who == caller && granted.contains(&glob);
                let needs_rule = self.protocol.needs_rule() && who.workload().is_some();
                ensure!(
                    admits(after, who, &path, needs_rule)
                        == (is_granted || admits(before, who, &path, needs_rule)),
                    "the edit would decide wrongly for {who} at {path}; do rules spell it in another letter case?"
                );
            }
        }
        Ok(())
    }
}

impl Edited {
    fn get(&self, key: &str) -> Result<Value> {
        Ok(entries(&self.text)?.remove(key).unwrap_or_default())
    }

    fn rules(&self) -> Result<Vec<Value>> {
        Ok(self.get("access")?.as_sequence().cloned().unwrap_or_default())
    }

    fn set(&mut self, key: &str, value: &Value) -> Result<()> {
        let splice = edit(&self.text, key, Some(value)).map_err(|error| anyhow!("`{key}` {error}"))?;
        let Some(text) = splice.map(|it| it.apply(&self.text)) else { return Ok(()) };
        ensure!(
            text.matches('#').count() >= self.text.matches('#').count(),
            "`{key}` cannot be edited without losing comments; change it by hand"
        );
        self.text = as_block(&text, key, value).unwrap_or(text);
        Ok(())
    }
}

fn admits(policy: &Policy, who: &Allow, path: &str, needs_rule: bool) -> bool {
    let cluster = "cluster".parse().expect("a valid id");
    as_caller(who, &cluster, |requester| {
        let verdict = policy.verdict(requester, path);
        matches!(verdict, Verdict::Allowed(_))
            || (verdict == Verdict::Unruled && !needs_rule && requester.is(&Allow::Authenticated))
    })
}

fn entries(text: &str) -> Result<Mapping> {
    let entries = raw::entries(text, "the policy").map_err(|errors| anyhow!("{errors}"))?;
    Ok(entries.into_iter().map(|(key, value)| (key.into(), value)).collect())
}

fn without_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Edits are written as YAML, which other readers of a JSON file would refuse.
fn as_json(text: &str) -> Result<String> {
    let json = serde_json::to_string_pretty(&entries(text)?)?;
    let bom = &text[..text.len() - without_bom(text).len()];
    Ok(format!("{bom}{json}\n").replace('\n', if text.contains("\r\n") { "\r\n" } else { "\n" }))
}

fn methods_of(rule: &Value) -> Vec<MethodGlob> {
    rule["methods"].as_sequence().into_iter().flatten().filter_map(|it| it.as_str()?.parse().ok()).collect()
}

fn strings(items: impl IntoIterator<Item: ToString>) -> Value {
    items.into_iter().map(|item| item.to_string()).collect()
}

fn uncovered<'a>(globs: &'a [NameGlob], by: &[NameGlob]) -> Vec<&'a NameGlob> {
    globs.iter().filter(|glob| !by.iter().any(|it| it.covers(glob))).collect()
}

/// Whether some name matches both. If both have a star, only their ends can conflict.
fn overlap(left: &NameGlob, right: &NameGlob) -> bool {
    let ends = |glob: &NameGlob| {
        let text = glob.to_string();
        Some((text.split_once('*')?.0.to_owned(), text.rsplit_once('*')?.1.to_owned()))
    };
    let Some(((head, tail), (other_head, other_tail))) = ends(left).zip(ends(right)) else {
        return left.covers(right) || right.covers(left);
    };
    (head.starts_with(&other_head) || other_head.starts_with(&head))
        && (tail.ends_with(&other_tail) || other_tail.ends_with(&tail))
}
