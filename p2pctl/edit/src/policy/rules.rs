//! Changes whom the rules for some methods list, without an effect on other methods.

use super::{Draft, strings};
use anyhow::Result;
use p2p_policy::{Allow, NameGlob};
use p2p_types::scope::MethodGlob;
use serde_yaml::Value;

pub(super) fn new_rule(methods: &[&MethodGlob], allow: &[Allow], via: Option<&[NameGlob]>) -> Value {
    let mut rule = Value::Null;
    rule["methods"] = strings(methods);
    rule["allow"] = strings(allow);
    if let Some(via) = via {
        rule["via"] = strings(via);
    }
    rule
}

impl Draft {
    /// Calls `change` for each rule that decides some of `methods`, with its `allow` and the globs among `methods` that it
    /// decides. If the rule decides other methods, too, the change goes to a copy of the rule, which is inserted before the
    /// original.
    pub(super) fn update_rules(
        &mut self,
        methods: &MethodGlob,
        mut change: impl FnMut(&mut Vec<Allow>, &[&MethodGlob]),
    ) -> Result<()> {
        // The first rule that matches decides, so no rule after the first rule that covers all of `methods` matters.
        let last_rule = self.index.rule_of(methods);
        let mut yaml_rules = self.rules()?;
        let mut copies = Vec::new();
        let mut is_changed = false;
        let rules = self.policy.access.entries().iter().zip(&self.methods).enumerate();
        for (index, (rule, globs)) in rules.take(last_rule.map_or(usize::MAX, |last_rule| last_rule + 1)) {
            let (inside_globs, outside_globs): (Vec<_>, Vec<_>) =
                globs.iter().partition(|glob| methods.covers(glob));
            let decided_globs = if Some(index) == last_rule { vec![methods] } else { inside_globs };
            let mut allow = rule.allow.clone();
            if !decided_globs.is_empty() {
                change(&mut allow, &decided_globs);
            }
            if allow == rule.allow {
                continue;
            }
            is_changed = true;
            if outside_globs.is_empty() {
                yaml_rules[index]["allow"] = strings(allow);
            } else {
                yaml_rules[index]["methods"] = strings(outside_globs);
                copies.push((index, new_rule(&decided_globs, &allow, rule.via.as_deref())));
            }
        }
        // The copies are inserted in a second step, so that comments stay with their rules.
        if is_changed {
            self.set("access", yaml_rules.clone().into())?;
        }
        if !copies.is_empty() {
            // Backwards, so that an insertion leaves the remaining indices valid.
            for (index, copy) in copies.into_iter().rev() {
                yaml_rules.insert(index, copy);
            }
            self.set("access", yaml_rules.into())?;
        }
        Ok(())
    }
}
