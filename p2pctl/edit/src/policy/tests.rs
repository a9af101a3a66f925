use super::*;
use p2p_config::policy;
use p2p_policy::{Gate, Rules, as_caller};
use proptest::{
    collection::vec,
    prelude::*,
    sample::{select, subsequence},
    test_runner::RngSeed,
};
use std::collections::BTreeSet;

const GLOBS: [&str; 6] = ["*", "a.*", "a.B/*", "a.B/Get", "a.B/Put", "a.C/*"];
const PATHS: [&str; 6] = ["a.B/Get", "a.B/Put", "a.B/List", "a.C/Get", "a.D/Get", "b.B/Get"];
const CALLERS: [&str; 8] =
    ["workload:shop", "workload:other", "admin", "node", "token", "ci", "authenticated", "anonymous"];
const WORKLOADS: &str = "workloads:\n  shop: {nodes: [web-*], user: shop}\n  other: {nodes: [web-*]}\n";

fn methods(glob: &str) -> Methods {
    Methods { glob: glob.parse().unwrap(), protocol: None }
}

struct Command(Declaration, Methods);

fn grant(glob: &str, workload: &str, user: &str, nodes: &str) -> Command {
    let name: p2p_types::NodeId = workload.parse().unwrap();
    let nodes = vec![nodes.parse().unwrap()];
    Command(Declaration { name, user: Some(user.to_owned()), nodes, replace: false }, methods(glob))
}

impl Command {
    fn add_to(&self, text: &str) -> Result<Draft> {
        let mut draft = Draft::new(text)?;
        draft.declare(&self.0, None, &self.1.glob)?;
        draft.allow(&self.1, &workload_entry(&self.0.name))?;
        Ok(Draft { text: draft.finish()?, ..draft })
    }
}

fn disallow(text: &str, glob: &str, who: &str) -> Draft {
    let mut draft = Draft::new(text).unwrap();
    draft.disallow(&glob.parse().unwrap(), &[who.parse().unwrap()]).unwrap();
    draft
}

/// The decisions at the entry node, and at a provider behind it.
fn decisions(policy: &Policy, who: &str, path: &str, needs_rule: bool) -> [bool; 2] {
    let entry: p2p_types::SpiffeId = "spiffe://c/worker/web-1".parse().unwrap();
    let gate = Gate { policy: Some((policy, &entry.name)), access: &Rules::default() };
    as_caller(&who.parse().unwrap(), &entry.cluster, |caller| {
        [*caller, caller.forwarded(&entry)].map(|caller| {
            let decision = gate.decide(&caller, path);
            if needs_rule { decision.without_defaults().allowed } else { decision.allowed }
        })
    })
}

