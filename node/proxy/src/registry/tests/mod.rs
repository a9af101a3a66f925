mod active;
mod returning;
mod upkeep;

use super::{
    testing::{SCHEMA, host_orders, orders_get},
    *,
};
use crate::limit::RateClass;
use p2p_balancer::Condition;
use p2p_gossip::{
    engine::MemberView,
    membership::Rtt,
    record::{RecordView, Signer},
};
use p2p_proto::v1::{
    Idempotency, MemberState, NodeRecord, ServiceMethod, ServiceRecord, ServiceState, StreamingKind,
};
use p2p_types::{Epoch, Role, SpiffeId, outcome::CallOutcome};

/// The method at `path`, or the fault that an admin would get.
fn resolve(registry: &Registry, path: &str) -> Result<Arc<Method>, p2p_transport::error::Fault> {
    registry.find(path).ok_or_else(|| registry.absent(path).unwrap_or_else(|| registry.unknown(path)))
}

/// A live member that provides `shop.Orders/Get`. Every byte of its descriptors' hash is `digest`.
fn member(node: &str, digest: u8) -> (NodeId, MemberView) {
    let id: NodeId = node.parse().expect("a node id");
    let method = ServiceMethod {
        name: "Get".to_owned(),
        streaming: StreamingKind::Unary.into(),
        ..ServiceMethod::default()
    };
    let service = ServiceRecord {
        name: "shop.Orders".to_owned(),
        methods: vec![method],
        state: ServiceState::Serving.into(),
        descriptor_digest: vec![digest; 32].into(),
        ..ServiceRecord::default()
    };
    let records = RecordView {
        node: NodeRecord::default(),
        services: [("shop.Orders".parse().expect("a name"), Arc::new(service))].into(),
        not_granted: Vec::new(),
        signer: Signer {
            id: SpiffeId::new("shop".parse().expect("a cluster"), Role::Worker, id.clone()),
            grant: None,
            expires_at: 0,
        },
    };
    let view = MemberView {
        state: MemberState::Alive,
        since_unix_ms: 0,
        epoch: Epoch(1),
        current: true,
        address: Some("127.0.0.1:9".parse().expect("an address")),
        rtt: Rtt::default(),
        records: Arc::new(records),
        evicted: false,
    };
    (id, view)
}

/// The member with a changed record of its service.
fn changed(
    (id, mut member): (NodeId, MemberView),
    change: impl Fn(&mut ServiceRecord),
) -> (NodeId, MemberView) {
    for service in Arc::make_mut(&mut member.records).services.values_mut() {
        change(Arc::make_mut(service));
    }
    (id, member)
}

fn streaming(member: (NodeId, MemberView)) -> (NodeId, MemberView) {
    changed(member, |service| service.methods[0].streaming = StreamingKind::Server.into())
}

#[test]
fn the_stop_of_its_previous_life_does_not_stick_to_the_instances_of_a_node() {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    host_orders(&registry, StreamingKind::Server, ServiceState::Serving);
    for stopping in [true, false] {
        let (node, mut own) = member("c1", 1);
        Arc::make_mut(&mut own.records).node.stopping = stopping;
        registry.update(Arc::new(View::from_iter([(node, own)])));
        assert_eq!(registry.instance("shop.Orders", "").expect("serving").state.is_stopping(), stopping);
    }
}

#[test]
fn methods_outside_p2p_v1_have_the_class_grpc_apart_from_health_checks() {
    for (service, class) in [
        ("shop.Orders", RateClass::Grpc),
        ("grpc.reflection.v1.ServerReflection", RateClass::Grpc),
        ("grpc.health.v1.Health", RateClass::Health),
        ("p2p.v1.RpcService", RateClass::Rpc),
        ("p2p.v1.ClusterService", RateClass::Default),
    ] {
        assert_eq!(table::rate_class(service), class, "{service}");
    }
}

