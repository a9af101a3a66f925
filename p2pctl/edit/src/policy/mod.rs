//! Edits of a policy's text, and what it means for callers.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the text while it is edited |
//! | `rules` | changes whom the rules for some methods list, and splits those that also decide others |
//! | `grant` `workload` | `policy allow`: its rules, and the declaration of its workload |
//! | `listener` | `policy allow --listen` and `--by-name`; `listeners remove --policy` |
//! | `providers` | `policy allow --providers` |
//! | `admitted` | who may call what |
//! | `globs` | finds the rules for some methods |

mod admitted;
mod globs;
mod grant;
mod listener;
mod providers;
mod rules;
#[cfg(test)]
mod tests;
mod workload;

pub use admitted::{Admission, Methods, WideRule};
pub use workload::Declaration;

use crate::yaml::{mapping, rewrite, without};
use anyhow::{Context as _, Result, anyhow};
use globs::GlobIndex;
use p2p_config::policy::{denied_tests, parse, review};
use p2p_policy::{Allow, DefaultAccess, Policy};
use p2p_types::scope::MethodGlob;
use serde_yaml::Value;

/// A policy with its text.
#[derive(Debug)]
pub struct Draft {
    original: String,
    text: String,
    policy: Policy,
    /// The methods of each rule.
    methods: Vec<Vec<MethodGlob>>,
    index: GlobIndex,
    /// Wider or lost access that the command's arguments do not ask for. Each completes the sentence "this would also …".
    pub side_effects: Vec<String>,
    /// Probable mistakes, and requested changes of access that the diff does not show.
    pub warnings: Vec<String>,
    /// Information that needs no action.
    pub notes: Vec<String>,
}

impl Draft {
    /// Reads a policy, which may be empty.
    pub fn new(text: &str) -> Result<Self> {
        let mut draft = Self {
            original: text.to_owned(),
            text: text.to_owned(),
            policy: Policy::default(),
            methods: Vec::new(),
            index: GlobIndex::default(),
            side_effects: Vec::new(),
            warnings: Vec::new(),
            notes: Vec::new(),
        };
        draft.reparse()?;
        Ok(draft)
    }

    /// The policy with all edits so far.
    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    /// The text before the edits.
    pub fn original(&self) -> &str {
        &self.original
    }

    /// Whether an edit has changed the text.
    pub fn is_changed(&self) -> bool {
        self.text != self.original
    }

    /// Sets or removes `default`.
    pub fn set_default(&mut self, default: DefaultAccess) -> Result<()> {
        if default == self.policy.default {
            return Ok(());
        }
        match default {
            DefaultAccess::Allow => self.set("default", "allow".into()),
            DefaultAccess::Deny => self.set("default", "deny".into()),
            DefaultAccess::Unset => self.remove_default(),
        }
    }

    fn remove_default(&mut self) -> Result<()> {
        // A policy without any key would be refused as empty, so the default `mode` is written out.
        let values = mapping(&self.text)?.into_values().filter(|value| !value.is_null());
        if values.count() == 1 {
            self.set("mode", "enforce".into())?;
        }
        self.text = without(&self.text, "default").map_err(|error| anyhow!("`default` {error}"))?;
        self.reparse()
    }

    /// Removes `callers` from the rules for `methods`. No rule is deleted, since the next one would then decide.
    pub fn disallow(&mut self, methods: &MethodGlob, callers: &[Allow]) -> Result<()> {
        self.update_rules(methods, |allow, _| allow.retain(|caller| !callers.contains(caller)))
    }

    /// Makes the tests expect the denials that the edit has caused. Otherwise they would keep an emergency's edit from applying.
    pub fn expect_denials(&mut self) -> Result<()> {
        let denied = denied_tests(&self.text);
        if !self.is_changed() || denied.is_empty() {
            return Ok(());
        }
        let mut tests = self.get("tests")?;
        for index in denied {
            tests[index]["expect"] = "deny".into();
        }
        self.notes.push("The tests that expected this access now expect a denial.".to_owned());
        self.set("tests", tests)
    }

    /// The edited text. Fails if one of the policy's own tests fails.
    pub fn finish(&self) -> Result<String> {
        if !self.is_changed() {
            return Ok(self.text.clone());
        }
        let is_json = serde_json::from_str::<serde_json::Value>(without_bom(&self.original)).is_ok();
        let text = if is_json { as_json(&self.text)? } else { self.text.clone() };
        review(&text).context("the edited policy would be refused")?;
        Ok(text)
    }

    /// Derives `policy`, `methods` and `index` from the current text.
    fn reparse(&mut self) -> Result<()> {
        self.policy = parse(&self.text)?.policy;
        self.methods = self.rules()?.iter().map(methods_of).collect();
        self.index = GlobIndex::new(&self.methods);
        Ok(())
    }

    fn get(&self, key: &str) -> Result<Value> {
        Ok(mapping(&self.text)?.remove(key).unwrap_or_default())
    }

    fn rules(&self) -> Result<Vec<Value>> {
        Ok(self.get("access")?.as_sequence().cloned().unwrap_or_default())
    }

    /// Writes `value` at the top-level `key` of the text, and parses the result.
    fn set(&mut self, key: &str, value: Value) -> Result<()> {
        self.text = rewrite(&self.text, key, value).map_err(|error| anyhow!("`{key}` {error}"))?;
        self.reparse().context("the edited policy would be refused")
    }
}

/// `methods` as an argument of `p2pctl policy`, quoted for a shell.
pub fn shell_argument(methods: &MethodGlob) -> String {
    let text = methods.to_string();
    let text = text.trim_end_matches("/*");
    if text.contains('*') { format!("'{text}'") } else { text.to_owned() }
}

/// The entry of `allow` for the workload `name`.
pub fn workload_entry(name: &p2p_types::NodeId) -> Allow {
    format!("workload:{name}").parse().expect("a node id fits in a subject")
}

/// `items`, separated by commas.
pub fn comma_separated(items: impl IntoIterator<Item: ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

fn without_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Converts `text` to JSON, with its byte order mark and line endings. Edits are written as YAML, which other readers of a JSON
/// file would refuse.
fn as_json(text: &str) -> Result<String> {
    let json = serde_json::to_string_pretty(&mapping(text)?)?;
    let bom = &text[..text.len() - without_bom(text).len()];
    Ok(format!("{bom}{json}\n").replace('\n', if text.contains("\r\n") { "\r\n" } else { "\n" }))
}

fn methods_of(rule: &Value) -> Vec<MethodGlob> {
    rule["methods"]
        .as_sequence()
        .into_iter()
        .flatten()
        .filter_map(|glob| glob.as_str()?.parse().ok())
        .collect()
}

fn strings(items: impl IntoIterator<Item: ToString>) -> Value {
    items.into_iter().map(|item| item.to_string()).collect()
}
