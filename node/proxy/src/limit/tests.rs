use super::{budget::Budget, *};
use governor::clock::FakeRelativeClock;
use p2p_config::Config;
use p2p_types::TokenHolder;

const GREET: &str = "demo.Greeter/Hi";
const CALL: &str = "p2p.v1.RpcService/Call";

struct Fixture {
    clock: FakeRelativeClock,
    limits: Limits<FakeRelativeClock>,
    metrics: Metrics,
}

impl Fixture {
    fn new(yaml: &str) -> Self {
        let config = Config::from_yaml(&format!("node_id: a\n{yaml}"), "test").expect("valid");
        let (clock, metrics) = (FakeRelativeClock::default(), Metrics::default());
        let limits = Limits::with_clock(&config, &metrics, clock.clone());
        Self { clock, limits, metrics }
    }

    fn reload(&self, yaml: &str) {
        let config = Config::from_yaml(&format!("node_id: a\n{yaml}"), "test").expect("valid");
        self.limits.reconfigure(&config);
    }

    fn evict_in_steps(&self) {
        self.limits.evict_in_steps().for_each(drop);
    }

    fn charge(&self, class: RateClass, path: &str, caller: &Caller) -> Result<(), Fault> {
        self.limits.charge_caller(class, path, caller)
    }

    /// How many of `tries` calls at once get through.
    fn pass(&self, class: RateClass, path: &str, caller: &Caller, tries: u32) -> u32 {
        (0..tries).map(|_| u32::from(self.charge(class, path, caller).is_ok())).sum()
    }

    fn sample(&self, name: &str) -> Option<f64> {
        let text = self.metrics.encode(p2p_telemetry::Format::Prometheus).expect("text");
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.and_then(|value| value.parse().ok())
    }
}

fn certificate(id: &str) -> Caller {
    Caller::of(Principal::Certificate(id.parse().expect("an id")), [192, 0, 2, 1].into())
}

fn subject(name: &str) -> Caller {
    let holder = TokenHolder { subject: name.parse().expect("a subject"), jti: "1".into() };
    Caller::of(Principal::Token(holder), [192, 0, 2, 1].into())
}

fn anonymous(address: &str) -> Caller {
    Caller::of(Principal::Anonymous, address.parse().expect("an address"))
}

#[test]
fn the_first_minute_of_100_with_a_burst_of_20_lets_120_through_and_not_121() {
    let fixture = Fixture::new("");
    let client = certificate("spiffe://c/admin/alice");
    let mut passed = 0;
    for _millisecond in 0..=60_000 {
        passed += u32::from(fixture.charge(RateClass::Rpc, "", &client).is_ok());
        fixture.clock.advance(Duration::from_millis(1));
    }
    assert_eq!(passed, 120);
    // After a rest, a client has the burst again, and not one request more.
    fixture.clock.advance(Duration::from_secs(600));
    assert_eq!(fixture.pass(RateClass::Rpc, "", &client, 30), 20);
    fixture.clock.advance(Duration::from_secs(600));
    fixture.evict_in_steps();
    assert_eq!(fixture.pass(RateClass::Rpc, "", &client, 30), 20);
}

#[test]
fn a_refusal_names_the_exact_delay_and_the_key() {
    let fixture = Fixture::new("");
    let client = anonymous("192.0.2.7");
    assert_eq!(fixture.pass(RateClass::Rpc, "", &client, 20), 20);
    fixture.clock.advance(Duration::from_millis(2));
    let fault = fixture.charge(RateClass::Rpc, "", &client).expect_err("refused");
    assert_eq!(fault.retry_after, Some(Duration::from_millis(598)));
    assert!(fault.message.contains("rate_limit_rpc_requests"), "{fault}");
    fixture.clock.advance(Duration::from_millis(598));
    assert!(fixture.charge(RateClass::Rpc, "", &client).is_ok(), "who obeys is let in");
    assert_eq!(fixture.sample("p2p_rate_limited_requests_total{class=\"rpc\"}"), Some(1.0));
}