#[test]
fn of_two_different_descriptors_the_first_wins_and_the_dispute_is_reported() {
    let metrics = Metrics::default();
    let registry = Registry::new("c1".parse().expect("a node id"), &metrics);
    let disputed = || {
        let text = metrics.encode(p2p_telemetry::Format::Prometheus).expect("encodes");
        text.lines().any(|line| line == "p2p_services_disputed 1")
    };
    let digest = || resolve(&registry, "/shop.Orders/Get").expect("known").descriptor_digest;
    registry.update(Arc::new(View::from_iter([member("w2", 2), member("w1", 1)])));
    assert_eq!((digest(), disputed()), (Some([1; 32]), true));
    registry.update(Arc::new(View::from_iter([member("w2", 2)])));
    assert_eq!((digest(), disputed()), (Some([2; 32]), false));
}

#[test]
fn what_most_providers_publish_describes_a_method_and_what_it_encodes_goes_to_those() {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    let other = changed(member("a1", 2), |service| {
        let more = ServiceMethod { name: "Add".to_owned(), ..service.methods[0].clone() };
        service.methods.push(more);
    });
    registry.update(Arc::new(View::from_iter([other, member("w1", 1), member("w2", 1)])));
    let release = |method: &Method| {
        let nodes: Vec<_> = method.providers.iter().map(|provider| provider.node.to_string()).collect();
        (method.descriptor_digest.map(|digest| digest[0]), nodes.join(" "))
    };
    let expected = |digest, nodes: &str| (Some(digest), nodes.to_owned());
    let get = resolve(&registry, "/shop.Orders/Get").expect("known");
    assert_eq!(release(&get), expected(1, "a1 w1 w2"), "calls that others have encoded go to all");
    assert_eq!(release(get.described()), expected(1, "w1 w2"));
    assert_eq!(release(get.described_by(&"a1".parse().expect("a node id"))), expected(2, "a1"));
    // A method that only one release has is described by that release, and does not describe the others.
    let add = resolve(&registry, "/shop.Orders/Add").expect("known");
    assert_eq!(release(add.described()), expected(2, "a1"));
    assert_eq!(registry.table().method_of("shop.Orders").expect("known").info.path, get.info.path);

    // The release that this node serves takes precedence here, and has no other provider.
    host_orders(&registry, StreamingKind::Server, ServiceState::Serving);
    let streams = ["a1", "w1"].map(|node| streaming(member(node, 1)));
    registry.update(Arc::new(View::from_iter(streams)));
    let get = resolve(&registry, "/shop.Orders/Get").expect("known");
    assert_eq!((get.providers.len(), get.described().providers.len()), (2, 0));
    assert!(get.described().local.is_some());
}

#[test]
fn a_provider_with_a_minority_streaming_kind_is_left_out() {
    let metrics = Metrics::default();
    let registry = Registry::new("c1".parse().expect("a node id"), &metrics);
    let (unary, stream) = (|node| member(node, 1), |node| streaming(member(node, 1)));
    let providers = |members: &[(NodeId, MemberView)]| {
        registry.update(Arc::new(View::from_iter(members.iter().cloned())));
        let method = resolve(&registry, "/shop.Orders/Get").expect("known");
        let nodes: Vec<_> = method.providers.iter().map(|provider| provider.node.to_string()).collect();
        let text = metrics.encode(p2p_telemetry::Format::Prometheus).expect("encodes");
        let conflict = text.lines().any(|line| line == "p2p_methods_conflicting 1");
        (nodes.join(" "), conflict)
    };
    let expected = |nodes: &str, conflict| (nodes.to_owned(), conflict);
    assert_eq!(providers(&[stream("a1")]), expected("a1", false));
    assert_eq!(providers(&[stream("a1"), unary("w1"), unary("w2")]), expected("w1 w2", true));
    // In a tie, the previous kind wins.
    assert_eq!(providers(&[stream("a1"), unary("w1")]), expected("w1", true));
    assert_eq!(providers(&[stream("a1")]), expected("a1", false));
    assert_eq!(providers(&[stream("a1"), unary("w1")]), expected("a1", true));

    // For callers of this node its own service counts, even if other nodes leave it out. That shows here, too.
    host_orders(&registry, StreamingKind::Server, ServiceState::Serving);
    assert_eq!(providers(&[unary("w1"), unary("w2")]), expected("", true));
}

