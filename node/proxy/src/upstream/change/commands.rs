//! Commands of admins: register, deregister, set the state. Each is written to disk before it takes effect, and completes even if
//! its caller disconnects, so that disk and memory agree.

use super::{
    dropped::{ChangedSettings, KeptSettings},
    new_provider, passwordless,
};
use crate::{
    registry::OverruleCause,
    upstream::{
        Definition, Settings, UpstreamId,
        connection::channel::{self, Channel},
        hosting::{
            Hosting,
            health::{self, CheckFailure},
            hosted::{FirstCheck, Hosted, Registrant, offer},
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
pub struct RegistrationTerms {
    /// The caller.
    pub actor: String,
    /// How long the registration outlasts the last response of the process; `None` for no limit.
    pub lease: Option<Duration>,
    /// The registration is refused if it would drop any of these.
    pub kept_settings: KeptSettings,
    /// Whether the registration is refused if it would expose a database that asks for no password.
    pub require_password: bool,
}

/// The result of a registration.
#[derive(Debug, Default)]
pub struct Registered {
    /// Whether any registration is new, or differs from the registration that it replaces.
    pub changed: bool,
    /// The services, or the pattern.
    pub names: Vec<ServiceName>,
    /// The registrations that they replaced.
    pub replaced: Vec<UpstreamInfo>,
    /// The settings that the replaced registrations had, and the new registrations lack.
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
        self.dropped_settings.extend(dropped_settings(before, settings, lease));
        self.replaced.push(before.info());
    }
}

/// The settings of the registration `before` that a registration with `settings` and `lease` lacks.
fn dropped_settings(
    before: &Hosted,
    settings: &Settings,
    lease: Option<Duration>,
) -> BTreeMap<String, String> {
    let previous = ChangedSettings::of(&before.upstream.settings, before.lease());
    previous.dropped_by(&ChangedSettings::of(settings, lease))
}

/// Whether a registration with `settings` and `lease` differs from the registration `before`.
fn differs(before: &Hosted, settings: &Settings, lease: Option<Duration>) -> bool {
    before.upstream.settings != *settings || before.lease() != lease
}

/// Whether the clients of a registration with `settings` reach the same server as `before`, and from the same address.
fn is_same_server(before: &Hosted, settings: &Settings) -> bool {
    let before = &before.upstream.settings;
    before.declared_target() == settings.declared_target() && before.source_address == settings.source_address
}

/// Sets the `state` of the services `keys` in the contents of the file.
fn store_state(stored: &mut Stored, keys: Vec<String>, state: ServiceState) {
    for key in keys {
        let service = stored.services.entry(key.clone()).or_default();
        service.set_state(state, SystemTime::now());
        // A configured service that is serving needs no entry, unless it overrides a registration.
        if state == ServiceState::Serving && service.registration.is_none() {
            stored.services.remove(&key);
        }
    }
}

/// An upstream that has passed all checks for its registration.
struct Candidate {
    id: UpstreamId,
    channel: Channel,
    learned: Learned,
    health: Result<(), CheckFailure>,
    /// Set if the server asks for no password.
    password_warning: Option<String>,
}

impl Candidate {
    /// The warning for an upstream without a schema.
    fn schema_warning(&self) -> Option<String> {
        let name = &self.id.name;
        let finding = match &self.learned.failure {
            Some(problem) => format!("{name} lacks a schema, because {problem}"),
            None if self.learned.services.is_empty() => {
                format!("{name} has no schema, so its name could not be checked")
            }
            None => return None,
        };
        Some(format!(
            "{finding}. Clients with their own stubs can call it; for JSON and reflection, register it with --proto FILE or \
             --descriptors FILE"
        ))
    }
}

/// A registration whose upstreams have been examined.
struct Registration {
    candidates: Vec<Candidate>,
    settings: Settings,
    terms: RegistrationTerms,
    warnings: Vec<String>,
}

/// Carries out the commands of admins.
#[derive(Clone, Debug)]
pub(crate) struct AdminCommands {
    hosting: Arc<Hosting>,
}

impl AdminCommands {
    pub(crate) fn new(hosting: Arc<Hosting>) -> Self {
        Self { hosting }
    }

    /// Registers the upstreams that `definition` stands for: all or nothing.
    pub(crate) async fn add(
        &self,
        definition: Definition,
        terms: RegistrationTerms,
    ) -> Result<Registered, Fault> {
        let mut warnings = Vec::new();
        let mut candidates = Vec::new();
        for id in self.ids_of(&definition, &mut warnings).await? {
            if let Some(message) = self.hosting.registry.policy_exclusion(id.name.as_str()) {
                warnings.push(format!("this node is {message}"));
            }
            let examined = self.examine(&id, &definition.settings).await;
            let candidate =
                examined.map_err(|problem| self.refusal(Some(&id), &definition.settings, &problem))?;
            warnings.extend(candidate.schema_warning());
            warnings.extend(candidate.password_warning.clone());
            candidates.push(candidate);
        }
        warnings.extend(self.shared_name_warning(&candidates));

        let registration = Registration { candidates, settings: definition.settings, terms, warnings };
        let commit = tokio::spawn(self.clone().commit_registration(registration));
        commit.await.map_err(Fault::internal)?
    }

    /// Writes `registration` to disk, and then hosts its upstreams.
    async fn commit_registration(self, registration: Registration) -> Result<Registered, Fault> {
        let Registration { candidates, settings, terms, warnings } = registration;
        let _change = self.hosting.store.lock().await;

        // Checked again, since others may have registered in the meantime.
        let ids: Vec<_> = candidates.iter().map(|candidate| candidate.id.clone()).collect();
        for candidate in &candidates {
            self.may_register(&candidate.id, &settings)?;
            self.check_terms(candidate, &settings, &terms)?;
        }
        self.check_capacity(&ids)?;
        self.may_offer(&candidates, &settings)
            .map_err(|problem| self.refusal(ids.first(), &settings, &problem))?;

        let RegistrationTerms { actor, lease, .. } = terms;
        let stored = StoredRegistration::new(&settings, actor.clone(), lease);
        let add_to_file = move |file: &mut Stored| {
            for id in ids {
                file.services.entry(id.to_string()).or_default().registration = Some(stored.clone());
            }
        };
        self.hosting.store.save(add_to_file).await?;

        let mut registered = Registered { warnings, ..Registered::default() };
        let states = self.hosting.store.stored().services;
        for Candidate { id, channel, learned, health, .. } in candidates {
            let service = id.to_string();
            let stored = states.get(&service);
            let requested_state = stored.map_or(ServiceState::Serving, |stored| state_of(&stored.state));
            registered.names.push(id.name.clone());
            let upstream = self.hosting.upstream(id, settings.clone(), channel);
            let registrant = Registrant { name: actor.clone(), lease };
            let hosted =
                Hosted::new(upstream, Some(registrant), requested_state).with_withdrawal_time(stored);
            let address = settings.target();
            let Some(before) = self.hosting.insert(hosted, Some(FirstCheck { learned, health })) else {
                p2p_types::info!(%service, upstream = %address, by = actor, "service registered");
                registered.changed = true;
                continue;
            };
            let changed = differs(&before, &settings, lease);
            p2p_types::info!(%service, upstream = %address, by = actor, changed, "service registered again");
            registered.record_replaced(&before, &settings, lease);
        }
        Ok(registered)
    }

    /// Checks that the registration of `candidate` does nothing that its `terms` rule out: it newly exposes no server that asks
    /// for no password, and drops no kept setting.
    fn check_terms(
        &self,
        candidate: &Candidate,
        settings: &Settings,
        terms: &RegistrationTerms,
    ) -> Result<(), Fault> {
        let mut dropped = BTreeMap::new();
        let mut is_exposed_already = false;
        if let Some(before) = self.hosting.services().get(&candidate.id) {
            dropped = dropped_settings(before, settings, terms.lease);
            is_exposed_already = is_same_server(before, settings);
        }
        if terms.require_password
            && !is_exposed_already
            && let Some(warning) = &candidate.password_warning
        {
            return Err(passwordless::refusal(warning, &dropped));
        }
        terms.kept_settings.check(&candidate.id, &dropped)
    }

    /// Checks that no name of the `candidates` clashes with a namespace, and that their offers fit beside this node's other
    /// offers.
    fn may_offer(&self, candidates: &[Candidate], settings: &Settings) -> Result<(), Problem> {
        let offers: Vec<_> = candidates
            .iter()
            .map(|candidate| offer(&candidate.id, settings, Some(&candidate.learned)))
            .collect();
        for offer in &offers {
            if let Some(message) = self.hosting.registry.possible_clash_error(offer) {
                return Err(Problem::Conflict(message));
            }
        }
        self.hosting.admission.check_fits(&self.hosting.services(), &offers)
    }

    /// The upstreams that `definition` stands for. Listed services that this node may not register become `warnings`; if no
    /// service is left, the last refusal is the error.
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
        let mut ids = Vec::new();
        let mut refusal = None;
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
        self.check_capacity(&ids)?;
        if ids.is_empty()
            && let Some(fault) = refusal
        {
            return Err(fault);
        }
        Ok(ids)
    }

    /// A warning if other nodes provide one of the names already: they may run another deployment of the same software. A repeated
    /// registration gets no warning, since it shares no more calls than before.
    fn shared_name_warning(&self, candidates: &[Candidate]) -> Option<String> {
        if candidates.iter().all(|candidate| self.hosting.services().contains_key(&candidate.id)) {
            return None;
        }
        let described = candidates
            .iter()
            .flat_map(|candidate| candidate.learned.services.iter().map(|service| &service.name));
        let mut names = candidates.iter().map(|candidate| &candidate.id.name).chain(described);
        let shared =
            names.find_map(|name| new_provider::other_providers_warning(&self.hosting.registry, name))?;
        Some(format!("{shared}; if this is another deployment, register it with --namespace"))
    }

    /// Learns the methods of a process that is to be registered, and checks its health. A failed check does not refuse it.
    async fn examine(&self, id: &UpstreamId, settings: &Settings) -> Result<Candidate, Problem> {
        let channel = self.hosting.open(settings)?;
        let works_elsewhere =
            |known: &Hosted| known.problem.is_none() && known.upstream.settings.upstream != settings.upstream;
        // A mistyped address must not replace a working address.
        if settings.health != HealthCheck::None
            && self.hosting.services().get(id).is_some_and(works_elsewhere)
        {
            channel::probe(&channel, settings.protocol()).await?;
        }
        let learned =
            self.hosting.drop_oversized_schema(id, settings, learn(&id.name, settings, &channel).await?);
        let (health, password_warning) = tokio::join!(
            health::check_new(&id.name, settings, &channel),
            passwordless::warning(id, settings, &channel)
        );
        Ok(Candidate { id: id.clone(), channel, learned, health, password_warning })
    }

    /// Counts a registration that `problem` has prevented, and returns its fault. `id` is `None` if no name is known yet.
    fn refusal(&self, id: Option<&UpstreamId>, settings: &Settings, problem: &Problem) -> Fault {
        self.hosting.metrics.refused(problem.as_str());
        let subject = id.map_or_else(|| "the process".to_owned(), ToString::to_string);
        Fault::new(
            Reason::Precondition,
            format!("{subject} at {} is not registered: {problem}", settings.target()),
        )
    }

    /// Checks that the certificate and the policy let this node provide `id` at that address, and that `id` is not in the
    /// configuration.
    fn may_register(&self, id: &UpstreamId, settings: &Settings) -> Result<(), Fault> {
        let is_registered = true;
        self.hosting
            .admission
            .check_granted(id, settings, is_registered)
            .map_err(|problem| Fault::new(Reason::Denied, problem.to_string()))?;
        if let Some(OverruleCause::Ignored(line)) = self.hosting.registry.policy_exclusion(id.name.as_str()) {
            let node = self.hosting.registry.node();
            let name = &id.name;
            let message = format!(
                "{node} may not provide {name}: `providers` in line {line} of the policy does not list it; for \
                 another environment, such as staging, register it with --namespace; for another instance, {}",
                new_provider::how_to_admit(&self.hosting.registry, name)
            );
            return Err(Fault::new(Reason::Denied, message));
        }
        if self.hosting.services().get(id).is_some_and(|known| known.registrant.is_none()) {
            let message = format!("{id} is in the configuration of this node (services:); change it there");
            return Err(Fault::new(Reason::Precondition, message));
        }
        Ok(())
    }

    /// Checks that the new upstreams among `ids` keep the node within its limit of services.
    fn check_capacity(&self, ids: &[UpstreamId]) -> Result<(), Fault> {
        let services = self.hosting.services();
        let count = services.len();
        if count + ids.iter().filter(|id| !services.contains_key(id)).count() > MAX_SERVICES {
            let message = format!(
                "this node already has {count} upstream services, and takes {MAX_SERVICES}; deregister some first"
            );
            return Err(Fault::new(Reason::Precondition, message));
        }
        Ok(())
    }

    pub(crate) async fn delete(&self, selector: Selector, actor: String) -> Result<u32, Fault> {
        let commit = tokio::spawn(self.clone().commit_deletion(selector, actor));
        commit.await.map_err(Fault::internal)?
    }

    /// Removes the registrations that `selector` names. Returns the number of their calls that are still in flight.
    async fn commit_deletion(self, selector: Selector, actor: String) -> Result<u32, Fault> {
        let _change = self.hosting.store.lock().await;
        let stored = self.hosting.store.stored().services;
        let mut running = Vec::new();
        // Registrations that an entry of the configuration hides. That entry goes on serving, in the state that it has.
        let mut hidden = Vec::new();
        for id in self.select(&selector)? {
            let key = id.to_string();
            if self.hosting.services().get(&id).is_some_and(|hosted| hosted.registrant.is_some()) {
                running.push(id);
            } else if stored.get(&key).is_some_and(|service| service.registration.is_some()) {
                hidden.push(key);
            }
        }
        if running.is_empty() && hidden.is_empty() {
            let name = &selector.name;
            let message = format!(
                "{name} is in the configuration of this node (services:); remove it there, or disable it"
            );
            return Err(Fault::new(Reason::Precondition, message));
        }
        for key in hidden {
            let service = key.clone();
            self.hosting.store.save(move |stored| stored.end_registration(&key)).await?;
            p2p_types::info!(
                service,
                by = actor,
                "hidden registration removed; the entry of the configuration stays"
            );
        }
        self.hosting.forget(&running, Stored::remove, &actor).await
    }

    /// Saves and applies the `state` of the selected upstreams for which `applies` returns true. Enabling restarts their checks,
    /// and waits up to [`CHECK_WAIT`] for the results.
    pub(crate) async fn change_state_if(
        &self,
        selector: Selector,
        state: ServiceState,
        actor: String,
        applies: impl Fn(&Hosted) -> bool + Send + 'static,
    ) -> Result<(), Fault> {
        let commit = tokio::spawn(self.clone().commit_state(selector, state, actor, applies));
        let ids = commit.await.map_err(Fault::internal)??;
        if state == ServiceState::Serving {
            tokio::time::timeout(CHECK_WAIT, self.hosting.until_checked(&ids)).await.ok();
        }
        Ok(())
    }

    /// Writes `state` to disk, and then applies it. Returns the upstreams that have got the state.
    async fn commit_state(
        self,
        selector: Selector,
        state: ServiceState,
        actor: String,
        applies: impl Fn(&Hosted) -> bool + Send + 'static,
    ) -> Result<Vec<UpstreamId>, Fault> {
        let _change = self.hosting.store.lock().await;
        let mut ids = self.select(&selector)?;
        ids.retain(|id| self.hosting.services().get(id).is_some_and(&applies));
        if ids.is_empty() {
            return Ok(ids);
        }
        let keys: Vec<String> = ids.iter().map(ToString::to_string).collect();
        self.hosting.store.save(move |stored| store_state(stored, keys, state)).await?;
        self.apply_state(&ids, state, &actor);
        Ok(ids)
    }

    /// Gives the running upstreams `ids` the `state` that was just saved, and publishes it.
    fn apply_state(&self, ids: &[UpstreamId], state: ServiceState, actor: &str) {
        let stored = self.hosting.store.stored().services;
        let mut services = self.hosting.services();
        for id in ids {
            let Some(hosted) = services.get_mut(id) else { continue };
            if state == ServiceState::Serving {
                // The process may have been replaced while it was drained or disabled.
                if hosted.requested_state != state {
                    hosted.expect_new_process();
                }
                self.hosting.check_anew(hosted);
            }
            if hosted.requested_state != state {
                p2p_types::lock(&self.hosting.leases).record_state_change(&id.to_string());
            }
            hosted.requested_state = state;
            hosted.withdrawn_at = stored.get(&id.to_string()).and_then(StoredService::withdrawn_at);
            self.hosting.publish_state(&mut services, id);
            p2p_types::info!(service = %id, state = state.as_str(), by = actor, "service state changed");
        }
    }

    /// Ends the open streams of the selected upstreams, and returns their number.
    pub(crate) fn end_streams(&self, selector: &Selector) -> Result<usize, Fault> {
        let ids = self.select(selector)?;
        let services = self.hosting.services();
        let mut ended = 0;
        for hosted in ids.iter().filter_map(|id| services.get(id)) {
            ended += hosted.upstream.traffic.end_streams();
        }
        Ok(ended)
    }

    /// Another live member that provides `name`.
    fn other_provider(&self, name: &ServiceName) -> Option<p2p_types::NodeId> {
        let view = self.hosting.registry.cluster();
        let mut others = view
            .members
            .iter()
            .filter(|(node, member)| *node != self.hosting.registry.node() && member.may_serve());
        let provider = others.find(|(_, member)| {
            member.records.services.values().any(|service| service.name == name.as_str())
        });
        provider.map(|(node, _)| node.clone())
    }

    /// The upstreams that `selector` names. If there is no such upstream, the error suggests what the admin may have meant.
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
        let message = if names.contains(name)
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
        Err(Fault::new(Reason::NotFound, message))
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
    use p2p_identity::{ExpectedIdentity, GenerateRequest, IdentityFiles, IdentityStore, UnixTime, generate};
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
        let expected =
            ExpectedIdentity { node_id, cluster_id: None, coordinator: true, may_be_standalone: false };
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
        let registrant = registered_by.map(|name| Registrant { name: name.to_owned(), lease: None });
        upstreams.insert(Hosted::new(upstream.clone(), registrant, ServiceState::Serving), None);
        upstream
    }

    #[tokio::test]
    async fn a_registration_outlives_commands_for_the_configured_service_that_hides_it() {
        let home = tempfile::tempdir().unwrap();
        let upstreams = upstreams(home.path());
        let registration = StoredRegistration::new(&stock(), "admin".to_owned(), None);
        let service = StoredService { registration: Some(registration), ..StoredService::default() };
        upstreams
            .store
            .save(|stored| drop(stored.services.insert("shop.Stock".to_owned(), service)))
            .await
            .unwrap();
        let upstream = run(&upstreams, None);
        for state in [ServiceState::Draining, ServiceState::Serving] {
            AdminCommands::new(upstreams.clone())
                .change_state_if(
                    Selector { name: upstream.id.name.clone(), instance: None },
                    state,
                    "admin".to_owned(),
                    |_| true,
                )
                .await
                .expect("set");
            let stored = upstreams.store.stored().services["shop.Stock"].clone();
            assert_eq!(stored.state, state.as_str());
            assert!(stored.registration.is_some(), "{state:?}");
        }
    }

    #[tokio::test]
    async fn a_registration_that_drops_a_kept_setting_is_refused() {
        let home = tempfile::tempdir().unwrap();
        let commands = AdminCommands::new(upstreams(home.path()));
        let keys = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect::<BTreeSet<_>>();
        let register = async |max_concurrent: u32, lease: Option<Duration>, kept_settings: KeptSettings| {
            let mut settings = stock();
            settings.protocol = p2p_types::Protocol::Tcp;
            settings.max_concurrent = std::num::NonZeroU32::new(max_concurrent);
            let definition =
                Definition { name: "db".parse().ok(), instance: InstanceName::default(), settings };
            commands
                .add(
                    definition,
                    RegistrationTerms {
                        actor: "admin".to_owned(),
                        lease,
                        kept_settings,
                        require_password: true,
                    },
                )
                .await
        };
        let all = || KeptSettings::AllBut(keys(&[]));
        register(3, Some(Duration::from_hours(1)), all()).await.unwrap();

        let refusal = register(0, None, all()).await.unwrap_err();
        assert!(refusal.message.contains("db would lose max_concurrent;"), "{refusal}");
        assert_eq!(refusal.metadata.unwrap().1, r#"{"lease":"1h","max_concurrent":"3"}"#);
        register(0, None, KeptSettings::Only(keys(&["max_concurrent"]))).await.unwrap_err();

        // Neither a new value nor the loss of a harmless setting is refused.
        assert!(register(4, None, all()).await.unwrap().changed);
        assert!(!register(4, None, all()).await.unwrap().changed);
        assert!(register(0, None, KeptSettings::AllBut(keys(&["max_concurrent"]))).await.unwrap().changed);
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
