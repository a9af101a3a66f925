//! Commands of admins: register, deregister, set the state. Each is written to disk before it takes effect, and completes even if
//! its caller disconnects, so that disk and memory agree.

use super::{
    channel::Channel,
    health,
    hosted::{Hosted, Upstreams},
    learn::learn,
    problem::Problem,
    relay::Upstream,
    spec::Spec,
    state::{Stored, StoredRegistration, state_of},
};
use p2p_config::service::MAX_SERVICES;
use p2p_core::{ServiceName, suggest};
use p2p_proto::v1::ServiceState;
use p2p_runtime::error::{Fault, Reason};
use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

/// A request to register an upstream.
#[derive(Clone, Debug)]
pub struct Registration {
    /// The upstream.
    pub spec: Spec,
    /// The admin who requests it.
    pub by: String,
    /// How long it remains after the last successful health check; `None` for ever.
    pub lease: Option<Duration>,
}

impl Upstreams {
    /// Discovers an upstream's methods, saves the registration to disk, and starts serving it. A service that was drained or
    /// disabled before stays so.
    ///
    /// # Errors
    ///
    /// If the upstream is not allowed or unusable, or cannot be saved. Nothing has changed in that case.
    pub async fn register(self: &Arc<Self>, registration: Registration) -> Result<(), Fault> {
        let spec = &registration.spec;
        self.may_register(spec)?;
        let refused = |problem: Problem| {
            self.metrics.refused(problem.word());
            let why = format!("{} at {} is not registered: {problem}", spec.name, spec.url);
            Fault::new(Reason::Precondition, why)
        };
        let channel = Channel::new(spec).map_err(refused)?;
        let learned = learn(spec, &channel).await.map_err(refused)?;
        self.fits(spec, &learned).map_err(refused)?;
        let problem = health::check(spec, &channel).await.err();

        let this = self.clone();
        let commit = tokio::spawn(async move {
            let _change = this.change.lock().await;
            let Registration { spec, by, lease } = registration;
            // Checked again, since others may have registered in the meantime.
            this.may_register(&spec)?;
            let stored = StoredRegistration::new(&spec, by.clone(), lease);
            let (key, asked) = (spec.name.to_string(), this.stored_state(&spec.name));
            this.save(move |kept| kept.services.entry(key).or_default().registration = Some(stored)).await?;
            let upstream = Upstream::new(spec.clone(), channel, &this.metrics);
            let hosted = Hosted::new(upstream, Some((by, lease)), asked);
            this.insert(Hosted { learned: Some(learned), problem, ..hosted });
            p2p_runtime::info!(service = %spec.name, upstream = %spec.url, "service registered");
            Ok(())
        });
        commit.await.map_err(Fault::internal)?
    }

    /// Checks that an upstream is allowed, and that there is room for it.
    fn may_register(&self, spec: &Spec) -> Result<(), Fault> {
        self.granted(spec, true).map_err(|problem| Fault::new(Reason::Denied, problem.to_string()))?;
        let name = &spec.name;
        let (registered, count) = {
            let services = self.services();
            (services.get(name).map(|known| known.registered.is_some()), services.len())
        };
        let why = match registered {
            Some(true) => return Ok(()),
            Some(false) => {
                format!("{name} is in the configuration of this node (services:); change it there")
            }
            None if count < MAX_SERVICES => return Ok(()),
            None => format!("this node already has {MAX_SERVICES} upstream services; deregister one first"),
        };
        Err(Fault::new(Reason::Precondition, why))
    }

    /// Removes a registration. Returns the number of calls still in flight, which finish.
    ///
    /// # Errors
    ///
    /// If there is none, or the change cannot be saved.
    pub async fn deregister(self: &Arc<Self>, name: &ServiceName) -> Result<u32, Fault> {
        let (this, name) = (self.clone(), name.clone());
        let commit = tokio::spawn(async move {
            let _change = this.change.lock().await;
            this.forget(&name, Stored::remove).await
        });
        commit.await.map_err(Fault::internal)?
    }

