//! The leases of deploys. A lease drains processes only while its deploy renews it, so no deploy can leave a process drained.
//!
//! [`p2p_lease`] has the rules. A lease's *subject* is what it covers: the upstreams that the deploy names, and every
//! registration at their addresses.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | what a deploy's requests do to the upstreams, and the timer that ends a lease |
//! | `stored` | leases across a restart |

mod stored;

pub(super) use stored::StoredLease;

use super::{
    Selector, UpstreamId,
    call::traffic::Traffic,
    change::commands::AdminCommands,
    hosting::{HostedById, Hosting, hosted::Hosted},
};
use p2p_lease::{Competitors, Effect, Lease, LeaseTable, Request, Subject};
use p2p_proto::v1::{DeployLease, LeaseAction, LeasePhase, ServiceState};
use p2p_transport::error::Fault;
use p2p_types::{ServiceName, lock};
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::task::AbortHandle;

/// How often the leases are checked for their end.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// A deploy, as its requests identify it.
#[derive(Clone, Debug)]
pub struct Deploy {
    /// The id of its lease.
    pub id: u64,
    /// The upstreams that it deploys.
    pub selectors: Vec<Selector>,
    /// The phase in which a renewal takes the lease again.
    pub reached: LeasePhase,
    /// The caller, for the log.
    pub actor: String,
}

impl Deploy {
    fn names(&self) -> Vec<String> {
        self.selectors.iter().map(ToString::to_string).collect()
    }

    fn selects(&self, id: &UpstreamId) -> bool {
        self.selectors.iter().any(|selector| selector.selects(id))
    }
}

/// The upstreams that a deploy's lease covers, or would cover.
#[derive(Debug, Default)]
pub struct LeaseCoverage {
    /// The services of these upstreams, and the services that the deploy names.
    pub services: BTreeSet<ServiceName>,
    /// The upstreams that the deploy does not name, but that share a process with a named upstream.
    pub shared: Vec<Selector>,
    /// The other leases on those services at this node.
    pub competing_leases: Vec<DeployLease>,
}

/// The state of a deploy's lease after a request.
#[derive(Debug, Default)]
pub struct LeaseState {
    /// `None` if the deploy has no lease.
    pub lease: Option<DeployLease>,
    /// Whether the request has created the lease.
    pub is_new: bool,
    /// Whether the deploy may drain.
    pub has_turn: bool,
    /// The number of streams that the request has ended.
    pub ended: usize,
}

/// The leases of a node.
#[derive(Debug)]
pub struct Leases {
    hosting: Arc<Hosting>,
    commands: AdminCommands,
    expiry: AbortHandle,
}

impl Leases {
    /// Resumes the leases that the last stop has saved.
    pub(super) fn start(hosting: Arc<Hosting>, commands: AdminCommands) -> Self {
        let saved = hosting.store.stored().leases;
        let was_saved = !saved.is_empty();
        let now = Instant::now();
        let resumed = saved.into_iter().map(|lease| lease.resume(now)).collect();
        *lock(&hosting.leases) = LeaseTable::resume(resumed, now);
        let expiry = tokio::spawn(expire(hosting.clone(), was_saved)).abort_handle();
        Self { hosting, commands, expiry }
    }

    /// Saves the leases for the next start, if the disk allows it.
    pub async fn save(&self) {
        self.expiry.abort();
        let leases: Vec<_> = lock(&self.hosting.leases).leases().iter().map(StoredLease::of).collect();
        let _change = self.hosting.store.lock().await;
        if leases.is_empty() && self.hosting.store.stored().leases.is_empty() {
            return;
        }
        if let Err(error) = self.hosting.store.save(move |stored| stored.leases = leases).await {
            p2p_types::warn!(%error, "the leases of deploys end with this process");
        }
    }

    /// What the lease of `deploy` covers.
    pub fn covered(&self, deploy: &Deploy) -> LeaseCoverage {
        let services = self.hosting.services();
        let subject = self.subject_of(deploy, &services);
        let mut covered = LeaseCoverage::default();
        // The named services, and the services that share a process with them.
        covered.services.extend(deploy.selectors.iter().map(|selector| selector.name.clone()));
        for (id, hosted) in services.iter() {
            if is_covered(&subject, hosted) && !deploy.selects(id) {
                covered.services.insert(id.name.clone());
                covered.shared.push(Selector { name: id.name.clone(), instance: Some(id.instance.clone()) });
            }
        }
        // The leases of other deploys on any of these services.
        for (id, hosted) in services.iter() {
            if covered.services.contains(&id.name) {
                covered
                    .competing_leases
                    .extend(hosted.deploy_leases.iter().filter(|lease| lease.id != deploy.id));
            }
        }
        covered
    }

    /// The subject of the lease that `deploy` has, or else of the lease that it would get.
    fn subject_of(&self, deploy: &Deploy, services: &HostedById) -> Subject {
        if let Some(lease) = lock(&self.hosting.leases).find(deploy.id, &deploy.names()) {
            return lease.subject.clone();
        }
        let mut subject = Subject { names: deploy.names(), ..Subject::default() };
        for (id, hosted) in services {
            if deploy.selects(id) {
                subject.upstreams.insert(id.to_string());
                subject.addresses.insert(hosted.address());
            }
        }
        subject
    }

