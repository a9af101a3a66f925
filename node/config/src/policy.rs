//! Reads the YAML of the cluster's policy, and runs its tests. docs/policy.md explains the keys.

use super::{error::one_line, parse_duration, sources::no_break_space};
use p2p_core::{
    MethodPath, Scope,
    method::is_reserved,
    policy::{
        Allow, Labels, MAX_DOCUMENT_BYTES, NameGlob, Policy, Route, Rule, Rules, Subset, Verdict, Workload,
        as_caller,
    },
    suggest::nearest,
};
use serde::{Deserialize, Deserializer};
use serde_saphyr::{MergeKeyPolicy, MessageFormatter as _, Options, Spanned, UserMessageFormatter};
use std::{collections::BTreeMap, fmt, str::FromStr};

/// The document that leaves all as without a policy.
pub const NO_RULES: &str = "default: allow";

/// The maximum number of subsets in a split; each call looks at all of them.
const MAX_SUBSETS: usize = 16;
/// The maximum number of mistakes, or of warnings, that are reported.
const MAX_MISTAKES: usize = 20;

/// The parser's words for a wrong shape, and ours.
const SHAPES: [(&str, &str); 4] = [
    ("expected mapping start", "expected `key: value`"),
    ("expected sequence start", "expected a list, such as [a, b]"),
    ("expected string scalar", "expected text, not a list or `key: value` (workload:NAME has no space)"),
    ("null is not allowed here", "a value is missing; write `key: value`, with a space after the colon"),
];

/// The mistakes in a document, as `line N: what` each.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct Mistakes(pub Vec<String>);

type Text = Spanned<String>;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    mode: Option<Text>,
    #[serde(deserialize_with = "not_null")]
    default: Option<Text>,
    // Optional, because a key whose entries are all commented out is null.
    workloads: Option<BTreeMap<String, WorkloadEntry>>,
    access: Option<Vec<RuleEntry>>,
    routes: Option<Vec<RouteEntry>>,
    tests: Option<Vec<TestEntry>>,
}

