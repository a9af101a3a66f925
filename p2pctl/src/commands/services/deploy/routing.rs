//! Whether calls have somewhere to go without a host. The connected node decides that, because it depends on splits, `providers`
//! and patterns, and a deployer may not read the policy.
//!
//! A *step* is the host or instance that one run of the command restarts. `check_all` and `check_now` refuse a step whose drain
//! would make calls fail. `check_restarted` looks back, at whether the finished steps still serve.

use super::{
    fleet::{DeployStep, Fleet},
    probation,
};
use crate::{
    commands::services::state::POLL_INTERVAL,
    error::Failure,
    output::{Output, printable},
    session::Session,
};
use p2p_config::format_duration;
use p2p_proto::v1::{CheckDrainRequest, LeasePhase, ServiceProvider, ServiceState};
use p2p_types::{ServiceName, advice::first_few};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// How long the connected node may take to hear that a host serves again.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(5);
/// How many services a refusal names.
const NAMED_MAX: usize = 3;

/// What becomes of new calls while a host is drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewCalls {
    /// New calls go elsewhere.
    GoElsewhere,
    /// Some calls fail, which the user has accepted with `--allow-outage`.
    Fail,
    /// Some calls wait in a queue. The duration is the shortest `queue_timeout` among them.
    Wait(Duration),
}

/// The node's response for all services of one host.
struct Forecast {
    failing_methods: Vec<String>,
    /// The shortest `queue_timeout` among the methods whose calls would wait.
    queue_timeout: Option<Duration>,
    /// Whether another deploy of the same services is under way, whose drain will end before this step's turn.
    has_competing_deploy: bool,
}

impl Forecast {
    fn new_calls(&self) -> NewCalls {
        match self.queue_timeout {
            Some(timeout) => NewCalls::Wait(timeout),
            None if self.failing_methods.is_empty() => NewCalls::GoElsewhere,
            None => NewCalls::Fail,
        }
    }
}

/// A step that was healthy after its restart, and is no longer.
pub(super) struct Relapse {
    /// Its position among the restarted steps.
    pub(super) index: usize,
    pub(super) symptom: &'static str,
}

#[derive(Clone, Copy)]
pub(super) struct Routing<'a> {
    pub(super) fleet: &'a Fleet,
    pub(super) allows_outage: bool,
    /// Whether failing calls stop the deploy.
    pub(super) judges_calls: bool,
    pub(super) session: &'a Session<'a>,
    pub(super) output: &'a Output,
}

