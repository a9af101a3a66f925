//! Who is admitted to the built-in methods, and how the others are refused: every kind of caller, access class and rule,
//! against `decisions.txt`. `UPDATE_GOLDEN=1` writes that file; read its diff as you would read a change of the rules.

use super::*;
use std::{collections::BTreeMap, fmt::Write as _};

/// A method of each access class, and each method that has a grant of its own.
const METHODS: &[&str] = &[
    "grpc.health.v1.Health/Check",
    "grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "p2p.v1.AuthService/IssueToken",
    "p2p.v1.ClusterService/Evict",
    "p2p.v1.ClusterService/ListNodes",
    "p2p.v1.EnrollmentService/Renew",
    "p2p.v1.PolicyService/ApplyPolicy",
    "p2p.v1.RegistryService/CheckDrain",
    "p2p.v1.RegistryService/ControlService",
    "p2p.v1.RegistryService/EndStreams",
    "p2p.v1.RegistryService/Lease",
    "p2p.v1.RegistryService/RegisterService",
    "p2p.v1.RegistryService/RegisterUpstream",
    "p2p.v1.RegistryService/RegisterWithOptions",
    "p2p.v1.RegistryService/RegisterWithSettings",
    "p2p.v1.RegistryService/SetServiceState",
    "p2p.v1.RpcService/Call",
    "p2p.v1.SystemService/Echo",
    "p2p.v1.SystemService/Examine",
    GREET,
];

/// The check of a client certificate for an upstream, which is listed like a method.
const UPSTREAM_KEY: &str = "a key for an upstream";

/// Values of `access`: each kind of entry, and each way in which a rule reaches beyond its own method.
const RULES: &[&str] = &[
    "[{methods: [p2p.v1.ClusterService/ListNodes], allow: [anonymous]}]",
    "[{methods: [p2p.v1.ClusterService/ListNodes], allow: [authenticated]}]",
    "[{methods: [p2p.v1.ClusterService/ListNodes], allow: [admin]}]",
    "[{methods: [p2p.v1.ClusterService/ListNodes], allow: [node]}]",
    "[{methods: [p2p.v1.ClusterService/ListNodes], allow: [token]}]",
    "[{methods: [p2p.v1.ClusterService/ListNodes], allow: [ci, 'spiffe://c/worker/*']}]",
    "[{methods: [p2p.v1.ClusterService/ListNodes], allow: ['uid:1000', 'workload:app']}]",
    "[{methods: [p2p.v1.AuthService/IssueToken], allow: [somebody-else]}]",
    "[{methods: [p2p.v1.ClusterService/Evict], allow: ['spiffe://c/admin/bob']}]",
    "[{methods: [demo.Greeter/*], allow: [admin, 'workload:app']}]",
    "[{methods: [p2p.v1.RegistryService/SetServiceState], allow: ['uid:1000']}]",
    "[{methods: [p2p.v1.RegistryService/SetServiceState], allow: ['uid:1000']}, \
      {methods: [p2p.v1.RegistryService/EndStreams], allow: [admin]}]",
    "[{methods: [p2p.v1.RegistryService/RegisterService], allow: ['uid:1000']}]",
    "[{methods: [p2p.v1.RegistryService/RegisterService], allow: ['uid:1000']}, \
      {methods: [p2p.v1.RegistryService/RegisterUpstream], allow: [admin]}]",
    "[{methods: [p2p.v1.RegistryService/RegisterUpstream], allow: [admin]}, \
      {methods: [p2p.v1.RegistryService/RegisterService], allow: ['uid:1000']}]",
    "[{methods: [p2p.v1.RegistryService/RegisterWithSettings], allow: [admin]}, \
      {methods: [p2p.v1.RegistryService/RegisterService], allow: ['uid:1000']}]",
];

fn enter(gate: &Gate, connection: Connection, sent: &[(HeaderName, &str)]) -> Caller {
    let finder = TokenFinder { mark: &TokenMark::of(None), is_token_optional: false };
    let verifier = &gate.coordinator.verifier;
    authenticate::read_credentials(
        &Arc::new(connection),
        &mut headers(sent),
        finder,
        verifier,
        Instant::now(),
        || NOW,
    )
    .expect("known")
}

fn at_port(id: Option<&str>) -> Connection {
    Connection::clone(&connection(id))
}

/// The operator of a node is treated as that node, or as an admin at a coordinator.
fn at_socket(uid: u32, operates_as: Option<&str>) -> Connection {
    of_user(at_port(operates_as), LocalUser { uid, operator: operates_as.is_some() })
}

fn at_listener(connection: Connection, listener: &str) -> Connection {
    let config = Config::from_yaml(&format!("node_id: w\nlisteners: [{listener}]\n"), "test").expect("valid");
    let listener = config.listeners.first().expect("one listener").clone();
    let client = match connection.user() {
        Some(user) => ListenerClient::User(UnixUser::new(user, None)),
        None => ListenerClient::Unknown,
    };
    let node = WORKER.parse().expect("an id");
    Connection::at_listener(connection.address, client, Arc::new(listener), Arc::default(), &node)
}

