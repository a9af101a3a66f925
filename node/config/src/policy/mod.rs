//! Reads the YAML of the cluster's policy, and runs its tests. docs/policy.md explains the keys.

mod listeners;
pub mod providers;
mod shared_users;
mod warnings;

pub use listeners::surplus_listener;
pub use warnings::{Inventory, Offered};
pub(crate) use warnings::{odd_subject, undeclared_workload};

use super::{
    error::one_line,
    parse_duration,
    sources::{message_of, no_break_space},
};
use listeners::ListenerEntry;
use p2p_policy::{
    Allow, DefaultAccess, InterfaceGlob, Labels, NameGlob, Policy, Providers, Route, Rule, Rules, Subset,
    Workload, as_caller,
};
use p2p_types::{MAX_POLICY_BYTES, MethodPath, NodeId, Scope, ServiceName, method::is_reserved};
use serde::{Deserialize, Deserializer};
use serde_saphyr::{MergeKeyPolicy, Options, Spanned, TagPolicy};
use shared_users::SharedUser;
use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};
use warnings::Mention;

/// The document that decides as a cluster without a policy does.
pub const NO_RULES: &str = "mode: enforce";

/// The maximum number of subsets in a split; each call looks at all of them.
const MAX_SUBSETS: usize = 16;
/// The maximum number of mistakes, or of warnings, that are reported.
const MAX_ERRORS: usize = 20;

/// The mistakes in a document, as `line N: what` each.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct ValidationErrors(pub Vec<String>);

type Text = Spanned<String>;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Keys {
    mode: Option<Text>,
    // A bare `default:` is a slip.
    #[serde(deserialize_with = "not_missing")]
    default: Option<Text>,
    // Optional, because a key whose entries are all commented out is null.
    workloads: Option<BTreeMap<String, WorkloadEntry>>,
    access: Option<Vec<RuleEntry>>,
    providers: Option<Vec<ProvidersEntry>>,
    routes: Option<Vec<RouteEntry>>,
    listeners: Option<Vec<ListenerEntry>>,
    tests: Option<Vec<TestEntry>>,
}

impl Keys {
    /// Whether the document says anything. A key without a value does not count.
    fn has_any(&self) -> bool {
        self.mode.is_some()
            || self.default.is_some()
            || self.workloads.is_some()
            || self.access.is_some()
            || self.providers.is_some()
            || self.routes.is_some()
            || self.listeners.is_some()
            || self.tests.is_some()
    }
}

