//! The leases of deploys. A lease drains processes only while its deploy renews it, so no deploy can leave a process drained.
//!
//! Deploys of one service take *turns*, so that they do not drain all its instances at once. Each new claim takes a *ticket*, a
//! number above those of the competing leases, and so queues behind them. The phases of a lease are `Claimed` (waits for its
//! turn), `Draining`, `Watched` (restarted, while other deploys still wait) and `Failed`. Its *subject* is what it covers: the
//! upstreams that the deploy names, and every registration at their addresses.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | what a deploy's requests do to the upstreams, and the timer that ends a lease |
//! | `table` | the rules: what a lease covers, and whose turn it is |
//! | `stored` | leases across a restart |

mod stored;
mod table;

pub(super) use stored::StoredLease;
pub(super) use table::LeaseTable;

use super::{
    Selector, UpstreamId,
    call::traffic::Traffic,
    change::commands::AdminCommands,
    hosting::{HostedById, Hosting, hosted::Hosted},
};
use p2p_proto::v1::{DeployLease, LeaseAction, LeasePhase, ServiceState};
use p2p_transport::error::Fault;
use p2p_types::{ServiceName, lock};
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};
use table::{LEASE_TTL, Lease, Subject, goes_before, next_ticket};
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

/// The other deploys of the same services, on all hosts.
#[derive(Debug)]
pub struct Competitors {
    /// Their leases.
    pub leases: Vec<DeployLease>,
    /// Whether no other host provides those services.
    pub is_sole_host: bool,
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

impl LeaseState {
    /// Whether the deploy has to wait for the competing lease `other`.
    pub fn waits_for(&self, other: &DeployLease) -> bool {
        match &self.lease {
            Some(own) => goes_before(other, own),
            None => other.phase() != LeasePhase::Failed,
        }
    }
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
        lock(&hosting.leases).leases = saved.into_iter().map(|lease| lease.resume(Instant::now())).collect();
        let expiry = tokio::spawn(expire(hosting.clone(), was_saved)).abort_handle();
        Self { hosting, commands, expiry }
    }

