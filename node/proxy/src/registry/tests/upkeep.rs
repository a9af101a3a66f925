//! A table that follows changes, beside one that is built at once.

use super::*;
use proptest::{collection::vec, prelude::*, sample::select};

const NODES: [&str; 5] = ["c1", "w1", "w2", "w3", "w4"];

#[derive(Clone, Debug)]
enum Change {
    /// Names, each with or without a schema; the digest of these schemas; their state.
    Publishes(&'static str, Vec<(&'static str, bool)>, u8, ServiceState),
    Is(&'static str, MemberState),
    Moves(&'static str, &'static str),
    Evicted(&'static str, bool),
    Forgotten(&'static str),
    Unreachable(Option<&'static str>),
    Hosts(Option<ServiceState>),
    Permits(Option<(&'static str, &'static str)>),
}

fn change() -> impl Strategy<Value = Change> {
    let (node, name) = (|| select(&NODES[..]), || select([&NAMES[..], &["shop.Orders"]].concat()));
    let state = || select(&[ServiceState::Serving, ServiceState::Serving, ServiceState::Draining][..]);
    let liveness = select(&[MemberState::Alive, MemberState::Suspect, MemberState::Down][..]);
    prop_oneof![
        5 => (node(), vec((name(), any::<bool>()), 0..3), 1..3_u8, state())
            .prop_map(|(node, names, digest, state)| Change::Publishes(node, names, digest, state)),
        2 => (node(), liveness).prop_map(|(node, state)| Change::Is(node, state)),
        2 => (node(), select(&["", "east", "west"][..])).prop_map(|(node, zone)| Change::Moves(node, zone)),
        1 => (node(), any::<bool>()).prop_map(|(node, evicted)| Change::Evicted(node, evicted)),
        1 => node().prop_map(Change::Forgotten),
        1 => prop::option::of(node()).prop_map(Change::Unreachable),
        1 => prop::option::of(state()).prop_map(Change::Hosts),
        1 => prop::option::of((name(), node())).prop_map(Change::Permits),
    ]
}

#[derive(Default)]
struct World {
    view: View,
    unreachable: BTreeSet<NodeId>,
    hosted: Option<ServiceState>,
    policy: Option<Arc<Policy>>,
}

impl World {
    fn member(&mut self, node: &str) -> &mut MemberView {
        let (id, new) = publishing(node, Vec::new());
        Arc::make_mut(self.view.members.entry(id).or_insert_with(|| Arc::new(new)))
    }

    /// Passes on to `registry` only what has changed.
    fn apply(&mut self, change: Change, registry: &Registry) {
        match change {
            Change::Publishes(node, names, digest, state) => {
                let all =
                    names.into_iter().flat_map(|name| registrant(node, name).1.records.services.clone());
                let mut services: BTreeMap<_, _> = all.collect();
                for record in services.values_mut().map(Arc::make_mut) {
                    (record.state, record.descriptor_digest) = (state.into(), vec![digest; 32].into());
                }
                Arc::make_mut(&mut self.member(node).records).services = services;
            }
            Change::Is(node, state) => self.member(node).state = state,
            Change::Moves(node, zone) => {
                Arc::make_mut(&mut self.member(node).records).node.zone = zone.into()
            }
            Change::Evicted(node, evicted) => {
                let member = self.member(node);
                (member.evicted, member.current) = (evicted, !evicted);
            }
            Change::Forgotten(node) => drop(self.view.members.remove(&node.parse().unwrap())),
            Change::Unreachable(node) => {
                self.unreachable = node.map(|name| name.parse().unwrap()).into_iter().collect()
            }
            Change::Hosts(state) => {
                self.hosted = state;
                return self.host(registry);
            }
            Change::Permits(entry) => {
                let text = entry
                    .map(|(name, node)| format!("providers: [{{services: ['{name}'], nodes: [{node}]}}]"));
                self.policy = text.map(|text| Arc::new(p2p_config::policy::parse(&text).unwrap().policy));
                return registry.set_policy(self.policy.clone());
            }
        }
        registry.update_with_unreachable(Arc::new(self.view.clone()), self.unreachable.clone());
    }

    fn host(&self, registry: &Registry) {
        match self.hosted {
            Some(state) => host_orders(registry, StreamingKind::Server, state),
            None => registry.host_processes(&[]),
        }
    }

    fn built_at_once(&self) -> Registry {
        let registry = with_built_in_services();
        registry.set_policy(self.policy.clone());
        self.host(&registry);
        registry.update_with_unreachable(Arc::new(self.view.clone()), self.unreachable.clone());
        registry
    }
}

fn with_built_in_services() -> Registry {
    let registry = Registry::new("c1".parse().unwrap(), &Metrics::default());
    let mut method = orders_get(StreamingKind::Server);
    method.path = "p2p.v1.Some/Get".parse().unwrap();
    let schema = SCHEMA.clone();
    let handler: Handler = Arc::new(|_| unreachable!("nobody calls"));
    let name = "p2p.v1.Some".parse().unwrap();
    let mut service = LocalService::of_upstream(name, vec![method], schema, ServiceState::Serving);
    service.handler = Some(handler);
    registry.install(vec![service]).unwrap();
    registry
}

/// All that calls and listings can see.
fn visible_state(registry: &Registry) -> BTreeSet<String> {
    let endpoint = |endpoint: &Arc<Endpoint>| {
        format!("{} {} {:?}", endpoint.node, endpoint.service(), endpoint.condition())
    };
    let method = |method: &Method| {
        let providers: Vec<_> =
            method.providers.iter().chain(method.instances.iter()).map(endpoint).collect();
        let described = method.described().providers.len();
        format!(
            "{:?} {providers:?} {} {} {:?} {described}",
            method.info,
            method.near,
            method.is_here(),
            method.descriptor_digest
        )
    };
    let table = registry.table();
    let unlisted =
        NAMES.iter().filter_map(|name| registry.find(&format!("/{}/Other", name.replace('*', "Any"))));
    (table.methods.values().cloned().chain(unlisted).map(|listed| method(&listed)))
        .chain(table.endpoints().chain(table.nodes.values()).map(endpoint))
        .chain(table.undescribed_services().map(|service| format!("{service:?}")))
        .chain([format!("{:?}", table.disputed)])
        .collect()
}

proptest! {
    #[test]
    fn a_table_that_follows_changes_is_the_one_that_is_built_at_once(changes in vec(change(), 1..40)) {
        let (mut world, registry) = (World::default(), with_built_in_services());
        for change in changes {
            world.apply(change, &registry);
            prop_assert_eq!(visible_state(&registry), visible_state(&world.built_at_once()));
        }
    }
}

#[test]
fn a_change_allocates_as_much_in_a_large_cluster_as_in_a_small_one() {
    let allocations = |others: usize| {
        let (registry, mut view) = (with_built_in_services(), large_cluster());
        view.members = view.members.into_iter().take(others).collect();
        let mut update = |state: ServiceState| {
            let (id, changed) = changed(member("w1", 1), |service| service.state = state.into());
            view.members.insert(id, Arc::new(changed));
            let view = Arc::new(view.clone());
            allocation_counter::measure(|| registry.update(view)).count_total
        };
        [ServiceState::Serving, ServiceState::Draining, ServiceState::Serving, ServiceState::Draining]
            .map(&mut update)[3]
    };
    assert_eq!(allocations(1000), allocations(10));
}

#[test]
fn methods_share_a_list_of_providers_only_if_they_have_the_same() {
    let with = |node: &str, more: &[&str]| {
        changed(member(node, 1), |service| {
            let get = service.methods[0].clone();
            service
                .methods
                .extend(more.iter().map(|name| ServiceMethod { name: (*name).into(), ..get.clone() }));
        })
    };
    let lists = |members: [(NodeId, MemberView); 2]| {
        let registry = with_built_in_services();
        registry.update(Arc::new(members.into_iter().collect()));
        ["Get", "Put"].map(|name| registry.find(&format!("/shop.Orders/{name}")).unwrap().providers.clone())
    };
    let [get, put] = lists([with("w1", &["Put"]), with("w2", &["Put"])]);
    assert!(Arc::ptr_eq(&get, &put) && get.len() == 2);
    let [get, put] = lists([with("w1", &["Put"]), with("w2", &[])]);
    assert_eq!((get.len(), put.len()), (2, 1));
}
