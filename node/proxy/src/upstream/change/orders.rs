//! Commands of admins: register, deregister, set the state. Each is written to disk before it takes effect, and completes even if
//! its caller disconnects, so that disk and memory agree.

use super::{dropped::ChangedSettings, newcomer};
use crate::{
    registry::Cause,
    upstream::{
        Definition, Settings, UpstreamId,
        connection::channel::{self, Channel},
        hosting::{
            Hosting,
            health::{self, Failure},
            hosted::{Hosted, offer},
        },
        problem::Problem,
        schema::learn::{Learned, learn, list},
        state::{Stored, StoredRegistration, StoredService, state_of},
    },
};
use p2p_config::{HealthCheck, InstanceName, service::MAX_SERVICES};
use p2p_proto::v1::{ServiceState, UpstreamInfo};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{ServiceName, suggest};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

/// How long enabling waits for a check, so that a process that is ready serves by the time of the response.
const CHECK_WAIT: Duration = Duration::from_secs(1);

/// The upstreams that a command is for.
#[derive(Clone, Debug)]
pub struct Selector {
    /// A service or pattern, as it was registered or configured.
    pub name: ServiceName,
    /// `None` for all instances.
    pub instance: Option<InstanceName>,
}

impl Selector {
    pub(crate) fn selects(&self, id: &UpstreamId) -> bool {
        self.name == id.name && self.instance.as_ref().is_none_or(|instance| *instance == id.instance)
    }
}

/// `NAME` or `NAME@INSTANCE`, as in requests.
impl std::fmt::Display for Selector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.instance {
            Some(instance) => write!(f, "{}@{instance}", self.name),
            None => write!(f, "{}", self.name),
        }
    }
}

/// Who registers an upstream, and on which terms.
#[derive(Clone, Debug)]
pub struct Terms {
    /// The caller.
    pub by: String,
    /// How long the registration outlasts the last response of the process; `None` for ever.
    pub lease: Option<Duration>,
    /// Whether it is refused if it would drop the health URL of the registration that it replaces.
    pub keeps_health_url: bool,
}

/// The result of a registration.
#[derive(Debug, Default)]
pub struct Registered {
    /// Whether any registration is new, or differs from the one that it replaces.
    pub changed: bool,
    /// The services, or the pattern.
    pub names: Vec<ServiceName>,
    /// The registrations that they replaced.
    pub replaced: Vec<UpstreamInfo>,
    /// The settings that the replaced registrations had, and the new ones lack.
    pub dropped_settings: BTreeMap<String, String>,
    /// What could not be checked, or was left out.
    pub warnings: Vec<String>,
}

impl Registered {
    /// Records that a registration with `settings` and `lease` has replaced `before`, and which settings it drops.
    fn record_replaced(&mut self, before: &Hosted, settings: &Settings, lease: Option<Duration>) {
        if differs(before, settings, lease) {
            self.changed = true;
        }
        let previous = ChangedSettings::of(&before.upstream.settings, before.lease());
        self.dropped_settings.extend(previous.dropped_by(&ChangedSettings::of(settings, lease)));
        self.replaced.push(before.info());
    }
}

fn differs(before: &Hosted, settings: &Settings, lease: Option<Duration>) -> bool {
    before.upstream.settings != *settings || before.lease() != lease
}

/// An upstream that has passed all checks for its registration.
struct Candidate {
    id: UpstreamId,
    channel: Channel,
    learned: Learned,
    health: Result<(), Failure>,
}

impl Candidate {
    /// The warning for an upstream without a schema.
    fn schema_warning(&self) -> Option<String> {
        let name = &self.id.name;
        let lack = match &self.learned.failure {
            Some(problem) => format!("{name} lacks a schema, because {problem}"),
            None if self.learned.services.is_empty() => {
                format!("{name} has no schema, so its name could not be checked")
            }
            None => return None,
        };
        Some(format!(
            "{lack}. Clients with their own stubs can call it; for JSON and reflection, register it with --proto FILE or \
             --descriptors FILE"
        ))
    }
}

