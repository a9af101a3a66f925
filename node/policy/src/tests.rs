use super::*;
use p2p_types::{Principal, Scope, SpiffeId, TokenHolder};
use proptest::prelude::*;
use rand::{SeedableRng as _, rngs::StdRng};

fn cluster() -> ClusterId {
    "test".parse().expect("a cluster id")
}

fn policy(allow: &[&str], via: Option<&str>) -> Policy {
    let allow = allow.iter().map(|who| who.parse().expect("a caller")).collect();
    let via = via.map(|via| vec![via.parse().expect("a glob")]);
    let mut policy = Policy { default: DefaultAccess::Deny, ..Policy::default() };
    policy.access.push(&"shop.*".parse().expect("a scope"), Rule { line: 7, allow, via });
    policy
}

#[test]
fn a_certificate_is_trusted_only_from_coordinators_listed_nodes_and_its_holder() {
    let decide = |via, who: &str, forwarder: &str| {
        let forwarder: SpiffeId = format!("spiffe://{}/{forwarder}", cluster()).parse().unwrap();
        as_caller(&who.parse().unwrap(), &cluster(), |caller| {
            policy(&["admin", "node"], via)
                .verdict(&Requester { forwarded_by: Some(&forwarder), ..*caller }, "shop.A/B")
        })
    };
    assert_eq!(decide(None, "admin", "coordinator/c1"), Verdict::Allowed(7));
    assert_eq!(decide(None, "admin", "worker/gateway-1"), Verdict::UntrustedForwarder(7));
    assert_eq!(decide(Some("gateway-*"), "admin", "worker/gateway-1"), Verdict::Allowed(7));
    assert_eq!(decide(Some("gateway-*"), "admin", "coordinator/c1"), Verdict::UntrustedForwarder(7));
    assert_eq!(decide(None, "node", "worker/worker"), Verdict::Allowed(7));
    assert_eq!(decide(None, "node", "worker/other"), Verdict::UntrustedForwarder(7));
}

#[test]
fn a_token_passes_neither_for_a_workload_nor_for_a_subject_that_nobody_vouches_for() {
    let policy = policy(&["workload:orders", "billing"], None);
    let decide = |subject: &str, subject_vouched, path| {
        let principal = &Principal::Token(TokenHolder { subject: subject.parse().unwrap(), jti: "1".into() });
        policy.verdict(&Requester { subject_vouched, ..Requester::of(principal) }, path)
    };
    assert_eq!(decide("billing", true, "shop.A/B"), Verdict::Allowed(7));
    assert_eq!(decide("billing", false, "shop.A/B"), Verdict::Denied(7));
    assert_eq!(decide("workload:orders", true, "shop.A/B"), Verdict::Denied(7));
    assert_eq!(decide("billing", true, "bank.A/B"), Verdict::DeniedByDefault);
}

proptest! {
    #[test]
    fn the_index_finds_the_first_rule_that_matches(
        globs in prop::collection::vec(r"\*|[ab](\.[ab])?\.\*|[ab](\.[ab]){0,2}/[AB*]", 0..8),
        path in r"[ab](\.[ab]){0,2}/[AB]",
        flips: [bool; 7],
    ) {
        let scopes: Vec<Scope> = globs.iter().map(|glob| glob.parse().unwrap()).collect();
        let mut rules = Rules::default();
        scopes.iter().enumerate().for_each(|(at, scope)| rules.push(scope, at));
        let first = scopes.iter().position(|scope| scope.matches(&path));
        prop_assert_eq!(rules.find(&path).copied(), first);
        let other = path.chars().zip(flips).map(|(letter, flip)| if flip { letter.to_ascii_uppercase() } else { letter.to_ascii_lowercase() });
        let other: String = other.collect();
        prop_assert_eq!(rules.find_in_any_case(&other).copied(), first);
        prop_assert_eq!(scopes.iter().position(|scope| scope.matches_in_any_case(&other)), first);
    }

    #[test]
    fn a_glob_matches_what_the_globs_that_it_covers_match(outer in "[ab*]{1,4}", inner in "[ab*]{1,4}", fill in "[ab]{0,2}") {
        let name = inner.replace('*', &fill);
        let [outer, inner] = [outer, inner].map(|text| text.parse::<NameGlob>().unwrap());
        prop_assert!(inner.matches(&name));
        prop_assert!(!outer.covers(&inner) || outer.matches(&name));
    }
}

