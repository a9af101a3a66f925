//! Reads the YAML of the cluster's policy, and runs its tests. docs/policy.md explains the keys.
//!
//! There are two ways in. `review` reads a new policy strictly. `parse` reads a stored policy, which an earlier release may have
//! accepted, and which must stay readable. While reading, each name is recorded as a *mention*, so that `warnings.rs` can later
//! compare it with what the cluster has.

mod listeners;
mod node_index;
pub mod providers;
mod shared_users;
mod warnings;
mod workload_name;

pub use listeners::{listener_limit_error, parse_host};
pub use warnings::{Inventory, ProvidedService, is_about_absence};
pub(crate) use warnings::{subject_warning, undeclared_workload_error};
pub use workload_name::unused_workload_name;

use super::{
    error::one_line,
    lines::LineMessage,
    parse_duration,
    sources::{message_of, no_break_space},
};
use listeners::ListenerEntry;
use node_index::NodeIndex;
use p2p_policy::{
    Allow, DefaultAccess, InterfaceGlob, Labels, NameGlob, Policy, Providers, Route, Rule, Rules, Subset,
    Workload, as_caller,
};
use p2p_types::{MAX_POLICY_BYTES, MethodPath, NodeId, Scope, ServiceName, method::is_reserved};
use serde::{Deserialize, Deserializer};
use serde_saphyr::{MergeKeyPolicy, Options, Spanned, TagPolicy};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    str::FromStr,
    time::Duration,
};
use warnings::Mention;

/// The document that decides as a cluster without a policy does.
pub const NO_RULES: &str = "mode: enforce";

/// The maximum number of subsets in a split; each call looks at all of them.
const MAX_SUBSETS: usize = 16;
/// The maximum number of errors, or of warnings, that are reported.
const MAX_ERRORS: usize = 20;

/// The errors in a document, each as `line N: message`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct ValidationErrors(pub Vec<String>);

/// A string of the document, with its position.
type Text = Spanned<String>;

/// The top-level keys of a policy, as they are written.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PolicyKeys {
    mode: Option<Text>,
    // A `default:` without a value is an oversight, and is refused.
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