/// A registration whose upstreams have been examined.
struct Registration {
    candidates: Vec<Candidate>,
    settings: Settings,
    terms: Terms,
    warnings: Vec<String>,
}

/// Carries out the commands of admins.
#[derive(Clone, Debug)]
pub(crate) struct Orders {
    hosting: Arc<Hosting>,
}

impl Orders {
    pub(crate) fn new(hosting: Arc<Hosting>) -> Self {
        Self { hosting }
    }

    /// Registers the upstreams that `definition` stands for: all of them, or none if one is refused.
    pub(crate) async fn add(&self, definition: Definition, terms: Terms) -> Result<Registered, Fault> {
        let mut warnings = Vec::new();
        let mut candidates = Vec::new();
        for id in self.ids_of(&definition, &mut warnings).await? {
            if let Some(why) = self.hosting.registry.objection(id.name.as_str()) {
                warnings.push(format!("this node is {why}"));
            }
            let examined = self.examine(&id, &definition.settings).await;
            let candidate =
                examined.map_err(|problem| self.refusal(Some(&id), &definition.settings, &problem))?;
            warnings.extend(candidate.schema_warning());
            candidates.push(candidate);
        }
        warnings.extend(self.shared_with(&candidates));

        let registration = Registration { candidates, settings: definition.settings, terms, warnings };
        let commit = tokio::spawn(self.clone().commit_registration(registration));
        commit.await.map_err(Fault::internal)?
    }

    /// Writes `registration` to disk, and then hosts its upstreams.
    async fn commit_registration(self, registration: Registration) -> Result<Registered, Fault> {
        let Registration { candidates, settings, terms, warnings } = registration;
        let Terms { by, lease, keeps_health_url } = terms;
        let _change = self.hosting.store.lock().await;

        // Checked again, since others may have registered in the meantime.
        let ids: Vec<_> = candidates.iter().map(|candidate| candidate.id.clone()).collect();
        for id in &ids {
            self.may_register(id, &settings)?;
            if keeps_health_url && settings.health_url.is_none() {
                self.check_has_no_health_url(id)?;
            }
        }
        self.has_room(&ids)?;
        self.may_offer(&candidates, &settings)
            .map_err(|problem| self.refusal(ids.first(), &settings, &problem))?;

        let stored = StoredRegistration::new(&settings, by.clone(), lease);
        let add_to_file = move |kept: &mut Stored| {
            for id in ids {
                kept.services.entry(id.to_string()).or_default().registration = Some(stored.clone());
            }
        };
        self.hosting.store.save(add_to_file).await?;

        let mut registered = Registered { warnings, ..Registered::default() };
        let states = self.hosting.store.stored().services;
        for Candidate { id, channel, learned, health } in candidates {
            let service = id.to_string();
            let stored = states.get(&service);
            let asked = stored.map_or(ServiceState::Serving, |stored| state_of(&stored.state));
            registered.names.push(id.name.clone());
            let upstream = self.hosting.upstream(id, settings.clone(), channel);
            let hosted = Hosted::new(upstream, Some((by.clone(), lease)), asked).with_time_from(stored);
            let address = settings.target();
            let Some(before) = self.hosting.insert(hosted, Some((learned, health))) else {
                p2p_types::info!(%service, upstream = %address, by, "service registered");
                registered.changed = true;
                continue;
            };
            let changed = differs(&before, &settings, lease);
            p2p_types::info!(%service, upstream = %address, by, changed, "service registered again");
            registered.record_replaced(&before, &settings, lease);
        }
        Ok(registered)
    }

