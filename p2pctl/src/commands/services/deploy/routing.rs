//! Whether calls have somewhere to go without a host. The connected node answers, because splits, `providers` and patterns
//! count, and a deployer may not read the policy.

use super::fleet::{Fleet, Host};
use crate::{
    commands::services::state::LOOK,
    error::Failure,
    output::{Output, printable},
    session::Session,
};
use p2p_core::ServiceName;
use p2p_proto::v1::CheckDrainRequest;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long the connected node may take to hear that the host before serves again.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(5);
/// How many services a refusal names.
const NAMED_MAX: usize = 3;

/// What becomes of new calls while a host is drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewCalls {
    /// New calls go elsewhere, or fail because the user has passed `--allow-outage`.
    DoNotWait,
    /// Some wait. This is the shortest `queue_timeout` among them.
    Wait(Duration),
}

/// The node's answer for all services of one host.
struct Forecast {
    failing_methods: Vec<String>,
    new_calls: NewCalls,
}

#[derive(Clone, Copy)]
pub(super) struct Routing<'a> {
    pub(super) fleet: &'a Fleet,
    pub(super) allows_outage: bool,
    pub(super) session: &'a Session<'a>,
    pub(super) output: &'a Output,
}

impl Routing<'_> {
    /// Checks every host before the first is touched, so that a primary does not stop the deploy halfway.
    pub(super) async fn check_all(&self) -> Result<(), Failure> {
        if self.allows_outage {
            if !self.fleet.can_check {
                self.output.note("warning: this node is too old to say which providers the policy excludes");
            }
            return Ok(());
        }
        if !self.fleet.can_check {
            let text = "this node is too old to say whether calls have somewhere to go; that came with 0.9.0";
            return Err(Failure::other(text).hint("Upgrade it, or accept failing calls with --allow-outage"));
        }
        for (index, host) in self.fleet.hosts.iter().enumerate() {
            let forecast = self.forecast(host, &self.fleet.hosts[..index]).await?;
            if !forecast.failing_methods.is_empty() {
                return Err(refusal(host, &forecast));
            }
        }
        Ok(())
    }

    /// Checks `host` just before its drain. A refusal counts only after [`SPREAD_TIMEOUT`], since the connected node may not have
    /// heard yet that the host before serves again.
    pub(super) async fn check_now(&self, host: &Host) -> Result<NewCalls, Failure> {
        if !self.fleet.can_check {
            return Ok(NewCalls::DoNotWait);
        }
        let began = Instant::now();
        loop {
            let forecast = self.forecast(host, &[]).await?;
            if forecast.failing_methods.is_empty() || self.allows_outage {
                return Ok(forecast.new_calls);
            }
            if began.elapsed() >= SPREAD_TIMEOUT {
                return Err(refusal(host, &forecast));
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Fails if one of the `restarted` hosts has stopped serving: its release may crash soon after it starts.
    pub(super) async fn check_restarted(&self, restarted: &[Host]) -> Result<(), Failure> {
        let began = Instant::now();
        loop {
            let services = self.session.answer(self.fleet.connection.list_services()).await?;
            let Some(host) = restarted.iter().find(|host| !host.serves_in(&services)) else { return Ok(()) };
            if began.elapsed() >= SPREAD_TIMEOUT {
                let text = format!("{} was healthy after its restart, but serves no longer", host.node);
                return Err(Failure::other(text).hint("`p2pctl doctor` says why"));
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// What a drain of `host` would do once the `earlier` hosts have been deployed.
    async fn forecast(&self, host: &Host, earlier: &[Host]) -> Result<Forecast, Failure> {
        let mut failing_methods = Vec::new();
        let mut queue_timeouts = Vec::new();
        for name in host.names() {
            let request = request(name, host, earlier);
            let response = self.session.answer(self.fleet.connection.check_drain(request)).await?;
            failing_methods.extend(response.failing_methods);
            if response.queue_timeout_ms > 0 {
                queue_timeouts.push(Duration::from_millis(response.queue_timeout_ms));
            }
        }
        let new_calls = queue_timeouts.into_iter().min().map_or(NewCalls::DoNotWait, NewCalls::Wait);
        Ok(Forecast { failing_methods, new_calls })
    }
}

/// The request that checks a drain of `name` at `host`. Instances at `earlier` hosts that do not serve now, but will
/// after their restart, count as serving.
fn request(name: &ServiceName, host: &Host, earlier: &[Host]) -> CheckDrainRequest {
    let mut request = CheckDrainRequest::default();
    request.name = name.to_string();
    request.drained = host.instances_of(name).map(|instance| host.id_of(instance)).collect();
    for other in earlier {
        for instance in other.instances_of(name) {
            if !instance.serves() && instance.will_serve() {
                request.restored.push(other.id_of(instance));
            }
        }
    }
    request
}

fn refusal(host: &Host, forecast: &Forecast) -> Failure {
    let mut named = without_instance(&forecast.failing_methods);
    if named.len() > NAMED_MAX {
        let more = named.split_off(NAMED_MAX).len();
        named.push(format!("{more} more"));
    }
    let text = format!("without {}, {} would have no healthy instance", host.node, named.join(", "));
    let has_replicas = host.names().any(|name| host.instances_of(name).count() > 1);
    let remedy =
        if has_replicas { "Deploy one instance at a time with --instance" } else { "Start another instance" };
    Failure::other(printable(&text)).hint(&format!(
        "{remedy}, give the service's route a queue_timeout, or accept failing calls with --allow-outage"
    ))
}

/// Names each service of the failing `methods`, or its method if only one fails.
fn without_instance(methods: &[String]) -> Vec<String> {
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

/// `shop.Stock/*` or `shop.*` for the example that stands for the methods without a schema.
fn as_glob(method: &str) -> String {
    if let Some(package) = method.strip_suffix(".unlisted/unlisted") {
        return format!("{package}.*");
    }
    match method.strip_suffix("/unlisted") {
        Some(service) => format!("{service}/*"),
        None => method.to_owned(),
    }
}
