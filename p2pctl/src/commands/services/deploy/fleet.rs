//! The hosts and instances to deploy, and the hosts that are left out.
//!
//! `LeaseAction::Unspecified` changes nothing, so it serves here to read a host's instances. A *standby* is an instance that
//! fails its health check on purpose, such as a database's replica. An *ephemeral* host is not expected back once it is down.

use super::{DeployArgs, command, probation};
use crate::{
    commands::services::{
        Target,
        state::{LeaseClient, POLL_INTERVAL},
        with_instance,
    },
    error::Failure,
    output::Output,
    session::{RATE_LIMIT_WAIT, Session, is_transient},
};
use p2p_client::{CallError, Connection};
use p2p_config::InstanceName;
use p2p_proto::v1::{
    CheckDrainRequest, InstanceId, LeaseAction, MemberState, NodeInfo, ServiceInfo, ServiceProvider,
    ServiceState, UpstreamInfo,
};
use p2p_types::{NodeId, ServiceName};
use serde::{Serialize, Serializer};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::{Duration, Instant},
};
use tonic::Status;

/// How long the cluster may take to declare an unreachable host down.
const DOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// What a deploy acts on.
pub(super) struct Fleet {
    pub(super) connection: Connection,
    /// Whether the connected node is a coordinator that forwards requests to the hosts. Otherwise it is the only host to deploy.
    is_forwarded: bool,
    /// The only host to deploy; `None` with `--all`.
    only_host: Option<NodeId>,
    /// The only instance to deploy on each host; `None` for all.
    instance: Option<InstanceName>,
    /// In the order of their restarts.
    pub(super) steps: Vec<DeployStep>,
    pub(super) left_out: Vec<LeftOut>,
}

/// What one run of the command restarts: a host, or one instance of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct StepId {
    pub(super) node_id: NodeId,
    /// `None` for all instances of the host.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "instance_as_text")]
    pub(super) instance: Option<InstanceName>,
}

fn instance_as_text<S: Serializer>(
    instance: &Option<InstanceName>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    instance.as_ref().map(ToString::to_string).serialize(serializer)
}

impl StepId {
    /// The step's targets among the services with these `names`.
    fn targets(&self, names: &[ServiceName]) -> Vec<Target> {
        names.iter().map(|name| Target { name: name.clone(), instance: self.instance.clone() }).collect()
    }
}

/// `NODE`, or `NODE/INSTANCE` as in `services list`.
impl fmt::Display for StepId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.instance {
            Some(instance) => write!(f, "{}/{instance}", self.node_id),
            None => write!(f, "{}", self.node_id),
        }
    }
}

/// A step, with its instances as their node has reported them.
pub(super) struct DeployStep {
    pub(super) id: StepId,
    /// The services of the deploy that the step provides.
    names: Vec<ServiceName>,
    /// The step's instances of those services, except the disabled instances.
    pub(super) instances: Vec<Instance>,
    /// The other registrations of the same processes, which are drained with them.
    pub(super) shared: Vec<Target>,
}

/// The instances that the deploy has already handled. Any other instance has arrived during the deploy.
#[derive(Default)]
pub(super) struct KnownInstances {
    keys: BTreeSet<InstanceKey>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct InstanceKey {
    node: String,
    service: String,
    instance: String,
}

impl KnownInstances {
    pub(super) fn add(&mut self, step: &DeployStep) {
        for Instance { info, .. } in &step.instances {
            self.keys.insert(InstanceKey {
                node: step.node().to_string(),
                service: info.name.clone(),
                instance: info.instance.clone(),
            });
        }
    }

    fn has(&self, node: &str, service: &str, instance: &str) -> bool {
        self.keys.contains(&InstanceKey {
            node: node.to_owned(),
            service: service.to_owned(),
            instance: instance.to_owned(),
        })
    }
}

/// What a deploy does with one host.
enum HostPlan {
    Restart(Vec<DeployStep>),
    LeaveOut(LeftOutReason),
}

/// The order of the steps, from first to last. Broken instances go first: the new release may repair them, and they can then take
/// the calls while the healthy instances restart.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum StepRank {
    /// The step's restart costs no call, and may bring back an instance.
    GetsNoCalls,
    CallsFail,
    Serves,
}

/// One process of one service.
pub(super) struct Instance {
    pub(super) target: Target,
    pub(super) info: UpstreamInfo,
    pub(super) is_grpc: bool,
    /// Whether the connected node had ejected the instance when the plan was made.
    was_ejected: bool,
}

