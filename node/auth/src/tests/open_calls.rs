//! A change of the rules ends an open call, whenever it comes after the call's authorization.

use super::*;
use crate::revocation::Revocations;
use p2p_telemetry::Metrics;
use std::time::Duration;

const ALLOWS_WORKERS: &str = "default: allow";
const DENIES_WORKERS: &str = "default: deny";

fn set_policy(auth: &Auth, yaml: &str) {
    let policy = Arc::new(p2p_config::policy::parse(yaml).expect("valid").policy);
    auth.set_cluster_policy(PolicyState::Active { policy, node: WORKER.parse().expect("an id") });
}

/// A node whose policy has admitted a worker's call, and that caller.
fn admitted_call() -> (Arc<Auth>, Arc<Caller>) {
    let metrics = Metrics::default();
    let verifier = Arc::new(Coordinator::new("c", "c1").verifier);
    let auth = Arc::new(Auth::new(verifier, Revocations::new(&metrics), &metrics));
    set_policy(&auth, ALLOWS_WORKERS);
    let worker = connection(Some(WORKER));
    let caller = auth.authenticate_at(Instant::now(), || NOW, Some(GREET), &worker, &mut HeaderMap::new());
    let caller = caller.expect("known");
    auth.authorize_user_call(&caller, GREET, Handling::Serve).expect("allowed");
    caller.provided_here.get_or_init(|| ());
    (auth, Arc::new(caller))
}

async fn has_ended(denial: &mut CancellationFuture) -> bool {
    tokio::time::timeout(Duration::from_secs(1), denial).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn a_policy_that_comes_before_the_first_poll_ends_the_call() {
    for recheck in [Recheck::OnNewPolicy, Recheck::OnAnyChange] {
        let (auth, caller) = admitted_call();
        set_policy(&auth, DENIES_WORKERS);
        let mut denial = auth.wait_for_denial(&caller, &GREET.parse().unwrap(), recheck);
        assert!(has_ended(&mut denial).await, "{recheck:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_later_policy_that_denies_the_call_ends_it() {
    for recheck in [Recheck::OnNewPolicy, Recheck::OnAnyChange] {
        let (auth, caller) = admitted_call();
        let mut denial = auth.wait_for_denial(&caller, &GREET.parse().unwrap(), recheck);
        assert!(!has_ended(&mut denial).await, "{recheck:?}");
        set_policy(&auth, ALLOWS_WORKERS);
        assert!(!has_ended(&mut denial).await, "{recheck:?}");
        set_policy(&auth, DENIES_WORKERS);
        assert!(has_ended(&mut denial).await, "{recheck:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_reload_that_comes_before_the_first_poll_ends_a_connection() {
    let (auth, caller) = admitted_call();
    auth.reconfigure(Gate::with_rules("[{methods: ['demo.*'], allow: [admin]}]").rules, Vec::new());
    let mut denial = auth.wait_for_denial(&caller, &GREET.parse().unwrap(), Recheck::OnAnyChange);
    assert!(has_ended(&mut denial).await);
}

/// A policy that lets only `nodes` provide the service of [`GREET`].
fn with_providers(nodes: &str) -> String {
    format!("{ALLOWS_WORKERS}\nproviders: [{{services: [demo.Greeter], nodes: [{nodes}]}}]")
}

#[tokio::test(start_paused = true)]
async fn only_an_enforced_policy_that_excludes_its_provider_ends_a_call() {
    for recheck in [Recheck::OnNewPolicy, Recheck::OnAnyChange] {
        let (auth, caller) = admitted_call();
        let path = GREET.parse().unwrap();
        let mut denial = auth.wait_for_denial(&caller, &path, recheck);
        auth.bind_provider(&caller, &path, &"staging".parse().unwrap()).expect("no entry yet");
        let audited = format!("{}\nmode: audit", with_providers("prod"));
        for harmless in [with_providers("prod, staging"), with_providers("staging"), audited] {
            set_policy(&auth, &harmless);
            assert!(!has_ended(&mut denial).await, "{harmless}");
        }
        set_policy(&auth, &with_providers("prod"));
        assert!(has_ended(&mut denial).await, "{recheck:?}");
    }
}

#[test]
fn a_call_cannot_go_to_a_provider_that_was_excluded_after_its_choice() {
    let (auth, caller) = admitted_call();
    set_policy(&auth, &with_providers("prod"));
    let bind = |node: &str| auth.bind_provider(&caller, &GREET.parse().unwrap(), &node.parse().unwrap());
    assert!(bind("staging").is_err());
    assert!(bind("prod").is_ok());
}