#[test]
fn a_substitute_does_not_keep_out_a_restarted_process() {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    let (right, wrong) = (|| member("w1", 1), || streaming(member("w2", 1)));
    let restarted = || changed(right(), |service| service.state = ServiceState::NotServing.into());
    let provider = |members: Vec<(NodeId, MemberView)>| {
        registry.update(Arc::new(View::from_iter(members)));
        resolve(&registry, "/shop.Orders/Get").expect("known").providers[0].node.to_string()
    };
    assert_eq!(provider(vec![right()]), "w1");
    assert_eq!(provider(vec![restarted(), wrong()]), "w2");
    assert_eq!(provider(vec![right(), wrong()]), "w1");

    // Nor at its own node, where a new service would be in conflict.
    let methods = [orders_get(StreamingKind::Server)];
    assert!(registry.streaming_conflict_error(&methods).is_some());
    host_orders(&registry, StreamingKind::Server, ServiceState::NotServing);
    assert_eq!(registry.streaming_conflict_error(&methods), None);
}

#[test]
fn a_service_that_takes_no_calls_here_has_no_say_in_those_of_others() {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    let describe = |state| {
        host_orders(&registry, StreamingKind::Server, state);
        let method = resolve(&registry, "/shop.Orders/Get").expect("known");
        (method.info.streaming, method.providers.len(), method.descriptor_digest == Some([1; 32]))
    };
    let (ours, theirs) = ((StreamingKind::Server, 0, false), (StreamingKind::Unary, 2, true));
    // It stays known even if nobody else has it.
    assert_eq!(describe(ServiceState::Disabled), ours);
    registry.update(Arc::new(View::from_iter([member("w1", 1), member("w2", 1)])));
    for (state, expected) in [
        (ServiceState::Serving, ours),
        (ServiceState::NotServing, theirs),
        (ServiceState::Draining, ours),
        (ServiceState::Disabled, theirs),
    ] {
        assert_eq!(describe(state), expected, "{state:?}");
    }
}

#[test]
fn a_service_is_described_by_what_this_node_serves_of_it() {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    let newer = changed(member("w1", 1), |service| {
        let more =
            ["Add", "Put"].map(|name| ServiceMethod { name: name.to_owned(), ..service.methods[0].clone() });
        service.methods.extend(more);
    });
    registry.update(Arc::new(View::from_iter([newer])));
    let described_by = || {
        let table = registry.table();
        let method = table.method_of("shop.Orders").expect("known");
        (method.info.path.method().to_owned(), method.is_here())
    };
    assert_eq!(described_by(), ("Add".to_owned(), false));
    for state in [ServiceState::Serving, ServiceState::Draining] {
        host_orders(&registry, StreamingKind::Server, state);
        assert_eq!(described_by(), ("Get".to_owned(), true));
    }
}

#[test]
fn calls_may_be_repeated_only_if_every_provider_says_so() {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    let declared = |node: &str, idempotency: Idempotency| {
        changed(member(node, 1), |service| service.methods[0].idempotency = idempotency.into())
    };
    let repeatable = |members: [(NodeId, MemberView); 2]| {
        registry.update(Arc::new(View::from_iter(members)));
        let method = resolve(&registry, "/shop.Orders/Get").expect("known");
        assert_eq!(method.providers.len(), 2);
        method.is_repeatable()
    };
    let (yes, no) = (Idempotency::Idempotent, Idempotency::Unknown);
    assert!(repeatable([declared("w1", yes), declared("w2", yes)]));
    assert!(!repeatable([declared("w1", yes), declared("w2", no)]));
    assert!(!repeatable([declared("w1", no), declared("w2", yes)]));
}