#[test]
fn token_exchanges_have_a_budget_of_their_own() {
    let exchange = p2p_auth::exchange::METHOD;
    let runner = anonymous("192.0.2.7");
    let fixture = Fixture::new("");
    assert_eq!(fixture.pass(RateClass::Default, exchange, &runner, 500), 120);
    assert_eq!(fixture.pass(RateClass::Default, "", &runner, 500), 30);
    assert_eq!(fixture.sample("p2p_rate_limited_requests_total{class=\"token_exchange\"}"), Some(380.0));
    fixture.reload(&format!("rate_limit_overrides: [{{methods: [{exchange}], requests: 600, burst: 200}}]"));
    assert_eq!(fixture.pass(RateClass::Default, exchange, &runner, 500), 200);
}

#[test]
fn only_a_deployer_gets_the_budget_of_deploys() {
    let control = "p2p.v1.RegistryService/ControlService";
    let admin = certificate("spiffe://c/admin/a");
    let fixture = Fixture::new("");
    assert_eq!(fixture.pass(RateClass::Default, control, &admin, 3000), 2000);
    assert_eq!(fixture.pass(RateClass::Default, "p2p.v1.RegistryService/ListServices", &admin, 500), 30);
    for other in [anonymous("192.0.2.7"), subject("app")] {
        assert_eq!(fixture.pass(RateClass::Default, control, &other, 500), 30);
    }
}

#[test]
fn a_client_is_a_principal_or_a_network_of_64_bits() {
    let fixture = Fixture::new("");
    assert_eq!(fixture.pass(RateClass::Rpc, "", &anonymous("2001:db8:1:2::1"), 20), 20);
    assert!(fixture.charge(RateClass::Rpc, "", &anonymous("2001:db8:1:2:9::9")).is_err(), "the same /64");
    assert!(fixture.charge(RateClass::Rpc, "", &anonymous("2001:db8:1:3::1")).is_ok());
    assert_eq!(fixture.pass(RateClass::Rpc, "", &anonymous("192.0.2.1"), 20), 20);
    assert!(fixture.charge(RateClass::Rpc, "", &anonymous("::ffff:192.0.2.1")).is_err(), "the same address");
    assert!(
        fixture.charge(RateClass::Rpc, "", &subject("ci")).is_ok(),
        "who proves something has its own budget"
    );
    assert!(fixture.charge(RateClass::Health, "", &anonymous("192.0.2.1")).is_ok(), "another class, too");
}

#[test]
fn nodes_are_exempt_and_services_limit_only_anonymous_callers() {
    let fixture = Fixture::new("");
    assert_eq!(fixture.pass(RateClass::Rpc, "", &certificate("spiffe://c/worker/w"), 500), 500);
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &certificate("spiffe://c/admin/a"), 500), 500);
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &anonymous("192.0.2.9"), 500), 30, "the default class");
    let fixture = Fixture::new("rate_limit_grpc_requests: 60\nrate_limit_grpc_burst: 4\n");
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &certificate("spiffe://c/admin/a"), 500), 4);
    let fixture = Fixture::new("rate_limit_enabled: false\n");
    assert_eq!(fixture.pass(RateClass::Rpc, "", &anonymous("192.0.2.9"), 500), 500);
}

