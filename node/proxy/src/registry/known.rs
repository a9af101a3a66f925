//! Services that the cluster has known, but that nobody serves now.
//!
//! Clients retry UNAVAILABLE, and take UNIMPLEMENTED as final. So a restart must not make a service unknown, and each node keeps
//! the names on disk until the provider has withdrawn them. [`Registry::absent`] decides which of the two a call gets, and
//! `Registry::await_provider` lets a call wait for a provider to return.

use super::{Method, Registry, precedence::packages, upkeep::Upkeep};
use p2p_gossip::engine::{MemberView, View};
use p2p_persist::{Loaded, PersistError, StateDirectory, StateFile};
use p2p_proto::v1::{MemberState, ServiceRecord, ServiceState};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{MethodPath, NodeId, unix::since_epoch};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::time::Instant;

const FILE: &str = "known_services.json";
/// The maximum number of names that are kept.
const SERVICES_MAX: usize = 8192;
/// How long a name is kept after its provider has vanished without withdrawing it.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// The delay between updates, which bounds the writes that other nodes can cause.
const UPDATE_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of providers that an error message names.
const NAMED_MAX: usize = 3;

/// The known services and patterns, each with a node that has provided it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Remembered {
    #[serde(default)]
    services: BTreeMap<String, LastProvider>,
    /// Whether this node has yet to meet its cluster, so that it cannot tell which services exist.
    #[serde(skip)]
    joining: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct LastProvider {
    node: NodeId,
    /// Since when no member publishes the service, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    missing_since: Option<u64>,
}

impl LastProvider {
    /// Whether the node's records, if they lack the service, mean that it was withdrawn: the node serves, or is evicted.
    fn is_authoritative(&self, view: &View) -> bool {
        view.members.get(&self.node).is_some_and(|member| member.evicted || member.serves())
    }
}

/// The names under which `service` may be published, the most specific first.
pub(crate) fn names(service: &str) -> impl Iterator<Item = String> {
    std::iter::once(service.to_owned()).chain(packages(service).map(|package| format!("{package}.*")))
}

impl Remembered {
    fn last_provider(&self, service: &str) -> Option<&LastProvider> {
        names(service).find_map(|name| self.services.get(&name))
    }

    /// The names to keep at `now`, in Unix seconds: the published names, and then the names whose provider is only away.
    fn updated(&self, upkeep: &Upkeep, now: u64) -> Self {
        let view = &upkeep.inputs.view;
        let mut next = Self { services: BTreeMap::new(), joining: self.is_still_joining(view) };
        for (name, node) in upkeep.first_publishers() {
            next.remember(name.as_str(), node, None);
        }
        for (name, last) in &self.services {
            let missing_since = last.missing_since.unwrap_or(now);
            let has_expired = now.saturating_sub(missing_since) > RETENTION.as_secs();
            if !has_expired && !last.is_authoritative(view) {
                next.remember(name, &last.node, Some(missing_since));
            }
        }
        next
    }

    /// Adds `name`, unless it is there already, or the limit of names is reached.
    fn remember(&mut self, name: &str, node: &NodeId, missing_since: Option<u64>) {
        if self.services.len() < SERVICES_MAX && !self.services.contains_key(name) {
            self.services.insert(name.to_owned(), LastProvider { node: node.clone(), missing_since });
        }
    }

    /// Whether this node has met no other node since it began to join.
    fn is_still_joining(&self, view: &View) -> bool {
        self.joining && view.members.len() < 2
    }
}

/// The names of the cluster's services on disk.
#[derive(Debug)]
pub struct KnownServices {
    /// `None` if it could not be read. The names are then kept in memory only.
    file: Option<Arc<StateFile<Remembered>>>,
    saved: Remembered,
}

impl KnownServices {
    /// Reads the file. Blocks.
    pub fn load(directory: &StateDirectory) -> Result<Self, PersistError> {
        let (file, loaded) = match StateFile::load(directory, FILE) {
            Ok(opened) => opened,
            Err(error) => {
                p2p_types::warn!(%error, "the list of known services cannot be read; going on without it");
                return Ok(Self { file: None, saved: Remembered::default() });
            }
        };
        if let Loaded::Corrupt { moved_to } = &loaded {
            p2p_types::warn!(moved_to = %moved_to.display(), "the list of known services was damaged; learning it again");
        }
        Ok(Self { file: Some(Arc::new(file)), saved: loaded.ok().unwrap_or_default() })
    }