    /// Removes the registration of an upstream whose lease has expired, unless another one has replaced it since.
    pub(super) async fn end_lease(self: &Arc<Self>, upstream: &Arc<Upstream>) -> Result<(), Fault> {
        let (this, upstream) = (self.clone(), upstream.clone());
        let commit = tokio::spawn(async move {
            let _change = this.change.lock().await;
            let present = this.services().get(upstream.name()).map(|hosted| hosted.upstream.clone());
            if present.is_some_and(|present| Arc::ptr_eq(&present, &upstream)) {
                this.forget(upstream.name(), Stored::end_registration).await?;
            }
            Ok(())
        });
        commit.await.map_err(Fault::internal)?
    }

    /// Removes a registration, with `change` locked. `on_disk` does so in the file.
    async fn forget(&self, name: &ServiceName, on_disk: fn(&mut Stored, &str)) -> Result<u32, Fault> {
        if self.is_configured(name)? {
            return Err(Fault::new(
                Reason::Precondition,
                format!(
                    "{name} is in the configuration of this node (services:); remove it there, or disable it"
                ),
            ));
        }
        let key = name.to_string();
        self.save(move |stored| on_disk(stored, &key)).await?;
        let removed = self.remove(name);
        p2p_runtime::info!(service = %name, "service deregistered");
        Ok(removed.map_or(0, |hosted| hosted.upstream.in_flight()))
    }

    /// Enables, drains or disables an upstream's service. The state survives restarts.
    ///
    /// # Errors
    ///
    /// If there is no such service, or the change cannot be saved.
    pub async fn set_state(self: &Arc<Self>, name: &ServiceName, state: ServiceState) -> Result<(), Fault> {
        let (this, name) = (self.clone(), name.clone());
        let commit = tokio::spawn(async move {
            let _change = this.change.lock().await;
            let configured = this.is_configured(&name)?;
            let key = name.to_string();
            this.save(move |stored| {
                let service = stored.services.entry(key.clone()).or_default();
                service.state = state.word().to_owned();
                // A configured service that is serving needs no entry, unless it overrides a registration.
                if configured && state == ServiceState::Serving && service.registration.is_none() {
                    stored.services.remove(&key);
                }
            })
            .await?;
            if let Some(hosted) = this.services().get_mut(&name) {
                hosted.asked = state;
                this.show(hosted);
            }
            p2p_runtime::info!(service = %name, state = state.word(), "service state changed");
            Ok(())
        });
        commit.await.map_err(Fault::internal)?
    }

    /// Whether the upstream of `name` comes from the configuration rather than a registration.
    fn is_configured(&self, name: &ServiceName) -> Result<bool, Fault> {
        let services = self.services();
        if let Some(hosted) = services.get(name) {
            return Ok(hosted.registered.is_none());
        }
        let next = match suggest::nearest(name.as_str(), services.keys().map(ServiceName::as_str)) {
            Some(known) => format!("did you mean {known}?"),
            None => "ask the node that has one (`p2pctl services list -o wide`)".to_owned(),
        };
        Err(Fault::new(Reason::NotFound, format!("this node has no upstream for {name}; {next}")))
    }

    /// The state that an admin last set. Never blocks while `change` is locked: whoever changes the file holds that.
    fn stored_state(&self, name: &ServiceName) -> ServiceState {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let service = file.stored.services.get(name.as_str());
        service.map_or(ServiceState::Serving, |service| state_of(&service.state))
    }