fn in_zone(node: &str, zone: &str) -> (NodeId, MemberView) {
    let (id, mut member) = member(node, 1);
    Arc::make_mut(&mut member.records).node.zone = zone.to_owned();
    (id, member)
}

#[test]
fn providers_in_the_zone_of_this_node_come_first_and_a_suspect_is_a_last_resort() {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    let (mut suspect, mut leaving) = (in_zone("w4", "east"), in_zone("w5", "east"));
    suspect.1.state = MemberState::Suspect;
    leaving.1.current = false;
    let mut members: std::collections::BTreeMap<_, _> = [
        in_zone("c1", "east"),
        in_zone("w1", "west"),
        in_zone("w2", "east"),
        in_zone("w3", "west"),
        suspect,
        leaving,
    ]
    .into();
    let providers = |members: &std::collections::BTreeMap<NodeId, MemberView>| {
        registry.update(Arc::new(View::from_iter(members.clone())));
        let method = resolve(&registry, "/shop.Orders/Get").expect("known");
        let nodes: Vec<String> = method.providers.iter().map(|provider| provider.node.to_string()).collect();
        (nodes.join(" "), method.near)
    };
    assert_eq!(providers(&members), ("w2 w4 w1 w3".to_owned(), 2));
    assert_eq!(
        resolve(&registry, "/shop.Orders/Get").expect("known").providers[1].condition(),
        Condition::Suspect
    );
    // Without a zone, no provider is nearer than others.
    members.extend([in_zone("c1", ""), in_zone("w3", "")]);
    assert_eq!(providers(&members), ("w1 w2 w3 w4".to_owned(), 0));
}

#[test]
fn what_is_known_of_a_provider_stays_while_it_is_at_one_address() {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    let update = |port: u16| {
        let (id, mut member) = member("w1", 1);
        member.address = Some(([127, 0, 0, 1], port).into());
        registry.update(Arc::new(View::from_iter([(id, member)])));
        resolve(&registry, "/shop.Orders/Get").expect("known").providers[0].clone()
    };
    let provider = update(9);
    provider.in_flight.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    assert_eq!(update(9).snapshot().in_flight, 1);
    assert_eq!(update(10).snapshot().in_flight, 0);
    // Built-in services are counted separately.
    let table = registry.table();
    assert!(!Arc::ptr_eq(&table.nodes[&provider.node], &table.services["shop.Orders"][&provider.node]));
}

#[test]
fn methods_of_a_node_that_is_gone_stay_known_unless_it_was_evicted() {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    let (id, mut member) = member("w1", 1);
    (member.state, member.current) = (MemberState::Down, false);
    let mut is_known = |evicted| {
        member.evicted = evicted;
        registry.update(Arc::new(View::from_iter([(id.clone(), member.clone())])));
        registry.find("/shop.Orders/Get").is_some()
    };
    assert!(is_known(false));
    assert!(!is_known(true));
}

/// 1,000 nodes, each providing one of 100 services with three methods.
fn large_cluster() -> View {
    let member = |number: usize| {
        let (id, mut member) = member(&format!("worker-{number}"), 1);
        let records = Arc::make_mut(&mut member.records);
        let mut service = records.services.pop_first().expect("one").1;
        let name = format!("shop.department{}.v1.Orders", number % 100);
        let methods = ["Create", "Get", "ListByCustomer"];
        Arc::make_mut(&mut service).name.clone_from(&name);
        Arc::make_mut(&mut service).methods = Vec::from(methods.map(|name| ServiceMethod {
            name: name.to_owned(),
            streaming: StreamingKind::Unary.into(),
            ..ServiceMethod::default()
        }));
        records.services.insert(name.parse().expect("a name"), service);
        (id, member)
    };
    (0..1000).map(member).collect()
}