impl Routing<'_> {
    /// Checks all `steps` before the first is touched, so that a step that nothing can stand in for, such as a primary, does not
    /// stop the deploy halfway. Says where calls will wait, and returns what becomes of the new calls of each step.
    pub(super) async fn check_all(&self, steps: &[DeployStep]) -> Result<Vec<NewCalls>, Failure> {
        let mut new_calls = Vec::new();
        for (index, step) in steps.iter().enumerate() {
            let awaits_turn = true;
            let forecast = self.check(step, &steps[..index], awaits_turn).await?;
            if let Some(wait) = forecast.queue_timeout
                && !forecast.has_competing_deploy
            {
                let wait = format_duration(wait);
                self.output.note(&format!(
                    "While {} restarts, its calls wait for at most {wait}, and then reach a timeout.",
                    step.id
                ));
            }
            new_calls.push(forecast.new_calls());
        }
        Ok(new_calls)
    }

    /// Checks `step` just before its drain.
    pub(super) async fn check_now(&self, step: &DeployStep) -> Result<NewCalls, Failure> {
        let awaits_turn = false;
        let forecast = self.check(step, &[], awaits_turn).await?;
        if self.judges_calls && !self.allows_outage {
            for name in step.names() {
                self.check_others_work(step, name).await?;
            }
        }
        Ok(forecast.new_calls())
    }

    /// Fails if the calls of `name` succeed at `step`, and keep failing at all other instances, which may run a bad release that
    /// passes its health check.
    async fn check_others_work(&self, step: &DeployStep, name: &ServiceName) -> Result<(), Failure> {
        if !step.instances_of(name).any(|instance| probation::succeeds(&instance.info)) {
            return Ok(());
        }
        let started_at = Instant::now();
        loop {
            let others = self.others(step, name).await?;
            if others.is_empty() || !self.do_all_fail(name, &others).await {
                return Ok(());
            }
            if started_at.elapsed() >= SPREAD_TIMEOUT {
                let nodes = first_few(BTreeSet::from_iter(others.iter().map(|other| other.node_id.as_str())));
                let text = format!(
                    "without {}, {name} would have only instances whose calls fail, at {nodes}",
                    step.id
                );
                return Err(Failure::other(printable(&text))
                    .hint("Deploy those first, as a new deploy with --all does, or accept failing calls with --allow-outage"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The instances of `name` that serve, except those of `step`.
    async fn others(&self, step: &DeployStep, name: &ServiceName) -> Result<Vec<ServiceProvider>, Failure> {
        let services = self.session.response(self.fleet.connection.list_services()).await?;
        let service = services.into_iter().find(|service| service.name == name.as_str());
        let mut others = service.unwrap_or_default().providers;
        others.retain(|other| {
            let is_own = other.node_id == step.node().as_str()
                && step.instances_of(name).any(|own| own.info.instance == other.instance);
            other.state() == ServiceState::Serving && !is_own
        });
        Ok(others)
    }

    /// Whether each of these `instances` is failing its latest calls, according to its node. Only the first few nodes are asked.
    async fn do_all_fail(&self, name: &ServiceName, instances: &[ServiceProvider]) -> bool {
        for instance in instances.iter().take(probation::OTHER_PROVIDERS_MAX) {
            let services =
                self.fleet.connection.list_services_at(&instance.node_id).await.unwrap_or_default();
            let mut upstreams = services
                .iter()
                .filter(|service| service.name == name.as_str())
                .flat_map(|service| &service.upstreams);
            if !upstreams.any(|upstream| {
                upstream.instance == instance.instance && probation::latest_calls_fail(upstream)
            }) {
                return false;
            }
        }
        true
    }

    /// Fails if calls would fail without `step`. A bad forecast is final only after [`SPREAD_TIMEOUT`], since the connected node
    /// may not have learnt yet that this deploy, or the deploy before it, has enabled another host. While the step `awaits_turn`,
    /// the drain of another deploy is no reason to refuse the step.
    async fn check(
        &self,
        step: &DeployStep,
        earlier: &[DeployStep],
        awaits_turn: bool,
    ) -> Result<Forecast, Failure> {
        let started_at = Instant::now();
        loop {
            let forecast = self.forecast(step, earlier).await?;
            let is_too_early = awaits_turn && forecast.has_competing_deploy;
            if forecast.failing_methods.is_empty() || self.allows_outage || is_too_early {
                return Ok(forecast);
            }
            if started_at.elapsed() >= SPREAD_TIMEOUT {
                return Err(refusal(step, &forecast));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Finds one of the `restarted` steps that has stopped serving: its release may crash soon after it starts.
    pub(super) async fn check_restarted(&self, restarted: &[DeployStep]) -> Result<Option<Relapse>, Failure> {
        let started_at = Instant::now();
        loop {
            let relapse = self.find_relapse(restarted).await?;
            if relapse.is_none() || started_at.elapsed() >= SPREAD_TIMEOUT {
                return Ok(relapse);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The connected node knows the health of all steps. Only a step's own node knows its calls, so only the latest
    /// step is asked for them, which keeps the requests of a deploy linear.
    async fn find_relapse(&self, restarted: &[DeployStep]) -> Result<Option<Relapse>, Failure> {
        let Some(latest) = restarted.last() else { return Ok(None) };
        let services = self.session.response(self.fleet.connection.list_services()).await?;
        if let Some(index) = restarted.iter().position(|step| !step.serves_in(&services)) {
            return Ok(Some(Relapse { index, symptom: "serves no longer" }));
        }
        if !self.judges_calls {
            return Ok(None);
        }
        let current = self.session.response(self.fleet.poll_again(latest)).await?;
        if current.instances.iter().any(|instance| probation::latest_calls_fail(&instance.info)) {
            return Ok(Some(Relapse { index: restarted.len() - 1, symptom: "its calls fail now" }));
        }
        Ok(None)
    }

    /// What a drain of `step` would do once the `earlier` steps are done.
    async fn forecast(&self, step: &DeployStep, earlier: &[DeployStep]) -> Result<Forecast, Failure> {
        let mut responses = Vec::new();
        for name in step.names() {
            responses.push(
                self.session
                    .response(self.fleet.connection.check_drain(request(name, step, earlier)))
                    .await?,
            );
        }
        // This request comes last, so that its response lists every deploy whose drain has affected the responses above.
        let at_host = self.session.response(self.fleet.lease_for(step).forecast()).await?;
        let has_competing_deploy = at_host
            .rivals
            .iter()
            .any(|competitor| competitor.lease.unwrap_or_default().phase() != LeasePhase::Failed);
        // A drain also hits the other services of the same processes, which only the host knows: the *shared* services. The host
        // cannot know which instances the earlier steps will bring back, so its forecasts count only if those all serve already.
        if earlier.iter().all(DeployStep::serves) {
            responses.extend(at_host.shared_forecasts);
        }

        let mut failing_methods = Vec::new();
        let mut queue_timeouts = Vec::new();
        for response in responses {
            failing_methods.extend(response.failing_methods);
            if response.queue_timeout_ms > 0 {
                queue_timeouts.push(Duration::from_millis(response.queue_timeout_ms));
            }
        }
        Ok(Forecast {
            failing_methods,
            queue_timeout: queue_timeouts.into_iter().min(),
            has_competing_deploy,
        })
    }
}

/// The request that checks a drain of `name` at `step`. Instances of `earlier` steps that do not serve now, but will after their
/// restart, are assumed to serve.
fn request(name: &ServiceName, step: &DeployStep, earlier: &[DeployStep]) -> CheckDrainRequest {
    let drained = step.instances_of(name).map(|instance| step.id_of(instance)).collect();
    let mut restored = Vec::new();
    for other in earlier {
        for instance in other.instances_of(name) {
            if !instance.serves() && instance.will_serve() {
                restored.push(other.id_of(instance));
            }
        }
    }
    CheckDrainRequest { name: name.to_string(), drained, restored }
}

fn refusal(step: &DeployStep, forecast: &Forecast) -> Failure {
    let mut named = failing_names(&forecast.failing_methods);
    if named.len() > NAMED_MAX {
        let more = named.split_off(NAMED_MAX).len();
        named.push(format!("{more} more"));
    }
    let text = format!("without {}, {} would have no healthy instance", step.id, named.join(", "));
    let has_replicas = step.names().any(|name| step.instances_of(name).count() > 1);
    let remedy = if has_replicas {
        "To deploy one instance at a time, put {instance} in the command, or pass --instance."
    } else {
        "Start another instance first."
    };
    Failure::other(printable(&text))
        .line(remedy)
        .line("Or give the service's route a queue_timeout, or accept failing calls with --allow-outage.")
}

/// Names each service of the failing `methods`, or its method if only one fails.
fn failing_names(methods: &[String]) -> Vec<String> {
    let mut by_service: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for method in methods {
        let service = method.split('/').next().unwrap_or(method);
        by_service.entry(service).or_default().push(method);
    }
    let mut named = Vec::new();
    for (service, methods) in by_service {
        match methods[..] {
            [only] => named.push(as_glob(only)),
            _ => named.push(service.to_owned()),
        }
    }
    named
}

/// Turns the placeholder that the node uses for methods without a schema (`unlisted`) into `shop.Stock/*` or `shop.*`.
fn as_glob(method: &str) -> String {
    if let Some(package) = method.strip_suffix(".unlisted/unlisted") {
        return format!("{package}.*");
    }
    match method.strip_suffix("/unlisted") {
        Some(service) => format!("{service}/*"),
        None => method.to_owned(),
    }
}
