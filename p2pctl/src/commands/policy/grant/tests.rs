use super::*;
use p2p_core::policy::{Gate, Rules};
use proptest::{
    collection::vec,
    prelude::*,
    sample::{select, subsequence},
    test_runner::RngSeed,
};

const GLOBS: [&str; 6] = ["*", "a.*", "a.B/*", "a.B/Get", "a.B/Put", "a.C/*"];
const PATHS: [&str; 6] = ["a.B/Get", "a.B/Put", "a.B/List", "a.C/Get", "a.D/Get", "b.B/Get"];
const CALLERS: [&str; 8] =
    ["workload:shop", "workload:other", "admin", "node", "token", "ci", "authenticated", "anonymous"];
const WORKLOADS: &str = "workloads:\n  shop: {nodes: [web-*], user: shop}\n  other: {nodes: [web-*]}\n";

fn grant(methods: &str, workload: &str, user: &str, nodes: &str) -> Grant {
    Grant {
        methods: methods.parse().unwrap(),
        workload: workload.parse().unwrap(),
        user: Some(user.to_owned()),
        nodes: vec![nodes.parse().unwrap()],
        protocol: Protocol::Tcp,
    }
}

/// The decisions at the entry node, and at a provider behind it.
fn decisions(policy: &Policy, who: &str, path: &str, needs_rule: bool) -> [bool; 2] {
    let entry: p2p_core::SpiffeId = "spiffe://c/worker/web-1".parse().unwrap();
    let gate = Gate { policy: Some((policy, &entry.name)), access: &Rules::default() };
    as_caller(&who.parse().unwrap(), &entry.cluster, |caller| {
        [*caller, caller.forwarded(&entry)].map(|caller| {
            let decision = gate.decide(&caller, path);
            if needs_rule { decision.at_raw_listener().allowed } else { decision.allowed }
        })
    })
}

fn rule() -> impl Strategy<Value = String> {
    (subsequence(&GLOBS[..], 1..3), subsequence(&CALLERS[..], 0..3), any::<bool>()).prop_map(
        |(methods, allow, is_block)| match is_block {
            true => format!("  - methods: {methods:?} # kept\n    allow: {allow:?}\n    via: [web-1]\n"),
            false => format!("  # kept\n  - {{methods: {methods:?}, allow: {allow:?}}}\n"),
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn only_the_requested_decision_changes(
        rules in vec(rule(), 0..5),
        default in select(&["allow", "deny"][..]),
        methods in select(&["a.B/*", "a.B/Get"][..]),
        name in select(&["shop", "new"][..]),
        protocol in select(&[Protocol::Grpc, Protocol::Http, Protocol::Tcp][..]),
    ) {
        let rest = format!("default: {default}\naccess:\n{}", rules.concat());
        let grant = Grant { protocol, ..grant(methods, name, name, "web-*") };
        let edited = grant.add_to(&format!("{WORKLOADS}{rest}")).unwrap();
        // A new workload starts with what any declared one may do.
        let declared = if name == "new" { "  new: {nodes: [web-*]}\n" } else { "" };
        let before = policy::parse(&format!("{WORKLOADS}{declared}{rest}")).unwrap().policy;
        let after = policy::parse(&edited.text).unwrap().policy;
        for who in CALLERS.into_iter().chain(["workload:new"]) {
            for path in PATHS {
                let is_kept = edited.warnings.iter().any(|it| it.starts_with(&format!("{path} keeps")));
                let is_asked = who == format!("workload:{name}") && grant.methods.matches(path) && !is_kept;
                let uses_listener = protocol == Protocol::Http || (protocol == Protocol::Tcp && who.starts_with("workload:"));
                for needs_rule in [false, uses_listener] {
                    let expected = if is_asked { [true; 2] } else { decisions(&before, who, path, needs_rule) };
                    prop_assert_eq!(decisions(&after, who, path, needs_rule), expected, "{} {}", who, path);
                }
            }
        }
        prop_assert_eq!(edited.text.matches("# kept").count(), rules.len());
        prop_assert_eq!(grant.add_to(&edited.text).unwrap().text, edited.text);
    }
}

#[test]
fn other_workloads_follow_a_later_change_of_the_default() {
    let text = grant("a.B/*", "shop", "shop", "web-1").add_to(WORKLOADS).unwrap().text;
    for (default, expected) in [("allow", true), ("deny", false)] {
        let policy = policy::parse(&format!("{text}default: {default}\n")).unwrap().policy;
        assert_eq!(decisions(&policy, "workload:other", "a.B/Connect", false), [expected; 2]);
        assert_eq!(decisions(&policy, "workload:other", "a.B/Connect", true), [false; 2]);
    }
}

#[test]
fn no_user_moves_to_another_workload() {
    for (name, user, nodes, error) in [
        ("shop", "eve", "web-1", "the user shop"),
        ("other", "eve", "web-1", "no user"),
        ("app", "shop", "*-1", "use --workload shop"),
    ] {
        let refusal = grant("a.B/*", name, user, nodes).add_to(WORKLOADS).unwrap_err().to_string();
        assert!(refusal.contains(error), "{refusal}");
    }
}

#[test]
fn a_method_for_admins_opens_only_by_name() {
    for (methods, expected) in [("a.B/*", false), ("a.B/Put", true)] {
        let edited =
            grant(methods, "shop", "shop", "web-1").add_to("access: [{methods: [a.B/Put], allow: [admin]}]");
        let policy = policy::parse(&edited.unwrap().text).unwrap().policy;
        assert_eq!(decisions(&policy, "workload:shop", "a.B/Put", true), [expected; 2]);
    }
}

#[test]
fn json_stays_json_with_its_bom_and_line_ends() {
    let text =
        grant("a.B/*", "shop", "7", "web-1").add_to("\u{feff}{\"default\": \"deny\"}\r\n").unwrap().text;
    let json: serde_json::Value = serde_json::from_str(text.strip_prefix('\u{feff}').unwrap()).unwrap();
    assert_eq!(json["access"][0]["allow"][0], "workload:shop");
    assert_eq!(text.matches('\n').count(), text.matches("\r\n").count());
}

#[test]
fn a_new_policy_has_a_line_for_each_workload_and_rule() {
    let first = grant("a.B/*", "shop", "shop", "web-1").add_to("").unwrap().text;
    let second = grant("a.C/*", "cron", "cron", "web-1").add_to(&first).unwrap().text;
    assert_eq!(second.lines().count(), 6, "{second}");
    assert!(first.lines().all(|line| second.lines().any(|kept| kept == line)), "{second}");
}
