//! How records and members become the choice of an active instance.

use super::*;
use p2p_persist::StateDirectory;
use p2p_proto::v1::{DeployLease, LeasePhase};

type Member = (NodeId, MemberView);

const GET: &str = "/shop.Orders/Get";

fn database(node: &str, state: ServiceState) -> Member {
    changed(member(node, 1), |record| {
        record.one_active = true;
        record.state = state.into();
    })
}

fn primary(node: &str) -> Member {
    database(node, ServiceState::Serving)
}

fn in_state((node, member): Member, state: MemberState) -> Member {
    (node, MemberView { state, ..member })
}

fn empty_registry() -> Registry {
    Registry::new("c1".parse().unwrap(), &Metrics::default())
}

/// The nodes that get calls once `registry` sees `members`.
fn providers_with(registry: &Registry, members: impl IntoIterator<Item = Member>) -> Vec<String> {
    registry.update(Arc::new(View::from_iter(members)));
    let Some(method) = registry.find(GET) else { return Vec::new() };
    method.providers.iter().map(|provider| provider.node.to_string()).collect()
}

/// A registry that has chosen `w1`, whose node reports `w2` as healthy beside it.
fn with_rival() -> Registry {
    let registry = empty_registry();
    assert_eq!(providers_with(&registry, [primary("w1")]), ["w1"]);
    let w1 = changed(primary("w1"), |record| record.healthy_together = vec!["w1".into(), "w2".into()]);
    assert_eq!(providers_with(&registry, [w1, primary("w2")]), ["w1"]);
    registry
}

fn policy_for(nodes: &str) -> Arc<Policy> {
    let text = format!("providers: [{{services: [shop.Orders], nodes: [{nodes}]}}]");
    Arc::new(p2p_config::policy::parse(&text).unwrap().policy)
}

#[test]
fn only_the_active_instances_node_can_report_a_rival() {
    let registry = empty_registry();
    providers_with(&registry, [primary("w1")]);
    let mut changes = registry.active_changes();
    let w2 = changed(primary("w2"), |record| record.healthy_together = vec!["w1".into(), "w2".into()]);
    assert_eq!(
        providers_with(&registry, [in_state(primary("w1"), MemberState::Suspect), w2.clone()]),
        ["w1"]
    );
    assert_eq!(providers_with(&registry, [in_state(primary("w1"), MemberState::Down), w2]), ["w2"]);
    let change = changes.try_recv().unwrap();
    assert_eq!(change.reason, "w1 is down");
    assert_eq!(Some(change.to), registry.active_instance("shop.Orders"));
}

#[test]
fn a_restart_or_deploy_does_not_make_a_rival_active() {
    let lease = DeployLease { id: 1, ticket: 1, phase: LeasePhase::Draining.into() };
    let deployed = changed(database("w1", ServiceState::Draining), |record| record.leases = vec![lease]);
    for (w1, remedy) in [
        (deployed, "services drain shop.Orders --node w1"),
        (in_state(primary("w1"), MemberState::Left), "cluster forget w1"),
    ] {
        let registry = with_rival();
        assert!(providers_with(&registry, [w1, primary("w2")]).is_empty());
        let message = registry.no_provider(&GET.parse().unwrap()).message;
        assert!(message.contains(remedy), "{message}");
    }
}

#[test]
fn an_operator_can_make_a_rival_active() {
    let mut evicted = primary("w1");
    evicted.1.evicted = true;
    let mut forgotten = in_state(primary("w1"), MemberState::Left);
    Arc::make_mut(&mut forgotten.1.records).services.clear();
    let drained = database("w1", ServiceState::Draining);
    for w1 in [drained, database("w1", ServiceState::Disabled), evicted, forgotten] {
        assert_eq!(providers_with(&with_rival(), [w1, primary("w2")]), ["w2"]);
    }
    let registry = with_rival();
    registry.set_policy(Some(policy_for("w2")));
    assert_eq!(registry.active_instance("shop.Orders").unwrap().node.as_str(), "w2");
}

#[test]
fn a_missing_member_stays_active_until_its_fate_is_known() {
    let registry = empty_registry();
    providers_with(&registry, [primary("w1")]);
    assert!(providers_with(&registry, [primary("w2")]).is_empty());
    registry.update_absences(|_| Some(Absence::Down));
    assert!(registry.find(GET).unwrap().is_provided());

    let registry = with_rival();
    providers_with(&registry, [primary("w2")]);
    registry.update_absences(|_| Some(Absence::Down));
    assert!(!registry.find(GET).unwrap().is_provided());
    registry.update_absences(|_| Some(Absence::Dismissed));
    assert!(registry.find(GET).unwrap().is_provided());
}

#[test]
fn a_service_is_balanced_unless_a_permitted_provider_declares_one_active() {
    let registry = with_rival();
    assert_eq!(providers_with(&registry, [member("w1", 1), member("w2", 1)]), ["w1", "w2"]);
    registry.set_policy(Some(policy_for("w1, w2")));
    assert_eq!(providers_with(&registry, [member("w1", 1), member("w2", 1), primary("w3")]), ["w1", "w2"]);
    assert!(!registry.has_one_active("shop.Orders"));
}

#[test]
fn an_inactive_instance_here_takes_only_forwarded_calls() {
    let registry = empty_registry();
    providers_with(&registry, [primary("w1")]);
    host_orders(&registry, StreamingKind::Unary, ServiceState::Serving);
    let method = registry.find(GET).unwrap();
    assert!(method.local_at_entry().is_none() && method.instances_at_entry().is_empty());
    assert_eq!(method.instances_for_peer(Some("".as_bytes())).len(), 1);
    assert!(method.instances_for_peer(Some("other".as_bytes())).is_empty());
}

#[test]
fn a_starting_node_does_not_choose_from_a_partial_view() {
    let home = tempfile::tempdir().unwrap();
    let directory = StateDirectory::open(home.path().join("state")).unwrap();
    let registry = empty_registry();
    ActiveInstancesFile::load(&directory).unwrap().restore(&registry);
    assert!(providers_with(&registry, [primary("w1")]).is_empty());
    providers_with(&registry, [primary("w1"), primary("w2")]);
    registry.start_choosing();
    let message = registry.no_provider(&GET.parse().unwrap()).message;
    assert!(message.contains("w1 and w2 are healthy"), "{message}");
}