    /// Fails if `id` has a health URL, which may be all that keeps clients off a standby.
    fn check_has_no_health_url(&self, id: &UpstreamId) -> Result<(), Fault> {
        let services = self.hosting.services();
        let Some(hosted) = services.get(id) else { return Ok(()) };
        let Some(url) = &hosted.upstream.settings.health_url else { return Ok(()) };
        let why = format!(
            "{id} has the health URL {}, without which it gets calls even as a standby; repeat it, or confirm that it is to be \
             dropped",
            url.redacted()
        );
        Err(Fault::new(Reason::Precondition, why))
    }

    /// Checks that no name of the `candidates` clashes with a namespace, and that their offers fit beside those of this node.
    fn may_offer(&self, candidates: &[Candidate], settings: &Settings) -> Result<(), Problem> {
        let offers: Vec<_> = candidates
            .iter()
            .map(|candidate| offer(&candidate.id, settings, Some(&candidate.learned)))
            .collect();
        for offer in &offers {
            if let Some(why) = self.hosting.registry.possible_clash(offer) {
                return Err(Problem::Conflict(why));
            }
        }
        self.hosting.admission.fits(&self.hosting.services(), &offers)
    }

    /// The upstreams that `definition` stands for. Listed services that this node may not register become `warnings`; if none is
    /// left, the last refusal is the error.
    async fn ids_of(
        &self,
        definition: &Definition,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<UpstreamId>, Fault> {
        let settings = &definition.settings;
        let names = match &definition.name {
            Some(name) => vec![name.clone()],
            None => {
                self.hosting
                    .admission
                    .may_dial(settings)
                    .map_err(|problem| Fault::new(Reason::Denied, problem.to_string()))?;
                let listed = async { list(settings, &self.hosting.open(settings)?).await };
                listed.await.map_err(|problem| self.refusal(None, settings, &problem))?
            }
        };
        let (mut ids, mut refusal) = (Vec::new(), None);
        for id in names.iter().map(|name| definition.id(name)) {
            let id = id.ok_or_else(|| {
                Fault::new(Reason::InvalidArgument, "the name is too long for its namespace")
            })?;
            match self.may_register(&id, settings) {
                Ok(()) => ids.push(id),
                Err(fault) => {
                    warnings.push(format!("{id} was left out: {fault}"));
                    refusal = Some(fault);
                }
            }
        }
        self.has_room(&ids)?;
        if ids.is_empty()
            && let Some(fault) = refusal
        {
            return Err(fault);
        }
        Ok(ids)
    }

    /// Says which other nodes provide one of the names already: it may be another deployment of the same software.
    fn shared_with(&self, candidates: &[Candidate]) -> Option<String> {
        let described = candidates
            .iter()
            .flat_map(|candidate| candidate.learned.services.iter().map(|service| &service.name));
        let mut names = candidates.iter().map(|candidate| &candidate.id.name).chain(described);
        let shared = names.find_map(|name| newcomer::also_provided(&self.hosting.registry, name))?;
        Some(format!("{shared}; if this is another deployment, register it with --namespace"))
    }

    /// Learns the methods of a process that is to be registered, and checks its health. A failed check does not refuse it.
    async fn examine(&self, id: &UpstreamId, settings: &Settings) -> Result<Candidate, Problem> {
        let channel = self.hosting.open(settings)?;
        let works_elsewhere =
            |known: &Hosted| known.problem.is_none() && known.upstream.settings.upstream != settings.upstream;
        // A mistyped address must not replace one that works.
        if settings.health != HealthCheck::None
            && self.hosting.services().get(id).is_some_and(works_elsewhere)
        {
            channel::probe(&channel, settings.protocol()).await?;
        }
        let learned = self.hosting.within_bounds(id, settings, learn(&id.name, settings, &channel).await?);
        let health = health::check(&id.name, settings, &channel).await;
        Ok(Candidate { id: id.clone(), channel, learned, health })
    }

    /// Counts a registration that `problem` has prevented, and returns its fault. `id` is `None` if no name is known yet.
    fn refusal(&self, id: Option<&UpstreamId>, settings: &Settings, problem: &Problem) -> Fault {
        self.hosting.metrics.refused(problem.as_str());
        let what = id.map_or_else(|| "the process".to_owned(), ToString::to_string);
        Fault::new(
            Reason::Precondition,
            format!("{what} at {} is not registered: {problem}", settings.target()),
        )
    }

    /// Checks that the certificate and the policy let this node provide `id` at that address, and that `id` is not in the
    /// configuration.
    fn may_register(&self, id: &UpstreamId, settings: &Settings) -> Result<(), Fault> {
        let is_registered = true;
        self.hosting
            .admission
            .granted(id, settings, is_registered)
            .map_err(|problem| Fault::new(Reason::Denied, problem.to_string()))?;
        if let Some(Cause::Ignored(line)) = self.hosting.registry.objection(id.name.as_str()) {
            let (node, name) = (self.hosting.registry.node(), &id.name);
            let why = format!(
                "{node} may not provide {name}: `providers` in line {line} of the policy does not list it; for \
                 another environment, such as staging, register it with --namespace; for another instance, {}",
                newcomer::how_to_admit(&self.hosting.registry, name)
            );
            return Err(Fault::new(Reason::Denied, why));
        }
        if self.hosting.services().get(id).is_some_and(|known| known.registered.is_none()) {
            let why = format!("{id} is in the configuration of this node (services:); change it there");
            return Err(Fault::new(Reason::Precondition, why));
        }
        Ok(())
    }

    /// Checks that those of `ids` which are new keep the node within its limit of services.
    fn has_room(&self, ids: &[UpstreamId]) -> Result<(), Fault> {
        let services = self.hosting.services();
        let count = services.len();
        if count + ids.iter().filter(|id| !services.contains_key(id)).count() > MAX_SERVICES {
            let why = format!(
                "this node already has {count} upstream services, and takes {MAX_SERVICES}; deregister some first"
            );
            return Err(Fault::new(Reason::Precondition, why));
        }
        Ok(())
    }

    pub(crate) async fn delete(&self, selector: Selector, by: String) -> Result<u32, Fault> {
        let commit = tokio::spawn(self.clone().commit_deletion(selector, by));
        commit.await.map_err(Fault::internal)?
    }

    /// Removes the registrations that `selector` names. Returns the number of their calls that are still in flight.
    async fn commit_deletion(self, selector: Selector, by: String) -> Result<u32, Fault> {
        let _change = self.hosting.store.lock().await;
        let stored = self.hosting.store.stored().services;
        let mut running = Vec::new();
        // Registrations that an entry of the configuration hides. That entry goes on serving, in the state that it has.
        let mut hidden = Vec::new();
        for id in self.select(&selector)? {
            let key = id.to_string();
            if self.hosting.services().get(&id).is_some_and(|hosted| hosted.registered.is_some()) {
                running.push(id);
            } else if stored.get(&key).is_some_and(|service| service.registration.is_some()) {
                hidden.push(key);
            }
        }
        if running.is_empty() && hidden.is_empty() {
            let name = &selector.name;
            let why = format!(
                "{name} is in the configuration of this node (services:); remove it there, or disable it"
            );
            return Err(Fault::new(Reason::Precondition, why));
        }
        for key in hidden {
            let service = key.clone();
            self.hosting.store.save(move |stored| stored.end_registration(&key)).await?;
            p2p_types::info!(
                service,
                by,
                "hidden registration removed; the entry of the configuration stays"
            );
        }
        self.hosting.forget(&running, Stored::remove, &by).await
    }

    /// Saves and applies the `state` of the selected upstreams. Enabling restarts their checks, and waits up to [`CHECK_WAIT`]
    /// for the results.
    /// Only the upstreams to which it `applies` are changed.
    pub(crate) async fn change_state_if(
        &self,
        selector: Selector,
        state: ServiceState,
        by: String,
        applies: impl Fn(&Hosted) -> bool + Send + 'static,
    ) -> Result<(), Fault> {
        let this = self.clone();
        let commit = tokio::spawn(async move {
            let _change = this.hosting.store.lock().await;
            let mut ids = this.select(&selector)?;
            ids.retain(|id| this.hosting.services().get(id).is_some_and(&applies));
            if ids.is_empty() {
                return Ok(ids);
            }
            let keys: Vec<String> = ids.iter().map(ToString::to_string).collect();
            this.hosting
                .store
                .save(move |stored| {
                    for key in keys {
                        let service = stored.services.entry(key.clone()).or_default();
                        service.set_state(state, SystemTime::now());
                        // A configured service that is serving needs no entry, unless it overrides a registration.
                        if state == ServiceState::Serving && service.registration.is_none() {
                            stored.services.remove(&key);
                        }
                    }
                })
                .await?;
            let stored = this.hosting.store.stored().services;
            let mut services = this.hosting.services();
            for id in &ids {
                let Some(hosted) = services.get_mut(id) else { continue };
                if state == ServiceState::Serving {
                    if hosted.asked != state {
                        hosted.expect_new_process();
                    }
                    this.hosting.check_anew(hosted);
                }
                hosted.asked = state;
                hosted.withdrawn_at = stored.get(&id.to_string()).and_then(StoredService::withdrawn_at);
                this.hosting.show(&mut services, id);
                p2p_types::info!(service = %id, state = state.as_str(), by, "service state changed");
            }
            Ok::<_, Fault>(ids)
        });
        let ids = commit.await.map_err(Fault::internal)??;
        if state == ServiceState::Serving {
            tokio::time::timeout(CHECK_WAIT, self.hosting.until_checked(&ids)).await.ok();
        }
        Ok(())
    }

    pub(crate) fn end_streams(&self, selector: &Selector) -> Result<usize, Fault> {
        let (ids, services) = (self.select(selector)?, self.hosting.services());
        Ok(ids
            .iter()
            .filter_map(|id| services.get(id))
            .map(|hosted| hosted.upstream.traffic.end_streams())
            .sum())
    }

    /// Another live member that provides `name`.
    fn other_provider(&self, name: &ServiceName) -> Option<p2p_types::NodeId> {
        let view = self.hosting.registry.cluster();
        let mut others = view
            .members
            .iter()
            .filter(|(node, member)| *node != self.hosting.registry.node() && member.may_serve());
        let found = others.find(|(_, member)| {
            member.records.services.values().any(|service| service.name == name.as_str())
        });
        found.map(|(node, _)| node.clone())
    }

    /// The upstreams that `selector` names. If there is none, the error suggests what the admin may have meant.
    pub(crate) fn select(&self, Selector { name, instance }: &Selector) -> Result<Vec<UpstreamId>, Fault> {
        let services = self.hosting.services();
        let named = || services.keys().filter(|id| id.name == *name);
        let ids: Vec<_> = named()
            .filter(|id| instance.as_ref().is_none_or(|wanted| *wanted == id.instance))
            .cloned()
            .collect();
        if !ids.is_empty() {
            return Ok(ids);
        }
        let names: BTreeSet<&ServiceName> = services.keys().map(|id| &id.name).collect();
        let why = if names.contains(name)
            && let Some(instance) = instance
        {
            let known: Vec<_> = named().map(|id| id.instance.to_string()).collect();
            format!("{name} has no instance {instance} on this node, only {}", known.join(", "))
        } else if let Some(pattern) = names.iter().rev().find(|known| known.includes(name.as_str())) {
            format!("this node provides {name} as part of '{pattern}'; name that instead")
        } else if let Some(node) = self.other_provider(name) {
            format!(
                "this node has no upstream for {name}, but {node} has; to drain, enable or disable it there, use `--node {node}`"
            )
        } else if let Some(known) = suggest::nearest(name.as_str(), names.iter().map(|name| name.as_str())) {
            format!("this node has no upstream for {name}; did you mean {known}?")
        } else {
            format!("this node has no upstream for {name}; `p2pctl services list -o wide` shows all services")
        };
        Err(Fault::new(Reason::NotFound, why))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{
        registry::Registry,
        upstream::{ServiceFile, Upstreams, call::Upstream},
    };
    use p2p_config::UpstreamConfig;
    use p2p_identity::{Expected, GenerateRequest, IdentityFiles, IdentityStore, UnixTime, generate};
    use p2p_persist::StateDirectory;
    use p2p_telemetry::Metrics;
    use p2p_types::Role;

    /// The upstreams of a node `c`, without any yet.
    pub(in crate::upstream) fn upstreams(home: &std::path::Path) -> Arc<Hosting> {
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
        Upstreams::new(registry, identity, file, false, &metrics).hosting.clone()
    }

    /// A service without a running process and without a health check.
    pub(in crate::upstream) fn stock() -> Settings {
        // Nobody listens on the discard port.
        let mut entry = UpstreamConfig::at("http://127.0.0.1:9".parse().unwrap(), p2p_types::Protocol::Grpc);
        entry.health = HealthCheck::None;
        Settings::new(entry, None, None)
    }

    /// Hosts [`stock`] as registered by `registered_by`, or as configured.
    fn run(upstreams: &Arc<Hosting>, registered_by: Option<&str>) -> Arc<Upstream> {
        let channel = channel::open(&stock(), &Arc::default()).unwrap();
        let upstream = upstreams.upstream(UpstreamId::parse("shop.Stock").unwrap(), stock(), channel);
        let registered = registered_by.map(|by| (by.to_owned(), None));
        upstreams.insert(Hosted::new(upstream.clone(), registered, ServiceState::Serving), None);
        upstream
    }

    #[tokio::test]
    async fn a_registration_outlives_orders_for_the_configured_service_before_it() {
        let home = tempfile::tempdir().unwrap();
        let upstreams = upstreams(home.path());
        let registration = StoredRegistration::new(&stock(), "admin".to_owned(), None);
        let service = StoredService { registration: Some(registration), ..StoredService::default() };
        upstreams
            .store
            .save(|kept| drop(kept.services.insert("shop.Stock".to_owned(), service)))
            .await
            .unwrap();
        let upstream = run(&upstreams, None);
        for state in [ServiceState::Draining, ServiceState::Serving] {
            Orders::new(upstreams.clone())
                .change_state_if(
                    Selector { name: upstream.id.name.clone(), instance: None },
                    state,
                    "admin".to_owned(),
                    |_| true,
                )
                .await
                .expect("set");
            let kept = upstreams.store.stored().services["shop.Stock"].clone();
            assert_eq!(kept.state, state.as_str());
            assert!(kept.registration.is_some(), "{state:?}");
        }
    }

    #[tokio::test]
    async fn a_health_url_is_kept_unless_the_caller_may_drop_it() {
        let home = tempfile::tempdir().unwrap();
        let orders = Orders::new(upstreams(home.path()));
        let register = async |health_url: Option<&str>, keeps_health_url| {
            let mut settings = stock();
            settings.protocol = p2p_types::Protocol::Tcp;
            settings.health_url = health_url.map(|url| url.parse().unwrap());
            let definition =
                Definition { name: "db".parse().ok(), instance: InstanceName::default(), settings };
            orders.add(definition, Terms { by: "admin".to_owned(), lease: None, keeps_health_url }).await
        };
        register(Some("http://127.0.0.1:9/primary"), true).await.unwrap();
        let refusal = register(None, true).await.unwrap_err();
        assert!(refusal.message.contains("has the health URL"), "{refusal}");
        assert!(register(None, false).await.unwrap().changed);
        assert!(!register(None, true).await.unwrap().changed);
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