#[test]
fn the_first_rule_that_means_the_call_stands_in_for_its_class() {
    let fixture = Fixture::new(
        "rate_limit_overrides:\n\
         - {clients: [ci-bot], requests: 0}\n\
         - {methods: [demo.*], clients: [token], requests: 60, burst: 3}\n\
         - {methods: [demo.Greeter/Hi, p2p.v1.RpcService/Call], requests: 60, burst: 5}\n",
    );
    assert_eq!(fixture.pass(RateClass::Rpc, "p2p.v1.RpcService/Call", &subject("ci-bot"), 500), 500);
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &subject("other"), 500), 3);
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &certificate("spiffe://c/admin/a"), 500), 5);
    assert_eq!(fixture.pass(RateClass::Rpc, "p2p.v1.RpcService/Call", &subject("other"), 500), 5);
    assert_eq!(
        fixture.pass(RateClass::Rpc, "p2p.v1.RpcService/Broadcast", &subject("other"), 500),
        20,
        "its class"
    );
    let fault = fixture.charge(RateClass::Grpc, GREET, &subject("other")).expect_err("refused");
    assert!(fault.message.contains("rate_limit_overrides"), "{fault}");
    // A generic call is charged by the rules that apply to its target, and not a second time by its class.
    let generic = subject("another");
    assert_eq!((0..500).filter(|_| fixture.limits.charge_target(GREET, CALL, &generic).is_ok()).count(), 3);
    assert_eq!(fixture.pass(RateClass::Rpc, "p2p.v1.RpcService/Broadcast", &generic, 500), 20);
}

#[test]
fn a_rule_for_anonymous_callers_limits_nobody_else() {
    let fixture = Fixture::new(
        "rate_limit_overrides: [{methods: [demo.*], clients: [anonymous], requests: 60, burst: 5}]\n",
    );
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &anonymous("192.0.2.9"), 500), 5);
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &subject("ci-bot"), 500), 500);
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &certificate("spiffe://c/admin/a"), 500), 500);
}

#[test]
fn a_rule_that_means_a_generic_call_and_what_it_calls_charges_once() {
    let generic = |fixture: &Fixture, caller: &Caller| {
        let call = |_: &u32| {
            fixture.charge(RateClass::Rpc, CALL, caller).is_ok()
                && fixture.limits.charge_target(GREET, CALL, caller).is_ok()
        };
        (0..500).filter(call).count()
    };
    let own = Fixture::new("rate_limit_overrides: [{clients: [ci-bot], requests: 60, burst: 5}]\n");
    assert_eq!(generic(&own, &subject("ci-bot")), 5);
    let shared = Fixture::new("rate_limit_overrides: [{requests: 60, burst: 5, shared: true}]\n");
    assert_eq!(generic(&shared, &subject("a")), 5);
    let two = Fixture::new(
        "rate_limit_overrides:\n\
         - {methods: [p2p.v1.RpcService/*], requests: 60, burst: 9}\n\
         - {clients: [ci-bot], requests: 60, burst: 5}\n",
    );
    assert_eq!(generic(&two, &subject("ci-bot")), 5, "each has its own rule");
}

#[test]
fn a_client_over_its_own_limit_takes_nothing_of_what_all_share() {
    let fixture = Fixture::new(
        "rate_limit_overrides:\n\
         - {methods: [demo.*], requests: 60, burst: 10, shared: true}\n\
         - {methods: [demo.*], requests: 60, burst: 4}\n",
    );
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &subject("flood"), 500), 4);
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &subject("a"), 4), 4);
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &subject("b"), 4), 2, "ten in all");
    let fault = fixture.charge(RateClass::Grpc, GREET, &subject("c")).expect_err("refused");
    assert!(fault.message.contains("share"), "{fault}");
    assert_eq!(fixture.sample("p2p_rate_limited_requests_total{class=\"override\"}"), Some(496.0));
    assert_eq!(fixture.sample("p2p_rate_limited_requests_total{class=\"shared\"}"), Some(3.0));
}

#[test]
fn clients_are_forgotten_once_their_budget_is_full_and_not_before() {
    let fixture = Fixture::new("");
    for number in 0..500 {
        fixture.charge(RateClass::Rpc, "", &subject(&format!("s{number}"))).expect("its first");
    }
    assert_eq!(fixture.pass(RateClass::Rpc, "", &subject("busy"), 20), 20);
    assert_eq!(fixture.sample("p2p_rate_limit_keys"), Some(501.0));
    fixture.clock.advance(Duration::from_millis(1300));
    fixture.evict_in_steps();
    assert_eq!(fixture.sample("p2p_rate_limit_keys"), Some(1.0));
    assert_eq!(fixture.pass(RateClass::Rpc, "", &subject("busy"), 20), 2, "what it has used is remembered");
}