#[test]
fn the_metrics_of_a_thousand_members_fit_a_scrape() {
    let metrics = Metrics::default();
    let registry = Registry::new("c1".parse().expect("a node id"), &metrics);
    registry.update(Arc::new(large_cluster()));
    let methods: Vec<_> = registry.table().methods.values().cloned().collect();
    assert_eq!(methods.len(), 300);
    let call = |method: &Arc<Method>| {
        let guard = method.metrics.begin(RequestRole::Entry, std::time::Instant::now());
        method.metrics.finish(
            &guard,
            tonic::Code::Ok,
            CallOutcome::of_status(tonic::Code::Ok),
            std::time::Duration::from_millis(2),
        );
    };
    let size = || metrics.encode(p2p_telemetry::Format::Prometheus).expect("text").len();
    methods.iter().for_each(call);
    // Each method has 17 lines of about 100 bytes, and 13 of those are buckets.
    assert!(size() < 530_000, "{} bytes", size());
    let text = metrics.encode(p2p_telemetry::Format::Prometheus).expect("text");
    let line = "p2p_requests_total{method=\"shop.department7.v1.Orders/Get\",at=\"entry\",code=\"OK\"} 1";
    assert!(text.lines().any(|found| found == line), "{text}");
}

#[test]
fn a_first_burst_of_faults_has_a_series_that_was_there_before() {
    let metrics = Metrics::default();
    let registry = Registry::new("c1".parse().expect("a node id"), &metrics);
    registry.update(Arc::new(View::from_iter([member("w1", 1)])));
    let has_count = |count: u32| {
        let text = metrics.encode(p2p_telemetry::Format::Prometheus).expect("text");
        let line = format!("p2p_requests_failed_total{{method=\"shop.Orders/Get\"}} {count}");
        text.lines().any(|found| found == line)
    };
    assert!(has_count(0));
    let method = resolve(&registry, "/shop.Orders/Get").expect("known");
    for (part, code) in [
        (RequestRole::Entry, tonic::Code::Ok),
        (RequestRole::Entry, tonic::Code::Unavailable),
        (RequestRole::Entry, tonic::Code::Internal),
        // The caller's own fault, and a failure that the entry node counts.
        (RequestRole::Entry, tonic::Code::NotFound),
        (RequestRole::Provider, tonic::Code::Unavailable),
    ] {
        let guard = method.metrics.begin(part, std::time::Instant::now());
        method.metrics.finish(
            &guard,
            code,
            CallOutcome::of_status(code),
            std::time::Duration::from_millis(2),
        );
    }
    assert!(has_count(2));
}

#[test]
fn a_method_that_nobody_has_any_more_is_forgotten_and_one_too_many_has_no_name() {
    let metrics = Metrics::default();
    let registry = Registry::new("c1".parse().expect("a node id"), &metrics);
    let text = || metrics.encode(p2p_telemetry::Format::Prometheus).expect("text");
    let has_line = |line: &str| text().lines().any(|found| found == line);
    let mut view = large_cluster();
    for (number, member) in view.members.values_mut().enumerate() {
        let services = &mut Arc::make_mut(&mut Arc::make_mut(member).records).services;
        let (_, mut service) = services.pop_first().expect("one");
        Arc::make_mut(&mut service).methods.truncate(1);
        services.insert(format!("shop.Service{number}").parse().expect("a name"), service);
    }
    registry.update(Arc::new(view));
    assert!(has_line("p2p_methods 512") && has_line("p2p_methods_unnamed 488"), "{}", text());
    assert!(has_line("p2p_requests_unnamed_total 0"), "{}", text());
    for method in registry.table().methods.values() {
        let guard = method.metrics.begin(RequestRole::Entry, std::time::Instant::now());
        method.metrics.finish(
            &guard,
            tonic::Code::Ok,
            CallOutcome::of_status(tonic::Code::Ok),
            std::time::Duration::from_millis(2),
        );
    }
    assert!(has_line("p2p_requests_unnamed_total 488"), "{}", text());
    registry.update(Arc::new(View::from_iter([member("w1", 1)])));
    assert!(has_line("p2p_methods 1") && has_line("p2p_methods_unnamed 0"), "{}", text());
}