    /// Hands the names to `registry`. A node that is `joining` cannot tell yet which services exist. So until it has met another
    /// node, it refuses calls of unknown services with UNAVAILABLE instead of UNIMPLEMENTED.
    pub fn restore(&self, registry: &Registry, joining: bool) {
        registry.remembered.store(Arc::new(Remembered { joining, ..self.saved.clone() }));
    }

    /// Keeps the registry's known names up to date with the cluster, and saves them whenever they change.
    pub async fn follow(self, registry: Arc<Registry>) {
        let mut updates = registry.updates();
        updates.mark_changed();
        // A failed save is tried again at each update, but logged only once.
        let mut failed = false;
        while updates.changed().await.is_ok() {
            let now = since_epoch(SystemTime::now()).as_secs();
            let next = Arc::new(registry.remembered.load().updated(&registry.upkeep(), now));
            let has_changed = registry.remembered.swap(next.clone()).services != next.services;
            if (has_changed || failed)
                && let Some(file) = self.file.clone()
            {
                let error = tokio::task::spawn_blocking(move || file.save(&next).err()).await.ok().flatten();
                if !failed && let Some(error) = &error {
                    p2p_types::warn!(%error, "the list of known services could not be saved");
                }
                failed = error.is_some();
            }
            tokio::time::sleep(UPDATE_DELAY).await;
        }
    }
}

impl Registry {
    /// The names and patterns of the cluster's user services, including services whose hosts are away.
    pub(crate) fn service_names(&self) -> BTreeSet<String> {
        let published: Vec<_> = self.upkeep().first_publishers().map(|(name, _)| name.to_string()).collect();
        let own = self.records().into_iter().map(|record| record.name);
        self.remembered.load().services.keys().cloned().chain(published).chain(own).collect()
    }

    /// Whether the cluster has, or may have, a user service of this name. Unlike [`Self::absent`], this is cheap.
    pub fn knows_service(&self, path: &MethodPath) -> bool {
        let (remembered, service) = (self.remembered.load(), path.service());
        !path.is_reserved()
            && (remembered.joining
                || remembered.last_provider(service).is_some()
                || self.local.load().contains_key(service))
    }

    /// Decides whether a call of `path`, which is not in the table, is worth a retry.
    ///
    /// - `Some`: the method may exist, but no provider serves it now. The fault is UNAVAILABLE, which clients retry.
    /// - `None`: the method does not exist. The call is to be refused with UNIMPLEMENTED, which is final.
    ///
    /// The first of the numbered rules that applies decides.
    #[cold]
    pub fn absent(&self, path: &str) -> Option<Fault> {
        // 1. Final: the path is malformed, or is reserved for built-in services, which do not depend on providers.
        let path = path.parse::<MethodPath>().ok()?;
        if path.is_reserved() {
            return None;
        }
        let service = path.service();
        let view = self.cluster();
        let remembered = self.remembered.load();
        let providers = self.publishers(&view, service);

        // 2. Retryable: the service is published, but the policy leaves it no provider. This includes a service that only a
        // pattern covers, for which `providers` is empty.
        let has_permitted_provider =
            providers.iter().any(|provider| !self.is_excluded(provider.node, service));
        if !has_permitted_provider && self.enforces_providers_of(service) && self.is_published(&view, service)
        {
            return Some(self.no_provider(&path));
        }

        // 3. Retryable: a provider lists the method. The table may have been replaced since the caller's lookup.
        let mut listed = providers.iter().flat_map(|provider| &provider.record.methods);
        if listed.any(|method| method.name == path.method()) {
            return Some(self.no_provider(&path));
        }

        // 4. No provider lists the method. That is final if a provider has a schema; without a schema, the method may exist.
        if !providers.is_empty() {
            let has_schema = providers.iter().any(|provider| !provider.record.methods.is_empty());
            return if has_schema { None } else { Some(self.no_provider(&path)) };
        }

        // 5. Retryable: nobody publishes the service, but its last provider is away and has not withdrawn it.
        if let Some(last) = remembered.last_provider(service)
            && !last.is_authoritative(&view)
        {
            return Some(unavailable(&path, &format!("{} is down or out of reach", last.node)));
        }

        // 6. Retryable: this node has met no other node, so it cannot know of the service.
        if remembered.is_still_joining(&view) {
            return Some(unavailable(&path, "this node has not reached its cluster yet"));
        }

        // 7. Final: the service has never existed, or was withdrawn.
        None
    }