/// A host that the deploy does not restart, or not completely.
#[derive(Clone, Debug, Serialize)]
pub(super) struct LeftOut {
    pub(super) node_id: NodeId,
    pub(super) reason: LeftOutReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum LeftOutReason {
    /// The policy excludes the host. A stolen worker can claim any name, and must not get the user's command run against it.
    Excluded,
    Disabled,
    Down,
    /// An ephemeral host is down. Nobody expects it back.
    Gone,
    /// The host has an instance that arrived too late to be deployed.
    Arrived,
}

impl LeftOutReason {
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Excluded => "`providers` in the policy excludes it",
            Self::Disabled => "its instances are disabled",
            Self::Down => "it is down, and keeps its old release",
            Self::Gone => "it is ephemeral, and is down",
            Self::Arrived => "it has an instance that arrived during the deploy, and may run the old release",
        }
    }
}

impl Fleet {
    /// Connects, and asks each host for its instances. Changes nothing.
    pub(super) async fn find(
        args: &DeployArgs,
        session: &Session<'_>,
        output: &Output,
    ) -> Result<Self, Failure> {
        if args.all || args.node.is_some() {
            return session
                .at_coordinator_for_service(output, async |connection| Self::survey(args, connection).await)
                .await;
        }
        let connection = session.connect().await?;
        session.response(Self::survey(args, &connection)).await
    }

    /// Finds the hosts that provide the services, and decides for each whether to restart it or to leave it out.
    async fn survey(args: &DeployArgs, connection: &Connection) -> Result<Self, CallError> {
        let connection = connection.waiting_for_rate_limits(RATE_LIMIT_WAIT);
        let only_host = match &args.node {
            _ if args.all => None,
            Some(node) => Some(node.clone()),
            None => Some(node_id(&connection.cluster_status().await?.node_id)?),
        };
        let mut fleet = Self {
            connection,
            is_forwarded: args.all || args.node.is_some(),
            only_host,
            instance: args.instance.clone(),
            steps: Vec::new(),
            left_out: Vec::new(),
        };
        let services = fleet.connection.list_services().await?;
        let members = if args.all { fleet.connection.list_nodes().await? } else { Vec::new() };

        // 1. Sort the providers of each service into hosts to restart and hosts to leave out.
        let mut names_by_host: BTreeMap<NodeId, Vec<ServiceName>> = BTreeMap::new();
        for name in &args.names {
            let providers = fleet.providers_of(name, &services)?;
            let down = down_providers(name, &members)?;
            if providers.is_empty() && down.is_empty() {
                return Err(fleet.not_provided(name));
            }
            let excluded = fleet.excluded_providers(name).await?;
            let is_excluded = |node: &NodeId| excluded.iter().any(|name| name == node.as_str());
            for (node, reason) in down {
                let reason = if is_excluded(&node) { LeftOutReason::Excluded } else { reason };
                fleet.leave_out(node, reason);
            }
            for node in providers {
                if is_excluded(&node) {
                    fleet.leave_out(node, LeftOutReason::Excluded);
                    continue;
                }
                let names = names_by_host.entry(node).or_default();
                if !names.contains(name) {
                    names.push(name.clone());
                }
            }
        }
        // A host that is excluded for one service, but may provide another, is restarted.
        fleet.left_out.retain(|host| !names_by_host.contains_key(&host.node_id));

        // 2. Ask each host to restart for its instances.
        for (node, names) in names_by_host {
            match fleet.plan_host(args, &node, names, &services).await? {
                HostPlan::Restart(steps) => fleet.steps.extend(steps),
                HostPlan::LeaveOut(reason) => fleet.leave_out(node, reason),
            }
        }
        fleet.steps.sort_by_key(DeployStep::rank);
        Ok(fleet)
    }

    /// The steps that restart `names` at `node`, or the reason to leave that host out.
    async fn plan_host(
        &self,
        args: &DeployArgs,
        node: &NodeId,
        names: Vec<ServiceName>,
        services: &[ServiceInfo],
    ) -> Result<HostPlan, CallError> {
        let id = StepId { node_id: node.clone(), instance: args.instance.clone() };
        let host = match self.fetch_step(id, names).await {
            Ok(host) => host,
            Err(error) if args.all && is_transient(&error) && self.is_gone(node).await => {
                return Ok(HostPlan::LeaveOut(LeftOutReason::Gone));
            }
            Err(error) => return Err(error),
        };
        if host.instances.is_empty() {
            return Ok(HostPlan::LeaveOut(LeftOutReason::Disabled));
        }
        let mut steps = Vec::new();
        if command::has_instance_placeholder(&args.command) {
            for (instance, names) in host.names_by_instance() {
                steps.push(self.fetch_step(StepId { node_id: node.clone(), instance }, names).await?);
            }
        } else {
            steps.push(host);
        }
        for step in &mut steps {
            step.record_ejections(services);
        }
        Ok(HostPlan::Restart(steps))
    }