/// A live member with `records`, which are serving unless they say otherwise.
fn publishing(node: &str, records: Vec<ServiceRecord>) -> (NodeId, MemberView) {
    let (id, mut member) = member(node, 0);
    let named = |mut record: ServiceRecord| {
        record.state = record.state.max(ServiceState::Serving.into());
        (ServiceName::or_pattern(&record.name).expect("a name"), Arc::new(record))
    };
    Arc::make_mut(&mut member.records).services = records.into_iter().map(named).collect();
    (id, member)
}

fn schemaless(name: &str) -> ServiceRecord {
    ServiceRecord { name: name.to_owned(), coverage: Coverage::All.into(), ..ServiceRecord::default() }
}

/// The records of a process whose schema has `service` with the method `Get`, registered under `name`.
fn described(name: &str, service: &str) -> Vec<ServiceRecord> {
    let coverage = Coverage::Unlisted.into();
    let mut record = ServiceRecord::clone(&member("any", 1).1.records.services["shop.Orders"]);
    (record.name, record.coverage) = (service.to_owned(), coverage);
    if name == service {
        return vec![record];
    }
    vec![ServiceRecord { pattern: name.to_owned(), ..record }, ServiceRecord { coverage, ..schemaless(name) }]
}

fn routes(members: Vec<(NodeId, MemberView)>) -> impl Fn(&str) -> Option<String> {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    registry.update(Arc::new(members.into_iter().collect()));
    move |path| {
        let method = registry.find(path)?;
        assert_eq!(method.info.path.as_wire(), path);
        Some(method.providers.iter().map(|provider| provider.node.as_str()).collect::<Vec<_>>().join(" "))
    }
}

#[test]
fn an_exact_name_beats_a_pattern_and_a_longer_pattern_a_shorter_one() {
    let drained = ServiceRecord { state: ServiceState::Draining.into(), ..schemaless("shop.Drained") };
    let route = routes(vec![
        publishing("wide", [described("shop.*", "shop.Stock"), described("shop.*", "shop.v2.Cart")].concat()),
        publishing("narrow", vec![schemaless("shop.v2.*")]),
        publishing("exact", vec![schemaless("shop.Stock"), drained]),
        member("older", 1),
    ]);
    for (path, providers) in [
        ("/shop.Other/Get", Some("wide")),
        ("/shop.v2.Cart/Get", Some("narrow")),
        ("/shop.Stock/Get", Some("exact")),
        ("/shop.Drained/Get", Some("")),
        ("/shop.Orders/Get", Some("older")),
        ("/shop.Orders/Put", None),
        ("/shopping.Cart/Get", None),
        ("/shop.Other/not a method", None),
    ] {
        assert_eq!(route(path).as_deref(), providers, "{path}");
    }
}

#[test]
fn a_described_method_goes_to_those_that_describe_it_or_have_no_schema() {
    let mut without_get = described("shop.Orders", "shop.Orders");
    without_get[0].methods[0].name = "Old".to_owned();
    let route = routes(vec![
        publishing("a", described("shop.Orders", "shop.Orders")),
        publishing("b", without_get),
        publishing("c", vec![schemaless("shop.Orders")]),
        publishing("d", described("bank.*", "bank.Ledger")),
        publishing("e", described("bank.*", "bank.Loans")),
        publishing("f", vec![schemaless("bank.*")]),
    ]);
    for (path, providers) in [
        ("/shop.Orders/Get", "a c"),
        ("/shop.Orders/New", "a b c"),
        ("/bank.Ledger/Get", "d f"),
        ("/bank.Ledger/New", "d f"),
        ("/bank.Other/Get", "d e f"),
    ] {
        assert_eq!(route(path).as_deref(), Some(providers), "{path}");
    }
}