/// A bare `default:` must not mean `allow`.
fn not_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Text>, D::Error> {
    Text::deserialize(deserializer).map(Some)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WorkloadEntry {
    nodes: Vec<Text>,
    user: Text,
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
struct RouteEntry {
    methods: Spanned<Vec<String>>,
    #[serde(default)]
    split: Vec<SubsetEntry>,
    timeout: Option<Text>,
    idempotent: Option<bool>,
    hash_on: Option<Text>,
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
    from: Text,
    method: Text,
    expect: Text,
}

/// Reads a policy. An empty document is one that changes nothing.
///
/// # Errors
///
/// The first mistake of syntax or shape; otherwise all mistakes of meaning; otherwise all failing tests.
pub fn parse(text: &str) -> Result<Policy, Mistakes> {
    read(text).map(|reader| reader.policy)
}

/// Checks a document that is to be applied, and returns its warnings, as `line N: what` each.
///
/// # Errors
///
/// As [`parse`], and for a document without keys, which would drop all rules by accident.
pub fn check(text: &str) -> Result<Vec<String>, Mistakes> {
    let reader = read(text)?;
    if !reader.has_keys {
        return Err(Mistakes(vec![format!("the policy is empty; to drop all rules, apply `{NO_RULES}`")]));
    }
    Ok(by_line(reader.warnings))
}

fn read(text: &str) -> Result<Reader, Mistakes> {
    if text.len() > MAX_DOCUMENT_BYTES {
        return Err(Mistakes(vec![format!("the policy is larger than {} KiB", MAX_DOCUMENT_BYTES / 1024)]));
    }
    let document: Option<Document> =
        serde_saphyr::from_str_with_options(text, options()).map_err(|error| {
            let at = error.location().map_or(1, |at| at.line());
            let message = UserMessageFormatter.format_message(error.without_snippet());
            let message = SHAPES.iter().find(|(theirs, _)| *theirs == message).map_or(&*message, |it| it.1);
            Mistakes(by_line(vec![no_break_space(text, at).unwrap_or_else(|| (at, message.to_owned()))]))
        })?;
    let Document { mode, default, workloads, access, routes, tests } = document.unwrap_or_default();
    let has_keys = mode.is_some()
        || default.is_some()
        || workloads.is_some()
        || access.is_some()
        || routes.is_some()
        || tests.is_some();
    let mut reader = Reader { has_keys, ..Reader::default() };
    reader.policy.audit = mode.is_some_and(|mode| reader.is(&mode, "audit", "enforce"));
    reader.policy.default_deny = default.is_some_and(|default| reader.is(&default, "deny", "allow"));
    workloads.into_iter().flatten().for_each(|(name, entry)| reader.workload(&name, entry));
    access.iter().flatten().for_each(|entry| reader.rule(entry));
    routes.into_iter().flatten().for_each(|entry| reader.route(entry));
    if reader.mistakes.is_empty() {
        tests.iter().flatten().for_each(|entry| reader.test(entry));
    }
    if reader.mistakes.is_empty() { Ok(reader) } else { Err(Mistakes(by_line(reader.mistakes))) }
}

fn by_line(mut remarks: Vec<(u64, String)>) -> Vec<String> {
    remarks.sort();
    remarks.iter().take(MAX_MISTAKES).map(|(line, what)| format!("line {line}: {}", one_line(what))).collect()
}

fn options() -> Options {
    let mut options = Options::default();
    options.reject_unsupported_tags = true;
    options.merge_keys = MergeKeyPolicy::Merge;
    options.with_snippet = false;
    options.alias_limits.max_total_replayed_events = 100_000;
    options.budget = serde_saphyr::budget! { max_depth: 16, max_nodes: MAX_DOCUMENT_BYTES, max_total_scalar_bytes: 8 * MAX_DOCUMENT_BYTES, enforce_alias_anchor_ratio: false };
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

#[derive(Default)]
struct Reader {
    policy: Policy,
    mistakes: Vec<(u64, String)>,
    warnings: Vec<(u64, String)>,
    has_keys: bool,
}

impl Reader {
    fn checked<T>(&mut self, text: &Text, value: Result<T, impl fmt::Display>) -> Option<T> {
        let shown: String = text.value.chars().take(100).collect();
        value.map_err(|why| self.mistakes.push((line(text), format!("{shown:?}: {why}")))).ok()
    }

    fn parsed<T: FromStr<Err: fmt::Display>>(&mut self, text: &Text) -> Option<T> {
        self.checked(text, text.value.parse::<T>())
    }

    /// Whether `text` is the word `yes`; the only other that is valid is `no`.
    fn is(&mut self, text: &Text, yes: &str, no: &str) -> bool {
        let word = text.value.to_ascii_lowercase();
        let valid =
            if word == yes || word == no { Ok(word == yes) } else { Err(format!("expected {no} or {yes}")) };
        self.checked(text, valid).unwrap_or_default()
    }

    fn nodes(&mut self, texts: &[Text]) -> Vec<NameGlob> {
        // A name that no node can have would silently match none.
        let valid = |text: &Text| text.value.replace('*', "x").parse::<p2p_core::NodeId>().map(drop);
        texts
            .iter()
            .filter_map(|text| self.checked(text, valid(text)).and_then(|()| self.parsed(text)))
            .collect()
    }

    fn methods(&mut self, texts: &Spanned<Vec<String>>) -> Option<Scope> {
        let own = texts
            .value
            .iter()
            .find(|text| text.split_once('/').is_some_and(|(service, _)| is_reserved(service)));
        let scope = match own {
            Some(own) => Err(format!("{own:?} belongs to the nodes; a policy covers user services only")),
            None => Scope::parse(&texts.value).map_err(|error| error.to_string()),
        };
        scope.map_err(|why| self.mistakes.push((line(texts), why))).ok()
    }

    fn caller(&mut self, text: &Text) -> Option<Allow> {
        if text.value.starts_with("spiffe://") && text.value.contains("/workload/") {
            return self.checked(text, Err("write a workload as workload:NAME"));
        }
        let who: Allow = self.parsed(text)?;
        let known = || self.policy.workloads.keys().map(|name| name.as_str());
        let valid = match who.workload() {
            Some(name) if !known().any(|known| known == name) => Err(match nearest(name, known()) {
                Some(near) => format!("no such workload; did you mean workload:{near}?"),
                None => "no such workload; declare it under `workloads`".to_owned(),
            }),
            None if matches!(who, Allow::User(_)) => {
                Err("a user id differs from host to host; declare a workload".to_owned())
            }
            _ => Ok(who),
        };
        self.checked(text, valid)
    }

    fn workload(&mut self, name: &str, entry: WorkloadEntry) {
        let (at, nodes) = (line(&entry.user), self.nodes(&entry.nodes));
        let user = entry.user.value;
        if user.is_empty() || user.contains(|c: char| c.is_whitespace() || c == ':') || entry.nodes.is_empty()
        {
            self.mistakes
                .push((at, format!("workload {name:?} needs nodes, and the name or id of a Unix user")));
        }
        let overlaps =
            |other: &Workload| other.nodes.iter().any(|a| nodes.iter().any(|b| a.covers(b) || b.covers(a)));
        if let Some((other, _)) =
            self.policy.workloads.iter().find(|(_, other)| other.user == user && overlaps(other))
        {
            self.mistakes
                .push((at, format!("workloads {name} and {other} have the same user on the same nodes")));
        }
        match name.parse() {
            Ok(name) => drop(self.policy.workloads.insert(name, Workload { nodes, user })),
            Err(why) => self.mistakes.push((at, format!("{name:?} is no name of a workload: {why}"))),
        }
    }

    fn rule(&mut self, entry: &RuleEntry) {
        let allow = entry.allow.iter().filter_map(|text| self.caller(text)).collect();
        let via = entry.via.as_deref().map(|via| self.nodes(via));
        if let Some(methods) = self.methods(&entry.methods) {
            let at = line(&entry.methods);
            self.warnings.extend(shadowed(&self.policy.access, &methods, |it| it.line).map(|why| (at, why)));
            self.policy.access.push(&methods, Rule { line: at, allow, via });
        }
    }

    fn route(&mut self, entry: RouteEntry) {
        let (at, known) = (line(&entry.methods), self.mistakes.len());
        let mut subset = |entry: SubsetEntry| {
            let weight = entry.weight.value.parse().map_err(|_| "expected a whole number as the weight");
            // A label that no instance can have would silently match none.
            if let Err(why) = super::Labels::try_from(entry.labels.value.clone()) {
                self.mistakes.push((line(&entry.labels), why.to_string()));
            }
            Some(Subset { weight: self.checked(&entry.weight, weight)?, labels: entry.labels.value })
        };
        let split: Vec<Subset> = entry.split.into_iter().filter_map(&mut subset).collect();
        let repeats =
            || (1..split.len()).any(|at| split[..at].iter().any(|it| it.labels == split[at].labels));
        let weightless = !split.is_empty() && split.iter().all(|subset| subset.weight == 0);
        if self.mistakes.len() == known && (split.len() > MAX_SUBSETS || weightless || repeats()) {
            let why = format!(
                "a split has up to {MAX_SUBSETS} subsets with different labels, and a weight above 0"
            );
            self.mistakes.push((at, why));
        }
        let timeout = entry.timeout.and_then(|text| {
            let timeout = self.checked(&text, parse_duration(&text.value))?;
            self.checked(&text, Some(timeout).filter(|it| !it.is_zero()).ok_or("expected a timeout above 0"))
        });
        let hash_on = entry.hash_on.and_then(|text| {
            let name = text.value.to_ascii_lowercase();
            let is_key = !name.is_empty()
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
            // Nodes remove or rewrite these on the way.
            let is_own = name.starts_with("p2p-") || name.starts_with("grpc-") || name == "authorization";
            self.checked(
                &text,
                (is_key && !is_own)
                    .then_some(name)
                    .ok_or("expected a metadata key of your own, such as x-user-id"),
            )
        });
        if let Some(methods) = self.methods(&entry.methods) {
            self.warnings.extend(shadowed(&self.policy.routes, &methods, |it| it.line).map(|why| (at, why)));
            self.policy
                .routes
                .push(&methods, Route { line: at, split, timeout, idempotent: entry.idempotent, hash_on });
        }
    }

    fn test(&mut self, entry: &TestEntry) {
        let expected = self.is(&entry.expect, "allow", "deny");
        let (Some(who), Some(path)) = (self.caller(&entry.from), self.parsed::<MethodPath>(&entry.method))
        else {
            return;
        };
        if path.is_reserved() {
            self.checked(&entry.method, Err::<(), _>("a policy covers user services only"));
            return;
        }
        let cluster =
            self.policy.cluster().cloned().unwrap_or_else(|| "cluster".parse().expect("a valid id"));
        let (allowed, by) =
            as_caller(&who, &cluster, |caller| match self.policy.decide(caller, path.as_str()) {
                Verdict::Allowed(line) => (true, format!("the rule in line {line}")),
                Verdict::Denied(line) | Verdict::Doubted(line) => (false, format!("the rule in line {line}")),
                Verdict::Unruled => (caller.is(&Allow::Authenticated), "the default".to_owned()),
                Verdict::DeniedByDefault => (false, "the default".to_owned()),
            });
        if allowed != expected {
            let verb = if allowed { "allows" } else { "denies" };
            self.mistakes
                .push((line(&entry.from), format!("this test fails: {by} {verb} {who} to call {path}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = include_str!("../../core/fuzz/corpus/policy/00");

    #[test]
    fn every_key_is_read_however_the_file_is_saved() {
        let quoted = EXAMPLE.replace("weight: 5", "weight: '5'").replace("true", "yes").replace('\n', "\r\n");
        for text in [EXAMPLE, &quoted] {
            let policy = parse(text).unwrap();
            assert!(policy.default_deny && !policy.audit);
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
    fn three_thousand_rules_fit() {
        let rules = (0..3000)
            .map(|at| format!("  - methods: [team{at}.Service/*]\n    allow: [admin, deploy-{at}]\n"));
        assert_eq!(
            parse(&format!("access:\n{}", String::from_iter(rules))).unwrap().access.entries().len(),
            3000
        );
    }

    #[test]
    fn mistakes_name_their_line_and_cause() {
        for (right, wrong, expected) in [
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
                "line 16: this test fails: the rule in line 6 allows workload:orders",
            ),
        ] {
            let mistakes = parse(&EXAMPLE.replacen(right, wrong, 1)).unwrap_err().to_string();
            assert!(mistakes.starts_with(expected), "{wrong}: {mistakes}");
        }
        assert_eq!(parse("mode: a\ndefault: b").unwrap_err().0.len(), 2);
        assert!(parse(&"#".repeat(MAX_DOCUMENT_BYTES + 1)).unwrap_err().to_string().contains("256 KiB"));
    }
}
