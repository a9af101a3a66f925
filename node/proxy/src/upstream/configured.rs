//! Upstreams from the configuration, at the start and at each reload.

use super::{
    channel::Channel,
    health,
    hosted::{Hosted, Upstreams},
    learn::{Learned, learn},
    problem::Problem,
    relay::Upstream,
    spec::Spec,
    state::state_of,
};
use futures_util::future::join_all;
use p2p_config::service::MAX_SERVICES;
use p2p_core::ServiceName;
use p2p_proto::v1::ServiceState;
use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, atomic::Ordering},
    time::Duration,
};

/// An upstream that should run.
struct Wanted {
    spec: Spec,
    /// Who registered it, and its lease; `None` if it is configured.
    registered: Option<(String, Option<Duration>)>,
    asked: ServiceState,
}

impl Upstreams {
    /// Sets whether registrations may name other hosts. If not, existing registrations that do are no longer served.
    pub fn allow_remote(&self, allow: bool) {
        self.allow_remote.store(allow, Ordering::Relaxed);
    }

    /// By how many services the limit would be exceeded with these in the configuration.
    pub fn excess(&self, configured: &[Spec]) -> usize {
        let services = self.services();
        let registered = services.iter().filter(|(_, hosted)| hosted.registered.is_some());
        let beside = registered.filter(|(name, _)| configured.iter().all(|spec| spec.name != **name));
        (beside.count() + configured.len()).saturating_sub(MAX_SERVICES)
    }

    /// Starts the configured and the registered upstreams: all of them at the start, later only those that have changed.
    /// Returns whether anything has changed. Unchanged upstreams and calls in flight are not affected.
    pub async fn configure(self: &Arc<Self>, configured: Vec<Spec>) -> bool {
        let _change = self.change.lock().await;
        let mut wanted = self.wanted(configured);
        let gone: Vec<ServiceName> = {
            let services = self.services();
            let names = services.iter().filter(|(_, hosted)| hosted.registered.is_none());
            names.map(|(name, _)| name).filter(|name| !wanted.contains_key(*name)).cloned().collect()
        };
        for name in &gone {
            self.remove(name);
            p2p_runtime::info!(service = %name, "service removed: it is no longer in the configuration");
        }
        wanted.retain(|name, wanted| {
            let services = self.services();
            let runs = services.get(name).filter(|hosted| {
                hosted.upstream.spec == wanted.spec
                    && hosted.registered.is_some() == wanted.registered.is_some()
            });
            runs.is_none()
        });
        let changed = !gone.is_empty() || !wanted.is_empty();
        join_all(wanted.into_values().map(|wanted| self.run(wanted))).await;
        changed
    }

    /// All upstreams that should run, by name.
    fn wanted(&self, configured: Vec<Spec>) -> BTreeMap<ServiceName, Wanted> {
        // Never blocks: whoever changes the file holds `change`.
        let stored = self.file.lock().unwrap_or_else(PoisonError::into_inner).stored.services.clone();
        let asked = |name: &ServiceName| {
            stored.get(name.as_str()).map_or(ServiceState::Serving, |service| state_of(&service.state))
        };
        let configured = configured.into_iter().map(|spec| {
            let asked = asked(&spec.name);
            (spec.name.clone(), Wanted { spec, registered: None, asked })
        });
        let mut wanted: BTreeMap<_, _> = configured.collect();
        for (name, service) in &stored {
            let Some(registration) = &service.registration else { continue };
            let spec = name.parse().ok().and_then(|name| registration.spec(name));
            let Some(spec) = spec.filter(|spec| !spec.name.is_reserved()) else {
                p2p_runtime::error!(service = name, "a registered service is unreadable and not started");
                continue;
            };
            if wanted.contains_key(&spec.name) {
                p2p_runtime::warn!(
                    service = name,
                    "a registered service is also in the configuration, which takes precedence"
                );
                continue;
            }
            if wanted.len() >= MAX_SERVICES {
                p2p_runtime::error!(service = %name, most = MAX_SERVICES, "too many upstream services; not starting this one");
                continue;
            }
            let lease = Some(registration.lease_seconds).filter(|lease| *lease > 0).map(Duration::from_secs);
            let registered = Some((registration.registered_by.clone(), lease));
            let asked = state_of(&service.state);
            wanted.insert(spec.name.clone(), Wanted { spec, registered, asked });
        }
        wanted
    }

    /// Starts an upstream. One that replaces another is checked first. If it is serving, no call is lost during the switch; if
    /// not, its predecessor is withdrawn, so that the old methods are not provided in its name.
    async fn run(self: &Arc<Self>, wanted: Wanted) {
        let Wanted { spec, registered, asked } = wanted;
        let name = spec.name.clone();
        let channel = match Channel::new(&spec) {
            Ok(channel) => channel,
            Err(problem) => {
                self.remove(&name);
                return p2p_runtime::error!(service = %name, %problem, "upstream not started");
            }
        };
        let mut seen = None;
        if self.services().contains_key(&name) {
            match self.first_look(&spec, &channel, registered.is_some()).await {
                Ok(found) => seen = Some(found),
                Err(problem) => {
                    p2p_runtime::warn!(service = %name, upstream = %spec.url, %problem, "the new upstream is not serving yet");
                    drop(self.withdraw(&name));
                }
            }
        }
        let upstream = Upstream::new(spec, channel, &self.metrics);
        let mut hosted = Hosted::new(upstream, registered, asked);
        if let Some((learned, problem)) = seen {
            (hosted.learned, hosted.problem) = (Some(learned), problem);
        }
        self.insert(hosted);
    }

    /// Discovers the methods of an upstream, and the reason if it is not healthy.
    async fn first_look(
        &self,
        spec: &Spec,
        channel: &Channel,
        registered: bool,
    ) -> Result<(Learned, Option<Problem>), Problem> {
        self.granted(spec, registered)?;
        let learned = learn(spec, channel).await?;
        self.fits(spec, &learned)?;
        Ok((learned, health::check(spec, channel).await.err()))
    }
}