#[test]
fn a_pass_is_made_in_steps_and_nobody_waits_for_all_of_it() {
    let fixture = Fixture::new("");
    for number in 0..500 {
        fixture.charge(RateClass::Rpc, "", &subject(&format!("s{number}"))).expect("its first");
    }
    fixture.clock.advance(Duration::from_secs(1));
    let mut pass = fixture.limits.evict_in_steps();
    let mut left = 500.0;
    for _ in 0..10 {
        pass.next().expect("a step");
        let now = fixture.sample("p2p_rate_limit_keys").expect("a sample");
        assert!(left - now < 50.0, "{left} to {now} in one step");
        left = now;
    }
    assert!(left > 0.0, "there is more to do");
    pass.for_each(drop);
    assert_eq!(fixture.sample("p2p_rate_limit_keys"), Some(0.0));
}

#[test]
fn between_passes_the_number_of_clients_is_bounded_and_who_is_limited_stays_so() {
    let clock = FakeRelativeClock::default();
    let ledger = Ledger::new(Keys::with_capacity(64 * 64), clock.clone());
    let budget = Budget::new(100, 20, &ledger).expect("a limit");
    while budget.take("flood", &ledger).is_ok() {}
    for number in 0..100_000 {
        clock.advance(Duration::from_nanos(1));
        budget.take(number, &ledger).expect("its first");
    }
    assert!(ledger.len() <= 64 * 64, "{} keys", ledger.len());
    assert!(budget.take("flood", &ledger).is_err(), "a flood of others does not buy it a new budget");
}

#[test]
fn an_address_that_fails_too_often_is_not_looked_at_for_a_while() {
    let fixture = Fixture::new("authentication_failures_max: 60\n");
    let (bad, good) = ([192, 0, 2, 66].into(), [192, 0, 2, 1].into());
    let failures = fixture.limits.failures();
    for _ in 0..60 {
        failures.record_token(bad);
    }
    assert!(failures.check_budget(bad).is_ok(), "sixty are within the budget");
    failures.record_token(bad);
    let fault = failures.check_budget(bad).expect_err("refused");
    assert_eq!((fault.reason, fault.retry_after), (Reason::RateLimited, Some(Duration::from_secs(1))));
    assert!(failures.check_budget(good).is_ok());
    fixture.clock.advance(Duration::from_secs(1));
    assert!(failures.check_budget(bad).is_ok(), "its block is over");
    assert!(!failures.is_any_blocked());
    assert_eq!(fixture.sample("p2p_authentication_blocked_total"), Some(1.0));
}

#[test]
fn a_reload_changes_what_has_changed_and_leaves_what_clients_have_used_of_the_rest() {
    let rules = |stock: u32, shared: u32| {
        format!(
            "rate_limit_overrides:\n\
             - {{methods: [demo.Stock/*], requests: 60, burst: {stock}}}\n\
             - {{methods: [demo.Greeter/*], requests: 60, burst: {shared}, shared: true}}\n"
        )
    };
    let fixture = Fixture::new(&rules(3, 5));
    let (a, b, stock) = (subject("a"), subject("b"), "demo.Stock/Get");
    assert_eq!(fixture.pass(RateClass::Rpc, "", &a, 50), 20);
    assert_eq!(fixture.pass(RateClass::Grpc, stock, &a, 9), 3);
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &a, 9), 5);
    fixture.clock.advance(Duration::from_millis(100));

    fixture.reload(&(rules(3, 8) + "rate_limit_default_burst: 31\n"));
    assert_eq!(fixture.pass(RateClass::Rpc, "", &a, 50), 0, "the class is as it was");
    assert_eq!(fixture.pass(RateClass::Grpc, stock, &a, 9), 0, "the rule, too");
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &b, 20), 8, "another limit begins anew");
    assert_eq!(fixture.pass(RateClass::Default, "", &a, 50), 31);
    // Budgets created at different times are refilled and forgotten by one clock.
    fixture.clock.advance(Duration::from_millis(950));
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &a, 9), 0, "what is shared fills from its own start");
    fixture.clock.advance(Duration::from_millis(50));
    assert_eq!(fixture.pass(RateClass::Grpc, GREET, &a, 9), 1);
    assert_eq!(fixture.pass(RateClass::Grpc, stock, &a, 9), 1);
    fixture.clock.advance(Duration::from_secs(600));
    fixture.evict_in_steps();
    assert_eq!(fixture.sample("p2p_rate_limit_keys"), Some(0.0));

    assert_eq!(fixture.pass(RateClass::Rpc, "", &a, 20), 20);
    fixture.evict_in_steps();
    assert_eq!(fixture.pass(RateClass::Rpc, "", &a, 20), 0, "who has used all is not forgotten");
    fixture.reload("rate_limit_enabled: false\n");
    assert_eq!(fixture.pass(RateClass::Rpc, "", &a, 500), 500);
    fixture.reload("");
    assert_eq!(fixture.pass(RateClass::Rpc, "", &a, 500), 0, "off and on again is no way to a new budget");
}