    /// The steps for the instances that are not `known`, and that the plan would have had.
    pub(super) async fn arrivals(
        &self,
        args: &DeployArgs,
        known: &KnownInstances,
    ) -> Result<Vec<DeployStep>, CallError> {
        let mut services = self.connection.list_services().await?;
        for service in &mut services {
            service.providers.retain(|provider| {
                provider.state() != ServiceState::Disabled
                    && !known.has(&provider.node_id, &service.name, &provider.instance)
            });
        }
        let mut names_by_host: BTreeMap<NodeId, Vec<ServiceName>> = BTreeMap::new();
        for name in &args.names {
            let providers = BTreeSet::from_iter(self.providers_of(name, &services)?);
            if providers.is_empty() {
                continue;
            }
            let excluded = self.excluded_providers(name).await?;
            for node in providers.into_iter().filter(|node| !excluded.contains(&node.to_string())) {
                names_by_host.entry(node).or_default().push(name.clone());
            }
        }
        let mut steps = Vec::new();
        for (node, names) in names_by_host {
            if let HostPlan::Restart(host_steps) = self.plan_host(args, &node, names, &services).await? {
                steps.extend(host_steps);
            }
        }
        steps.retain(|step| {
            step.instances.iter().any(|instance| {
                !known.has(step.node().as_str(), &instance.info.name, &instance.info.instance)
            })
        });
        steps.sort_by_key(DeployStep::rank);
        Ok(steps)
    }

    /// Whether `node`, which cannot be reached, is ephemeral and is declared down within [`DOWN_TIMEOUT`].
    pub(super) async fn is_gone(&self, node: &NodeId) -> bool {
        let started_at = Instant::now();
        while started_at.elapsed() < DOWN_TIMEOUT {
            let Ok(members) = self.connection.list_nodes().await else { return false };
            let Some(member) = members.iter().find(|member| member.node_id == node.as_str()) else {
                return false;
            };
            if !member.ephemeral {
                return false;
            }
            if matches!(member.state(), MemberState::Down | MemberState::Left) {
                return true;
            }
            tokio::time::sleep(4 * POLL_INTERVAL).await;
        }
        false
    }

    /// The live nodes that provide `name`, among the hosts to deploy. With `--instance`, only the nodes that have that instance.
    fn providers_of(&self, name: &ServiceName, services: &[ServiceInfo]) -> Result<Vec<NodeId>, CallError> {
        let mut nodes = Vec::new();
        for service in services.iter().filter(|service| service.name == name.as_str()) {
            for provider in &service.providers {
                if self.instance.as_ref().is_none_or(|wanted| wanted.as_str() == provider.instance) {
                    nodes.push(node_id(&provider.node_id)?);
                }
            }
        }
        if let Some(only_host) = &self.only_host {
            nodes.retain(|node| node == only_host);
        }
        Ok(nodes)
    }

    /// The providers of `name` that the policy excludes. A host that the user has chosen is never excluded.
    async fn excluded_providers(&self, name: &ServiceName) -> Result<Vec<String>, CallError> {
        let request = CheckDrainRequest { name: name.to_string(), ..CheckDrainRequest::default() };
        // Sent for a chosen host, too: it refuses a caller who may not deploy `name`.
        let excluded = self.connection.check_drain(request).await?.excluded_nodes;
        if self.only_host.is_some() { Ok(Vec::new()) } else { Ok(excluded) }
    }

    fn leave_out(&mut self, node_id: NodeId, reason: LeftOutReason) {
        if !self.left_out.iter().any(|host| host.node_id == node_id) {
            self.left_out.push(LeftOut { node_id, reason });
        }
    }

    fn not_provided(&self, name: &ServiceName) -> CallError {
        let target = Target { name: name.clone(), instance: self.instance.clone() };
        let text = match &self.only_host {
            None => format!("no node provides {target}; `p2pctl services list` shows the services"),
            Some(node) if self.is_forwarded => {
                format!(
                    "{node} is down, or does not provide {target}; `p2pctl services list` shows its providers"
                )
            }
            Some(node) => {
                format!("{node} does not provide {target}; to deploy other hosts, add --all or --node NODE")
            }
        };
        Status::not_found(text).into()
    }

    /// The current state of a `step` of the plan.
    pub(super) async fn poll_again(&self, step: &DeployStep) -> Result<DeployStep, CallError> {
        self.fetch_step(step.id.clone(), step.names.clone()).await
    }

