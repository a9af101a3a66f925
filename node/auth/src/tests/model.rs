//! A property test of authorization.
//!
//! Each generated `Scenario` (a policy, a caller and its way in) runs through the real checks of an entry node and a provider
//! (`actual`), and through a simple model of docs/policy.md (`expected`). The two must agree.

use super::of_user;
use crate::{
    token::{
        Signers,
        tests::{Coordinator, NOW},
    },
    *,
};
use http::{HeaderValue, header::AUTHORIZATION};
use p2p_config::Config;
use p2p_policy::Requester;
use proptest::{
    collection::vec,
    option,
    prelude::*,
    sample::{select, subsequence},
    test_runner::{RngSeed, TestRunner},
};

const GLOBS: [&str; 6] =
    ["*", "shop.*", "shop.Stock/*", "shop.Stock/Get", "shop.Stock/Delete", "bank.Accounts/*"];
const PATHS: [&str; 5] =
    ["shop.Stock/Get", "shop.Stock/Delete", "shop.Stock/delete", "shop.stock/Delete", "bank.Accounts/Get"];
const ALLOWED: [&str; 8] = [
    "anonymous",
    "authenticated",
    "admin",
    "node",
    "token",
    "ci",
    "workload:orders",
    "spiffe://c/admin/alice",
];
const COORDINATOR: &str = "spiffe://c/coordinator/c1";
const WORKER: &str = "spiffe://c/worker/w1";
const ALICE: &str = "spiffe://c/admin/alice";
const ORDERS: &str = "spiffe://c/workload/orders";

#[derive(Clone, Debug)]
struct ModelRule {
    glob: &'static str,
    allow: Vec<&'static str>,
    via: Option<&'static str>,
}

