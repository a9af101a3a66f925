//! Upstreams from the configuration, at the start and at each reload.
//!
//! An entry of `services:` *without a name* stands for one upstream per service that its process lists. A task, its *listing*,
//! keeps asking the process for these names. The *store* is the state file that has the listed names, the registrations, and
//! which services are drained or disabled. Its lock lets only one change of upstreams run at a time.

use super::listing;
use crate::upstream::{
    Definition, Settings, UpstreamId,
    connection::channel::Channel,
    hosting::{
        Hosting, health,
        hosted::{FirstCheck, Hosted, Registrant, offer},
        watch::log_problem,
    },
    problem::Problem,
    schema::learn::learn,
    state::{Stored, state_of},
};
use futures_util::future::join_all;
use p2p_config::service::MAX_SERVICES;
use p2p_proto::v1::ServiceState;
use p2p_transport::error::Fault;
use p2p_types::{ServiceName, lock};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::task::JoinSet;

/// An upstream that should run.
struct Wanted {
    settings: Settings,
    /// `None` if the upstream is configured.
    registrant: Option<Registrant>,
    /// The state that an admin has requested.
    requested_state: ServiceState,
}

/// Keeps the running upstreams in step with the configuration.
#[derive(Debug)]
pub(crate) struct Configured {
    pub(crate) hosting: Arc<Hosting>,
    /// The current entries of `services:`. They change only with the store locked.
    definitions: Mutex<Arc<[Definition]>>,
    /// The tasks that follow the entries without a name.
    listings: Mutex<JoinSet<()>>,
}

impl Configured {
    pub(crate) fn new(hosting: Arc<Hosting>) -> Arc<Self> {
        Arc::new(Self { hosting, definitions: Mutex::default(), listings: Mutex::default() })
    }

    /// Stops following the entries without a name.
    pub(crate) fn close(&self) {
        lock(&self.listings).abort_all();
    }

    /// By how many services `configured`, together with the registrations that it does not override, would exceed the limit.
    pub(crate) fn excess_with(&self, configured: &[Definition]) -> usize {
        let named: BTreeSet<_> =
            configured.iter().filter_map(|entry| entry.id(entry.name.as_ref()?)).collect();
        let services = self.hosting.services();
        let registrations =
            services.iter().filter(|(id, hosted)| hosted.registrant.is_some() && !named.contains(id));
        (registrations.count() + configured.len()).saturating_sub(MAX_SERVICES)
    }

    /// Makes `configured` the current configuration. Returns whether any upstream was started, replaced or removed.
    pub(crate) async fn replace(self: &Arc<Self>, configured: Vec<Definition>) -> bool {
        let _change = self.hosting.store.lock().await;
        let unnamed = configured.iter().filter(|entry| entry.name.is_none());
        *lock(&self.listings) =
            unnamed.map(|entry| listing::follow(self.clone(), entry.settings.clone())).collect();
        *lock(&self.definitions) = configured.clone().into();
        self.reconcile(&configured).await
    }

    /// Starts and stops upstreams for the `names` that the process with these `settings` lists.
    pub(crate) async fn record_listing(
        self: &Arc<Self>,
        settings: &Settings,
        names: &[ServiceName],
    ) -> Result<(), Fault> {
        let this = self.clone();
        let address = settings.upstream.to_string();
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        // A task of its own finishes the change even if a reload aborts the caller.
        let commit = tokio::spawn(async move {
            let store = &this.hosting.store;
            let _change = store.lock().await;
            if store.stored().listed.get(&address) != Some(&names) {
                let configured = lock(&this.definitions).clone();
                let unnamed = configured.iter().filter(|entry| entry.name.is_none());
                let addresses = unnamed.map(|entry| entry.settings.upstream.to_string()).collect();
                store.remember_listing(address, names, addresses).await?;
                this.reconcile(&configured).await;
            }
            Ok(())
        });
        commit.await.map_err(Fault::internal)?
    }

    /// Makes the running upstreams match `configured` and the store, which the caller has locked. Returns whether any has
    /// changed.
    async fn reconcile(&self, configured: &[Definition]) -> bool {
        let mut wanted = wanted(configured, &self.hosting.store.stored());
        let gone = self.configured_but_unwanted(&wanted);
        wanted.retain(|id, wanted| !self.is_running(id, wanted));
        let changed = !gone.is_empty() || !wanted.is_empty();
        // The new upstreams start first, so that a renamed instance leaves no gap.
        join_all(wanted.into_iter().map(|(id, wanted)| self.run(id, wanted))).await;
        for id in &gone {
            self.hosting.remove(id);
            p2p_types::info!(service = %id, "service removed: it is no longer in the configuration");
        }
        changed
    }

    /// The running upstreams that came from the configuration, and are not `wanted` any more.
    fn configured_but_unwanted(&self, wanted: &BTreeMap<UpstreamId, Wanted>) -> Vec<UpstreamId> {
        let mut ids = Vec::new();
        for (id, hosted) in self.hosting.services().iter() {
            if hosted.registrant.is_none() && !wanted.contains_key(id) {
                ids.push(id.clone());
            }
        }
        ids
    }