    /// Asks the node of `id` for its instances of `names`, except the disabled instances. Fails if the node provides a name only
    /// as part of a pattern.
    async fn fetch_step(&self, id: StepId, names: Vec<ServiceName>) -> Result<DeployStep, CallError> {
        let node = &id.node_id;
        let targets = id.targets(&names);
        let lease_client =
            LeaseClient::new(self.connection.clone(), node.clone(), self.is_forwarded, &targets);
        let response = lease_client.send_once(LeaseAction::Unspecified).await?;
        let mut instances = Vec::new();
        for target in &targets {
            let service = response.services.iter().find(|service| service.name == target.name.as_str());
            let Some(service) = service.filter(|service| target.upstreams(service).next().is_some()) else {
                return Err(Status::not_found(format!("{target} was deregistered in the meantime")).into());
            };
            let name = &target.name;
            for info in target.upstreams(service) {
                if info.name != name.as_str() {
                    let text =
                        format!("{node} provides {name} as part of '{}'; deploy that instead", info.name);
                    return Err(Status::invalid_argument(text).into());
                }
                if info.state() != ServiceState::Disabled {
                    instances.push(Instance::of(name, info, service)?);
                }
            }
        }
        let mut shared = Vec::new();
        for text in &response.shared {
            shared.push(
                shared_target(text).ok_or_else(|| Status::internal("a node has named an invalid service"))?,
            );
        }
        Ok(DeployStep { id, names, instances, shared })
    }

    /// A new lease on the processes of `step`, which is yet to be claimed.
    pub(super) fn lease_for(&self, step: &DeployStep) -> LeaseClient {
        LeaseClient::new(
            self.connection.clone(),
            step.node().clone(),
            self.is_forwarded,
            &step.id.targets(&step.names),
        )
    }

    /// The command that enables `instance` at `node` by hand.
    pub(super) fn enable_command(&self, node: &NodeId, instance: &Instance) -> String {
        let name = crate::output::quoted(instance.target.name.as_str());
        let own_name = instance.target.instance.clone().unwrap_or_default();
        let at = if self.is_forwarded { format!(" --node {node}") } else { String::new() };
        format!("p2pctl services enable {name} --instance {own_name}{at}")
    }
}

impl DeployStep {
    /// The services of which the step has an instance to deploy.
    pub(super) fn names(&self) -> impl Iterator<Item = &ServiceName> {
        self.names.iter().filter(|name| self.instances_of(name).next().is_some())
    }

    pub(super) fn instances_of(&self, name: &ServiceName) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(move |instance| instance.target.name == *name)
    }

    pub(super) fn node(&self) -> &NodeId {
        &self.id.node_id
    }

    /// One target for each of the step's instances.
    pub(super) fn targets(&self) -> impl Iterator<Item = &Target> {
        self.instances.iter().map(|instance| &instance.target)
    }

    /// The same step, reduced to the instances whose targets are in `named`.
    pub(super) fn with_only(mut self, named: &[String]) -> Self {
        self.instances.retain(|instance| named.contains(&instance.target.to_string()));
        self
    }

    /// The names of the step's instances and of the registrations that share their processes, for a message.
    pub(super) fn instance_names(&self) -> String {
        let name_of = |target: &Target| {
            with_instance(target.name.as_str(), target.instance.clone().unwrap_or_default().as_str())
        };
        let own: Vec<String> = self.targets().map(name_of).collect();
        if self.shared.is_empty() {
            return own.join(", ");
        }
        let shared: Vec<String> = self.shared.iter().map(name_of).collect();
        format!("{}, and in the same process {}", own.join(", "), shared.join(", "))
    }

    pub(super) fn serves(&self) -> bool {
        self.instances.iter().any(Instance::serves)
    }

    fn rank(&self) -> StepRank {
        if self.serves() {
            StepRank::Serves
        } else if self.instances.iter().any(Instance::is_available) {
            StepRank::CallsFail
        } else {
            StepRank::GetsNoCalls
        }
    }

    /// The services of each instance name. Instances of several services that share a name are one process.
    fn names_by_instance(&self) -> BTreeMap<Option<InstanceName>, Vec<ServiceName>> {
        let mut names: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for Target { name, instance } in self.targets() {
            names.entry(instance.clone()).or_default().push(name.clone());
        }
        names
    }

    fn record_ejections(&mut self, services: &[ServiceInfo]) {
        for instance in &mut self.instances {
            let provider = instance.provider_in(services, &self.id.node_id);
            instance.was_ejected = provider.is_some_and(|provider| !provider.ejection.is_empty());
        }
    }

    /// Whether `services` list all of the step's instances as serving, or as merely excluded. Instances that may be standbys are
    /// exempt, so this is true for a step that has no others.
    pub(super) fn serves_in(&self, services: &[ServiceInfo]) -> bool {
        self.instances.iter().filter(|instance| !instance.info.may_stand_by).all(|instance| {
            let provider = instance.provider_in(services, self.node());
            provider.is_some_and(|provider| {
                matches!(provider.state(), ServiceState::Serving | ServiceState::Excluded)
            })
        })
    }

    pub(super) fn id_of(&self, instance: &Instance) -> InstanceId {
        InstanceId { node_id: self.node().to_string(), instance: instance.info.instance.clone() }
    }
}