#[derive(Clone, Debug)]
struct ModelPolicy {
    audit: bool,
    /// `allow`, `deny`, or empty.
    default: &'static str,
    /// The node and the uid of the workload `orders`.
    orders: (&'static str, u32),
    rules: Vec<ModelRule>,
}

#[derive(Clone, Copy, Debug)]
enum Client {
    Anonymous,
    Certificate(&'static str),
    Token {
        subject: &'static str,
        scope: &'static str,
    },
    /// Over the local socket.
    User(u32),
    /// The entry node is stolen, and claims this caller.
    Claim(&'static str),
}

#[derive(Clone, Debug)]
struct Scenario {
    policy: Option<ModelPolicy>,
    entry: &'static str,
    entry_access: Vec<ModelRule>,
    /// The `access` of the provider, unless that is the entry node.
    provider_access: Option<Vec<ModelRule>>,
    client: Client,
    /// Whether the entry node makes the call on the client's behalf, as for JSON-RPC.
    generic: bool,
    path: &'static str,
}

/// The probability of `via` in a rule of the policy.
const VIA_SOMETIMES: f64 = 0.4;
/// The probability of `via` in a node's own `access`: in effect, zero.
const VIA_NEVER: f64 = f64::MIN_POSITIVE;

/// Up to three rules, each of which allows some of `callers`.
fn rules(callers: Vec<&'static str>, via_probability: f64) -> impl Strategy<Value = Vec<ModelRule>> {
    let via = option::weighted(via_probability, select(&["w1", "c1"][..]));
    let rule = (select(&GLOBS[..]), subsequence(callers, 1..4), via);
    vec(rule.prop_map(|(glob, allow, via)| ModelRule { glob, allow, via }), 0..4)
}

fn scenario() -> impl Strategy<Value = Scenario> {
    let orders = (select(&["c1", "w1"][..]), select(&[0, 1000][..]));
    let policy =
        (any::<bool>(), select(&["", "allow", "deny"][..]), orders, rules(ALLOWED.into(), VIA_SOMETIMES));
    let policy =
        policy.prop_map(|(audit, default, orders, rules)| ModelPolicy { audit, default, orders, rules });
    let access = || prop_oneof![Just(Vec::new()), rules([&ALLOWED[..], &["uid:1000"]].concat(), VIA_NEVER)];
    let token = (select(&["ci", "other", "workload:orders", "admin"][..]), select(&GLOBS[..]));
    let client = prop_oneof![
        1 => Just(Client::Anonymous),
        2 => select(&[ALICE, "spiffe://c/admin/bob", "spiffe://c/worker/w9"][..]).prop_map(Client::Certificate),
        2 => token.prop_map(|(subject, scope)| Client::Token { subject, scope }),
        3 => select(&[0, 1000, 1001][..]).prop_map(Client::User),
        1 => select(&[ALICE, ORDERS][..]).prop_map(Client::Claim),
    ];
    let entry = select(&[COORDINATOR, WORKER][..]);
    (
        option::weighted(0.9, policy),
        entry,
        access(),
        option::of(access()),
        client,
        any::<bool>(),
        select(&PATHS[..]),
    )
        .prop_map(|(policy, entry, entry_access, provider_access, client, generic, path)| Scenario {
            provider_access: provider_access.or(matches!(client, Client::Claim(_)).then(Vec::new)),
            policy,
            entry,
            entry_access,
            client,
            generic,
            path,
        })
}

fn matches(glob: &str, path: &str) -> bool {
    glob.strip_suffix('*').map_or(glob == path, |start| path.starts_with(start))
}

/// A caller in the model: its name for services, the entries of rules that include it, and the node that claims its certificate.
#[derive(Clone, Debug, Default)]
struct Person {
    name: &'static str,
    entries: Vec<&'static str>,
    claimed_by: Option<&'static str>,
}

impl Person {
    fn named(name: &'static str) -> Self {
        let kind = match name.split('/').nth(3) {
            Some("admin") => "admin",
            Some("workload") => "workload:orders",
            _ => "node",
        };
        Self { name, entries: vec!["authenticated", kind, name], claimed_by: None }
    }

    fn is_in(&self, rule: &ModelRule) -> bool {
        rule.allow.iter().any(|entry| *entry == "anonymous" || self.entries.contains(entry))
    }

    /// A caller whose certificate is not believed.
    fn unverified() -> Self {
        Self { entries: vec!["authenticated"], ..Self::default() }
    }

    /// Whether it is a worker, a workload, or has no name, and so needs a rule unless the default is `allow`.
    fn needs_rule(&self) -> bool {
        let is_trusted = self.entries.iter().any(|entry| ["admin", "token", COORDINATOR].contains(entry));
        self.entries.contains(&"authenticated") && !is_trusted
    }

    /// Whether `rule` believes the node that claims this caller. A node is believed about itself, and about others if `via` names
    /// it. Without `via`, only the coordinator `c1` is.
    fn is_trusted_by(&self, rule: &ModelRule) -> bool {
        self.claimed_by.is_none_or(|node| node == self.name || node.ends_with(rule.via.unwrap_or("c1")))
    }

    /// Whether the caller keeps its name under the deciding `rule`, if any.
    fn is_believed(&self, rule: Option<&ModelRule>) -> bool {
        self.claimed_by.is_none_or(|node| node == self.name || node == COORDINATOR)
            || rule.is_some_and(|rule| self.is_trusted_by(rule))
    }
}

impl Scenario {
    /// The first rule that matches, and those before it that match in another letter case.
    fn deciding<'a>(&self, rules: &'a [ModelRule]) -> (Option<&'a ModelRule>, Vec<&'a ModelRule>) {
        let exact = rules.iter().position(|rule| matches(rule.glob, self.path));
        let before = rules[..exact.unwrap_or(rules.len())].iter().enumerate();
        let before = before
            .filter(|(at, rule)| rules[..*at].iter().all(|earlier| earlier.glob != rule.glob))
            .map(|(_, rule)| rule);
        let similar = before.filter(|rule| matches(&rule.glob.to_lowercase(), &self.path.to_lowercase()));
        (exact.map(|at| &rules[at]), similar.collect())
    }

    /// Whether the policy allows the call; `None` if it leaves that to the node.
    fn ruling(&self, policy: &ModelPolicy, person: &Person) -> Option<bool> {
        let passes = |rule: &ModelRule| {
            if person.is_trusted_by(rule) { person.is_in(rule) } else { Person::unverified().is_in(rule) }
        };
        let (exact, similar) = self.deciding(&policy.rules);
        if similar.into_iter().all(passes) {
            exact.map(passes).or((policy.default == "deny").then_some(false))
        } else {
            Some(false)
        }
    }

    /// The caller after a node with the rules `access`, if that admits it. `without_policy` is who the caller would be if the
    /// cluster had no policy.
    fn at_node(
        &self,
        access: &[ModelRule],
        serves: bool,
        mut person: Person,
        mut without_policy: Person,
    ) -> Option<Person> {
        let policy_rule = self.policy.as_ref().and_then(|policy| self.deciding(&policy.rules).0);
        if !person.is_believed(policy_rule) {
            (person, without_policy) = (Person::unverified(), Person::unverified());
        }
        let mut ruling = None;
        if let Some(policy) = &self.policy {
            ruling = self.ruling(policy, &person);
            // In audit mode, a call that would be denied is handled as if there were no policy.
            if policy.audit && ruling == Some(false) {
                (person, ruling) = (without_policy, None);
            }
        }
        // The node's own rules must admit the caller, too. If neither they nor the policy decide, the caller needs credentials.
        let (own_rule, similar) = self.deciding(access);
        // Without `default`, the provider wants a rule for a worker or workload, unless the policy only audits.
        let is_strict = self.policy.as_ref().is_none_or(|policy| policy.default.is_empty() && !policy.audit);
        let lacks_rule = serves && is_strict && person.needs_rule();
        let admitted = match own_rule {
            Some(rule) => person.is_in(rule),
            None => ruling.is_some() || (person.entries.contains(&"authenticated") && !lacks_rule),
        };
        (ruling != Some(false) && admitted && similar.iter().all(|rule| person.is_in(rule))).then_some(person)
    }

    /// The uid of the workload `orders` at the entry node; `None` if the policy does not put it there.
    fn orders_uid_at_entry(&self) -> Option<u32> {
        let (node, uid) = self.policy.as_ref()?.orders;
        self.entry.ends_with(node).then_some(uid)
    }

    /// Who the client is by its credentials only.
    fn person_without_policy(&self) -> Person {
        match self.client {
            Client::Anonymous | Client::User(1..) => Person::default(),
            // Root is an admin at a coordinator, and elsewhere the node itself.
            Client::User(0) if self.entry == COORDINATOR => Person::named("spiffe://c/admin/uid-0"),
            Client::User(0) => Person::named(self.entry),
            Client::Certificate(name) | Client::Claim(name) => Person::named(name),
            Client::Token { subject, scope } => {
                // Outside its scope, no entry includes a token.
                let mut entries = Vec::new();
                if matches(scope, self.path) {
                    entries.extend(["authenticated", "token"]);
                    if subject == "ci" {
                        entries.push("ci");
                    }
                }
                Person { name: subject, entries, claimed_by: None }
            }
        }
    }

    /// The caller after the entry node, if that admits it.
    fn at_entry(&self) -> Option<Person> {
        let mut without_policy = self.person_without_policy();
        let mut person = match self.client {
            Client::User(uid) if self.orders_uid_at_entry() == Some(uid) => Person::named(ORDERS),
            // Only a node of a workload can speak for it.
            Client::Claim(ORDERS) if self.orders_uid_at_entry().is_none() => return None,
            // A stolen node checks nothing.
            Client::Claim(_) => return Some(without_policy),
            Client::Anonymous | Client::Certificate(_) | Client::Token { .. } | Client::User(_) => {
                without_policy.clone()
            }
        };
        if matches!(self.client, Client::User(1000)) {
            person.entries.push("uid:1000");
            without_policy.entries.push("uid:1000");
        }
        self.at_node(&self.entry_access, self.provider_access.is_none(), person, without_policy)
    }

    /// The caller after a provider with the rules `access`, if that admits the `person` whom the entry node forwards.
    fn at_provider(&self, access: &[ModelRule], mut person: Person) -> Option<Person> {
        // A Unix user is trusted only at its own node.
        person.entries.retain(|entry| *entry != "uid:1000");
        // Only the entry node has seen a certificate.
        let has_certificate = person.name.starts_with("spiffe:") && person.name != ORDERS;
        person.claimed_by = has_certificate.then_some(self.entry);
        // Without a policy, no entry includes a workload.
        let without_policy =
            if person.name == ORDERS { Person { name: ORDERS, ..Person::default() } } else { person.clone() };
        self.at_node(access, true, person, without_policy)
    }

    /// The caller that the service sees, if the call reaches it.
    fn expected(&self) -> Option<&'static str> {
        let person = self.at_entry()?;
        let Some(access) = &self.provider_access else { return Some(person.name) };
        self.at_provider(access, person).map(|person| person.name)
    }