/// Reads a key that is present as `Some`, so that one without a value is not taken for a missing one.
fn not_missing<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WorkloadEntry {
    nodes: Spanned<Vec<Text>>,
    // A bare `user:` is a slip.
    #[serde(default, deserialize_with = "not_missing")]
    user: Option<Text>,
    #[serde(default, deserialize_with = "not_missing")]
    interface: Option<Text>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleEntry {
    methods: Spanned<Vec<String>>,
    allow: Vec<Text>,
    via: Option<Vec<Text>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProvidersEntry {
    services: Spanned<Vec<String>>,
    nodes: Vec<Text>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RouteEntry {
    methods: Spanned<Vec<String>>,
    #[serde(default)]
    split: Vec<SubsetEntry>,
    timeout: Option<Text>,
    idempotent: Option<bool>,
    hash_on: Option<Text>,
    // A bare key is a slip.
    #[serde(default, deserialize_with = "not_missing")]
    queue_timeout: Option<Text>,
    #[serde(default, deserialize_with = "not_missing")]
    long_poll: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SubsetEntry {
    labels: Spanned<Labels>,
    weight: Text,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TestEntry {
    from: Option<Text>,
    method: Option<Text>,
    #[serde(default, deserialize_with = "not_missing")]
    node: Option<Text>,
    #[serde(default, deserialize_with = "not_missing")]
    provides: Option<Text>,
    expect: Text,
}

/// Reads a policy that was applied. Its tests are not run again: a later release may decide more strictly.
///
/// # Errors
///
/// The first mistake of syntax or shape; otherwise all mistakes of meaning.
pub fn parse(text: &str) -> Result<Document, ValidationErrors> {
    let mut options = options();
    // A stored policy may have a tag such as `!str`, which is refused in a new one.
    options.tag_policy = TagPolicy::default();
    read(text, options).map(|(document, _)| document)
}

/// Reads a policy that is to be applied. What depends on the policy before it is left to [`providers::required`] and
/// [`Document::new_shared_users`].
///
/// # Errors
///
/// As [`parse`]; otherwise all failing tests, and too many listeners on a node. Also for a document without keys, which would drop all rules by accident.
pub fn review(text: &str) -> Result<Document, ValidationErrors> {
    let (document, tests) = read(text, options())?;
    if !document.has_keys {
        return Err(ValidationErrors(vec![format!(
            "the policy is empty; to drop all rules, apply `{NO_RULES}`"
        )]));
    }
    let mut reader = Reader { document, ..Reader::default() };
    reader.check_listener_count();
    tests.iter().for_each(|entry| reader.test(entry));
    reader.finish()
}

/// The warnings of [`review`] that need no cluster.
#[cfg(test)]
fn check(text: &str) -> Result<Vec<String>, ValidationErrors> {
    review(text).map(|document| document.warnings(None))
}

/// A valid document.
#[derive(Debug, Default)]
pub struct Document {
    /// What it says.
    pub policy: Policy,
    /// Whether the text has any key with a value.
    has_keys: bool,
    /// The warnings about entries that an earlier one hides, each with its line.
    shadowed: Vec<(u64, String)>,
    /// The names that may deserve a warning, each with its line.
    mentions: Vec<(u64, Mention)>,
    /// The workloads whose patterns of nodes cross, and that have one user.
    shared_users: Vec<SharedUser>,
    /// The methods of each route.
    routed: Vec<Scope>,
}

/// Reads a document, and returns its tests without running them.
fn read(text: &str, options: Options) -> Result<(Document, Vec<TestEntry>), ValidationErrors> {
    let keys = read_keys(text, options)?;
    let mut reader = Reader::default();
    reader.document.has_keys = keys.has_any();
    if let Some(mode) = &keys.mode {
        reader.document.policy.audit = reader.is(mode, "audit", "enforce");
    }
    if let Some(default) = &keys.default {
        let denies = reader.is(default, "deny", "allow");
        reader.document.policy.default = if denies { DefaultAccess::Deny } else { DefaultAccess::Allow };
    }
    // Workloads come first, because rules refer to them.
    for (name, entry) in keys.workloads.unwrap_or_default() {
        reader.workload(&name, entry);
    }
    for entry in keys.access.unwrap_or_default() {
        reader.rule(&entry);
    }
    for entry in keys.providers.unwrap_or_default() {
        reader.providers(&entry);
    }
    for entry in keys.routes.unwrap_or_default() {
        reader.route(entry);
    }
    for entry in keys.listeners.unwrap_or_default() {
        reader.listener(&entry);
    }
    Ok((reader.finish()?, keys.tests.unwrap_or_default()))
}

/// Parses the YAML, up to the first mistake of syntax or shape.
fn read_keys(text: &str, options: Options) -> Result<Keys, ValidationErrors> {
    if text.len() > MAX_POLICY_BYTES {
        return Err(ValidationErrors(vec![format!(
            "the policy is larger than {} KiB",
            MAX_POLICY_BYTES / 1024
        )]));
    }
    let error = match serde_saphyr::from_str_with_options::<Option<Keys>>(text, options) {
        Ok(keys) => return Ok(keys.unwrap_or_default()),
        Err(error) => error,
    };
    let at = error.location().map_or(1, |at| at.line());
    let mistake = no_break_space(text, at).unwrap_or_else(|| (at, message_of(&error)));
    Err(ValidationErrors(by_line(vec![mistake])))
}

/// The first [`MAX_ERRORS`] of `remarks` in the order of their lines, as `line N: what` each.
fn by_line(mut remarks: Vec<(u64, String)>) -> Vec<String> {
    remarks.sort();
    remarks.iter().take(MAX_ERRORS).map(|(line, what)| format!("line {line}: {}", one_line(what))).collect()
}

/// The parser's options for a policy, which may have more values and aliases than a configuration.
pub(super) fn options() -> Options {
    let mut options = Options::default();
    options.tag_policy = TagPolicy::RejectUnsupported;
    // Templates write `idempotent: "true"`.
    options.coerce_quoted_scalars = true;
    options.merge_keys = MergeKeyPolicy::Merge;
    options.with_snippet = false;
    options.alias_limits.max_total_replayed_events = 100_000;
    options.budget = serde_saphyr::budget! { max_depth: 16, max_nodes: MAX_POLICY_BYTES, max_total_scalar_bytes: 8 * MAX_POLICY_BYTES, enforce_alias_anchor_ratio: false };
    options
}

fn line<T>(value: &Spanned<T>) -> u64 {
    value.referenced.line()
}

/// A warning if an entry of `earlier` already matches all that one of `methods` does.
fn shadowed<T>(earlier: &Rules<T>, methods: &Scope, line: fn(&T) -> u64) -> Option<String> {
    methods.globs().iter().find_map(|glob| {
        let first = line(earlier.covering(glob)?);
        Some(format!("this entry never applies to {glob}, because the one in line {first} matches first"))
    })
}

/// What a policy decides about the subject of a test.
struct Decided {
    allowed: bool,
    /// The line of the test.
    line: u64,
    /// The decision and its cause, in words.
    why: String,
}

/// Builds a document from its entries, and collects their mistakes.
#[derive(Default)]
struct Reader {
    document: Document,
    mistakes: Vec<(u64, String)>,
}

/// The values that several kinds of entries have. Each function notes a mistake if its value is invalid.
impl Reader {
    fn finish(self) -> Result<Document, ValidationErrors> {
        if self.mistakes.is_empty() {
            Ok(self.document)
        } else {
            Err(ValidationErrors(by_line(self.mistakes)))
        }
    }

    /// Records a mistake that quotes `text`.
    fn refuse(&mut self, text: &Text, why: impl fmt::Display) {
        let shown: String = text.value.chars().take(100).collect();
        self.mistakes.push((line(text), format!("{shown:?}: {why}")));
    }

    /// The `value` that was read from `text`, unless that has failed.
    fn checked<T>(&mut self, text: &Text, value: Result<T, impl fmt::Display>) -> Option<T> {
        match value {
            Ok(value) => Some(value),
            Err(why) => {
                self.refuse(text, why);
                None
            }
        }
    }

    fn parsed<T: FromStr<Err: fmt::Display>>(&mut self, text: &Text) -> Option<T> {
        self.checked(text, text.value.parse::<T>())
    }

    /// Whether `text` is the word `yes`; the only other that is valid is `no`.
    fn is(&mut self, text: &Text, yes: &str, no: &str) -> bool {
        let word = text.value.to_ascii_lowercase();
        if word != yes && word != no {
            self.refuse(text, format!("expected {no} or {yes}"));
        }
        word == yes
    }

    fn nodes(&mut self, texts: &[Text]) -> Vec<NameGlob> {
        let mut globs = Vec::new();
        for text in texts {
            // A name that no node can have would silently match none.
            if let Err(why) = text.value.replace('*', "x").parse::<NodeId>() {
                self.refuse(text, why);
                continue;
            }
            let Some(glob) = self.parsed::<NameGlob>(text) else { continue };
            self.document.mentions.push((line(text), Mention::Nodes(glob.clone())));
            globs.push(glob);
        }
        globs
    }

    fn methods(&mut self, texts: &Spanned<Vec<String>>) -> Option<Scope> {
        let at = line(texts);
        for text in &texts.value {
            if let Some((service, _)) = text.split_once('/')
                && is_reserved(service)
            {
                self.refuse_reserved(at, text);
                return None;
            }
        }
        let scope = match Scope::parse(&texts.value) {
            Ok(scope) => scope,
            Err(error) => {
                self.mistakes.push((at, error.to_string()));
                return None;
            }
        };
        self.document.mentions.extend(texts.value.iter().map(|glob| (at, Mention::Methods(glob.clone()))));
        Some(scope)
    }

    fn refuse_reserved(&mut self, at: u64, name: &str) {
        self.mistakes
            .push((at, format!("{name:?} belongs to the nodes; a policy covers user services only")));
    }

    /// Reads a caller of a rule or a test. A workload must be declared and written as `workload:NAME`, and a user id is refused.
    fn caller(&mut self, text: &Text) -> Option<Allow> {
        if text.value.starts_with("spiffe://") && text.value.contains("/workload/") {
            self.refuse(text, "write a workload as workload:NAME");
            return None;
        }
        let who: Allow = self.parsed(text)?;
        if let Some(name) = who.workload() {
            if let Some(why) = undeclared_workload(name, &self.document.policy) {
                self.refuse(text, why);
                return None;
            }
        } else if matches!(who, Allow::User(_)) {
            self.refuse(text, "a user id differs from host to host; declare a workload");
            return None;
        } else if let Allow::Subject(subject) = &who {
            self.document.mentions.push((line(text), Mention::Subject(subject.to_string())));
        }
        Some(who)
    }
}

/// The entries of `workloads`, `access` and `providers`.
impl Reader {
    fn workload(&mut self, name: &str, entry: WorkloadEntry) {
        let at = entry.user.as_ref().map_or(line(&entry.nodes), line);
        let nodes = self.nodes(&entry.nodes.value);
        if entry.nodes.value.is_empty() {
            self.mistakes.push((at, format!("workload {name:?} needs nodes")));
        }
        if let Some(user) = &entry.user {
            self.check_user(name, user, &nodes);
        }
        let interface: Option<InterfaceGlob> = entry.interface.as_ref().and_then(|text| self.parsed(text));
        let user = entry.user.map(|user| user.value).unwrap_or_default();
        let workload = match name.parse() {
            Ok(name) => Workload { name, nodes, user, interface },
            Err(why) => return self.mistakes.push((at, format!("{name:?} is no name of a workload: {why}"))),
        };
        if let Some(text) = &entry.interface {
            self.check_interface(name, &workload, line(text));
        }
        self.document.record_shared_user(&workload, at);
        self.document.policy.workloads.insert(name.into(), workload);
    }

    /// The `user` of the workload `name` is a Unix user, whom no other workload has on all nodes of one of its patterns. Patterns
    /// that only cross are no mistake here, because stored policies have them.
    fn check_user(&mut self, name: &str, user: &Text, nodes: &[NameGlob]) {
        let at = line(user);
        let user = &user.value;
        if user.is_empty() || user.contains(|c: char| c.is_whitespace() || c == ':') {
            let why = format!("workload {name:?} needs the name or id of a Unix user, or no `user`");
            self.mistakes.push((at, why));
        }
        for (other_name, other) in &self.document.policy.workloads {
            if other.user == *user && overlap(&other.nodes, nodes) {
                let why = format!("workloads {name} and {other_name} have the same user on the same nodes");
                self.mistakes.push((at, why));
                break;
            }
        }
        self.document.mentions.push((at, Mention::User(user.clone())));
    }

    /// No other workload has the interface of `workload` on any of its nodes.
    fn check_interface(&mut self, name: &str, workload: &Workload, at: u64) {
        let Some(interface) = &workload.interface else { return };
        let mut others = self.document.policy.workloads.values();
        if let Some(other) = others.find(|other| other.shares_bridge_with(workload)) {
            let why =
                format!("workloads {name} and {} have the same interface on the same nodes", other.name);
            self.mistakes.push((at, why));
        }
        self.document.mentions.push((at, Mention::Interface(interface.clone())));
    }

    fn rule(&mut self, entry: &RuleEntry) {
        let at = line(&entry.methods);
        let allow = entry.allow.iter().filter_map(|text| self.caller(text)).collect();
        let via = entry.via.as_deref().map(|via| self.nodes(via));
        let Some(methods) = self.methods(&entry.methods) else { return };
        if let Some(warning) = shadowed(&self.document.policy.access, &methods, |rule| rule.line) {
            self.document.shadowed.push((at, warning));
        }
        self.document.policy.access.push(&methods, Rule { line: at, allow, via });
    }

    fn providers(&mut self, entry: &ProvidersEntry) {
        let at = line(&entry.services);
        let nodes = self.nodes(&entry.nodes);
        let names = &entry.services.value;
        let globs: Vec<String> = names.iter().filter_map(|name| self.methods_of_service(name, at)).collect();
        let Ok(services) = Scope::parse(&globs) else {
            let are_names_valid = globs.len() == names.len();
            if are_names_valid {
                let why = format!("an entry names 1 to {} services", p2p_types::scope::MAX_GLOBS);
                self.mistakes.push((at, why));
            }
            return;
        };
        if let Some(warning) = shadowed(&self.document.policy.providers, &services, |entry| entry.line) {
            self.document.shadowed.push((at, warning));
        }
        self.document.policy.providers.push(&services, Providers { line: at, nodes });
    }

    /// The glob for all methods of a service, of a package, or of `*`.
    fn methods_of_service(&mut self, text: &str, at: u64) -> Option<String> {
        if text == "*" {
            return Some(text.to_owned());
        }
        let Ok(name) = ServiceName::or_pattern(text) else {
            self.mistakes
                .push((at, format!("{text:?}: write a service (shop.Orders), a package (shop.*) or *")));
            return None;
        };
        if name.is_reserved() {
            self.refuse_reserved(at, text);
            return None;
        }
        self.document.mentions.push((at, Mention::Services(text.to_owned())));
        Some(if name.package_pattern().is_some() { text.to_owned() } else { format!("{name}/*") })
    }
}

/// Whether a glob of one list covers a glob of the other.
fn overlap(one: &[NameGlob], other: &[NameGlob]) -> bool {
    one.iter().any(|a| other.iter().any(|b| a.covers(b) || b.covers(a)))
}

/// The entries of `routes`.
impl Reader {
    fn route(&mut self, entry: RouteEntry) {
        let at = line(&entry.methods);
        let route = Route {
            line: at,
            split: self.split(entry.split, at),
            timeout: entry.timeout.and_then(|text| self.timeout(&text)),
            idempotent: entry.idempotent,
            hash_on: entry.hash_on.and_then(|text| self.hash_key(&text)),
            queue_timeout: entry.queue_timeout.and_then(|text| self.duration(&text)),
            long_poll: entry.long_poll,
        };
        let Some(methods) = self.methods(&entry.methods) else { return };
        if let Some(warning) = shadowed(&self.document.policy.routes, &methods, |route| route.line) {
            self.document.shadowed.push((at, warning));
        }
        for subset in route.split.iter().filter(|subset| subset.weight > 0) {
            self.document.mentions.push((at, Mention::Labels(methods.clone(), subset.labels.clone())));
        }
        self.document.policy.routes.push(&methods, route);
        self.document.routed.push(methods);
    }

    /// The subsets of the route in line `at`. They are judged together only if each is valid.
    fn split(&mut self, entries: Vec<SubsetEntry>, at: u64) -> Vec<Subset> {
        let mistakes_before = self.mistakes.len();
        let split: Vec<Subset> = entries.into_iter().filter_map(|entry| self.subset(entry)).collect();
        if self.mistakes.len() == mistakes_before && !is_valid_split(&split) {
            let why = format!(
                "a split has up to {MAX_SUBSETS} subsets with different labels, and a weight above 0"
            );
            self.mistakes.push((at, why));
        }
        split
    }

    fn subset(&mut self, entry: SubsetEntry) -> Option<Subset> {
        // A label that no instance can have would silently match none.
        if let Err(why) = super::Labels::try_from(entry.labels.value.clone()) {
            self.mistakes.push((line(&entry.labels), why.to_string()));
        }
        let Ok(weight) = entry.weight.value.parse() else {
            self.refuse(&entry.weight, "expected a whole number as the weight");
            return None;
        };
        Some(Subset { weight, labels: entry.labels.value })
    }

    fn duration(&mut self, text: &Text) -> Option<Duration> {
        self.checked(text, parse_duration(&text.value))
    }

    fn timeout(&mut self, text: &Text) -> Option<Duration> {
        let timeout = self.duration(text)?;
        if timeout.is_zero() {
            self.refuse(text, "expected a timeout above 0");
            return None;
        }
        Some(timeout)
    }

    /// The metadata key of `hash_on`, in lower case.
    fn hash_key(&mut self, text: &Text) -> Option<String> {
        let name = text.value.to_ascii_lowercase();
        let is_key = !name.is_empty()
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        // Nodes remove or rewrite these on the way.
        let is_of_nodes = name.starts_with("p2p-") || name.starts_with("grpc-") || name == "authorization";
        if name == Route::ENTRY_NODE || (is_key && !is_of_nodes) {
            return Some(name);
        }
        self.refuse(text, "expected a metadata key of your own, such as x-user-id, or p2p-entry-node");
        None
    }
}

/// A split is empty, or has up to [`MAX_SUBSETS`] subsets with different labels, of which one has a weight above 0.
fn is_valid_split(split: &[Subset]) -> bool {
    if split.len() > MAX_SUBSETS {
        return false;
    }
    for (index, subset) in split.iter().enumerate() {
        if split[..index].iter().any(|earlier| earlier.labels == subset.labels) {
            return false;
        }
    }
    split.is_empty() || split.iter().any(|subset| subset.weight > 0)
}

/// The entries of `tests`.
impl Reader {
    fn test(&mut self, entry: &TestEntry) {
        let expects_allowed = self.is(&entry.expect, "allow", "deny");
        let decided = match entry {
            TestEntry { from: Some(from), method: Some(method), node: None, provides: None, .. } => {
                self.test_call(from, method, expects_allowed)
            }
            TestEntry { from: None, method: None, node: Some(node), provides: Some(service), .. } => {
                self.test_provider(node, service)
            }
            _ => {
                let why = "a test has `from` and `method`, or `node` and `provides`";
                return self.mistakes.push((line(&entry.expect), why.to_owned()));
            }
        };
        if let Some(decided) = decided
            && decided.allowed != expects_allowed
        {
            self.mistakes.push((decided.line, format!("this test fails: {}", decided.why)));
        }
    }

    /// Decides whether the call is allowed when the policy is enforced, whatever its `mode` is now.
    fn test_call(&mut self, from: &Text, method: &Text, expects_allowed: bool) -> Option<Decided> {
        // Both are read first, so that both mistakes are reported.
        let who = self.caller(from);
        let path = self.parsed::<MethodPath>(method);
        let (Some(who), Some(path)) = (who, path) else { return None };
        if path.is_reserved() {
            self.refuse(method, "a policy covers user services only");
            return None;
        }
        self.document.mentions.push((line(method), Mention::Methods(path.to_string())));
        let policy = &mut self.document.policy;
        let cluster = policy.cluster().cloned().unwrap_or_else(|| "cluster".parse().expect("a valid id"));
        let audit = std::mem::take(&mut policy.audit);
        let decision = as_caller(&who, &cluster, |caller| policy.decide_typical(caller, path.as_str()));
        policy.audit = audit;
        // No default admits a workload at a listener for TCP or HTTP.
        let at_listener = if who.workload().is_some() { decision.without_defaults() } else { decision };
        let service = path.service();
        let has_listener = policy
            .listeners
            .iter()
            .any(|listener| listener.service.is_some() && listener.target() == service);
        // The default still admits it on the node's socket, so a denial must hold there.
        let decision = if has_listener && expects_allowed { at_listener } else { decision };
        if decision.allowed && !at_listener.allowed {
            self.document.mentions.push((line(from), Mention::AllowedByDefault(service.to_owned())));
        }
        let may = if decision.allowed { "may" } else { "may not" };
        let reason = as_caller(&who, &cluster, |caller| decision.reason(caller));
        let why = format!("{who} {may} call {path}: {reason}");
        Some(Decided { allowed: decision.allowed, line: line(from), why })
    }

    /// Decides whether `node` may provide `service`.
    fn test_provider(&mut self, node: &Text, service: &Text) -> Option<Decided> {
        let id = self.parsed::<NodeId>(node);
        let name = self.checked(service, ServiceName::or_pattern(&service.value));
        let (Some(id), Some(name)) = (id, name) else { return None };
        self.nodes(std::slice::from_ref(node));
        self.document.mentions.push((line(service), Mention::Services(name.to_string())));
        let policy = &self.document.policy;
        let allowed = policy.excludes(&id, name.as_str()).is_none();
        let may = if allowed { "may" } else { "may not" };
        let by = match policy.providers_of(name.as_str()) {
            Some(entry) => format!("the entry in line {}", entry.line),
            None => "default".to_owned(),
        };
        Some(Decided { allowed, line: line(node), why: format!("{id} {may} provide {name}, by {by}") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = include_str!("../../../fuzz/corpus/policy/00");

    #[test]
    fn every_key_is_read_however_the_file_is_saved() {
        let quoted = EXAMPLE.replace("weight: 5", "weight: '5'").replace("true", "yes").replace('\n', "\r\n");
        for text in [EXAMPLE, &quoted] {
            let policy = parse(text).unwrap().policy;
            assert!(policy.default == DefaultAccess::Deny && !policy.audit);
            assert!(policy.workloads.values().next().unwrap().runs_as(7, Some("orders")));
            assert_eq!(policy.access.find("shop.Stock/Get").unwrap().line, 6);
            assert_eq!(
                policy.routes.find("shop.Stock/Get").unwrap().to_string(),
                "line 10 of the policy: {release=blue} with weight 95; {release=green} with weight 5; hash on x-user-id; \
                 timeout 2s; idempotent"
            );
        }
        assert!(parse("").is_ok() && parse("access:\nroutes:\nworkloads:\n").is_ok());
    }

    #[test]
    fn an_empty_document_cannot_be_applied() {
        for text in ["", " \n", "# a comment\r\n", "---\n", "{}", "null", "access:\n# - methods: []\n"] {
            assert!(check(text).unwrap_err().to_string().contains("is empty"), "{text:?}");
        }
        assert_eq!(check("default: allow # a\u{a0}comment"), Ok(Vec::new()));
    }

    #[test]
    fn an_entry_behind_a_wider_one_is_warned_of() {
        let globs = ["*", "a.*", "a.b.*", "a.b.C/*", "a.b.C/D"];
        for (key, rest) in [("access", "allow: [admin]"), ("routes", "timeout: 1s")] {
            let warnings = |first: &str, second: &str| {
                check(&format!(
                    "{key}:\n- {{methods: ['{first}'], {rest}}}\n- {{methods: ['{second}'], {rest}}}"
                ))
            };
            for (at, wide) in globs.iter().enumerate() {
                for narrow in &globs[at..] {
                    let warning = format!(
                        "line 3: this entry never applies to {narrow}, because the one in line 2 matches first"
                    );
                    assert_eq!(warnings(wide, narrow), Ok(vec![warning]));
                    assert_eq!(warnings(narrow, wide).unwrap().is_empty(), wide != narrow, "{narrow} {wide}");
                }
            }
            assert_eq!(warnings("a.b.*", "a.bc.*"), Ok(Vec::new()));
        }
    }

    #[test]
    fn a_route_that_drops_keys_of_a_wider_one_is_warned_of() {
        let warnings = |narrow: &str| {
            let wide = "{methods: ['*'], queue_timeout: 20s, idempotent: true}";
            check(&format!("routes:\n- {{methods: [a.B/Poll], {narrow}}}\n- {{methods: [c.*], timeout: 1s, idempotent: no, queue_timeout: 0}}\n- {wide}")).unwrap()
        };
        assert_eq!(
            warnings("long_poll: true"),
            [
                "line 2: a.B/Poll loses idempotent and queue_timeout of the route in line 4, because only the first matching route \
              counts; set that here, too"
            ]
        );
        assert!(warnings("queue_timeout: 0, idempotent: false").is_empty());
    }

    #[test]
    fn the_keys_of_a_route_that_waits_need_valid_values() {
        for key in ["queue_timeout: 20s", "queue_timeout: 0", "long_poll: false"] {
            assert!(review(&format!("routes: [{{methods: [a.*], {key}}}]")).is_ok(), "{key}");
        }
        for key in ["queue_timeout: soon", "queue_timeout: ", "long_poll: ", "long_poll: 20s"] {
            assert!(review(&format!("routes: [{{methods: [a.*], {key}}}]")).is_err(), "{key}");
        }
    }

    #[test]
    fn the_first_entry_of_providers_decides_and_tests_assert_it() {
        let providers = "providers:\n- {services: [shop.Payments], nodes: [pay-*]}\n- {services: [shop.*], nodes: [web]}\n";
        for (node, service, expect) in [
            ("pay-1", "shop.Payments", "allow"),
            ("web", "shop.Payments", "deny"),
            ("web", "shop.v2.Stock", "allow"),
            ("pay-1", "'shop.v2.*'", "deny"),
            ("any", "bank.Accounts", "allow"),
        ] {
            let test = |expect| {
                check(&format!("{providers}tests: [{{node: {node}, provides: {service}, expect: {expect}}}]"))
            };
            assert_eq!(test(expect), Ok(Vec::new()));
            let failure = test(if expect == "deny" { "allow" } else { "deny" }).unwrap_err().to_string();
            assert!(failure.starts_with(&format!("line 4: this test fails: {node} may")), "{failure}");
        }
        for (invalid, why) in
            [("shop.Payments/*", "write a service"), ("p2p.*", "belongs to the nodes"), ("", "1 to 64")]
        {
            let mistakes = check(&format!("providers: [{{services: [{invalid}], nodes: [a]}}]")).unwrap_err();
            assert!(mistakes.to_string().contains(why), "{mistakes}");
        }
    }

    #[test]
    fn a_stored_document_loads_although_its_test_now_fails() {
        let text = "access: [{methods: [a.B/Delete], allow: [admin]}]\ntests: [{from: ci, method: a.B/delete, expect: allow}]";
        assert!(parse(text).is_ok() && check(text).is_err());
    }

    #[test]
    fn three_thousand_rules_fit() {
        let rules = (0..3000)
            .map(|at| format!("  - methods: [team{at}.Service/*]\n    allow: [admin, deploy-{at}]\n"));
        assert_eq!(
            parse(&format!("access:\n{}", String::from_iter(rules))).unwrap().policy.access.entries().len(),
            3000
        );
    }

    #[test]
    fn mistakes_name_their_line_and_cause() {
        for (right, invalid, expected) in [
            ("mode: enforce", "mode: enforced", "line 1: \"enforced\": expected enforce or audit"),
            ("default: deny", "defualt: deny", "line 2: unknown field `defualt`"),
            ("default: deny", "default: deny\ndefault: allow", "line 3: duplicate"),
            ("web-*", "Web-*", "line 4: \"Web-*\""),
            (
                "[\"workload:orders\",",
                "[\"workload:order\",",
                "line 7: \"workload:order\": no such workload; did you mean",
            ),
            ("admin]", "uid:7]", "line 7: \"uid:7\": a user id"),
            (
                "shop.Stock/*",
                "p2p.v1.PolicyService/*",
                "line 6: \"p2p.v1.PolicyService/*\" belongs to the nodes",
            ),
            ("weight: 95", "weight: -1", "line 11: \"-1\": expected a whole number"),
            ("default: deny", "default:", "line 2: a value is missing"),
            ("default: deny", "default:\u{a0}deny", "line 2: the line has a no-break space"),
            ("[\"gateway-*\"]", "gateway-1", "line 8: expected a list"),
            ("[\"workload:orders\",", "[workload: orders,", "line 7: expected text"),
            ("{nodes: [\"web-*\"], user: orders}", "orders", "line 4: expected `key: value`"),
            ("release: blue", "release=blue", "line 11: a value is missing"),
            ("release: blue", "my release: blue", "line 11: label name \"my release\""),
            ("release: blue}, weight", "my release: blue},\n      weight", "line 11: label name"),
            ("green", "blue", "line 10: a split has"),
            ("2s", "soon", "line 12: \"soon\""),
            ("x-user-id", "authorization", "line 14: \"authorization\""),
            (
                "expect: allow",
                "expect: deny",
                "line 16: this test fails: workload:orders may call shop.Stock/Get: the rule in line 6",
            ),
        ] {
            let mistakes = check(&EXAMPLE.replacen(right, invalid, 1)).unwrap_err().to_string();
            assert!(mistakes.starts_with(expected), "{invalid}: {mistakes}");
        }
        assert_eq!(parse("mode: a\ndefault: b").unwrap_err().0.len(), 2);
        assert!(parse(&"#".repeat(MAX_POLICY_BYTES + 1)).unwrap_err().to_string().contains("256 KiB"));
    }

    #[test]
    fn a_denial_at_the_listener_alone_fails_the_test() {
        let policy = "workloads: {app: {nodes: [w1]}}\n\
                      listeners: [{service: db, protocol: tcp, listen: 15432, nodes: [w1]}]\n\
                      tests: [{from: 'workload:app', method: db/Connect, expect: deny}]\n";
        assert!(check(policy).is_ok());
        let mistakes = check(&format!("{policy}default: allow")).unwrap_err().to_string();
        assert!(mistakes.contains("this test fails: workload:app may call db/Connect"), "{mistakes}");
    }

    #[test]
    fn interfaces_may_overlap_only_on_different_nodes() {
        let both = |interface: &str, nodes: &str| {
            let shop = "shop: {nodes: ['web-*'], interface: 'br-shop*', user: shop}";
            review(&format!("workloads: {{{shop}, wiki: {{nodes: ['{nodes}'], interface: {interface}}}}}"))
        };
        for (interface, nodes) in [("br-sho", "web-1"), ("br-shop", "db-*")] {
            assert!(both(interface, nodes).is_ok(), "{interface}");
        }
        for (interface, nodes, why) in [
            ("br-shop-db", "web-1", "the same interface"),
            ("br-*", "*-1", "the same interface"),
            ("'*'", "db-1", "the name of a bridge"),
            ("", "db-1", "a value is missing"),
        ] {
            let mistakes = both(interface, nodes).unwrap_err().to_string();
            assert!(mistakes.contains(why), "{interface}: {mistakes}");
        }
        assert!(both("br-0123456789ab", "db-1").unwrap().warnings(None)[0].contains("bridge.name"));
    }

    #[test]
    fn a_workload_that_cannot_be_told_apart_is_refused() {
        for (workloads, why) in [
            ("a: {nodes: []}", "workload \"a\" needs nodes"),
            ("a: {nodes: [web], user: 'x y'}", "needs the name or id of a Unix user"),
            ("a: {nodes: [web], user: 'uid:7'}", "needs the name or id of a Unix user"),
            ("a: {nodes: ['web-*'], user: x}, b: {nodes: [web-1], user: x}", "b and a have the same user"),
            ("'a b': {nodes: [web]}", "is no name of a workload"),
        ] {
            let mistakes = parse(&format!("workloads: {{{workloads}}}")).unwrap_err().0;
            assert!(mistakes.len() == 1 && mistakes[0].contains(why), "{workloads}: {mistakes:?}");
        }
        assert!(parse("workloads: {a: {nodes: [web], user: x}, b: {nodes: [db], user: x}}").is_ok());
    }

    #[test]
    fn a_wrong_key_of_a_route_is_one_mistake() {
        for (key, why) in [
            ("timeout: 0s", "expected a timeout above 0"),
            ("hash_on: grpc-timeout", "a metadata key of your own"),
            ("hash_on: 'x y'", "a metadata key of your own"),
            ("split: [{labels: {a: b}, weight: 0}]", "a split has up to"),
            ("split: [{labels: {a: b}, weight: 0}, {labels: {a: c}, weight: x}]", "a whole number"),
        ] {
            let mistakes = parse(&format!("routes: [{{methods: [a.*], {key}}}]")).unwrap_err().0;
            assert!(mistakes.len() == 1 && mistakes[0].contains(why), "{key}: {mistakes:?}");
        }
    }

    #[test]
    fn a_quoted_boolean_is_a_boolean() {
        let plain = review("routes: [{methods: [a.*], idempotent: true}]").unwrap();
        let quoted = review("routes: [{methods: [a.*], idempotent: 'true'}]").unwrap();
        assert_eq!(format!("{:?}", quoted.policy), format!("{:?}", plain.policy));
    }

    #[test]
    fn a_local_tag_is_refused_only_in_a_new_policy() {
        let text = "default: !str allow";
        assert!(review(text).is_err());
        assert_eq!(parse(text).unwrap().policy.default, DefaultAccess::Allow);
    }
}