    /// Whether the policy says who may provide `service`, and does not merely audit.
    fn enforces_providers_of(&self, service: &str) -> bool {
        let policy = self.policy.load();
        let Some(policy) = policy.as_deref() else { return false };
        policy.providers_of(service).is_some() && !policy.audit
    }

    /// Whether any node publishes `service`, or a pattern that covers it.
    fn is_published(&self, view: &View, service: &str) -> bool {
        names(service).any(|name| !self.publishers(view, &name).is_empty())
    }

    /// Whether other nodes have provided services, also before this node's start.
    pub fn remembers_providers(&self) -> bool {
        self.remembered.load().services.values().any(|last| last.node != self.node)
    }

    /// Waits until the method `path` `is_ready`, and returns it. Returns `None` once neither of two reasons to wait applies:
    ///
    /// 1. *Restart*: a provider's node may be restarting. This lasts at most [`MemberView::RESTART_TIMEOUT_MAX`].
    /// 2. *Queue*: the call's `queue_timeout`, which ends at `queued_until`, has not passed, and an instance may return.
    ///
    /// During a restart, the call counts for [`Self::has_waiting_calls`], and so delays a stop of this node. A call that is
    /// merely queued does not.
    pub(crate) async fn await_provider(
        &self,
        path: &MethodPath,
        queued_until: Option<Instant>,
        is_ready: impl Fn(&Method) -> bool,
    ) -> Option<Arc<Method>> {
        let began = Instant::now();
        let mut updates = self.updates();
        let mut restart_guard = Some(self.waiting_calls.guard());
        loop {
            // Both reasons are checked before the lookup, or a provider that returns in between would be missed.
            let is_restarting =
                began.elapsed() < MemberView::RESTART_TIMEOUT_MAX && self.is_restarting(path.service());
            let queue_time_left = self.queue_time_left(path, queued_until);
            if let Some(method) = self.find(path.as_wire()).filter(|method| is_ready(method)) {
                return Some(method);
            }
            let delay = if is_restarting {
                // 1. Restart.
                restart_guard.get_or_insert_with(|| self.waiting_calls.guard());
                UPDATE_DELAY
            } else {
                // 2. Queue.
                restart_guard = None;
                if queue_time_left.is_zero() {
                    return None;
                }
                queue_time_left.min(UPDATE_DELAY)
            };
            // Either reason can expire without an update of the registry, so the wait for an update is limited.
            tokio::time::timeout(delay, updates.changed()).await.ok();
        }
    }

    /// How much longer a call of `path` may stay queued. Zero if it has no `queue_timeout`, or if no instance may return.
    fn queue_time_left(&self, path: &MethodPath, queued_until: Option<Instant>) -> Duration {
        match queued_until {
            Some(end) if self.may_return(path) => end.duration_since(Instant::now()),
            Some(_) | None => Duration::ZERO,
        }
    }

    /// Whether an instance may serve `path` again: the method may exist, and either nobody publishes its service, or a provider
    /// that the policy permits has an instance that is not disabled.
    fn may_return(&self, path: &MethodPath) -> bool {
        let view = self.cluster();
        let service = path.service();
        let is_enabled = |record: &ServiceRecord| {
            let mut states = record.instances.iter().map(|instance| instance.state()).chain([record.state()]);
            states.any(|state| state != ServiceState::Disabled)
        };
        if let Some(publishers) = self.most_specific_publishers(&view, service)
            && !publishers
                .iter()
                .any(|publisher| is_enabled(&publisher.record) && !self.is_excluded(publisher.node, service))
        {
            return false;
        }
        self.method_may_exist(path)
    }

    /// Whether the method `path` may exist: it is missing only because its providers are away, or it is in the table.
    fn method_may_exist(&self, path: &MethodPath) -> bool {
        self.absent(path.as_wire()).is_some() || self.find(path.as_wire()).is_some()
    }

    /// Whether a call waits for a restarting provider. A stopping node waits for such calls, since it would not learn of the
    /// provider's return after it has left gossip.
    pub fn has_waiting_calls(&self) -> bool {
        self.waiting_calls.get() > 0
    }