#[test]
fn a_glob_matches_whole_names() {
    for (glob, name) in [("web", "web-1"), ("web-*", "my-web-1"), ("*-1", "web-12"), ("ab*ba", "aba")] {
        assert!(!glob.parse::<NameGlob>().unwrap().matches(name), "{glob} {name}");
    }
}

/// The node that each of 10,000 calls prefers. A node is its name, which begins with its release, and whether it is healthy.
fn spread<'a>(split: &[(&str, u32)], nodes: &[(&'a str, bool)], keyed: bool) -> Vec<Option<&'a str>> {
    let release = |name: &str| Labels::from([("release".to_owned(), name[..1].to_owned())]);
    let split =
        split.iter().map(|(name, weight)| Subset { labels: release(name), weight: *weight }).collect();
    let (route, none) = (Route { split, ..Route::default() }, Labels::new());
    let labels: Vec<_> = nodes.iter().map(|(node, _)| release(node)).collect();
    let instances = nodes.iter().zip(&labels);
    let instances: Vec<_> = instances
        .map(|(&(node, healthy), labels)| Instance { node, name: "", labels: [&none, labels], healthy })
        .collect();
    let mut rng = StdRng::seed_from_u64(1);
    let mut call = |key: String| route.select(&instances, keyed.then_some(key.as_bytes()), None, &mut rng);
    (0..10_000).map(|key| Some(nodes[call(format!("user-{key}"))?.preferred[0]].0)).collect()
}

fn share(calls: &[Option<&str>], node: &str) -> usize {
    (calls.iter().filter(|to| **to == Some(node)).count() + 50) / 100
}

#[test]
fn subsets_get_their_weights_and_that_of_an_empty_one_goes_to_the_others() {
    let split = [("b", 75), ("g", 25), ("r", 0)];
    for keyed in [false, true] {
        assert!(
            (24..=26)
                .contains(&share(&spread(&split, &[("b1", true), ("g1", true), ("r1", true)], keyed), "g1"))
        );
        assert_eq!(share(&spread(&split, &[("g1", true), ("r1", true)], keyed), "g1"), 100);
        assert_eq!(share(&spread(&split, &[("b1", false), ("g1", true)], keyed), "g1"), 100);
        assert_eq!(share(&spread(&split, &[("b1", false), ("r1", true)], keyed), "b1"), 100);
        assert_eq!(spread(&split, &[("r1", true), ("x1", true)], keyed)[0], None);
    }
}

#[test]
fn only_the_keys_of_a_lost_instance_move_and_the_order_of_instances_is_irrelevant() {
    let before = spread(&[], &[("a", true), ("b", true), ("c", true), ("d", true)], true);
    assert!(["a", "b", "c", "d"].iter().all(|node| (23..=27).contains(&share(&before, node))));
    let after = spread(&[], &[("d", true), ("c", true), ("a", true)], true);
    assert!(before.iter().zip(&after).all(|(before, after)| before == after || *before == Some("b")));
    assert_eq!(after, spread(&[], &[("a", true), ("b", false), ("c", true), ("d", true)], true));
    let [small, large] =
        [5, 50].map(|weight| spread(&[("b", 95), ("g", weight)], &[("b1", true), ("g1", true)], true));
    assert!(small.iter().zip(&large).all(|(small, large)| small == large || *large == Some("g1")));
}

#[test]
fn an_audit_forgives_a_denial_but_no_false_claim_of_a_workload() {
    let policy = Policy { audit: true, ..policy(&["billing"], None) };
    let decide = |who: &str| {
        let decision =
            as_caller(&who.parse().unwrap(), &cluster(), |caller| policy.decide_typical(caller, "shop.A/B"));
        (decision.allowed, decision.audited)
    };
    assert_eq!(decide("billing"), (true, false));
    assert_eq!(decide("admin"), (true, true));
    assert_eq!(decide("anonymous"), (false, true));
    assert_eq!(decide("workload:unknown"), (false, false));
}

#[test]
fn a_certificate_that_an_untrusted_node_claims_has_no_name_in_any_mode() {
    let identity = |audit, forwarder: &str| {
        let policy = Policy { audit, ..policy(&["anonymous"], None) };
        let forwarder: SpiffeId = format!("spiffe://{}/{forwarder}", cluster()).parse().unwrap();
        as_caller(&Allow::Admin, &cluster(), |caller| {
            policy.identity(&Requester { forwarded_by: Some(&forwarder), ..*caller }, "shop.A/B")
        })
    };
    assert_eq!(identity(false, "worker/w1"), ActsAs::Unverified);
    assert_eq!(identity(false, "coordinator/c1"), ActsAs::Own);
    assert_eq!(identity(true, "worker/w1"), ActsAs::Unverified);
}