impl PolicyKeys {
    /// Whether the document has any key with a value.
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

/// Reads a key that is present as `Some`, so that a key without a value is not taken for a missing key.
fn not_missing<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WorkloadEntry {
    nodes: Spanned<Vec<Text>>,
    // A `user:` without a value is an oversight, and is refused.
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
    // A key without a value is an oversight, and is refused.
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
/// The first error of syntax or shape; otherwise all semantic errors.
pub fn parse(text: &str) -> Result<Document, ValidationErrors> {
    let mut options = options();
    // A stored policy may have a tag such as `!str`, which is refused in a new policy.
    options.tag_policy = TagPolicy::default();
    read(text, options).map(|(document, _)| document)
}

/// Reads a policy that is to be applied. Unlike [`parse`], this runs the policy's tests, and applies the stricter rules for new
/// input. The checks that depend on the previous policy are left to [`providers::required`] and [`Document::new_shared_users`].
///
/// # Errors
///
/// As [`parse`]; otherwise all failing tests, and too many listeners on a node. Also for an unsupported YAML tag, and for a
/// document without keys, which would drop all rules by accident.
pub fn review(text: &str) -> Result<Document, ValidationErrors> {
    let (document, tests) = read(text, options())?;
    if !document.has_keys {
        return Err(ValidationErrors(vec![format!(
            "the policy is empty; to drop all rules, apply `{NO_RULES}`"
        )]));
    }
    let mut reader = Reader { document, ..Reader::default() };
    reader.check_listener_count();
    for entry in &tests {
        reader.test(entry);
    }
    reader.finish()
}

/// The indexes of the tests in `text` that expect a call to be allowed, although the policy denies it.
pub fn denied_tests(text: &str) -> Vec<usize> {
    let Ok((document, tests)) = read(text, options()) else { return Vec::new() };
    let mut reader = Reader { document, ..Reader::default() };
    let mut denied = Vec::new();
    for (index, entry) in tests.iter().enumerate() {
        let TestEntry { from: Some(from), method: Some(method), .. } = entry else { continue };
        let expects_allowed = reader.is_first_choice(&entry.expect, "allow", "deny");
        if expects_allowed
            && let Some(decision) = reader.test_call(from, method, expects_allowed)
            && !decision.allowed
        {
            denied.push(index);
        }
    }
    denied
}

/// The warnings of [`review`] that need no cluster.
#[cfg(test)]
fn check(text: &str) -> Result<Vec<String>, ValidationErrors> {
    review(text).map(|document| document.warnings(None))
}

/// A valid document.
#[derive(Debug, Default)]
pub struct Document {
    /// The policy that the document describes.
    pub policy: Policy,
    /// Whether the text has any key with a value.
    has_keys: bool,
    /// The warnings about entries that an earlier entry hides.
    shadowed: Vec<LineMessage>,
    /// The names that may deserve a warning, each with its line.
    mentions: Vec<(u64, Mention)>,
    /// The nodes of the workloads, by their user.
    nodes_by_user: BTreeMap<String, NodeIndex<NodeId>>,
    /// The line of each workload's user.
    user_lines: BTreeMap<NodeId, u64>,
    /// The methods of each route.
    routed: Vec<Scope>,
    /// The indices of the routes that list each glob.
    routes_by_glob: BTreeMap<String, BTreeSet<usize>>,
}

/// Reads a document, and returns its tests without running them.
fn read(text: &str, options: Options) -> Result<(Document, Vec<TestEntry>), ValidationErrors> {
    let keys = read_keys(text, options)?;
    let mut reader = Reader::default();
    reader.document.has_keys = keys.has_any();
    if let Some(mode) = &keys.mode {
        reader.document.policy.audit = reader.is_first_choice(mode, "audit", "enforce");
    }
    if let Some(default) = &keys.default {
        let denies = reader.is_first_choice(default, "deny", "allow");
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

/// Parses the YAML, up to the first error of syntax or shape.
fn read_keys(text: &str, options: Options) -> Result<PolicyKeys, ValidationErrors> {
    if text.len() > MAX_POLICY_BYTES {
        return Err(ValidationErrors(vec![format!(
            "the policy is larger than {} KiB",
            MAX_POLICY_BYTES / 1024
        )]));
    }
    let error = match serde_saphyr::from_str_with_options::<Option<PolicyKeys>>(text, options) {
        Ok(keys) => return Ok(keys.unwrap_or_default()),
        Err(error) => error,
    };
    let line = error.location().map_or(1, |location| location.line());
    let first_error =
        no_break_space(text, line).unwrap_or_else(|| LineMessage { line, message: message_of(&error) });
    Err(ValidationErrors(by_line(vec![first_error])))
}

/// The first [`MAX_ERRORS`] of `messages` in the order of their lines, each as `line N: message`.
fn by_line(mut messages: Vec<LineMessage>) -> Vec<String> {
    messages.sort();
    let reported = messages.iter().take(MAX_ERRORS);
    reported.map(|LineMessage { line, message }| format!("line {line}: {}", one_line(message))).collect()
}

/// The parser's options for a policy, which may have more values and aliases than a configuration.
pub(super) fn options() -> Options {
    let mut options = Options::default();
    options.tag_policy = TagPolicy::RejectUnsupported;
    // Templates write `idempotent: "true"`.
    options.coerce_quoted_scalars = true;
    options.merge_keys = MergeKeyPolicy::Merge;
    options.with_snippet = false;
    // Aliases let a small document expand. These limits bound the nesting, and the values and text after expansion.
    options.alias_limits.max_total_replayed_events = 100_000;
    options.budget = serde_saphyr::budget! { max_depth: 16, max_nodes: MAX_POLICY_BYTES, max_total_scalar_bytes: 8 * MAX_POLICY_BYTES, enforce_alias_anchor_ratio: false };
    options
}

fn line_of<T>(value: &Spanned<T>) -> u64 {
    value.referenced.line()
}

/// A warning if an entry of `earlier` already covers one of the globs in `methods`.
fn shadowing_warning<T>(earlier: &Rules<T>, methods: &Scope, line_of_entry: fn(&T) -> u64) -> Option<String> {
    methods.globs().iter().find_map(|glob| {
        let first = line_of_entry(earlier.covering(glob)?);
        Some(format!("this entry never applies to {glob}, because the one in line {first} matches first"))
    })
}

/// What a policy decides about the subject of a test.
struct TestDecision {
    allowed: bool,
    /// The line of the test.
    line: u64,
    /// The decision and its cause, in words.
    explanation: String,
}

/// Builds a document from its entries, and collects their errors.
#[derive(Default)]
struct Reader {
    document: Document,
    errors: Vec<LineMessage>,
    /// The nodes of the workloads, by the head of their interface.
    nodes_by_interface: BTreeMap<Vec<u8>, NodeIndex<NodeId>>,
    /// The nodes of the listeners, by their address. The owner is the index of the listener.
    nodes_by_address: BTreeMap<SocketAddr, NodeIndex<usize>>,
}

/// The values that several kinds of entries have. Each function records an error if its value is invalid.
impl Reader {
    fn finish(self) -> Result<Document, ValidationErrors> {
        if self.errors.is_empty() { Ok(self.document) } else { Err(ValidationErrors(by_line(self.errors))) }
    }

    fn add_error(&mut self, line: u64, message: String) {
        self.errors.push(LineMessage { line, message });
    }

    /// Records an error that quotes `text`.
    fn refuse(&mut self, text: &Text, reason: impl fmt::Display) {
        let excerpt: String = text.value.chars().take(100).collect();
        self.add_error(line_of(text), format!("{excerpt:?}: {reason}"));
    }

    /// The `value` that was parsed from `text`. If parsing has failed, records the error and returns `None`.
    fn checked<T>(&mut self, text: &Text, value: Result<T, impl fmt::Display>) -> Option<T> {
        match value {
            Ok(value) => Some(value),
            Err(reason) => {
                self.refuse(text, reason);
                None
            }
        }
    }

    fn parsed<T: FromStr<Err: fmt::Display>>(&mut self, text: &Text) -> Option<T> {
        self.checked(text, text.value.parse::<T>())
    }

    /// Whether `text` is `first`, in any case. Records an error unless `text` is `first` or `second`.
    fn is_first_choice(&mut self, text: &Text, first: &str, second: &str) -> bool {
        let choice = text.value.to_ascii_lowercase();
        if choice != first && choice != second {
            self.refuse(text, format!("expected {second} or {first}"));
        }
        choice == first
    }

    /// Reads names and patterns of nodes. Invalid items are left out.
    fn nodes(&mut self, texts: &[Text]) -> Vec<NameGlob> {
        let mut globs = Vec::new();
        for text in texts {
            // A name that no node can have would silently match no node. `x` stands in for the wildcard in this check.
            if let Err(reason) = text.value.replace('*', "x").parse::<NodeId>() {
                self.refuse(text, reason);
                continue;
            }
            let Some(glob) = self.parsed::<NameGlob>(text) else { continue };
            self.document.mentions.push((line_of(text), Mention::Nodes(glob.clone())));
            globs.push(glob);
        }
        globs
    }

    /// Reads globs of methods, which must not name the nodes' own services.
    fn methods(&mut self, texts: &Spanned<Vec<String>>) -> Option<Scope> {
        let line = line_of(texts);
        for text in &texts.value {
            if let Some((service, _)) = text.split_once('/')
                && is_reserved(service)
            {
                self.refuse_reserved(line, text);
                return None;
            }
        }
        let scope = match Scope::parse(&texts.value) {
            Ok(scope) => scope,
            Err(error) => {
                self.add_error(line, error.to_string());
                return None;
            }
        };
        self.document.mentions.extend(texts.value.iter().map(|glob| (line, Mention::Methods(glob.clone()))));
        Some(scope)
    }

    fn refuse_reserved(&mut self, line: u64, name: &str) {
        self.add_error(line, format!("{name:?} belongs to the nodes; a policy covers user services only"));
    }

    /// Reads a caller of a rule or a test. A workload must be declared and written as `workload:NAME`, and a user id is refused.
    fn caller(&mut self, text: &Text) -> Option<Allow> {
        if text.value.starts_with("spiffe://") && text.value.contains("/workload/") {
            self.refuse(text, "write a workload as workload:NAME");
            return None;
        }
        let caller_entry: Allow = self.parsed(text)?;
        if let Some(name) = caller_entry.workload() {
            // The search for a similar name reads all workloads, so it is made only for the first errors.
            if self.errors.len() >= MAX_ERRORS && !self.document.policy.workloads.contains_key(name) {
                self.refuse(text, "no such workload");
                return None;
            }
            if let Some(reason) = undeclared_workload_error(name, &self.document.policy) {
                self.refuse(text, reason);
                return None;
            }
        } else if matches!(caller_entry, Allow::User(_)) {
            self.refuse(text, "a user id differs from host to host; declare a workload");
            return None;
        } else if let Allow::Subject(subject) = &caller_entry {
            self.document.mentions.push((line_of(text), Mention::Subject(subject.to_string())));
        }
        Some(caller_entry)
    }
}

/// The entries of `workloads`, `access` and `providers`.
impl Reader {
    fn workload(&mut self, name: &str, entry: WorkloadEntry) {
        let line = entry.user.as_ref().map_or(line_of(&entry.nodes), line_of);
        let nodes = self.nodes(&entry.nodes.value);
        if entry.nodes.value.is_empty() {
            self.add_error(line, format!("workload {name:?} needs nodes"));
        }
        if let Some(user) = &entry.user {
            self.check_user(name, user, &nodes);
        }
        let interface: Option<InterfaceGlob> = entry.interface.as_ref().and_then(|text| self.parsed(text));
        let user = entry.user.map(|user| user.value).unwrap_or_default();
        let workload = match name.parse() {
            Ok(name) => Workload { name, nodes, user, interface },
            Err(reason) => {
                return self.add_error(line, format!("{name:?} is no name of a workload: {reason}"));
            }
        };
        if let Some(text) = &entry.interface {
            self.check_interface(name, &workload, line_of(text));
        }
        self.document.record_user(&workload, line);
        self.document.policy.workloads.insert(name.into(), workload);
    }

    /// Checks that `user` can be a Unix user, and that no other workload has that user on a pattern that covers, or is covered
    /// by, one of `nodes`. Patterns that only intersect are no error here, because stored policies have them.
    fn check_user(&mut self, name: &str, user: &Text, nodes: &[NameGlob]) {
        let line = line_of(user);
        let user = &user.value;
        if user.is_empty() || user.contains(|c: char| c.is_whitespace() || c == ':') {
            let reason = format!("workload {name:?} needs the name or id of a Unix user, or no `user`");
            self.add_error(line, reason);
        }
        if let Some(index) = self.document.nodes_by_user.get(user)
            && let Some(other) = index.find(nodes, |own, theirs, _| own.covers(theirs) || theirs.covers(own))
        {
            let reason = format!("workloads {name} and {other} have the same user on the same nodes");
            self.add_error(line, reason);
        }
        self.document.mentions.push((line, Mention::User(user.clone())));
    }

    /// Checks that no other workload has the interface of `workload` on any of its nodes.
    fn check_interface(&mut self, name: &str, workload: &Workload, line: u64) {
        let Some(interface) = &workload.interface else { return };
        let head = node_index::head(interface);
        let workloads = &self.document.policy.workloads;
        let shares_bridge = |other: &NodeId| {
            workloads.get(other.as_str()).is_some_and(|other| other.shares_bridge_with(workload))
        };
        let other = node_index::related(&self.nodes_by_interface, head.clone())
            .find_map(|index| index.find(&workload.nodes, |_, _, owner| shares_bridge(owner)))
            .cloned();
        if let Some(other) = other {
            let reason = format!("workloads {name} and {other} have the same interface on the same nodes");
            self.add_error(line, reason);
        }
        self.nodes_by_interface.entry(head).or_default().insert(&workload.nodes, &workload.name);
        self.document.mentions.push((line, Mention::Interface(workload.name.clone(), interface.clone())));
    }

    fn rule(&mut self, entry: &RuleEntry) {
        let line = line_of(&entry.methods);
        let allow = entry.allow.iter().filter_map(|text| self.caller(text)).collect();
        let via = entry.via.as_deref().map(|via| self.nodes(via));
        let Some(methods) = self.methods(&entry.methods) else { return };
        if let Some(warning) = shadowing_warning(&self.document.policy.access, &methods, |rule| rule.line) {
            self.document.shadowed.push(LineMessage { line, message: warning });
        }
        self.document.policy.access.push(&methods, Rule { line, allow, via });
    }

    fn providers(&mut self, entry: &ProvidersEntry) {
        let line = line_of(&entry.services);
        let nodes = self.nodes(&entry.nodes);
        let names = &entry.services.value;
        let globs: Vec<String> =
            names.iter().filter_map(|name| self.methods_of_service(name, line)).collect();
        let Ok(services) = Scope::parse(&globs) else {
            let are_names_valid = globs.len() == names.len();
            if are_names_valid {
                let reason = format!("an entry names 1 to {} services", p2p_types::scope::MAX_GLOBS);
                self.add_error(line, reason);
            }
            return;
        };
        if let Some(warning) =
            shadowing_warning(&self.document.policy.providers, &services, |entry| entry.line)
        {
            self.document.shadowed.push(LineMessage { line, message: warning });
        }
        self.document.policy.providers.push(&services, Providers { line, nodes });
    }

    /// The glob for all methods of a service, of a package, or of `*`.
    fn methods_of_service(&mut self, text: &str, line: u64) -> Option<String> {
        if text == "*" {
            return Some(text.to_owned());
        }
        let Ok(name) = ServiceName::or_pattern(text) else {
            self.add_error(line, format!("{text:?}: write a service (shop.Orders), a package (shop.*) or *"));
            return None;
        };
        if name.is_reserved() {
            self.refuse_reserved(line, text);
            return None;
        }
        self.document.mentions.push((line, Mention::Services(text.to_owned())));
        Some(if name.package_pattern().is_some() { text.to_owned() } else { format!("{name}/*") })
    }
}

/// The entries of `routes`.
impl Reader {
    fn route(&mut self, entry: RouteEntry) {
        let line = line_of(&entry.methods);
        let route = Route {
            line,
            split: self.split(entry.split, line),
            timeout: entry.timeout.and_then(|text| self.timeout(&text)),
            idempotent: entry.idempotent,
            hash_on: entry.hash_on.and_then(|text| self.hash_key(&text)),
            queue_timeout: entry.queue_timeout.and_then(|text| self.duration(&text)),
            long_poll: entry.long_poll,
        };
        let Some(methods) = self.methods(&entry.methods) else { return };
        if let Some(warning) = shadowing_warning(&self.document.policy.routes, &methods, |route| route.line) {
            self.document.shadowed.push(LineMessage { line, message: warning });
        }
        for subset in route.split.iter().filter(|subset| subset.weight > 0) {
            self.document.mentions.push((line, Mention::Labels(methods.clone(), subset.labels.clone())));
        }
        self.document.policy.routes.push(&methods, route);
        let index = self.document.routed.len();
        for glob in methods.globs() {
            self.document.routes_by_glob.entry(glob.to_string()).or_default().insert(index);
        }
        self.document.routed.push(methods);
    }

    /// The subsets of the route at `line`. The split as a whole is checked only if each subset is valid.
    fn split(&mut self, entries: Vec<SubsetEntry>, line: u64) -> Vec<Subset> {
        let errors_before = self.errors.len();
        let split: Vec<Subset> = entries.into_iter().filter_map(|entry| self.subset(entry)).collect();
        if self.errors.len() == errors_before && !is_valid_split(&split) {
            let reason = format!(
                "a split has up to {MAX_SUBSETS} subsets with different labels, and a weight above 0"
            );
            self.add_error(line, reason);
        }
        split
    }

    fn subset(&mut self, entry: SubsetEntry) -> Option<Subset> {
        // A label that no instance can have would silently match no instance.
        if let Err(reason) = super::Labels::try_from(entry.labels.value.clone()) {
            self.add_error(line_of(&entry.labels), reason.to_string());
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
        // Nodes remove or rewrite these keys on the way.
        let is_reserved_key =
            name.starts_with("p2p-") || name.starts_with("grpc-") || name == "authorization";
        if name == Route::ENTRY_NODE || (is_key && !is_reserved_key) {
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
    /// Runs one test, and records an error if the policy decides otherwise than the test expects.
    fn test(&mut self, entry: &TestEntry) {
        let expects_allowed = self.is_first_choice(&entry.expect, "allow", "deny");
        let decision = match entry {
            TestEntry { from: Some(from), method: Some(method), node: None, provides: None, .. } => {
                self.test_call(from, method, expects_allowed)
            }
            TestEntry { from: None, method: None, node: Some(node), provides: Some(service), .. } => {
                self.test_provider(node, service)
            }
            _ => {
                let reason = "a test has `from` and `method`, or `node` and `provides`";
                return self.add_error(line_of(&entry.expect), reason.to_owned());
            }
        };
        if let Some(decision) = decision
            && decision.allowed != expects_allowed
        {
            self.add_error(decision.line, format!("this test fails: {}", decision.explanation));
        }
    }

    /// Decides whether the call is allowed when the policy is enforced, whatever its `mode` is now.
    fn test_call(&mut self, from: &Text, method: &Text, expects_allowed: bool) -> Option<TestDecision> {
        // Both are read first, so that both errors are reported.
        let caller_entry = self.caller(from);
        let path = self.parsed::<MethodPath>(method);
        let (Some(caller_entry), Some(path)) = (caller_entry, path) else { return None };
        if path.is_reserved() {
            self.refuse(method, "a policy covers user services only");
            return None;
        }
        self.document.mentions.push((line_of(method), Mention::Methods(path.to_string())));
        let policy = &mut self.document.policy;
        // The test's caller is made up, and belongs to the cluster that the rules name. If they name none, any id will do.
        let cluster = policy.cluster().cloned().unwrap_or_else(|| "cluster".parse().expect("a valid id"));
        // Audit mode allows every call, so it is turned off for this decision.
        let audit = std::mem::take(&mut policy.audit);
        let decision =
            as_caller(&caller_entry, &cluster, |caller| policy.decide_typical(caller, path.as_str()));
        policy.audit = audit;
        // A workload can call in two ways. On the node's socket, the policy's default may admit it. At a listener for TCP or
        // HTTP, only a rule does.
        let at_listener =
            if caller_entry.workload().is_some() { decision.without_defaults() } else { decision };
        let service = path.service();
        let has_listener = policy
            .listeners
            .iter()
            .any(|listener| listener.service.is_some() && listener.target() == service);
        // The way that is harder to pass is tested: an expected `allow` must hold at the listener, if the service has one, and an
        // expected `deny` must hold on the socket.
        let decision = if has_listener && expects_allowed { at_listener } else { decision };
        if decision.allowed && !at_listener.allowed {
            self.document.mentions.push((line_of(from), Mention::AllowedByDefault(service.to_owned())));
        }
        let may = if decision.allowed { "may" } else { "may not" };
        let reason = as_caller(&caller_entry, &cluster, |caller| decision.reason(caller));
        let explanation = format!("{caller_entry} {may} call {path}: {reason}");
        Some(TestDecision { allowed: decision.allowed, line: line_of(from), explanation })
    }

    /// Decides whether `node` may provide `service`.
    fn test_provider(&mut self, node: &Text, service: &Text) -> Option<TestDecision> {
        let id = self.parsed::<NodeId>(node);
        let name = self.checked(service, ServiceName::or_pattern(&service.value));
        let (Some(id), Some(name)) = (id, name) else { return None };
        // Only records the name, for the warning about unknown nodes.
        self.nodes(std::slice::from_ref(node));
        self.document.mentions.push((line_of(service), Mention::Services(name.to_string())));
        let policy = &self.document.policy;
        let allowed = policy.excludes(&id, name.as_str()).is_none();
        let may = if allowed { "may" } else { "may not" };
        let cause = match policy.providers_of(name.as_str()) {
            Some(entry) => format!("the entry in line {}", entry.line),
            None => "default".to_owned(),
        };
        Some(TestDecision {
            allowed,
            line: line_of(node),
            explanation: format!("{id} {may} provide {name}, by {cause}"),
        })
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
        for (invalid, reason) in
            [("shop.Payments/*", "write a service"), ("p2p.*", "belongs to the nodes"), ("", "1 to 64")]
        {
            let errors = check(&format!("providers: [{{services: [{invalid}], nodes: [a]}}]")).unwrap_err();
            assert!(errors.to_string().contains(reason), "{errors}");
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
    fn errors_name_their_line_and_cause() {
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
            let errors = check(&EXAMPLE.replacen(right, invalid, 1)).unwrap_err().to_string();
            assert!(errors.starts_with(expected), "{invalid}: {errors}");
        }
        assert_eq!(parse("mode: a\ndefault: b").unwrap_err().0.len(), 2);
        assert!(parse(&"#".repeat(MAX_POLICY_BYTES + 1)).unwrap_err().to_string().contains("256 KiB"));
    }

    #[test]
    fn a_denial_only_at_the_listener_fails_the_test() {
        let policy = "workloads: {app: {nodes: [w1]}}\n\
                      listeners: [{service: db, protocol: tcp, listen: 15432, nodes: [w1]}]\n\
                      tests: [{from: 'workload:app', method: db/Connect, expect: deny}]\n";
        assert!(check(policy).is_ok());
        let errors = check(&format!("{policy}default: allow")).unwrap_err().to_string();
        assert!(errors.contains("this test fails: workload:app may call db/Connect"), "{errors}");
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
        for (interface, nodes, reason) in [
            ("br-shop-db", "web-1", "the same interface"),
            ("br-*", "*-1", "the same interface"),
            ("'*'", "db-1", "the name of a bridge"),
            ("", "db-1", "a value is missing"),
        ] {
            let errors = both(interface, nodes).unwrap_err().to_string();
            assert!(errors.contains(reason), "{interface}: {errors}");
        }
        assert!(both("br-0123456789ab", "db-1").unwrap().warnings(None)[0].contains("bridge.name"));
    }

    #[test]
    fn an_indistinguishable_workload_is_refused() {
        for (workloads, reason) in [
            ("a: {nodes: []}", "workload \"a\" needs nodes"),
            ("a: {nodes: [web], user: 'x y'}", "needs the name or id of a Unix user"),
            ("a: {nodes: [web], user: 'uid:7'}", "needs the name or id of a Unix user"),
            ("a: {nodes: ['web-*'], user: x}, b: {nodes: [web-1], user: x}", "b and a have the same user"),
            ("'a b': {nodes: [web]}", "is no name of a workload"),
        ] {
            let errors = parse(&format!("workloads: {{{workloads}}}")).unwrap_err().0;
            assert!(errors.len() == 1 && errors[0].contains(reason), "{workloads}: {errors:?}");
        }
        assert!(parse("workloads: {a: {nodes: [web], user: x}, b: {nodes: [db], user: x}}").is_ok());
    }

    #[test]
    fn a_wrong_key_of_a_route_is_one_error() {
        for (key, reason) in [
            ("timeout: 0s", "expected a timeout above 0"),
            ("hash_on: grpc-timeout", "a metadata key of your own"),
            ("hash_on: 'x y'", "a metadata key of your own"),
            ("split: [{labels: {a: b}, weight: 0}]", "a split has up to"),
            ("split: [{labels: {a: b}, weight: 0}, {labels: {a: c}, weight: x}]", "a whole number"),
        ] {
            let errors = parse(&format!("routes: [{{methods: [a.*], {key}}}]")).unwrap_err().0;
            assert!(errors.len() == 1 && errors[0].contains(reason), "{key}: {errors:?}");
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
