//! All upstreams of a node, and their entries in the registry.
//!
//! | file | what it holds |
//! |---|---|
//! | `hosted` | one upstream and its state |
//! | `admission` `records` | whether this node may host it; whether other nodes will accept what it publishes |
//! | `watch` | its task, which discovers its methods, checks its health, and updates the registry |
//! | `health` `database` | the health checks; `p2p_balancer::instance` decides what they mean |
//! | `first_response` | the one response that an HTTP server without a health URL owes |
//! | `overlap` | which other instances stay healthy beside it, where only one should be |
//!
//! - An upstream's *offer* is the services and methods that it would publish.
//! - A *half-open* check only begins a TCP handshake, and may reach no more than Docker's proxy. So after an upstream is enabled,
//!   the *port test* checks that its port keeps a full connection open.
//! - There are two kinds of *lease*. That of a deploy (`leases`, `apply_leases`) drains processes while the deploy renews it.
//!   That of a registration (`end_lease`) expires when its process has not responded for that long.

pub(super) mod admission;
mod database;
mod first_response;
pub(super) mod health;
pub(super) mod hosted;
mod overlap;
mod records;
pub(super) mod watch;

pub(super) use database::PendingCheck;
pub(super) use first_response::PendingRequest;

use super::{
    Settings, UpstreamId,
    call::{Upstream, traffic::TrafficById},
    connection::{
        channel::{self, Channel},
        own::OwnAddresses,
    },
    metrics::UpstreamMetrics,
    problem::Problem,
    schema::learn::Learned,
    state::{Store, Stored},
};
use crate::{
    endpoint::Transport,
    registry::{Offer, Process, Registry},
};
use admission::Admission;
use hosted::{Availability, FirstCheck, Hosted, PortTest, offer};
use p2p_balancer::{Condition, instance::Check};
use p2p_lease::LeaseTable;
use p2p_proto::v1::{Coverage, ServiceState, UpstreamInfo};
use p2p_telemetry::Metrics;
use p2p_transport::error::Fault;
use p2p_types::{ServiceName, lock};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};
use tokio::sync::Notify;
use watch::Watch;

/// The upstreams of a node, by id.
pub(super) type HostedById = BTreeMap<UpstreamId, Hosted>;

/// Gives a new upstream the methods from its `first` check, the health of its `predecessor`, and the result of that check.
fn adopt_first_check(hosted: &mut Hosted, first: FirstCheck, predecessor: Option<&Hosted>) {
    hosted.learned = Some(first.learned);
    if let Some(predecessor) = predecessor {
        hosted.inherit(predecessor);
    }
    // Only the upstream's task makes the port test, and a half-open check cannot replace it.
    if hosted.port_test == PortTest::Due && health::is_half_open(&hosted.upstream.settings) {
        return;
    }
    // The task checks again at once. One moment of silence must not be recorded twice against a healthy upstream.
    let is_missed = first.health.as_ref().is_err_and(|failure| {
        failure.check == Check::NoResult || matches!(failure.problem, Problem::NoResponseYet)
    });
    if is_missed && hosted.problem.is_none() {
        return;
    }
    hosted.record(first.health);
}

/// Holds the upstreams of a node, and publishes their states.
#[derive(Debug)]
pub(super) struct Hosting {
    pub(super) registry: Arc<Registry>,
    pub(super) admission: Admission,
    pub(super) store: Store,
    /// The node's own addresses, which are never dialled, and its source addresses.
    pub(super) own: Arc<OwnAddresses>,
    pub(super) metrics: UpstreamMetrics,
    /// Notified after each check of any upstream.
    pub(super) check_ended: Notify,
    /// Locked after `services`, if both are needed.
    pub(super) leases: Mutex<LeaseTable>,
    services: Mutex<HostedById>,
    traffic: TrafficById,
}

impl Hosting {
    pub(super) fn new(
        registry: Arc<Registry>,
        admission: Admission,
        store: Store,
        metrics: &Metrics,
    ) -> Arc<Self> {
        Arc::new(Self {
            registry,
            admission,
            store,
            own: Arc::default(),
            metrics: UpstreamMetrics::register(metrics),
            check_ended: Notify::new(),
            leases: Mutex::default(),
            services: Mutex::default(),
            traffic: TrafficById::default(),
        })
    }

    /// Creates the pool of connections to an upstream. Dials nothing yet.
    pub(super) fn open(&self, settings: &Settings) -> Result<Channel, Problem> {
        channel::open(settings, &self.own)
    }

    /// Stops watching the upstreams. Calls in flight continue.
    pub(super) fn close(&self) {
        for task in self.services().values().filter_map(|hosted| hosted.task.as_ref()) {
            task.abort();
        }
    }