fn rule() -> impl Strategy<Value = String> {
    (subsequence(&GLOBS[..], 1..3), subsequence(&CALLERS[..], 0..3), 0..6).prop_map(
        |(methods, allow, form)| match form {
            0 => format!("  - {{methods: {methods:?}, allow: &team {allow:?}}} # kept\n  - {{methods: [b.B/Get], allow: *team}}\n"),
            1 => format!("  - &base\n    methods: {methods:?}\n    allow: {allow:?}\n  - <<: *base # kept\n    methods: [a.B/List]\n"),
            2 => format!("  - methods: {methods:?}\n    allow:\n      - {} # kept\n", allow.first().unwrap_or(&"ci")),
            3 => format!("  - methods: {methods:?} # kept\n    allow: {allow:?}\n    via: [web-1]\n"),
            _ => format!("  # kept\n  - {{methods: {methods:?}, allow: {allow:?}}}\n"),
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn one_workload_stands_for_all_that_no_rule_names(
        rules in vec(rule(), 0..5),
        default in select(&["default: allow", "default: deny", "mode: audit", ""][..]),
        glob in select(&GLOBS[..]),
    ) {
        let unnamed = "  a: {nodes: [a]}\n  z: {nodes: [z]}\n";
        let draft = Draft::new(&format!("{WORKLOADS}{unnamed}{default}\naccess:\n{}", rules.concat())).unwrap();
        let is_listed = |admissions: &[Admission<'_>], who: &Allow, by_rule: bool| {
            admissions.iter().any(|found| found.caller == *who && (found.rule.is_some() || !by_rule))
        };
        let to_any_part = draft.admissions_to_any_part(&methods(glob));
        for name in ["a", "other", "shop", "z"] {
            let who = workload_entry(&name.parse().unwrap());
            let mut by_rule = false;
            for part in draft.parts_of(&methods(glob)) {
                let admission = draft.admission(&part, &who);
                prop_assert_eq!(is_listed(&draft.admissions(&part), &who, false), admission.is_some());
                by_rule |= admission.is_some_and(|admission| admission.rule.is_some());
            }
            prop_assert_eq!(is_listed(&to_any_part, &who, true), by_rule);
        }
    }

    #[test]
    fn only_the_requested_decision_changes(
        rules in vec(rule(), 0..5),
        default in select(&["default: allow", "default: deny", ""][..]),
        methods in select(&["a.B/*", "a.B/Get"][..]),
        name in select(&["shop", "new"][..]),
    ) {
        let rest = format!("{default}\naccess:\n{}", rules.concat());
        let grant = grant(methods, name, name, "web-*");
        let edited = grant.add_to(&format!("{WORKLOADS}{rest}")).unwrap();
        // A new workload starts with what any declared one may do.
        let declared = if name == "new" { "  new: {nodes: [web-*]}\n" } else { "" };
        let before = policy::parse(&format!("{WORKLOADS}{declared}{rest}")).unwrap().policy;
        let after = policy::parse(&edited.text).unwrap().policy;
        for who in CALLERS.into_iter().chain(["workload:new"]) {
            for path in PATHS {
                let is_kept = edited.notes.iter().any(|note| note.starts_with(&format!("{path} keeps")));
                let is_requested = who == format!("workload:{name}") && grant.1.glob.matches(path) && !is_kept;
                for needs_rule in [false, true] {
                    let expected = if is_requested { [true; 2] } else { decisions(&before, who, path, needs_rule) };
                    prop_assert_eq!(decisions(&after, who, path, needs_rule), expected, "{} {}", who, path);
                }
            }
        }
        prop_assert_eq!(edited.text.matches("# kept").count(), rules.len());
        prop_assert_eq!(grant.add_to(&edited.text).unwrap().text, edited.text);
    }

    #[test]
    fn disallow_takes_only_the_named_entry_from_the_named_methods(
        rules in vec(rule(), 1..5),
        glob in select(&GLOBS[..]),
        who in select(&CALLERS[..]),
    ) {
        let before = Draft::new(&format!("{WORKLOADS}access:\n{}", rules.concat())).unwrap();
        let after = disallow(&before.text, glob, who);
        for path in PATHS {
            let [mut expected, found] = [&before, &after].map(|draft| draft.policy.access.find(path).map(|rule| (rule.allow.clone(), rule.via.clone())));
            if let Some((allow, _)) = expected.as_mut().filter(|_| methods(glob).glob.matches(path)) {
                allow.retain(|allow| allow.to_string() != who);
            }
            prop_assert_eq!(found, expected, "{}", path);
        }
        prop_assert_eq!(after.text.matches("# kept").count(), rules.len());
        prop_assert!(!disallow(&after.text, glob, who).is_changed());
    }

    #[test]
    fn under_default_deny_exactly_the_granted_callers_are_admitted(
        commands in vec((0..8, select(&GLOBS[..]), select(&["x", "y", "z"][..])), 1..12),
    ) {
        let mut draft = Draft::new("").unwrap();
        let mut grants = BTreeSet::new();
        for (verb, glob, name) in commands.into_iter().chain([(0, "*", "x")]) {
            let who = format!("workload:{name}");
            let paths = PATHS.into_iter().filter(|path| methods(glob).glob.matches(path));
            let named: BTreeSet<_> = paths.map(|path| (path, who.clone())).collect();
            match verb {
                0 => draft.set_default(DefaultAccess::Deny).unwrap(),
                1 => draft.set_default(DefaultAccess::Allow).unwrap(),
                4 => draft.set_default(DefaultAccess::Unset).unwrap(),
                2 | 3 => {
                    draft = disallow(&draft.text, glob, &who);
                    grants = &grants - &named;
                }
                _ => {
                    draft = grant(glob, name, name, "web-1").add_to(&draft.text).unwrap();
                    grants.extend(named);
                }
            }
            let admitted = |path| draft.admissions(&methods(path)).into_iter().map(move |admission| (path, admission));
            let admitted = PATHS.into_iter().flat_map(admitted).filter(|(_, admission)| draft.policy.default == DefaultAccess::Deny || admission.at_listener);
            prop_assert_eq!(&admitted.map(|(path, admission)| (path, admission.caller.to_string())).collect::<BTreeSet<_>>(), &grants);
        }
    }
}

#[test]
fn other_workloads_follow_a_later_change_of_the_default() {
    let text = grant("a.B/*", "shop", "shop", "web-1").add_to(WORKLOADS).unwrap().text;
    for (default, expected) in [("default: allow", true), ("default: deny", false), ("", false)] {
        let policy = policy::parse(&format!("{text}{default}\n")).unwrap().policy;
        assert_eq!(decisions(&policy, "workload:other", "a.B/Connect", false), [expected; 2]);
        assert_eq!(decisions(&policy, "workload:other", "a.B/Connect", true), [false; 2]);
    }
}

#[test]
fn no_user_moves_to_another_workload() {
    for (name, user, nodes, error) in
        [("shop", "eve", "web-1", "the user shop"), ("app", "shop", "*-1", "use --workload shop")]
    {
        let refusal = grant("a.B/*", name, user, nodes)
            .add_to(&format!("default: allow\n{WORKLOADS}"))
            .unwrap_err()
            .to_string();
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

#[test]
fn a_narrower_rule_gains_the_workload_only_if_it_reserves_nothing() {
    for (method, service, gains) in [
        ("ci", None, false),
        ("ci", Some(""), false),
        ("ci", Some("ci"), false),
        ("ci, node", Some("ci, admin"), false),
        ("ci, admin", Some("admin"), true),
        ("ci, others:default", None, true),
    ] {
        let service =
            service.map(|callers| format!("- {{methods: [a.B/*], allow: [{callers}]}}")).unwrap_or_default();
        let text = format!("access:\n- {{methods: [a.B/Put], allow: [{method}]}}\n{service}");
        let draft = grant("a.B/*", "shop", "shop", "web-1").add_to(&text).unwrap();
        assert_eq!(decisions(&draft.policy, "workload:shop", "a.B/Put", true), [gains; 2], "{text}");
        assert_eq!(draft.notes.concat().contains("policy allow a.B/Put --workload shop"), !gains);
        assert_eq!(draft.warnings.concat().contains("policy disallow a.B/Put --workload shop"), gains);
    }
}

#[test]
fn a_new_workload_gets_a_note_of_its_other_rights() {
    let open = grant("a.B/*", "shop", "root", "*").add_to("default: allow\n").unwrap().notes.join("\n");
    assert!(open.contains("shop can also call every service without a rule, because the default is allow"));
    assert!(open.contains("On every node, root now calls"), "{open}");
    for text in ["default: deny\n", ""] {
        let closed = grant("a.B/*", "shop", "root", "web-*").add_to(text).unwrap().notes.join("\n");
        assert!(!closed.contains("without a rule"), "{closed}");
        assert!(closed.contains("On web-*, root now calls"), "{closed}");
    }
}

#[test]
fn the_default_can_be_removed_from_any_policy() {
    for (text, expected) in [
        ("", ""),
        ("default: allow\n", "mode: enforce\n"),
        ("# ours\nmode: audit\ndefault: deny\naccess: []\n", "# ours\nmode: audit\naccess: []\n"),
        ("{\"default\": \"allow\"}", "{\n  \"mode\": \"enforce\"\n}\n"),
    ] {
        let mut draft = Draft::new(text).unwrap();
        draft.set_default(DefaultAccess::Unset).unwrap();
        assert_eq!(draft.finish().unwrap(), expected);
    }
}

#[test]
fn without_a_default_only_coordinators_among_the_nodes_are_admitted() {
    let admitted = |default: &str| {
        let draft = Draft::new(&format!("{default}\n{WORKLOADS}")).unwrap();
        let admissions = draft.admissions(&methods("a.B/*"));
        comma_separated(admissions.iter().map(|admission| {
            format!("{}{}", admission.caller, if admission.is_coordinators_only { "!" } else { "" })
        }))
    };
    assert_eq!(admitted(""), "admin, node!, token");
    assert_eq!(admitted("default: allow"), "workload:other, workload:shop, admin, node, token");
    assert_eq!(admitted("default: deny"), "");
}

#[test]
fn a_mistyped_workload_is_replaced_only_on_request() {
    let mistyped = grant("a.B/*", "shop", "shpo", "wbe-1").add_to("default: deny\n").unwrap().text;
    let mut correct = grant("a.B/*", "shop", "shop", "web-1");
    correct.add_to(&disallow(&mistyped, "*", "workload:shop").text).unwrap_err();
    correct.0.replace = true;
    let draft = correct.add_to(&mistyped).unwrap();
    assert!(draft.text.contains("shop: {nodes: [web-1], user: shop}"), "{}", draft.text);
}

#[test]
fn a_workload_without_a_rule_keeps_its_nodes() {
    let draft = grant("a.B/*", "shop", "shop", "job-1").add_to(WORKLOADS).unwrap();
    assert_eq!(comma_separated(&draft.policy.workloads["shop"].nodes), "web-*, job-1");
}

#[test]
fn access_beyond_the_arguments_is_a_side_effect() {
    let granted =
        |workload| format!("{WORKLOADS}access: [{{methods: [db/*], allow: ['workload:{workload}']}}]\n");
    for (glob, workload, nodes, expected) in [
        ("db/*", "shop", "job-1", ""),
        ("api/*", "shop", "web-*", ""),
        ("api/*", "shop", "web-1", "let workload shop call api from web-* (except web-1)"),
        ("api/*", "shop", "*", "let clients on * (except web-*) call db, as workload shop"),
        ("db/*", "other", "web-*", ""),
        ("api/*", "other", "web-*", "let the user other call db, as workload other"),
    ] {
        let mut command = grant(glob, workload, workload, nodes);
        let draft = command.add_to(&granted(workload)).unwrap();
        assert_eq!(draft.side_effects.concat(), expected);
        assert!(command.add_to(&draft.text).unwrap().side_effects.is_empty(), "a repetition changes nothing");
        command.0.replace = true;
        assert!(command.add_to(&granted(workload)).unwrap().side_effects.is_empty());
    }
}

#[test]
fn a_separate_workload_has_only_the_new_callers() {
    let draft = Draft::new(SHOP).unwrap();
    for (nodes, interface, expected) in [
        ("stage-*", None, Some("shop-stage [shop] [] stage-*")),
        ("web-*", Some("br-shop"), Some("shop-containers [] [br-shop] web-*")),
        ("web-1", None, None),
        ("*", None, None),
    ] {
        let Command(declaration, _) = grant("api/*", "shop", "shop", nodes);
        let interface: Option<p2p_policy::InterfaceGlob> = interface.map(|text| text.parse().unwrap());
        let described = draft.separate_workload(&declaration, interface.as_ref()).map(|workload| {
            let bridge = comma_separated(&workload.interface);
            format!("{} [{}] [{bridge}] {}", workload.name, workload.user, comma_separated(&workload.nodes))
        });
        assert_eq!(described.as_deref(), expected);
    }
}

#[test]
fn a_wide_rule_of_a_stored_policy_is_reported_until_it_is_narrowed() {
    let rule =
        "{methods: [db/*], allow: ['workload:shop', admin, node, token, 'others:default'], via: ['*']}";
    let mut draft = Draft::new(&format!("{WORKLOADS}access:\n  - {rule}\n")).unwrap();
    let all = methods("*").glob;
    assert!(
        draft.wide_rule_warnings(&all)[0]
            .ends_with("disallow db --caller admin --caller node --caller token")
    );
    draft.disallow(&all, &[Allow::Admin, Allow::Node, Allow::Token]).unwrap();
    assert!(draft.wide_rule_warnings(&all).is_empty());
}

#[test]
fn thousands_of_rules_with_aliases_stay_as_they_are() {
    let rules: String =
        (0..2000).map(|number| format!("- {{methods: [s{number}/*], allow: *team}} # {number}\n")).collect();
    let text = format!("access:\n- {{methods: [first/*], allow: &team [admin]}}\n{rules}");
    let edited = grant("s1000/GET", "shop", "shop", "web-1").add_to(&text).unwrap().text;
    let kept: String = edited.split_inclusive('\n').filter(|line| !line.contains("shop")).collect();
    assert_eq!(kept, format!("{text}workloads:\n"));
}

#[test]
fn a_workload_with_rights_gets_another_interface_only_on_request() {
    let mut draft =
        Draft::new("default: allow\nworkloads:\n  shop: {nodes: [web-1], interface: br-old}\n").unwrap();
    let mut given =
        Declaration { name: "shop".parse().unwrap(), user: None, nodes: Vec::new(), replace: false };
    let interface = "br-new".parse().unwrap();
    let glob = methods("a.B/*").glob;
    let refusal = draft.declare(&given, Some(&interface), &glob).unwrap_err().to_string();
    assert!(refusal.contains("is declared with the interface br-old"), "{refusal}");
    given.replace = true;
    draft.declare(&given, Some(&interface), &glob).unwrap();
    assert!(draft.text.contains("br-new"), "{}", draft.text);
}

const SHOP: &str = "default: deny\nworkloads:\n  shop: {nodes: [web-*], user: shop}\n  jobs: {nodes: [job-1, web-1], user: jobs}\n\
    access:\n  - {methods: [db/*, api/GET], allow: [\"workload:shop\"]}\n";

fn listen(draft: &mut Draft, workload: &str, address: &str, service: &str, protocol: &str) -> Result<()> {
    let service = service.parse().ok();
    let address = p2p_config::ListenAddress::parse(address).unwrap();
    let listener = p2p_policy::PolicyListener {
        is_localhost: address.is_localhost,
        service,
        protocol: protocol.parse().unwrap(),
        ..p2p_policy::PolicyListener::at(address.socket)
    };
    draft.listen(&workload.parse().unwrap(), listener)
}

fn redeclare(draft: &mut Draft, user: &str, nodes: &str, replace: bool) -> Vec<String> {
    let Command(declaration, _) = grant("db/*", "shop", user, nodes);
    draft.warnings.clear();
    draft.declare(&Declaration { replace, ..declaration }, None, &"db/*".parse().unwrap()).unwrap();
    draft.warnings.clone()
}

#[test]
fn a_listener_is_declared_once_for_all_nodes_that_need_it() {
    let mut draft = Draft::new(SHOP).unwrap();
    for _ in 0..2 {
        listen(&mut draft, "shop", "15432", "db", "tcp").unwrap();
        listen(&mut draft, "jobs", "15432", "db", "tcp").unwrap();
        listen(&mut draft, "shop", "[::1]:18080", "api", "http").unwrap();
        listen(&mut draft, "jobs", "18000", "", "grpc").unwrap();
    }
    let text = draft.finish().unwrap();
    let expected = "listeners:
        - {service: db, listen: 15432, nodes: [web-*, job-1]}
        - {service: api, protocol: http, listen: '[::1]:18080', nodes: [web-*]}
        - {listen: 18000, nodes: [job-1, web-1]}";
    assert!(text.starts_with(SHOP), "{text}");
    assert_eq!(mapping(&text).unwrap()["listeners"], mapping(expected).unwrap()["listeners"]);

    let refusal = listen(&mut draft, "shop", "18000", "db", "tcp").unwrap_err().to_string();
    assert!(refusal.contains("on job-1, web-1") && refusal.contains("choose another port"), "{refusal}");
    assert_eq!(draft.finish().unwrap(), text);
}

#[test]
fn a_test_of_the_policy_does_not_keep_access_from_being_removed() {
    let text = "access: [{methods: [a.B/*], allow: [ci, cron]}]\ntests:\n  \
        - {from: cron, method: a.B/Get, expect: allow}\n  - {from: ci, method: a.B/Get, expect: allow}  # deploys\n";
    let mut draft = Draft::new(text).unwrap();
    draft.disallow(&"a.B/*".parse().unwrap(), &["ci".parse().unwrap()]).unwrap();
    draft.finish().unwrap_err();
    draft.expect_denials().unwrap();
    let edited = draft.finish().unwrap();
    assert!(edited.contains("{from: cron, method: a.B/Get, expect: allow}"), "{edited}");
    assert!(edited.contains("expect: deny}  # deploys"), "{edited}");
}

#[test]
fn hosts_and_origins_add_up_in_an_existing_listener() {
    let mut draft = Draft::new(SHOP).unwrap();
    for (workload, host) in [("shop", "a.example"), ("shop", "a.example"), ("jobs", "b.example")] {
        let listener = p2p_policy::PolicyListener {
            hosts: vec![host.to_owned()],
            allowed_origins: vec!["https://app.example".to_owned()],
            ..p2p_policy::PolicyListener::at("127.0.0.1:18000".parse().unwrap())
        };
        draft.listen(&workload.parse().unwrap(), listener).unwrap();
    }
    let [listener] = &draft.policy().listeners[..] else { panic!("{}", draft.text) };
    assert_eq!(listener.hosts, ["a.example", "b.example"]);
    assert_eq!(listener.allowed_origins, ["https://app.example"]);
    assert_eq!(
        draft.notes,
        ["The new `hosts` of the listener 127.0.0.1:18000 also apply on web-* (except web-1)."]
    );
    assert!(draft.side_effects.is_empty());

    let listener = p2p_policy::PolicyListener {
        allowed_origins: vec!["*".to_owned()],
        ..p2p_policy::PolicyListener::at("127.0.0.1:18000".parse().unwrap())
    };
    draft.listen(&"shop".parse().unwrap(), listener).unwrap();
    assert_eq!(
        draft.side_effects,
        ["let pages of the new origins use the listener 127.0.0.1:18000 on job-1"]
    );
}

#[test]
fn new_nodes_of_a_workload_get_a_warning_of_missing_listeners() {
    let mut draft = Draft::new(SHOP).unwrap();
    listen(&mut draft, "shop", "15432", "db", "tcp").unwrap();
    listen(&mut draft, "shop", "18080", "api", "http").unwrap();
    listen(&mut draft, "jobs", "16379", "cache", "tcp").unwrap();
    redeclare(&mut draft, "shop", "app-*", false);
    draft.warnings.clear();
    draft.warn_of_missing_listeners(&"shop".parse().unwrap(), &["web-*".parse().unwrap()]);
    assert_eq!(
        draft.warnings,
        [
            "the listener 127.0.0.1:15432 for db is missing on app-*; to open it: p2pctl policy allow db --workload shop \
             --listen 127.0.0.1:15432",
            "the listener 127.0.0.1:18080 for api is missing on app-*; to open it: add the nodes to that entry of \
             `listeners`, and apply the policy"
        ]
    );
}

#[test]
fn a_replacement_names_who_loses_which_services() {
    for (user, nodes, loser) in [
        ("shop", "web-1", Some("on web-* (except web-1), workload shop")),
        ("shop", "app-1", Some("on web-*, workload shop")),
        ("www", "web-*", Some("on web-*, the user shop")),
        ("shop", "*", None),
    ] {
        let mut warnings = redeclare(&mut Draft::new(SHOP).unwrap(), user, nodes, true);
        warnings.retain(|warning| warning.contains("loses"));
        assert_eq!(
            warnings,
            Vec::from_iter(loser.map(|caller| format!("{caller} loses access to db, api/GET")))
        );
    }
}
