//! The descriptors of methods whose providers publish different ones.
//!
//! During an upgrade, two releases of a service coexist, and a node may publish anything. A message encoded with one provider's
//! descriptors may mean something else to another provider. So releases are kept apart, each with its providers. If a call names
//! no provider, the release with the most providers is preferred.

use super::{Endpoint, Method, Table};
use p2p_gossip::engine::View;
use p2p_types::NodeId;
use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

type Digest = [u8; 32];

impl Method {
    /// The method in the preferred release, with only the providers of that release.
    pub fn described(&self) -> &Self {
        self.releases.first().map_or(self, Arc::as_ref)
    }

    /// The method in the release that `node` provides.
    pub fn described_by(&self, node: &NodeId) -> &Self {
        let mut releases = self.releases.iter();
        let own = releases.find(|release| release.providers.iter().any(|provider| provider.node == *node));
        own.map_or(self.described(), Arc::as_ref)
    }
}

impl Table {
    /// Separates the releases of services whose providers, members of `view`, publish different descriptors.
    pub(super) fn separate_releases(&mut self, view: &View) {
        if self.disputed.is_empty() {
            return;
        }
        for method in self.methods.values_mut().filter_map(Arc::get_mut) {
            let service = method.info.path.service();
            if !self.disputed.contains(service) {
                continue;
            }
            let published = |node: &NodeId| {
                let record = view.members.get(node)?.records.services.get(service)?;
                Digest::try_from(&record.descriptor_digest[..]).ok()
            };
            method.releases = releases(method, published);
            if !method.is_here() {
                method.descriptor_digest = method.described().descriptor_digest;
            }
        }
    }
}

/// The other nodes that provide one release.
#[derive(Default)]
struct ReleaseProviders {
    providers: Vec<Arc<Endpoint>>,
    /// How many of `providers`, at its start, are in this node's zone.
    near: usize,
}

/// The releases of a method according to the digests that its providers have `published`. The preferred release comes first.
fn releases(method: &Method, published: impl Fn(&NodeId) -> Option<Digest>) -> Vec<Arc<Method>> {
    // The digest of this node's release, if this node serves the method.
    let own_digest = method.descriptor_digest.filter(|_| method.local.is_some());
    let mut by_digest = BTreeMap::<Digest, ReleaseProviders>::new();
    if let Some(digest) = own_digest {
        by_digest.insert(digest, ReleaseProviders::default());
    }
    for (index, provider) in method.providers.iter().enumerate() {
        if let Some(digest) = published(&provider.node) {
            let ReleaseProviders { providers, near } = by_digest.entry(digest).or_default();
            providers.push(provider.clone());
            *near += usize::from(index < method.near);
        }
    }
    let releases = by_digest.into_iter().map(|(digest, ReleaseProviders { providers, near })| {
        Arc::new(Method {
            local: method.local.clone().filter(|_| own_digest == Some(digest)),
            draining: None,
            providers: Arc::new(providers),
            near,
            descriptor_digest: Some(digest),
            layouts: Arc::default(),
            ..method.clone()
        })
    });
    let mut releases: Vec<_> = releases.collect();
    releases.sort_by(|one, other| rank(one).cmp(&rank(other)));
    releases
}

/// Sorts the release that this node serves first, then by the number of providers, then by the first provider's name.
fn rank(release: &Method) -> (bool, Reverse<usize>, Option<&NodeId>) {
    let first = release.providers.iter().map(|provider| &provider.node).min();
    (release.local.is_none(), Reverse(release.providers.len()), first)
}