    async fn save(&self, change: impl FnOnce(&mut Stored) + Send + 'static) -> Result<(), Fault> {
        let file = self.file.clone();
        let saved = tokio::task::spawn_blocking(move || {
            file.lock().unwrap_or_else(PoisonError::into_inner).change(change)
        });
        let kept = |error: &dyn std::fmt::Display| {
            Fault::new(Reason::Precondition, format!("nothing was changed; it could not be saved: {error}"))
        };
        saved.await.map_err(Fault::internal)?.map_err(|error| kept(&error))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::{
        registry::Registry,
        upstream::{ServiceFile, state::StoredService},
    };
    use p2p_config::{HealthCheck, Labels, service::HEALTH_INTERVAL};
    use p2p_core::Role;
    use p2p_identity::{Expected, GenerateRequest, IdentityFiles, IdentityStore, UnixTime, generate};
    use p2p_persist::StateDirectory;
    use p2p_runtime::telemetry::{Metrics, trace::Tracer};

    /// The upstreams of a node `c`, without any yet.
    pub(in crate::upstream) fn upstreams(home: &std::path::Path) -> Arc<Upstreams> {
        let request = GenerateRequest {
            out: home.to_path_buf(),
            cluster_id: Some("shop".parse().unwrap()),
            nodes: vec![("c".parse().unwrap(), Role::Coordinator)],
            sans: vec![],
            days: 100,
            self_signed: false,
            force: false,
        };
        generate(&request, UnixTime::now()).unwrap();
        let at = |name: &str| home.join(name);
        let files = IdentityFiles {
            cert: at("c_cert.pem"),
            key: at("c_key.pem"),
            ca_cert: at("ca_cert.pem"),
            ca_key: at("ca_key.pem"),
        };
        let node_id = "c".parse().unwrap();
        let expected = Expected { node_id, cluster_id: None, coordinator: true, may_stand_alone: false };
        let identity = Arc::new(IdentityStore::load(files, expected, UnixTime::now()).unwrap());
        let directory = StateDirectory::open(home.join("state")).unwrap();
        let file = ServiceFile::load(&directory, &"service_state.json".parse().unwrap()).unwrap();
        let metrics = Metrics::default();
        let registry = Arc::new(Registry::new("c".parse().unwrap(), &metrics));
        Upstreams::new(registry, identity, file, false, Tracer::default(), &metrics)
    }

    /// A service without a running process and without a health check.
    pub(in crate::upstream) fn stock() -> Spec {
        Spec {
            name: "shop.Stock".parse().unwrap(),
            // Nobody listens on the discard port.
            url: "http://127.0.0.1:9".parse().unwrap(),
            descriptors: None,
            health: HealthCheck::None,
            health_interval: HEALTH_INTERVAL,
            max_concurrent: None,
            ca_pem: None,
            labels: Labels::default(),
        }
    }

    /// Hosts [`stock`] as registered by `registered_by`, or as configured.
    fn run(upstreams: &Arc<Upstreams>, registered_by: Option<&str>) -> Arc<Upstream> {
        let channel = Channel::new(&stock()).unwrap();
        let upstream = Upstream::new(stock(), channel, &upstreams.metrics);
        let registered = registered_by.map(|by| (by.to_owned(), None));
        upstreams.insert(Hosted::new(upstream.clone(), registered, ServiceState::Serving));
        upstream
    }

    #[tokio::test]
    async fn a_registration_outlives_orders_for_the_configured_service_before_it() {
        let home = tempfile::tempdir().unwrap();
        let upstreams = upstreams(home.path());
        let registration = StoredRegistration::new(&stock(), "admin".to_owned(), None);
        let service = StoredService { registration: Some(registration), ..StoredService::default() };
        upstreams.save(|kept| drop(kept.services.insert("shop.Stock".to_owned(), service))).await.unwrap();
        let upstream = run(&upstreams, None);
        for state in [ServiceState::Draining, ServiceState::Serving] {
            upstreams.set_state(upstream.name(), state).await.expect("set");
            let kept = upstreams.file.lock().unwrap().stored.services["shop.Stock"].clone();
            assert_eq!(kept.state, state.word());
            assert!(kept.registration.is_some(), "{state:?}");
        }
    }

    #[tokio::test]
    async fn a_lease_that_ends_takes_no_newer_registration_with_it() {
        let home = tempfile::tempdir().unwrap();
        let upstreams = upstreams(home.path());
        let (old, new) = (run(&upstreams, Some("admin")), run(&upstreams, Some("admin")));
        upstreams.end_lease(&old).await.expect("nothing to do");
        assert!(upstreams.services().contains_key(new.name()), "the newer one stays");
        upstreams.end_lease(&new).await.expect("ended");
        assert!(upstreams.services().is_empty());
    }
}