impl Instance {
    fn of(name: &ServiceName, info: &UpstreamInfo, service: &ServiceInfo) -> Result<Self, CallError> {
        let instance = match info.instance.as_str() {
            "" => InstanceName::default(),
            text => text.parse().map_err(|_| Status::internal("a node has named an invalid instance"))?,
        };
        Ok(Self {
            target: Target { name: name.clone(), instance: Some(instance) },
            info: info.clone(),
            // Nodes name the protocol only for HTTP and TCP.
            is_grpc: service.protocol.is_empty(),
            was_ejected: false,
        })
    }

    /// `NAME`, or `NAME@INSTANCE` unless it is the default instance.
    pub(super) fn name(&self) -> String {
        with_instance(self.target.name.as_str(), &self.info.instance)
    }

    /// Whether the instance gets calls, and they succeed.
    pub(super) fn serves(&self) -> bool {
        self.is_available() && !self.was_ejected && !probation::latest_calls_fail(&self.info)
    }

    /// Whether the instance is enabled and passes its health check.
    fn is_available(&self) -> bool {
        self.info.state() == ServiceState::Serving && self.info.healthy
    }

    /// The instance's entry in `services`, as the provider at `node`.
    fn provider_in<'a>(&self, services: &'a [ServiceInfo], node: &NodeId) -> Option<&'a ServiceProvider> {
        let service = services.iter().find(|service| service.name == self.info.name)?;
        service
            .providers
            .iter()
            .find(|provider| provider.node_id == node.as_str() && provider.instance == self.info.instance)
    }

    /// Whether the instance will get calls again after its restart. A standby will not.
    pub(super) fn will_serve(&self) -> bool {
        self.info.healthy || !self.info.may_stand_by
    }
}

/// Parses `NAME@INSTANCE` from a response.
fn shared_target(text: &str) -> Option<Target> {
    let (name, instance) = text.split_once('@')?;
    Some(Target { name: ServiceName::or_pattern(name).ok()?, instance: Some(instance.parse().ok()?) })
}

/// The hosts of `name` that are down, or have stopped and are expected back.
fn down_providers(
    name: &ServiceName,
    members: &[NodeInfo],
) -> Result<Vec<(NodeId, LeftOutReason)>, CallError> {
    let mut nodes = Vec::new();
    for member in members {
        let is_down = match member.state() {
            MemberState::Down => true,
            MemberState::Left => member.absent_at.is_some(),
            MemberState::Alive | MemberState::Suspect | MemberState::Unspecified => false,
        };
        if is_down && !member.evicted && member.services.iter().any(|service| service == name.as_str()) {
            let reason = if member.ephemeral { LeftOutReason::Gone } else { LeftOutReason::Down };
            nodes.push((node_id(&member.node_id)?, reason));
        }
    }
    Ok(nodes)
}

/// Parses a node id from a response. A valid id is safe in a command: it has no spaces, and does not begin with a hyphen.
fn node_id(text: &str) -> Result<NodeId, CallError> {
    text.parse().map_err(|_| Status::internal("the node has named an invalid node id").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(state: ServiceState, was_ejected: bool) -> DeployStep {
        let name: ServiceName = "shop".parse().unwrap();
        let instance = Instance {
            target: Target { name: name.clone(), instance: None },
            info: UpstreamInfo { state: state.into(), healthy: true, ..UpstreamInfo::default() },
            is_grpc: false,
            was_ejected,
        };
        let id = StepId { node_id: "web-1".parse().unwrap(), instance: None };
        DeployStep { id, names: vec![name], instances: vec![instance], shared: Vec::new() }
    }

    #[test]
    fn a_drained_host_comes_before_a_failing_one_and_that_before_a_working_one() {
        let drained = step(ServiceState::Draining, true).rank();
        let failing = step(ServiceState::Serving, true).rank();
        let working = step(ServiceState::Serving, false).rank();
        assert!(drained < failing && failing < working);
    }
}