    /// The real `Auth` of the node `id`, with its own rules `access` and the scenario's policy.
    fn node(&self, id: &str, access: &[ModelRule], verifier: &Arc<Verifier>) -> Auth {
        let list = |rules: &[ModelRule]| {
            let rule = |rule: &ModelRule| {
                let via = rule.via.map(|via| format!(", via: [{via}]")).unwrap_or_default();
                format!("{{methods: [{:?}], allow: {:?}{via}}}", rule.glob, rule.allow)
            };
            format!("access: [{}]", rules.iter().map(rule).collect::<Vec<_>>().join(", "))
        };
        let metrics = Metrics::default();
        let auth = Auth::new(verifier.clone(), Revocations::new(&metrics), &metrics);
        auth.reconfigure(
            Config::from_yaml(&format!("node_id: a\n{}", list(access)), "test").expect("valid").access,
            vec![],
        );
        if let Some(ModelPolicy { audit, default, orders: (node, uid), rules }) = &self.policy {
            let mode = if *audit { "audit" } else { "enforce" };
            let default = if default.is_empty() { String::new() } else { format!("default: {default}\n") };
            let text =
                format!("mode: {mode}\n{default}workloads: {{orders: {{nodes: [{node}], user: {uid}}}}}\n");
            let policy = Arc::new(p2p_config::policy::parse(&(text + &list(rules))).expect("valid").policy);
            auth.set_cluster_policy(PolicyState::Active { policy, node: id.parse().expect("an id") });
        }
        auth
    }

