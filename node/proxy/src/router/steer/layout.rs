//! Which instances of a method are in which subset of a route. Sorting them costs too much for each call, so the method caches
//! the result, as a *layout*.
//!
//! A route's *split* divides the instances into subsets by their labels. The entry node *draws* one subset for each call, by the
//! subsets' weights. A *ranking* lists the endpoints that the calls of one subset may use, each with its rank and weight, for the
//! balancer to choose from.

use super::{
    InstanceIndex, SubsetIndex,
    header::{self, DrawnSubset},
    instances::{Instances, Location, NO_LABELS},
    ranking::{Ranking, Scope},
};
use crate::{
    registry::{LocalServices, Method, Registry},
    router::endpoints::{Endpoints, Side},
};
use http::{HeaderMap, HeaderValue};
use p2p_gossip::engine::View;
use p2p_policy::{Route, Subset, Subsets};
use p2p_types::{NodeId, lock};
use std::sync::{
    Arc, Mutex, OnceLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// The maximum number of layouts of a method. An ordinary method needs two, one for each [`Side`]. Only a template, which stands
/// for many methods, can have several routes.
const LAYOUTS_MAX: usize = 8;

/// The cached layouts of a method. The registry replaces a method when its instances change, which empties this cache.
#[derive(Debug, Default)]
pub(crate) struct Layouts(Mutex<Vec<Arc<Layout>>>);

impl Layouts {
    /// The layout of `method` under the split of `route`. A new layout displaces the oldest beyond [`LAYOUTS_MAX`].
    pub(super) fn get_or_build(
        registry: &Registry,
        route: &Route,
        method: &Method,
        side: Side,
    ) -> Arc<Layout> {
        let mut layouts = lock(&method.layouts.0);
        if let Some(cached) = layouts.iter().find(|layout| layout.side == side && layout.split == route.split)
        {
            cached.is_used.store(true, Relaxed);
            return cached.clone();
        }
        let view = registry.members();
        let local = registry.local();
        let layout = Arc::new(Layout::new(route, method, side, registry.node(), &view, &local));
        layout.is_used.store(true, Relaxed);
        layouts.truncate(LAYOUTS_MAX - 1);
        layouts.insert(0, layout.clone());
        layout
    }

    /// Warms the cache of a new `method` with the layouts that calls of its `predecessor` have used, so that no call has to wait
    /// for them. The last three arguments are those of [`Instances::of`].
    pub(crate) fn prepare(
        method: &Method,
        predecessor: &Method,
        here: &NodeId,
        view: &View,
        local: &LocalServices,
    ) {
        let layouts = lock(&predecessor.layouts.0).clone();
        for used in layouts.iter().filter(|layout| layout.is_used.load(Relaxed)) {
            let route = Route { split: used.split.clone(), ..Route::default() };
            let layout = Layout::new(&route, method, used.side, here, view, local);
            layout.prepare_rankings(used, method);
            lock(&method.layouts.0).push(Arc::new(layout));
        }
    }
}

/// The instances of a method, divided among the subsets of one split.
#[derive(Debug)]
pub(super) struct Layout {
    /// With `side`, the key in the cache.
    split: Vec<Subset>,
    /// A provider's layout has only local instances, since a forwarded call stays at this node.
    pub(super) side: Side,
    /// The instances of each subset.
    pub(super) subsets: Subsets,
    /// By [`InstanceIndex`].
    pub(super) locations: Vec<Location>,
    /// By [`InstanceIndex`].
    names: Vec<InstanceName>,
    /// By [`SubsetIndex`]: the labels as `p2p-subset` carries them; `None` for a subset without a weight.
    labels: Vec<Option<HeaderValue>>,
    /// By [`SubsetIndex`].
    rankings: Vec<Rankings>,
    /// Whether a call has used this layout. Only then is it prepared for the method that replaces this one.
    is_used: AtomicBool,
}

/// What identifies an instance in the consistent hash of `hash_on`. All nodes know an instance by the same name.
#[derive(Debug)]
struct InstanceName {
    node: NodeId,
    name: Box<str>,
}

/// The rankings of one subset, one for each [`Scope`], each made at its first call.
#[derive(Debug, Default)]
struct Rankings {
    any_subset: OnceLock<Arc<Ranking>>,
    drawn_subset: OnceLock<Arc<Ranking>>,
}

impl Rankings {
    fn within(&self, scope: Scope) -> &OnceLock<Arc<Ranking>> {
        match scope {
            Scope::AnySubset => &self.any_subset,
            Scope::DrawnSubset => &self.drawn_subset,
        }
    }
}

impl Layout {
    fn new(
        route: &Route,
        method: &Method,
        side: Side,
        here: &NodeId,
        view: &View,
        local: &LocalServices,
    ) -> Self {
        let endpoints = Endpoints::of(method, side);
        let Instances { all, locations } = Instances::of(here, method, endpoints, view, local);
        let mut names = Vec::with_capacity(all.len());
        for (instance, location) in all.iter().zip(&locations) {
            let node = match location {
                Location::InProcess => here,
                Location::Endpoint(index) => &endpoints.get(*index).node,
            };
            names.push(InstanceName { node: node.clone(), name: instance.name.into() });
        }
        let subsets = route.arrange(&all);
        Self {
            split: route.split.clone(),
            side,
            labels: (0..subsets.members.len()).map(|subset| labels_header(route, subset)).collect(),
            names,
            locations,
            rankings: subsets.members.iter().map(|_| Rankings::default()).collect(),
            is_used: AtomicBool::new(false),
            subsets,
        }
    }

    /// The ranking for the calls of `subset` within `scope`, which is made at its first use.
    pub(super) fn ranking(&self, method: &Method, subset: SubsetIndex, scope: Scope) -> &Arc<Ranking> {
        self.rankings[subset].within(scope).get_or_init(|| {
            let endpoints = Endpoints::of(method, self.side);
            Arc::new(Ranking::of(&self.subsets, subset, &self.locations, endpoints, scope))
        })
    }

    /// Makes the rankings that calls have needed under the layout `predecessor`.
    fn prepare_rankings(&self, predecessor: &Self, method: &Method) {
        for (subset, rankings) in predecessor.rankings.iter().enumerate() {
            for scope in [Scope::AnySubset, Scope::DrawnSubset] {
                if rankings.within(scope).get().is_some() {
                    self.ranking(method, subset, scope);
                }
            }
        }
    }

    /// The location of the instance of `subset` to which `key` hashes.
    pub(super) fn locate(
        &self,
        key: &[u8],
        subset: SubsetIndex,
        is_healthy: impl Fn(InstanceIndex) -> bool,
    ) -> Option<Location> {
        let names = |instance: InstanceIndex| {
            let InstanceName { node, name } = &self.names[instance];
            [node.as_str(), &**name]
        };
        let instance = Route::instance_for_key(key, &self.subsets.members[subset], names, is_healthy)?;
        Some(self.locations[instance])
    }

    /// Whether the split has `subset`, but no instance is in it.
    pub(super) fn is_subset_empty(&self, subset: SubsetIndex) -> bool {
        self.subsets.members.get(subset).is_some_and(Vec::is_empty)
    }

    /// Tells the provider that `subset` was drawn.
    pub(super) fn write_subset_header(&self, subset: SubsetIndex, headers: &mut HeaderMap) {
        header::insert(headers, subset, self.labels[subset].as_ref());
    }

    /// The subset that the entry node has `drawn`, if this layout has other labels at that index, or gives it no weight. The two
    /// nodes then have different versions of the policy. `None` if they agree, or the entry node has sent no labels.
    pub(super) fn foreign_subset(&self, drawn: &DrawnSubset) -> Option<Subset> {
        let labels = drawn.labels.as_ref()?;
        if self.labels.get(drawn.index) == Some(&drawn.labels) {
            return None;
        }
        // The caller makes this the only subset of a split, so any weight above 0 will do.
        Some(Subset { labels: header::decode_labels(labels)?, weight: 1 })
    }
}

/// The labels of a `subset` of `route` as `p2p-subset` carries them; `None` if the subset has no weight.
fn labels_header(route: &Route, subset: SubsetIndex) -> Option<HeaderValue> {
    match route.split.get(subset) {
        Some(subset) if subset.weight == 0 => None,
        Some(subset) => header::encode_labels(&subset.labels),
        // Without a split, one subset has all instances.
        None => header::encode_labels(&NO_LABELS),
    }
}
