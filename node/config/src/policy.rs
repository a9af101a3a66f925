//! Reads the YAML of the cluster's policy, and runs its tests. docs/policy.md explains the keys.

use super::{error::one_line, parse_duration};
use p2p_core::{
    MethodPath, Scope,
    method::is_reserved,
    policy::{
        Allow, Labels, MAX_DOCUMENT_BYTES, NameGlob, Policy, Route, Rule, Subset, Verdict, Workload,
        as_caller,
    },
    suggest::nearest,
};
use serde::Deserialize;
use serde_saphyr::{MergeKeyPolicy, MessageFormatter as _, Options, Spanned, UserMessageFormatter};
use std::{collections::BTreeMap, fmt, str::FromStr};

/// The maximum number of subsets in a split; each call looks at all of them.
const MAX_SUBSETS: usize = 16;
/// The maximum number of mistakes that are reported.
const MAX_MISTAKES: usize = 20;

/// The mistakes in a document, as `line N: what` each.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct Mistakes(pub Vec<String>);

type Text = Spanned<String>;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    mode: Option<Text>,
    default: Option<Text>,
    // Optional, because a key whose entries are all commented out is null.
    workloads: Option<BTreeMap<String, WorkloadEntry>>,
    access: Option<Vec<RuleEntry>>,
    routes: Option<Vec<RouteEntry>>,
    tests: Option<Vec<TestEntry>>,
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
    labels: Labels,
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
    if text.len() > MAX_DOCUMENT_BYTES {
        return Err(Mistakes(vec![format!("the policy is larger than {} KiB", MAX_DOCUMENT_BYTES / 1024)]));
    }
    let document: Option<Document> =
        serde_saphyr::from_str_with_options(text, options()).map_err(|error| {
            let message = one_line(&UserMessageFormatter.format_message(error.without_snippet()));
            Mistakes(vec![format!("line {}: {message}", error.location().map_or(1, |at| at.line()))])
        })?;
    let (document, mut reader) = (document.unwrap_or_default(), Reader::default());
    reader.policy.audit = document.mode.is_some_and(|mode| reader.is(&mode, "audit", "enforce"));
    reader.policy.default_deny = document.default.is_some_and(|default| reader.is(&default, "deny", "allow"));
    document.workloads.into_iter().flatten().for_each(|(name, entry)| reader.workload(&name, entry));
    document.access.iter().flatten().for_each(|entry| reader.rule(entry));
    document.routes.into_iter().flatten().for_each(|entry| reader.route(entry));
    if reader.mistakes.is_empty() {
        document.tests.iter().flatten().for_each(|entry| reader.test(entry));
    }
    let Reader { policy, mut mistakes } = reader;
    mistakes.sort();
    let mistakes =
        mistakes.iter().take(MAX_MISTAKES).map(|(line, what)| format!("line {line}: {}", one_line(what)));
    Some(Mistakes(mistakes.collect())).filter(|it| !it.0.is_empty()).map_or(Ok(policy), Err)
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

#[derive(Default)]
struct Reader {
    policy: Policy,
    mistakes: Vec<(u64, String)>,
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
            self.policy.access.push(&methods, Rule { line: line(&entry.methods), allow, via });
        }
    }

    fn route(&mut self, entry: RouteEntry) {
        let (at, known) = (line(&entry.methods), self.mistakes.len());
        let mut subset = |entry: SubsetEntry| {
            let weight = entry.weight.value.parse().map_err(|_| "expected a whole number as the weight");
            Some(Subset { weight: self.checked(&entry.weight, weight)?, labels: entry.labels })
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