    /// The caller that the service sees, and whether the decisions that `rpc explain` asks for allow the call.
    fn actual(&self, coordinator: &Coordinator, verifier: &Arc<Verifier>) -> (Option<String>, bool) {
        let connect = |id: Option<&str>| {
            let principal =
                id.map_or(Principal::Anonymous, |id| Principal::Certificate(id.parse().expect("an id")));
            Connection::new([127, 0, 0, 1].into(), principal)
        };
        let enter = |auth: &Auth, connection: Connection, headers: &mut HeaderMap, generic: bool| {
            let method = (!generic).then_some(self.path);
            let caller = Arc::new(
                auth.authenticate_at(
                    std::time::Instant::now(),
                    || NOW,
                    method,
                    &Arc::new(connection),
                    headers,
                )
                .expect("known"),
            );
            if generic { auth.on_behalf_of(&caller, Access::UserService, self.path) } else { caller }
        };
        let admits =
            |auth: &Auth, caller: &Caller| auth.authorize(caller, Access::UserService, self.path, "").is_ok();
        let mut headers = HeaderMap::new();
        let connection = match self.client {
            Client::Anonymous | Client::Claim(_) => connect(None),
            Client::Certificate(id) => connect(Some(id)),
            Client::Token { subject, scope } => {
                headers.insert(
                    AUTHORIZATION,
                    format!("Bearer {}", coordinator.marked_token(subject, scope)).parse().expect("a value"),
                );
                connect(None)
            }
            Client::User(uid) => {
                let operator = if self.entry == COORDINATOR { "spiffe://c/admin/uid-0" } else { self.entry };
                of_user(connect((uid == 0).then_some(operator)), LocalUser { uid, operator: uid == 0 })
            }
        };
        let entry = self.node(self.entry, &self.entry_access, verifier);
        let provider =
            self.provider_access.as_ref().map(|access| self.node("spiffe://c/worker/p", access, verifier));
        let mut caller = enter(&entry, connection, &mut headers, self.generic);
        let entry_id = self.entry.parse().expect("an id");
        let explained = {
            let requester = caller.requester(self.path);
            let decision = entry.decide(&requester, self.path).expect("open");
            let forwarded: Requester<'_> = requester.presented(decision.identity).forwarded(&entry_id);
            match &provider {
                None => decision.allowed,
                Some(provider) => {
                    (decision.allowed || decision.is_left_to_provider)
                        && provider.decide(&forwarded, self.path).expect("open").allowed
                }
            }
        };
        let mut admitted = admits(&entry, &caller);
        if let Some(provider) = &provider {
            caller.write_credentials(&mut headers);
            if let Client::Claim(name) = self.client {
                headers.insert(PRINCIPAL, HeaderValue::from_static(name));
                admitted = true;
            }
            caller = enter(provider, connect(Some(self.entry)), &mut headers, false);
            admitted &= admits(provider, &caller);
        } else {
            admitted &= entry.authorize_as_provider(&caller, Access::UserService, self.path).is_ok();
        }
        let presented_name =
            String::from_utf8_lossy(caller.principal_header().unwrap_or_default()).into_owned();
        (admitted.then_some(presented_name), explained)
    }
}

#[test]
fn calls_are_decided_as_the_manual_says_and_as_explain_says() {
    let coordinator = Coordinator::new("c", "c1");
    let verifier = Arc::new(Verifier::new(Signers::default(), Box::new(|_| None), &Metrics::default()));
    assert!(verifier.signers().restore(std::slice::from_ref(&coordinator.chain), &coordinator.trust, NOW));
    let config = ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() };
    let config = ProptestConfig { cases: config.cases.max(2000), failure_persistence: None, ..config };
    let result = TestRunner::new(config).run(&scenario(), |scenario| {
        let (presented_name, explained) = scenario.actual(&coordinator, &verifier);
        prop_assert_eq!(presented_name.as_deref(), scenario.expected());
        if !matches!(scenario.client, Client::Claim(_)) {
            prop_assert_eq!(explained, presented_name.is_some());
        }
        if let Some(policy) =
            scenario.policy.clone().filter(|policy| policy.audit && presented_name.is_some())
        {
            let admits =
                |policy| Scenario { policy, ..scenario.clone() }.actual(&coordinator, &verifier).0.is_some();
            let enforced = Some(ModelPolicy { audit: false, ..policy.clone() });
            let open =
                Some(ModelPolicy { audit: false, default: "allow", rules: Vec::new(), ..policy.clone() });
            let is_open = admits(None) || admits(open) || admits(enforced);
            prop_assert!(is_open, "auditing has opened more than `default: allow` does");
        }
        Ok(())
    });
    result.unwrap();
}