#[test]
fn a_reload_changes_how_many_failures_are_looked_at() {
    let fixture = Fixture::new("authentication_failures_max: 60\n");
    let (failures, bad) = (fixture.limits.failures(), [192, 0, 2, 66].into());
    fixture.reload("authentication_failures_max: 2\n");
    for _ in 0..3 {
        failures.record_token(bad);
    }
    let fault = failures.check_budget(bad).expect_err("refused");
    assert!(fault.message.starts_with("2 failed"), "{fault}");
    assert_eq!(fixture.sample("p2p_authentication_failures_limit"), Some(2.0));
    fixture.reload("authentication_failures_max: 0\n");
    fixture.clock.advance(Duration::from_secs(60));
    for _ in 0..500 {
        failures.record_token(bad);
    }
    assert!(failures.check_budget(bad).is_ok(), "no limit");
}

#[test]
fn the_current_limits_are_exported_as_metrics() {
    let fixture = Fixture::new("rate_limit_rpc_requests: 7\nrate_limit_rpc_burst: 3\n");
    let gauge =
        |name: &str, class: &str| fixture.sample(&format!("p2p_rate_limit_{name}{{class=\"{class}\"}}"));
    assert_eq!((gauge("requests", "rpc"), gauge("burst", "rpc")), (Some(7.0), Some(3.0)));
    assert_eq!((gauge("requests", "grpc"), gauge("burst", "grpc")), (Some(0.0), Some(0.0)), "no limit");
    fixture.reload("rate_limit_rpc_requests: 9\n");
    assert_eq!(gauge("requests", "rpc"), Some(9.0));
    fixture.reload("rate_limit_enabled: false\n");
    assert_eq!(gauge("requests", "rpc"), Some(0.0));
}

#[test]
fn health_watches_with_credentials_have_their_own_limit() {
    let fixture = Fixture::new("calls_max: 300\ncalls_per_client_max: 200");
    let watch = |caller: &Caller| {
        fixture.charge(RateClass::Health, HEALTH_WATCH, caller).ok()?;
        fixture.limits.enter(CallClass::Watch, RateClass::Health, caller).ok()
    };
    let fill = |caller: Caller| Vec::from_iter(std::iter::from_fn(|| watch(&caller)));
    let slots = [subject("shop"), certificate("spiffe://c/admin/ann"), anonymous("192.0.2.7")].map(fill);
    assert_eq!(slots.each_ref().map(Vec::len), [200, 100, 50]);
    assert!(fixture.limits.enter(CallClass::Client, RateClass::Grpc, &subject("shop")).is_ok());
    assert_eq!(fixture.pass(RateClass::Health, "grpc.health.v1.Health/Check", &subject("shop"), 60), 50);
    drop(slots);
    assert_eq!(fixture.sample("p2p_health_watches"), Some(0.0));
}
