//! Upstreams from the configuration, at the start and at each reload.

use super::{
    Definition, Settings, UpstreamId,
    channel::{self, Channel},
    health,
    hosted::{FirstLook, Hosted, Upstreams, offer},
    learn::learn,
    problem::Problem,
    state::{Stored, state_of},
    watch::log_problem,
};
use futures_util::future::join_all;
use p2p_config::service::MAX_SERVICES;
use p2p_proto::v1::ServiceState;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, PoisonError, atomic::Ordering},
    time::Duration,
};

/// An upstream that should run.
struct Wanted {
    settings: Settings,
    /// Who registered it, and its lease; `None` if it is configured.
    registered: Option<(String, Option<Duration>)>,
    asked: ServiceState,
}

impl Upstreams {
    /// Sets whether registrations may name other hosts. If not, existing registrations that do are no longer served.
    pub fn allow_remote(&self, allow: bool) {
        self.allow_remote.store(allow, Ordering::Relaxed);
    }

    /// Sets the node's open listeners and its socket, at which no upstream is dialled.
    pub fn set_own_addresses(&self, listeners: Vec<SocketAddr>, socket: Option<PathBuf>) {
        self.own.set(listeners, socket);
    }

    /// Whether the first check of every upstream has ended.
    pub fn are_checked(&self) -> bool {
        self.services().values().all(|hosted| !matches!(hosted.problem, Some(Problem::Starting)))
    }

    /// By how many services the limit would be exceeded with these in the configuration.
    #[doc(hidden)]
    pub fn excess_with(&self, configured: &[Definition]) -> usize {
        let named: BTreeSet<_> = configured.iter().filter_map(|it| it.id(it.name.as_ref()?)).collect();
        let services = self.services();
        let beside =
            services.iter().filter(|(id, hosted)| hosted.registered.is_some() && !named.contains(id));
        (beside.count() + configured.len()).saturating_sub(MAX_SERVICES)
    }

    /// Starts the configured and the registered upstreams: all of them at the start, later only those that have changed.
    /// Returns whether anything has changed. Unchanged upstreams and calls in flight are not affected.
    #[doc(hidden)]
    pub async fn reconfigure(self: &Arc<Self>, configured: Vec<Definition>) -> bool {
        let mut in_force = self.change.lock().await;
        self.follow_listings(&configured);
        *in_force = configured;
        self.reconcile(&in_force).await
    }

    /// Makes the running upstreams match `configured` and the file, with `change` locked.
    pub(super) async fn reconcile(self: &Arc<Self>, configured: &[Definition]) -> bool {
        let mut wanted = wanted(configured, &self.stored());
        let gone: Vec<UpstreamId> = {
            let services = self.services();
            let ids = services.iter().filter(|(_, hosted)| hosted.registered.is_none());
            ids.map(|(id, _)| id).filter(|id| !wanted.contains_key(*id)).cloned().collect()
        };
        wanted.retain(|id, wanted| {
            self.services().get(id).is_none_or(|hosted| {
                hosted.upstream.settings != wanted.settings
                    || hosted.registered.is_some() != wanted.registered.is_some()
            })
        });
        let changed = !gone.is_empty() || !wanted.is_empty();
        // First the new ones, so that a renamed instance leaves no gap.
        join_all(wanted.into_iter().map(|(id, wanted)| self.run(id, wanted))).await;
        for id in &gone {
            self.remove(id);
            p2p_runtime::info!(service = %id, "service removed: it is no longer in the configuration");
        }
        changed
    }

    /// The contents of the file. Never blocks while `change` is locked: whoever changes the file holds that.
    pub(super) fn stored(&self) -> Stored {
        self.file.lock().unwrap_or_else(PoisonError::into_inner).stored.clone()
    }