fn callers(gate: &Gate) -> Vec<(&'static str, Caller)> {
    let direct = |connection| enter(gate, connection, &[]);
    let asserted = |who| enter(gate, at_port(Some(WORKER)), &[(HOP, "1"), (PRINCIPAL, who)]);
    let forwarded =
        |scope| enter(gate, at_port(Some(WORKER)), &[(HOP, "1"), (AUTHORIZATION, &gate.header(scope))]);
    let masqueraded = Connection::new([172, 17, 0, 1].into(), Principal::Anonymous);
    let mut user_workload = direct(at_socket(1002, None));
    user_workload.set_workload(&"c".parse().expect("an id"), &"app".parse().expect("an id"));
    let root_with_token = enter(gate, at_socket(0, Some(WORKER)), &[(AUTHORIZATION, &gate.header("*"))]);
    vec![
        ("anonymous", direct(at_port(None))),
        ("page", direct(at_socket(1000, None).for_page("origin"))),
        ("rebound-page", direct(at_socket(1000, None).for_page("host"))),
        ("hidden-user", direct(at_listener(masqueraded, "{listen: '0.0.0.0:7000'}"))),
        ("admin", direct(at_port(Some(ADMIN)))),
        ("worker", direct(at_port(Some(WORKER)))),
        ("coordinator", direct(at_port(Some("spiffe://c/coordinator/c1")))),
        ("signer", direct(at_port(Some("spiffe://c/token-signer/c1")))),
        ("asserted-admin", asserted(ADMIN)),
        ("asserted-workload", asserted("spiffe://c/workload/app")),
        ("forwarded-anonymous", enter(gate, at_port(Some(WORKER)), &[(HOP, "1")])),
        ("uid-1000", direct(at_socket(1000, None))),
        ("uid-1001", direct(at_socket(1001, None))),
        ("root-of-worker", direct(at_socket(0, Some(WORKER)))),
        ("root-of-coordinator", direct(at_socket(0, Some(ADMIN)))),
        ("root-with-token", root_with_token),
        ("uid-1000-at-listener", direct(at_listener(at_socket(1000, None), "{listen: 7000}"))),
        (
            "root-at-listener",
            direct(at_listener(
                of_user(at_port(None), LocalUser { uid: 0, operator: true }),
                "{listen: 7000}",
            )),
        ),
        ("user-workload", user_workload),
        ("listener-workload", direct(at_listener(at_port(None), "{listen: 7000, workload: app}"))),
        ("token-for-services", gate.bearer("*")),
        ("token-naming-all", gate.bearer(&METHODS.join(" "))),
        ("viewer", gate.bearer("p2p.view/*")),
        ("deployer", gate.bearer("p2p.deploy.shop/*")),
        ("policy-writer", gate.bearer("p2p.policy/*")),
        ("forwarded-viewer", forwarded("p2p.view/*")),
        ("forwarded-deployer", forwarded("p2p.deploy.shop/*")),
    ]
}

fn decide(rules: &AccessRules, caller: &Caller, method: &str) -> String {
    let decision = if method == UPSTREAM_KEY {
        policy::authorize_upstream_key(rules, caller)
    } else {
        policy::authorize(rules, caller, access_of(method), method, "WHAT")
    };
    let Err(fault) = decision else { return "ADMITTED".to_owned() };
    let mut text = format!("{:?}: {}", fault.reason, fault.message.replace(method, "METHOD"));
    if let Some(fact) = &fault.metadata {
        let (key, value) = fact.as_ref();
        write!(text, " [{key}={value}]").unwrap();
    }
    text
}

/// Lists the callers by decision. With `rules`, it leaves out the decisions that are the same without them.
fn describe(text: &mut String, callers: &[(&str, Caller)], rules: Option<&AccessRules>) {
    let no_rules = AccessRules::default();
    for method in METHODS.iter().chain(&[UPSTREAM_KEY]) {
        let mut by_decision: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (name, caller) in callers {
            let decision = decide(rules.unwrap_or(&no_rules), caller, method);
            if rules.is_none() || decision != decide(&no_rules, caller, method) {
                by_decision.entry(decision).or_default().push(name);
            }
        }
        if !by_decision.is_empty() {
            writeln!(text, "  {method}").unwrap();
        }
        for (decision, names) in by_decision {
            writeln!(text, "    {} => {decision}", names.join(" ")).unwrap();
        }
    }
}

#[test]
fn decisions_are_those_of_the_golden_file() {
    let callers = callers(&Gate::new());
    let mut text = "Without rules\n".to_owned();
    describe(&mut text, &callers, None);
    for yaml in RULES {
        writeln!(text, "\nChanged by access: {yaml}").unwrap();
        describe(&mut text, &callers, Some(&Gate::with_rules(yaml).rules));
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/decisions.txt");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, &text).unwrap();
    }
    let golden = std::fs::read_to_string(path).unwrap();
    for (line, (now, pinned)) in (1..).zip(text.lines().zip(golden.lines())) {
        assert_eq!(now, pinned, "line {line} of {path}");
    }
    assert_eq!(text.lines().count(), golden.lines().count());
}

#[test]
fn the_golden_file_has_a_method_of_every_access_class() {
    for access in Access::ALL {
        assert!(METHODS.iter().any(|method| access_of(method) == access), "{access:?}");
    }
}