    /// Performs one request of `deploy`.
    ///
    /// # Errors
    ///
    /// A new lease names an upstream that does not exist, or a stored state cannot be changed.
    pub async fn perform(
        &self,
        deploy: &Deploy,
        action: LeaseAction,
        competitors: &Competitors,
    ) -> Result<LeaseState, Fault> {
        let request = self.request_of(deploy, action);
        if request.renews() && self.find(deploy).is_none() {
            for selector in &deploy.selectors {
                self.commands.select(selector)?;
            }
        }
        let is_new = self.change_table(deploy, |table| table.renew(&request, competitors, Instant::now()));
        let outcome = self.change_table(deploy, |table| table.act(&request, competitors, Instant::now()));
        let mut ended = 0;
        match outcome.effect {
            None => {}
            Some(Effect::EndStreams) => ended = self.end_calls(&request.subject, Traffic::end_streams),
            Some(Effect::EndOnlyStreams) => {
                ended = self.end_calls(&request.subject, Traffic::end_only_streams);
            }
            Some(Effect::Check) => {
                self.for_each_covered(&request.subject, |hosted| self.hosting.check_anew(hosted));
            }
            Some(Effect::Enable(upstreams)) => self.end_stored_drains(deploy, upstreams).await?,
            Some(Effect::StoreDrain) => self.fail_and_drain(deploy).await?,
        }
        Ok(LeaseState { lease: outcome.lease, is_new, has_turn: outcome.has_turn, ended })
    }

    /// Whether a host that does not answer would hold up the claim of `deploy`.
    pub fn waits_for_silent_hosts(&self, deploy: &Deploy) -> bool {
        self.find(deploy).is_some_and(|lease| lease.waits_for_silent_hosts(Instant::now()))
    }

    fn find(&self, deploy: &Deploy) -> Option<Lease> {
        lock(&self.hosting.leases).find(deploy.id, &deploy.names()).cloned()
    }

    fn request_of(&self, deploy: &Deploy, action: LeaseAction) -> Request {
        let services = self.hosting.services();
        let mut drained = BTreeSet::new();
        for (id, hosted) in services.iter() {
            if deploy.selects(id) && hosted.requested_state == ServiceState::Draining {
                drained.insert(id.to_string());
            }
        }
        let subject = self.subject_of(deploy, &services);
        Request { id: deploy.id, action, reached: deploy.reached, subject, drained }
    }

    /// Makes a `change` to the table for `deploy`, and applies it to the upstreams.
    fn change_table<T>(&self, deploy: &Deploy, change: impl FnOnce(&mut LeaseTable) -> T) -> T {
        let mut services = self.hosting.services();
        let before = self.find(deploy).map_or(LeasePhase::Claimed, |lease| lease.phase());
        let result = change(&mut lock(&self.hosting.leases));
        if let Some(lease) = self.find(deploy)
            && lease.phase() > before
        {
            let services = deploy.names().join(", ");
            p2p_types::info!(
                services,
                phase = phase_name(lease.phase()),
                by = deploy.actor,
                "a deploy's lease has changed"
            );
        }
        self.hosting.apply_leases(&mut services);
        result
    }

    /// Enables those of the deploy's own upstreams that are among `upstreams`, and are still drained.
    async fn end_stored_drains(&self, deploy: &Deploy, upstreams: BTreeSet<String>) -> Result<(), Fault> {
        self.change_state(deploy, ServiceState::Serving, move |hosted| {
            hosted.requested_state == ServiceState::Draining
                && upstreams.contains(&hosted.upstream.id.to_string())
        })
        .await
    }

    /// Stores a drain of the deploy's own upstreams, unless an admin has drained or disabled them.
    async fn fail_and_drain(&self, deploy: &Deploy) -> Result<(), Fault> {
        self.change_state(deploy, ServiceState::Draining, |hosted| {
            hosted.requested_state == ServiceState::Serving
        })
        .await
    }

    async fn change_state(
        &self,
        deploy: &Deploy,
        state: ServiceState,
        applies: impl Fn(&Hosted) -> bool + Clone + Send + 'static,
    ) -> Result<(), Fault> {
        for selector in &deploy.selectors {
            self.commands
                .change_state_if(selector.clone(), state, deploy.actor.clone(), applies.clone())
                .await?;
        }
        Ok(())
    }

    fn end_calls(&self, subject: &Subject, end: fn(&Traffic) -> usize) -> usize {
        let mut ended = 0;
        self.for_each_covered(subject, |hosted| ended += end(&hosted.upstream.traffic));
        ended
    }

    fn for_each_covered(&self, subject: &Subject, mut action: impl FnMut(&mut Hosted)) {
        for hosted in self.hosting.services().values_mut() {
            if is_covered(subject, hosted) {
                action(hosted);
            }
        }
    }
}

fn is_covered(subject: &Subject, hosted: &Hosted) -> bool {
    subject.covers(&hosted.upstream.id.to_string(), &hosted.address())
}

fn phase_name(phase: LeasePhase) -> &'static str {
    match phase {
        LeasePhase::Unspecified | LeasePhase::Claimed => "claimed",
        LeasePhase::Draining => "draining",
        LeasePhase::Watched => "watched",
        LeasePhase::Failed => "failed",
    }
}

/// Ends the leases that are no longer renewed. If they `were_saved`, first removes them from the file, so that only one start
/// resumes them.
async fn expire(hosting: Arc<Hosting>, were_saved: bool) {
    if were_saved {
        let _change = hosting.store.lock().await;
        if let Err(error) = hosting.store.save(|stored| stored.leases.clear()).await {
            p2p_types::warn!(%error, "the leases of deploys stay in the file, and count again at the next start");
        }
    }
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        let mut services = hosting.services();
        let expired = lock(&hosting.leases).expire(Instant::now());
        if expired.is_empty() {
            continue;
        }
        hosting.apply_leases(&mut services);
        for lease in expired.iter().filter(|lease| lease.phase() != LeasePhase::Failed) {
            let services = lease.subject.names.join(", ");
            p2p_types::warn!(
                services,
                phase = phase_name(lease.phase()),
                "a deploy has stopped renewing its lease"
            );
        }
    }
}