    /// Starts an upstream. One that replaces or joins another of its name is checked first, so that no call is lost if it is
    /// serving. If it is not, its predecessor goes all the same: the old methods must not be provided in its name.
    async fn run(self: &Arc<Self>, id: UpstreamId, wanted: Wanted) {
        let Wanted { settings, registered, asked } = wanted;
        let channel = match channel::open(&settings, &self.own) {
            Ok(channel) => channel,
            Err(problem) => {
                self.remove(&id);
                return p2p_runtime::error!(service = %id, %problem, "upstream not started");
            }
        };
        let mut seen = None;
        if self.services().iter().any(|(known, hosted)| known.name == id.name && hosted.learned.is_some()) {
            match self.first_look(&id, &settings, &channel, registered.is_some()).await {
                Ok(found) => seen = Some(found),
                Err(problem) => {
                    p2p_runtime::warn!(service = %id, upstream = %settings.address, %problem, "the new upstream is not serving yet");
                }
            }
        }
        let has_failed = matches!(seen, Some((_, Err(_))));
        self.insert(Hosted::new(self.upstream(id.clone(), settings, channel), registered, asked), seen);
        // Its later checks log only changes.
        if has_failed && let Some(hosted) = self.services().get(&id) {
            log_problem(hosted, asked != ServiceState::Serving);
        }
    }

    /// Discovers the methods of an upstream, and the reason if it is not healthy.
    async fn first_look(
        &self,
        id: &UpstreamId,
        settings: &Settings,
        channel: &Channel,
        registered: bool,
    ) -> Result<FirstLook, Problem> {
        self.granted(id, settings, registered)?;
        let learned = self.within_bounds(id, settings, learn(&id.name, settings, channel).await?);
        self.fits(&self.services(), &[offer(id, settings, Some(&learned))])?;
        Ok((learned, health::check(&id.name, settings, channel).await))
    }
}

/// All upstreams that should run. Of two with one id, an entry with a name comes before one without, and that before a
/// registration.
fn wanted(configured: &[Definition], stored: &Stored) -> BTreeMap<UpstreamId, Wanted> {
    let named = configured
        .iter()
        .filter_map(|entry| Some((entry.id(entry.name.as_ref()?)?, entry.settings.clone(), None)));
    let listed = configured.iter().filter(|entry| entry.name.is_none()).flat_map(|entry| {
        let names = stored.listed.get(&entry.settings.address.to_string()).into_iter().flatten();
        names.filter_map(|name| Some((entry.id(&name.parse().ok()?)?, entry.settings.clone(), None)))
    });
    let registered = stored.services.iter().filter_map(|(key, service)| {
        let registration = service.registration.as_ref()?;
        let id = UpstreamId::parse(key).filter(|id| !id.name.is_reserved());
        let Some((id, settings)) = id.zip(registration.settings()) else {
            p2p_runtime::error!(service = key, "a registered service is unreadable and not started");
            return None;
        };
        let lease = Some(registration.lease_seconds).filter(|lease| *lease > 0).map(Duration::from_secs);
        Some((id, settings, Some((registration.registered_by.clone(), lease))))
    });
    let mut wanted = BTreeMap::<UpstreamId, Wanted>::new();
    for (id, settings, registered) in named.chain(listed).chain(registered) {
        if let Some(first) = wanted.get(&id) {
            if registered.is_some() {
                p2p_runtime::warn!(service = %id, "a registered service is also in the configuration, which takes precedence");
            } else if first.settings.address != settings.address {
                p2p_runtime::warn!(service = %id, upstream = %settings.address, "another process provides this service already; give each its own instance");
            }
        } else if wanted.len() >= MAX_SERVICES {
            p2p_runtime::error!(service = %id, most = MAX_SERVICES, "too many upstream services; not starting this one");
        } else {
            let asked =
                stored.services.get(&id.to_string()).map_or(ServiceState::Serving, |it| state_of(&it.state));
            wanted.insert(id, Wanted { settings, registered, asked });
        }
    }
    wanted
}