    pub(super) fn services(&self) -> MutexGuard<'_, HostedById> {
        lock(&self.services)
    }

    pub(super) fn list(&self) -> Vec<(ServiceName, UpstreamInfo)> {
        let mut all = Vec::new();
        for (id, hosted) in self.services().iter() {
            let offer = offer(id, &hosted.upstream.settings, hosted.learned.as_ref());
            let failed_watch = self.store.failed_watch(&id.to_string()).into();
            for name in offer.names() {
                all.push((name.clone(), UpstreamInfo { failed_watch, ..hosted.info_of(name) }));
            }
        }
        all
    }

    pub(super) fn addresses(&self) -> Vec<p2p_config::UpstreamAddress> {
        let mut addresses = Vec::new();
        for hosted in self.services().values() {
            let settings = &hosted.upstream.settings;
            addresses.push(settings.upstream.clone());
            addresses.extend(settings.health_url.as_ref().and_then(|url| url.address()));
        }
        addresses
    }

    pub(super) fn conflicts(&self) -> Vec<(ServiceName, String)> {
        let conflict = |(id, hosted): (&UpstreamId, &Hosted)| {
            let Some(Problem::Conflict(message)) = &hosted.problem else { return None };
            Some((id.name.clone(), message.clone()))
        };
        self.services().iter().filter_map(conflict).collect()
    }

    /// A definition of the instance `id`, which shares the open calls of earlier definitions.
    pub(super) fn upstream(&self, id: UpstreamId, settings: Settings, channel: Channel) -> Arc<Upstream> {
        let traffic = self.traffic.of(&id);
        Upstream::new(id, settings, channel, traffic, &self.metrics)
    }

    /// Resolves once these upstreams have been checked, whatever the result. The caller bounds the wait.
    pub(super) async fn until_checked(&self, ids: &[UpstreamId]) {
        loop {
            let changed = self.check_ended.notified();
            if self.services().iter().all(|(id, hosted)| hosted.checked_at.is_some() || !ids.contains(id)) {
                return;
            }
            changed.await;
        }
    }

    /// Starts the checks of an upstream anew. A check that is under way is aborted, and its result is ignored.
    pub(super) fn start_checks(self: &Arc<Self>, hosted: &mut Hosted) {
        let task = tokio::spawn(Watch::new(self.clone(), hosted.upstream.clone()).run());
        if let Some(before) = hosted.task.replace(task.abort_handle()) {
            before.abort();
        }
    }

    /// Starts a check of an upstream now. Until the check ends, the upstream is unchecked.
    pub(super) fn check_anew(self: &Arc<Self>, hosted: &mut Hosted) {
        hosted.checked_at = None;
        hosted.port_test = PortTest::Due;
        self.start_checks(hosted);
    }

    /// Gives each upstream the leases that cover it now. An upstream whose drain has ended gets calls once a new check passes.
    pub(super) fn apply_leases(self: &Arc<Self>, services: &mut HostedById) {
        let mut changed = Vec::new();
        for (id, hosted) in services.iter_mut() {
            let leases = lock(&self.leases).covering(&id.to_string(), &hosted.address());
            if leases == hosted.deploy_leases {
                continue;
            }
            let was_withdrawn = hosted.desired_state() != ServiceState::Serving;
            hosted.deploy_leases = leases;
            if was_withdrawn && hosted.desired_state() == ServiceState::Serving {
                hosted.expect_new_process();
                self.check_anew(hosted);
            }
            changed.push(id.clone());
        }
        for id in &changed {
            self.refresh_entry(services, id);
        }
        if !changed.is_empty() {
            self.publish(services);
        }
    }

    /// Adds an upstream and starts watching it. `first` is the result of a check that was made before. Returns the upstream with
    /// the same id that it replaces.
    pub(super) fn insert(self: &Arc<Self>, mut hosted: Hosted, first: Option<FirstCheck>) -> Option<Hosted> {
        let id = hosted.upstream.id.clone();
        let mut services = self.services();
        let mut before = services.remove(&id);
        hosted.deploy_leases = lock(&self.leases).covering(&id.to_string(), &hosted.address());
        if let Some(first) = first {
            adopt_first_check(&mut hosted, first, before.as_ref());
        }
        hosted.upstream.metrics.set_healthy(hosted.problem.is_none());
        // `start_checks` aborts the task that it finds here, which is the predecessor's.
        hosted.task = before.as_mut().and_then(|before| before.task.take());
        self.start_checks(&mut hosted);
        services.insert(id.clone(), hosted);
        self.refresh_entry(&mut services, &id);
        self.publish(&services);
        before
    }

    /// Removes an upstream and its metrics; calls in flight finish.
    pub(super) fn remove(&self, id: &UpstreamId) -> Option<Hosted> {
        let mut services = self.services();
        let removed = services.remove(id);
        self.publish(&services);
        if let Some(task) = removed.as_ref().and_then(|removed| removed.task.as_ref()) {
            task.abort();
        }
        self.metrics.forget(id);
        removed
    }

    /// Updates the registry with the state of an upstream.
    pub(super) fn publish_state(&self, services: &mut HostedById, id: &UpstreamId) {
        if self.refresh_entry(services, id) {
            self.publish(services);
        }
    }

    /// Replaces the processes in the registry with the entries of all `services`.
    fn publish(&self, services: &HostedById) {
        self.registry.host_processes(
            &services.values().filter_map(|hosted| hosted.published.clone()).collect::<Vec<_>>(),
        );
    }

    /// Renews the entry of an upstream for the registry. Returns whether it has changed.
    fn refresh_entry(&self, services: &mut HostedById, id: &UpstreamId) -> bool {
        let Some(hosted) = services.get(id) else { return false };
        // Read once, since another task may find the process silent at any time.
        let availability = hosted.availability();
        hosted.apply_to_calls(availability);
        if hosted.is_published_as(availability) {
            return false;
        }
        let offer = offer(id, &hosted.upstream.settings, hosted.learned.as_ref());
        if !self.may_publish(services, hosted, &offer) {
            return false;
        }
        let process = self.registry_entry(hosted, offer, availability);
        if let Some(hosted) = services.get_mut(id) {
            hosted.published = Some(Arc::new(process));
        }
        true
    }

    /// Whether `offer` may be published. The name of an upstream is published before its methods are known, so that callers get
    /// UNAVAILABLE instead of UNIMPLEMENTED. No check has admitted the upstream by then, so its admission is checked here.
    fn may_publish(&self, services: &HostedById, hosted: &Hosted, offer: &Offer) -> bool {
        if hosted.learned.is_some() {
            return true;
        }
        // The entry says that this TCP server would serve if its port were open, which is no longer true. That statement may be
        // withdrawn without admission.
        let is_port_published_closed =
            hosted.published.as_ref().is_some_and(|published| published.port_closed);
        if is_port_published_closed && !hosted.has_closed_port() {
            return true;
        }
        let Upstream { id, settings, .. } = &*hosted.upstream;
        self.admission.check_granted(id, settings, hosted.registrant.is_some()).is_ok()
            && self.admission.check_fits(services, std::slice::from_ref(offer)).is_ok()
    }

    /// The entry of an upstream for the registry.
    fn registry_entry(&self, hosted: &Hosted, offer: Offer, availability: Availability) -> Process {
        let Availability { state, unresponsive, port_closed } = availability;
        let upstream = &hosted.upstream;
        let endpoint = match &hosted.published {
            Some(published) if published.takes_calls() => published.endpoint.clone(),
            // A process that comes back starts with a clean record.
            Some(_) | None => {
                self.registry.endpoint(&upstream.id.name, Transport::Upstream(upstream.clone()))
            }
        };
        let coverage = if offer.described.is_empty() { Coverage::All } else { Coverage::Unlisted };
        let process = Process {
            offer,
            state,
            unresponsive,
            port_closed,
            not_serving: hosted.not_serving.clone(),
            healthy_beside: hosted.healthy_beside(),
            leases: hosted.deploy_leases.clone(),
            ejection: endpoint.ejection(),
            coverage,
            endpoint,
        };
        if process.takes_calls() {
            let condition = if unresponsive { Condition::Unresponsive } else { Condition::Responsive };
            let awaits_relay = false;
            process.endpoint.set_condition(condition, awaits_relay);
        }
        process
    }

    /// `learned`, or else no schema, if the records of this node are too small for what reflection has delivered.
    pub(super) fn drop_oversized_schema(
        &self,
        id: &UpstreamId,
        settings: &Settings,
        learned: Learned,
    ) -> Learned {
        match self.admission.check_fits(&self.services(), &[offer(id, settings, Some(&learned))]) {
            Err(problem @ Problem::Bounds(_)) if settings.is_reflected() => {
                Learned { services: Arc::default(), failure: Some(problem), ..learned }
            }
            Ok(()) | Err(_) => learned,
        }
    }

    /// Removes the registration of an upstream whose lease has expired, unless another registration has replaced it since.
    pub(super) async fn end_lease(self: &Arc<Self>, upstream: &Arc<Upstream>) -> Result<(), Fault> {
        let this = self.clone();
        let upstream = upstream.clone();
        // A task of its own, because the removal aborts the upstream's task, which is the caller.
        let commit = tokio::spawn(async move {
            let _change = this.store.lock().await;
            let present = this.services().get(&upstream.id).map(|hosted| hosted.upstream.clone());
            if present.is_some_and(|present| Arc::ptr_eq(&present, &upstream)) {
                this.forget(
                    std::slice::from_ref(&upstream.id),
                    Stored::end_registration,
                    "the end of its lease",
                )
                .await?;
            }
            Ok(())
        });
        commit.await.map_err(Fault::internal)?
    }

    /// Removes registrations, with the store locked. `remove_stored` removes one registration from the file. Returns the number
    /// of their calls that are still in flight.
    pub(super) async fn forget(
        &self,
        ids: &[UpstreamId],
        remove_stored: fn(&mut Stored, &str),
        actor: &str,
    ) -> Result<u32, Fault> {
        let keys: Vec<String> = ids.iter().map(ToString::to_string).collect();
        self.store.save(move |stored| keys.iter().for_each(|key| remove_stored(stored, key))).await?;
        let mut in_flight = 0;
        for id in ids {
            in_flight += self.remove(id).map_or(0, |hosted| hosted.upstream.in_flight());
            p2p_types::info!(service = %id, by = actor, "service deregistered");
        }
        Ok(in_flight)
    }
}