    /// Whether calls of `service` would wait for a provider's node that may be restarting.
    pub fn is_restarting(&self, service: &str) -> bool {
        let view = self.cluster();
        let now = p2p_types::unix::unix_ms();
        names(service).flat_map(|name| self.publishers(&view, &name)).any(
            |Publisher { node, member, record }| {
                member.is_some_and(|member| !member.may_serve() && member.may_be_restarting(now))
                    && record.state() == ServiceState::Serving
                    && !self.is_excluded(node, service)
            },
        )
    }

    /// The error for a method without endpoints, which says what keeps each provider from serving.
    #[cold]
    pub(crate) fn no_provider(&self, path: &MethodPath) -> Fault {
        if let Some(method) = self.find(path.as_wire())
            && let Some(route) = &method.active
            && let Some(refusal) = &route.refusal
        {
            return unavailable(path, refusal);
        }
        let view = self.cluster();
        let publishers = self.most_specific_publishers(&view, path.service()).unwrap_or_default();
        if publishers.is_empty() {
            return unavailable(path, "it was withdrawn");
        }
        let named = publishers.iter().take(NAMED_MAX);
        let reasons: Vec<String> =
            named.map(|publisher| self.reason_not_serving(publisher, path.service())).collect();
        unavailable(path, &reasons.join(", "))
    }

    /// What keeps `publisher` from serving a method of `service`, for an error message.
    fn reason_not_serving(&self, publisher: &Publisher<'_>, service: &str) -> String {
        let node = publisher.node;
        if self.is_excluded(node, service) {
            return format!("the policy does not let {node} provide it");
        }
        if let Some(member) = publisher.member
            && !member.may_serve()
        {
            if member.state == MemberState::Down {
                return format!("{node} is down");
            }
            return format!("{node} is down for a stop or restart");
        }
        match publisher.record.state() {
            ServiceState::Draining => format!("it is drained at {node}"),
            ServiceState::Disabled => format!("it is disabled at {node}"),
            ServiceState::Serving => format!("{node} does not serve this method yet"),
            ServiceState::NotServing | ServiceState::Excluded | ServiceState::Unspecified => {
                format!("it is unhealthy at {node} or awaits its check there")
            }
        }
    }

    /// The publishers of `service`, or else of the narrowest pattern that covers it; `None` if there is no publisher.
    fn most_specific_publishers<'a>(&'a self, view: &'a View, service: &str) -> Option<Vec<Publisher<'a>>> {
        names(service).map(|name| self.publishers(view, &name)).find(|publishers| !publishers.is_empty())
    }

    /// The nodes that publish exactly the name `service`, this node first.
    fn publishers<'a>(&'a self, view: &'a View, service: &str) -> Vec<Publisher<'a>> {
        let mut publishers = Vec::new();
        if let Some(local) = self.local().get(service) {
            publishers.push(Publisher { node: &self.node, member: None, record: Arc::new(local.record()) });
        }
        for (node, member) in view.members.iter() {
            if *node != self.node
                && !member.evicted
                && let Some(record) = member.records.services.get(service)
            {
                publishers.push(Publisher { node, member: Some(&**member), record: record.clone() });
            }
        }
        publishers
    }
}

/// A node that publishes a service.
struct Publisher<'a> {
    node: &'a NodeId,
    /// `None` if the node is this node.
    member: Option<&'a MemberView>,
    record: Arc<ServiceRecord>,
}

fn unavailable(path: &MethodPath, reason: &str) -> Fault {
    Fault::new(
        Reason::NoProvider,
        format!("no live node provides {path} now: {reason}; `p2pctl services list` shows providers"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_of_a_vanished_provider_is_known_for_a_week() {
        let last = LastProvider { node: "w1".parse().unwrap(), missing_since: None };
        let mut known = Remembered { services: [("shop.*".to_owned(), last)].into(), joining: false };
        let week = RETENTION.as_secs();
        for (seconds, is_known) in [(0, true), (week, true), (week + 1, false)] {
            known = known.updated(&Upkeep::default(), 1_800_000_000 + seconds);
            assert_eq!(known.last_provider("shop.Orders").is_some(), is_known, "after {seconds} s");
        }
    }
}