/// What a node with the rules `access` decides about `caller`, whose call the node `forwarder` has passed on, if any.
fn decide(policy: Option<&Policy>, access: &[&str], caller: &str, forwarder: Option<&str>) -> Decision {
    let mut own = Rules::default();
    if !access.is_empty() {
        own = self::policy(access, None).access;
    }
    let forwarder: Option<SpiffeId> =
        forwarder.map(|name| format!("spiffe://{}/{name}", cluster()).parse().unwrap());
    let here = "here".parse().unwrap();
    let gate = Gate { policy: policy.map(|policy| (policy, &here)), access: &own };
    as_caller(&caller.parse().unwrap(), &cluster(), |caller| {
        gate.decide(&Requester { forwarded_by: forwarder.as_ref(), ..*caller }, "shop.A/B")
    })
}

#[test]
fn the_default_decides_who_may_call_without_a_rule() {
    let coordinator = format!("spiffe://{}/coordinator/c1", cluster());
    let callers = ["admin", &coordinator, "token", "node", "workload:app", "anonymous"];
    let admitted = |default| {
        let app = Workload {
            name: "app".parse().unwrap(),
            nodes: vec!["*".parse().unwrap()],
            user: String::new(),
            interface: None,
        };
        let policy = Policy { default, workloads: [("app".into(), app)].into(), ..Policy::default() };
        callers.map(|caller| decide(Some(&policy), &[], caller, None).allowed)
    };
    assert_eq!(admitted(DefaultAccess::Unset), [true, true, true, false, false, false]);
    assert_eq!(admitted(DefaultAccess::Allow), [true, true, true, true, true, false]);
    assert_eq!(admitted(DefaultAccess::Deny), [false; 6]);
    assert_eq!(callers.map(|caller| decide(None, &[], caller, None).allowed), admitted(DefaultAccess::Unset));
}

#[test]
fn without_a_default_the_providers_own_access_may_admit_a_worker() {
    let at_entry = decide(None, &[], "node", None);
    assert!(!at_entry.allowed && at_entry.is_left_to_provider);
    assert!(!at_entry.without_defaults().is_left_to_provider);
    assert!(!decide(None, &["admin"], "node", None).is_left_to_provider);

    let at_provider = decide(None, &[], "node", Some("worker/worker"));
    assert!(!at_provider.allowed && !at_provider.is_left_to_provider);
    assert!(decide(None, &["node"], "node", Some("worker/worker")).allowed);
    let deny = Policy { default: DefaultAccess::Deny, ..Policy::default() };
    assert!(!decide(Some(&deny), &["node"], "node", Some("worker/worker")).allowed);
}

#[test]
fn a_workers_claim_of_an_admin_passes_only_where_any_credentials_would() {
    let passes = |policy: Option<&Policy>, access: &[&str]| {
        let decision = decide(policy, access, "admin", Some("worker/w1"));
        assert_eq!(decision.identity, ActsAs::Unverified);
        decision.allowed
    };
    let allow = Policy { default: DefaultAccess::Allow, ..Policy::default() };
    let audit = Policy { audit: true, ..policy(&["admin"], None) };
    let others = Policy { default: DefaultAccess::Unset, ..policy(&["admin", "others:default"], None) };
    assert!(!passes(None, &[]) && !passes(Some(&others), &[]));
    assert!(passes(Some(&allow), &[]) && passes(Some(&audit), &[]));
    assert!(passes(None, &["authenticated"]) && passes(Some(&policy(&["authenticated"], None)), &[]));
    for policy in [None, Some(&allow), Some(&audit)] {
        assert!(!passes(policy, &["admin"]));
    }
}

#[test]
fn a_route_is_displayed_with_each_of_its_settings() {
    assert_eq!(Route { line: 3, ..Route::default() }.to_string(), "line 3 of the policy");
    let route = Route {
        line: 3,
        split: vec![Subset { labels: [("v".to_owned(), "2".to_owned())].into(), weight: 5 }],
        timeout: Some(std::time::Duration::from_secs(1)),
        idempotent: Some(false),
        hash_on: Some("user".to_owned()),
        queue_timeout: Some(std::time::Duration::from_secs(2)),
        long_poll: Some(true),
    };
    let settings =
        "{v=2} with weight 5; hash on user; timeout 1s; not idempotent; queue timeout 2s; long poll";
    assert_eq!(route.to_string(), format!("line 3 of the policy: {settings}"));
}