#[test]
fn the_longest_timeout_of_all_providers_wins_and_zero_is_longest() {
    let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
    let with = |node, timeout_ms, stream_idle_timeout_ms| {
        publishing(node, vec![ServiceRecord { timeout_ms, stream_idle_timeout_ms, ..schemaless("shop.*") }])
    };
    let members = [with("a", Some(5), Some(0)), with("b", Some(9), Some(7)), with("c", None, None)];
    registry.update(Arc::new(members.into_iter().collect()));
    assert_eq!(registry.find("/shop.A/B").expect("routed").timeouts, Timeouts::from_millis(Some(9), Some(0)));
}

/// What a node registers, and the services that it describes under a pattern.
type Registration = (&'static str, bool);

const NAMES: [&str; 5] = ["a.*", "a.b.*", "a.b.C", "a.D", "e.F"];

fn registrant(node: &str, (name, has_schema): Registration) -> (NodeId, MemberView) {
    let (id, mut view) = member(node, 1);
    let described = view.records.services.values().next().expect("a service").as_ref().clone();
    let is_pattern = name.ends_with(".*");
    let record = |service: &str, with_methods: bool| ServiceRecord {
        name: service.to_owned(),
        pattern: if is_pattern { name.to_owned() } else { String::new() },
        methods: if with_methods { described.methods.clone() } else { Vec::new() },
        coverage: if has_schema { Coverage::Unlisted } else { Coverage::All }.into(),
        ..described.clone()
    };
    let mut records = vec![record(name, has_schema && !is_pattern)];
    records.extend((is_pattern && has_schema).then(|| record("a.b.C", true)));
    let named = records
        .into_iter()
        .map(|record| (ServiceName::or_pattern(&record.name).expect("a name"), Arc::new(record)));
    Arc::make_mut(&mut view.records).services = named.collect();
    (id, view)
}

proptest::proptest! {
    /// The model: a service is routed as in a cluster without the nodes that may not provide it.
    #[test]
    fn a_provider_that_the_policy_excludes_is_as_good_as_absent(
        registrations in proptest::collection::vec((proptest::sample::select(&NAMES[..]), proptest::bool::ANY), 1..5),
        entries in proptest::collection::vec((proptest::sample::select([&NAMES[..], &["*"]].concat()), 0..16_usize), 0..4),
    ) {
        let permits = |mask: usize| (0..4).filter(move |at| mask >> at & 1 == 1).map(|at| format!("w{at}"));
        let entry = |(name, mask): &(&str, usize)| format!("{{services: ['{name}'], nodes: {:?}}}", Vec::from_iter(permits(*mask)));
        let document = format!("providers: [{}]", Vec::from_iter(entries.iter().map(entry)).join(", "));
        let providers = |mask: usize, document: &str, service: &str| {
            let members = registrations.iter().enumerate().filter(|(at, _)| mask >> at & 1 == 1);
            let registry = Registry::new("c1".parse().unwrap(), &Metrics::default());
            registry.update(Arc::new(members.map(|(at, choice)| registrant(&format!("w{at}"), *choice)).collect()));
            registry.set_policy(Some(Arc::new(p2p_config::policy::parse(document).unwrap().policy)));
            let method = registry.find(&format!("/{service}/Get"));
            Vec::from_iter(method.iter().flat_map(|method| method.providers.iter().map(|provider| provider.node.to_string())))
        };
        for service in ["a.b.C", "a.b.Other", "a.D", "a.Other", "e.F"] {
            let matches = |name: &str| name.strip_suffix('*').map_or(name == service, |start| service.starts_with(start));
            let mask = entries.iter().find(|(name, _)| matches(name)).map_or(15, |(_, mask)| *mask);
            assert_eq!(providers(15, &document, service), providers(mask, "", service), "{service}");
            assert_eq!(providers(15, &format!("mode: audit\n{document}"), service), providers(15, "", service));
        }
    }
}