    /// Saves the leases for the next start, if the disk allows it.
    pub async fn save(&self) {
        self.expiry.abort();
        let leases: Vec<_> = lock(&self.hosting.leases).leases.iter().map(StoredLease::of).collect();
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
            if let Some(lease) = hosted.deploy_lease
                && lease.id != deploy.id
                && covered.services.contains(&id.name)
                && !covered.competing_leases.contains(&lease)
            {
                covered.competing_leases.push(lease);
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
        // First the actions that renew the lease, or create it.
        let is_new = match action {
            LeaseAction::Claim | LeaseAction::Drain => {
                self.renew(deploy, next_ticket(&competitors.leases))?
            }
            // A deploy that takes its lease again has had its turn, so it does not queue.
            LeaseAction::Renew | LeaseAction::Watch => self.renew(deploy, 0)?,
            LeaseAction::Unspecified
            | LeaseAction::EndStreams
            | LeaseAction::EndOnlyStreams
            | LeaseAction::Check
            | LeaseAction::Release
            | LeaseAction::Fail
            | LeaseAction::FailAndDrain => false,
        };
        let Some(lease) = self.find(deploy) else { return Ok(LeaseState::default()) };
        let has_turn = lease.has_turn(&competitors.leases, competitors.is_sole_host, Instant::now());
        // Then the effect on the lease and its upstreams.
        let mut ended = 0;
        match action {
            LeaseAction::Unspecified | LeaseAction::Claim | LeaseAction::Renew => {}
            LeaseAction::Drain if has_turn => self.advance(deploy, LeasePhase::Draining),
            LeaseAction::Drain => {}
            LeaseAction::EndStreams if lease.phase() == LeasePhase::Draining => {
                ended = self.end_calls(&lease, Traffic::end_streams)
            }
            LeaseAction::EndOnlyStreams if lease.phase() == LeasePhase::Draining => {
                ended = self.end_calls(&lease, Traffic::end_only_streams)
            }
            LeaseAction::EndStreams | LeaseAction::EndOnlyStreams => {}
            LeaseAction::Watch => self.start_watch_phase(deploy, &lease).await?,
            LeaseAction::Check => self.for_each_covered(&lease, |hosted| self.hosting.check_anew(hosted)),
            LeaseAction::Release => self.release(deploy),
            LeaseAction::Fail => self.advance(deploy, LeasePhase::Failed),
            LeaseAction::FailAndDrain => self.fail_and_drain(deploy, &lease).await?,
        }
        Ok(LeaseState { lease: self.find(deploy).map(|lease| lease.published), is_new, has_turn, ended })
    }

    fn find(&self, deploy: &Deploy) -> Option<Lease> {
        lock(&self.hosting.leases).find(deploy.id, &deploy.names()).cloned()
    }

    /// Renews the lease of `deploy`, or else claims one with `ticket`. Returns whether it has made a claim.
    fn renew(&self, deploy: &Deploy, ticket: u64) -> Result<bool, Fault> {
        let now = Instant::now();
        if let Some(lease) = lock(&self.hosting.leases).find(deploy.id, &deploy.names()) {
            lease.expires = now + LEASE_TTL;
            return Ok(false);
        }
        for selector in &deploy.selectors {
            self.commands.select(selector)?;
        }
        let mut services = self.hosting.services();
        let lease = Lease {
            subject: self.subject_of(deploy, &services),
            published: DeployLease { id: deploy.id, ticket, phase: LeasePhase::Claimed.into() },
            claimed: now,
            claimed_at: SystemTime::now(),
            expires: now + LEASE_TTL,
        };
        let is_claimed = lock(&self.hosting.leases).claim(lease);
        self.hosting.apply_leases(&mut services);
        Ok(is_claimed)
    }

    /// Moves the lease of `deploy` on to `phase`, and applies that to the upstreams.
    fn advance(&self, deploy: &Deploy, phase: LeasePhase) {
        let mut services = self.hosting.services();
        if let Some(lease) = lock(&self.hosting.leases).find(deploy.id, &deploy.names())
            && lease.phase() < phase
        {
            lease.advance(phase);
            let services = deploy.names().join(", ");
            p2p_types::info!(
                services,
                phase = phase_name(phase),
                by = deploy.actor,
                "a deploy's lease has changed"
            );
        }
        self.hosting.apply_leases(&mut services);
    }

    fn release(&self, deploy: &Deploy) {
        let mut services = self.hosting.services();
        lock(&self.hosting.leases).release(deploy.id, &deploy.names());
        self.hosting.apply_leases(&mut services);
    }

    /// Ends the drain of `lease`. Also enables the deploy's own upstreams whose stored drain began before the lease was claimed.
    async fn start_watch_phase(&self, deploy: &Deploy, lease: &Lease) -> Result<(), Fault> {
        if lease.phase() >= LeasePhase::Watched {
            return Ok(());
        }
        let claimed_at = lease.claimed_at;
        let was_drained_before = move |hosted: &Hosted| {
            hosted.requested_state == ServiceState::Draining
                && hosted.withdrawn_at.is_some_and(|at| at < claimed_at)
        };
        self.change_state(deploy, ServiceState::Serving, was_drained_before).await?;
        // A lease that was taken again after a lapse has not drained, but its processes are new all the same.
        if lease.phase() == LeasePhase::Claimed {
            self.advance(deploy, LeasePhase::Draining);
        }
        self.advance(deploy, LeasePhase::Watched);
        Ok(())
    }

    /// Stores a drain of the deploy's own upstreams, unless an admin has drained or disabled them.
    async fn fail_and_drain(&self, deploy: &Deploy, lease: &Lease) -> Result<(), Fault> {
        if lease.phase() == LeasePhase::Failed {
            return Ok(());
        }
        self.advance(deploy, LeasePhase::Failed);
        self.change_state(deploy, ServiceState::Draining, |hosted| {
            hosted.requested_state == ServiceState::Serving
        })
        .await
    }

    async fn change_state(
        &self,
        deploy: &Deploy,
        state: ServiceState,
        applies: impl Fn(&Hosted) -> bool + Copy + Send + 'static,
    ) -> Result<(), Fault> {
        for selector in &deploy.selectors {
            self.commands.change_state_if(selector.clone(), state, deploy.actor.clone(), applies).await?;
        }
        Ok(())
    }

    fn end_calls(&self, lease: &Lease, end: fn(&Traffic) -> usize) -> usize {
        let mut ended = 0;
        self.for_each_covered(lease, |hosted| ended += end(&hosted.upstream.traffic));
        ended
    }

    fn for_each_covered(&self, lease: &Lease, mut action: impl FnMut(&mut Hosted)) {
        for hosted in self.hosting.services().values_mut() {
            if is_covered(&lease.subject, hosted) {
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