    /// Whether `id` already runs with the `wanted` settings, and from the same source: the configuration or a registration.
    fn is_running(&self, id: &UpstreamId, wanted: &Wanted) -> bool {
        let services = self.hosting.services();
        let Some(hosted) = services.get(id) else { return false };
        hosted.upstream.settings == wanted.settings
            && hosted.registrant.is_some() == wanted.registrant.is_some()
    }

    /// Starts an upstream. If it replaces or joins an upstream of the same name, it is checked first, so that a healthy successor
    /// loses no call. The predecessor is replaced even if the check fails: its methods must not be provided in the new
    /// upstream's name.
    async fn run(&self, id: UpstreamId, wanted: Wanted) {
        let Wanted { settings, registrant, requested_state } = wanted;
        let channel = match self.hosting.open(&settings) {
            Ok(channel) => channel,
            Err(problem) => {
                self.hosting.remove(&id);
                return p2p_types::error!(service = %id, %problem, "upstream not started");
            }
        };
        let is_name_known = self
            .hosting
            .services()
            .iter()
            .any(|(known, hosted)| known.name == id.name && hosted.learned.is_some());
        let mut first_check = None;
        if is_name_known {
            match self.first_check(&id, &settings, &channel, registrant.is_some()).await {
                Ok(check) => first_check = Some(check),
                Err(problem) => {
                    p2p_types::warn!(service = %id, upstream = %settings.upstream, %problem, "the new upstream is not serving yet");
                }
            }
        }
        let has_failed = first_check.as_ref().is_some_and(|check: &FirstCheck| check.health.is_err());
        let stored = self.hosting.store.stored().services;
        let hosted =
            Hosted::new(self.hosting.upstream(id.clone(), settings, channel), registrant, requested_state);
        self.hosting.insert(hosted.with_withdrawal_time(stored.get(&id.to_string())), first_check);
        // The problem is logged here, because later checks log only changes.
        if has_failed && let Some(hosted) = self.hosting.services().get(&id) {
            let is_planned = requested_state != ServiceState::Serving;
            log_problem(hosted, is_planned);
        }
    }

    /// Discovers the methods of an upstream, and checks its health.
    async fn first_check(
        &self,
        id: &UpstreamId,
        settings: &Settings,
        channel: &Channel,
        is_registered: bool,
    ) -> Result<FirstCheck, Problem> {
        self.hosting.admission.check_granted(id, settings, is_registered)?;
        let learned =
            self.hosting.drop_oversized_schema(id, settings, learn(&id.name, settings, channel).await?);
        self.hosting
            .admission
            .check_fits(&self.hosting.services(), &[offer(id, settings, Some(&learned))])?;
        let health = health::check_new(&id.name, settings, channel).await;
        Ok(FirstCheck { learned, health })
    }
}

/// All upstreams that should run. If two have the same id, the order of precedence is: an entry with a name, an entry without a
/// name, a registration.
fn wanted(configured: &[Definition], stored: &Stored) -> BTreeMap<UpstreamId, Wanted> {
    let mut wanted = BTreeMap::new();
    let mut want = |id: UpstreamId, settings, registrant| {
        let requested_state = stored
            .services
            .get(&id.to_string())
            .map_or(ServiceState::Serving, |stored| state_of(&stored.state));
        add_wanted(&mut wanted, id, Wanted { settings, registrant, requested_state });
    };
    for entry in configured {
        if let Some(name) = &entry.name
            && let Some(id) = entry.id(name)
        {
            want(id, entry.settings.clone(), None);
        }
    }
    // An entry without a name stands for the services that its process has last listed.
    for entry in configured.iter().filter(|entry| entry.name.is_none()) {
        let Some(names) = stored.listed.get(&entry.settings.upstream.to_string()) else { continue };
        for name in names {
            if let Ok(name) = name.parse()
                && let Some(id) = entry.id(&name)
            {
                want(id, entry.settings.clone(), None);
            }
        }
    }
    for (key, service) in &stored.services {
        let Some(registration) = &service.registration else { continue };
        if let Some(id) = UpstreamId::parse(key)
            && !id.name.is_reserved()
            && let Some(settings) = registration.settings(&stored.descriptor_sets)
        {
            let lease = match registration.lease_seconds {
                0 => None,
                seconds => Some(Duration::from_secs(seconds)),
            };
            want(id, settings, Some(Registrant { name: registration.registered_by.clone(), lease }));
        } else {
            p2p_types::error!(service = key, "a registered service is unreadable and not started");
        }
    }
    wanted
}

/// Adds `upstream`, unless its `id` is taken, or the node has too many.
fn add_wanted(wanted: &mut BTreeMap<UpstreamId, Wanted>, id: UpstreamId, upstream: Wanted) {
    if let Some(first) = wanted.get(&id) {
        if upstream.registrant.is_some() {
            p2p_types::warn!(service = %id, "a registered service is also in the configuration, which takes precedence");
        } else if first.settings.upstream != upstream.settings.upstream {
            p2p_types::warn!(service = %id, upstream = %upstream.settings.upstream, "another process provides this service already; give each its own instance");
        }
        return;
    }
    if wanted.len() >= MAX_SERVICES {
        p2p_types::error!(service = %id, most = MAX_SERVICES, "too many upstream services; not starting this one");
        return;
    }
    wanted.insert(id, upstream);
}
