//! The hosts and instances to deploy, and those that are left out.

use super::{DeployArgs, command, probation};
use crate::{
    commands::services::{Target, state::Controlled, with_instance},
    error::Failure,
    output::Output,
    session::{RATE_LIMIT_WAIT, Session},
};
use p2p_client::{CallError, Connection, ErrorKind};
use p2p_core::{NodeId, ServiceName};
use p2p_node::config::InstanceName;
use p2p_proto::v1::{
    CheckDrainRequest, InstanceId, MemberState, NodeInfo, ServiceInfo, ServiceProvider, ServiceState,
    UpstreamInfo,
};
use serde::{Serialize, Serializer};
use std::{collections::BTreeMap, fmt};
use tonic::Status;

/// What a deploy acts on.
pub(super) struct Fleet {
    pub(super) connection: Connection,
    /// Whether the connected node is a coordinator that acts on others, and not the only host.
    is_forwarded: bool,
    /// The only instance to deploy on each host; `None` for all.
    instance: Option<InstanceName>,
    /// Whether the connected node can say what a drain does to calls.
    pub(super) can_check: bool,
    /// In the order of their restarts.
    pub(super) steps: Vec<Step>,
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
pub(super) struct Step {
    pub(super) id: StepId,
    /// Those of the deploy's names that it provides.
    names: Vec<ServiceName>,
    /// Its instances of those, except the disabled ones.
    pub(super) instances: Vec<Instance>,
}

/// One process of one service.
pub(super) struct Instance {
    pub(super) target: Target,
    pub(super) info: UpstreamInfo,
    pub(super) is_grpc: bool,
    /// Whether the connected node had ejected it when the plan was made.
    was_ejected: bool,
}

/// A host that `--all` does not restart.
#[derive(Clone, Debug, Serialize)]
pub(super) struct LeftOut {
    pub(super) node_id: NodeId,
    pub(super) reason: Reason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reason {
    /// A stolen worker can claim any name, and must not get the user's command run against it.
    Excluded,
    Disabled,
    Down,
}

impl Reason {
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Excluded => "`providers` in the policy excludes it",
            Self::Disabled => "its instances are disabled",
            Self::Down => "it is down, and keeps its old release",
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
                .at_first_coordinator(output, async |connection| Self::survey(args, connection).await)
                .await;
        }
        let connection = session.connect().await?;
        session.answer(Self::survey(args, &connection)).await
    }

    /// Asks `connection` which hosts provide the services, and sorts them into those to restart and those to leave out.
    async fn survey(args: &DeployArgs, connection: &Connection) -> Result<Self, CallError> {
        let mut fleet = Self {
            connection: connection.waiting_for_rate_limits(RATE_LIMIT_WAIT),
            is_forwarded: args.all || args.node.is_some(),
            instance: args.instance.clone(),
            can_check: true,
            steps: Vec::new(),
            left_out: Vec::new(),
        };
        let only_host = match &args.node {
            _ if args.all => None,
            Some(node) => Some(node.clone()),
            None => Some(node_id(&fleet.connection.cluster_status().await?.node_id)?),
        };
        let services = fleet.connection.list_services().await?;
        let members = if args.all { fleet.connection.list_nodes().await? } else { Vec::new() };

        let mut names_by_host: BTreeMap<NodeId, Vec<ServiceName>> = BTreeMap::new();
        for name in &args.names {
            let mut providers = fleet.providers_of(name, &services)?;
            providers.retain(|node| only_host.as_ref().is_none_or(|only| only == node));
            let down = down_providers(name, &members)?;
            if providers.is_empty() && down.is_empty() {
                return Err(fleet.not_provided(name, only_host.as_ref()));
            }
            let excluded = fleet.excluded_providers(name).await?;
            let is_excluded = |node: &NodeId| args.all && excluded.iter().any(|it| it == node.as_str());
            for node in down {
                let reason = if is_excluded(&node) { Reason::Excluded } else { Reason::Down };
                fleet.leave_out(node, reason);
            }
            for node in providers {
                if is_excluded(&node) {
                    fleet.leave_out(node, Reason::Excluded);
                    continue;
                }
                let names = names_by_host.entry(node).or_default();
                if !names.contains(name) {
                    names.push(name.clone());
                }
            }
        }
        // A host that may provide one of the services is restarted for that.
        fleet.left_out.retain(|host| !names_by_host.contains_key(&host.node_id));

        for (node, names) in names_by_host {
            let mut host =
                fleet.look(StepId { node_id: node, instance: args.instance.clone() }, names).await?;
            host.note_ejections(&services);
            if host.instances.is_empty() {
                fleet.leave_out(host.id.node_id, Reason::Disabled);
            } else if command::names_its_instance(&args.command) {
                fleet.steps.extend(host.split_by_instance());
            } else {
                fleet.steps.push(host);
            }
        }
        // Steps that serve nothing come first: their restart costs no call, and may bring back an instance.
        fleet.steps.sort_by_key(Step::serves);
        Ok(fleet)
    }

    /// The live nodes that publish the instance of `name` that is wanted.
    fn providers_of(&self, name: &ServiceName, services: &[ServiceInfo]) -> Result<Vec<NodeId>, CallError> {
        let mut nodes = Vec::new();
        for service in services.iter().filter(|service| service.name == name.as_str()) {
            for provider in &service.providers {
                if self.instance.as_ref().is_none_or(|wanted| wanted.as_str() == provider.instance) {
                    nodes.push(node_id(&provider.node_id)?);
                }
            }
        }
        Ok(nodes)
    }

    /// The providers of `name` that the policy excludes. If the node is too old for this request, clears `can_check` and returns
    /// none.
    async fn excluded_providers(&mut self, name: &ServiceName) -> Result<Vec<String>, CallError> {
        let mut request = CheckDrainRequest::default();
        request.name = name.to_string();
        match self.connection.check_drain(request).await {
            Ok(response) => Ok(response.excluded_nodes),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.can_check = false;
                Ok(Vec::new())
            }
            Err(error) => Err(error),
        }
    }

    fn leave_out(&mut self, node_id: NodeId, reason: Reason) {
        if !self.left_out.iter().any(|host| host.node_id == node_id) {
            self.left_out.push(LeftOut { node_id, reason });
        }
    }

    fn not_provided(&self, name: &ServiceName, host: Option<&NodeId>) -> CallError {
        let target = Target { name: name.clone(), instance: self.instance.clone() };
        let text = match host {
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

    /// The present state of a `step` of the plan.
    pub(super) async fn look_again(&self, step: &Step) -> Result<Step, CallError> {
        self.look(step.id.clone(), step.names.clone()).await
    }

    /// Asks the node of `id` for its instances of `names`, except the disabled ones. Fails if it provides a name only
    /// as part of a pattern.
    async fn look(&self, id: StepId, names: Vec<ServiceName>) -> Result<Step, CallError> {
        let node = &id.node_id;
        let targets: Vec<Target> =
            names.iter().map(|name| Target { name: name.clone(), instance: id.instance.clone() }).collect();
        let controlled: Vec<_> = targets.iter().map(|target| self.controlled(node, target)).collect();
        let services = Controlled::fetch_all(&controlled).await.map_err(|error| about(node, error))?;
        let mut instances = Vec::new();
        for (target, service) in targets.iter().zip(&services) {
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
        Ok(Step { id, names, instances })
    }

    /// The means to change `target` at `node`.
    pub(super) fn controlled<'a>(&self, node: &'a NodeId, target: &'a Target) -> Controlled<'a> {
        let through_coordinator = if self.is_forwarded { Some(node) } else { None };
        Controlled::new(target, through_coordinator, self.connection.clone())
    }

    /// The command that enables `instance` at `node` by hand.
    pub(super) fn enable_command(&self, node: &NodeId, instance: &Instance) -> String {
        let name = crate::output::quoted(instance.target.name.as_str());
        let own_name = instance.target.instance.clone().unwrap_or_default();
        let at = if self.is_forwarded { format!(" --node {node}") } else { String::new() };
        format!("p2pctl services enable {name} --instance {own_name}{at}")
    }
}

impl Step {
    /// The names of which it has an instance to deploy.
    pub(super) fn names(&self) -> impl Iterator<Item = &ServiceName> {
        self.names.iter().filter(|name| self.instances_of(name).next().is_some())
    }

    pub(super) fn instances_of(&self, name: &ServiceName) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(move |instance| instance.target.name == *name)
    }

    pub(super) fn node(&self) -> &NodeId {
        &self.id.node_id
    }

    /// Its instances, for a message.
    pub(super) fn instance_names(&self) -> String {
        self.instances.iter().map(Instance::name).collect::<Vec<_>>().join(", ")
    }

    pub(super) fn serves(&self) -> bool {
        self.instances.iter().any(Instance::serves)
    }

    /// One step for each instance name. Instances of several services that share a name are one process.
    fn split_by_instance(self) -> Vec<Self> {
        let mut steps: Vec<Self> = Vec::new();
        for instance in self.instances {
            let id = StepId { node_id: self.id.node_id.clone(), instance: instance.target.instance.clone() };
            let name = instance.target.name.clone();
            match steps.iter_mut().find(|step| step.id == id) {
                Some(step) => {
                    step.names.push(name);
                    step.instances.push(instance);
                }
                None => steps.push(Self { id, names: vec![name], instances: vec![instance] }),
            }
        }
        steps
    }

    fn note_ejections(&mut self, services: &[ServiceInfo]) {
        for instance in &mut self.instances {
            let provider = instance.provider_in(services, &self.id.node_id);
            instance.was_ejected = provider.is_some_and(|provider| !provider.ejection.is_empty());
        }
    }

    /// Whether `services` list all its instances as serving, except those that may stand by.
    pub(super) fn serves_in(&self, services: &[ServiceInfo]) -> bool {
        self.instances.iter().filter(|instance| !instance.may_stand_by()).all(|instance| {
            let provider = instance.provider_in(services, self.node());
            provider.is_some_and(|provider| provider.state() == ServiceState::Serving)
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
            is_grpc: service.protocol.is_empty(),
            was_ejected: false,
        })
    }

    /// `NAME`, or `NAME@INSTANCE` unless it is the default instance.
    pub(super) fn name(&self) -> String {
        with_instance(self.target.name.as_str(), &self.info.instance)
    }

    /// Whether it gets calls, and they succeed.
    pub(super) fn serves(&self) -> bool {
        let gets_calls = self.info.state() == ServiceState::Serving && self.info.healthy && !self.was_ejected;
        gets_calls && !probation::latest_calls_fail(&self.info)
    }

    /// Its entry in `services`, as the provider at `node`.
    fn provider_in<'a>(&self, services: &'a [ServiceInfo], node: &NodeId) -> Option<&'a ServiceProvider> {
        let service = services.iter().find(|service| service.name == self.info.name)?;
        service.providers.iter().find(|it| it.node_id == node.as_str() && it.instance == self.info.instance)
    }

    /// Whether it will get calls again after its restart. A standby will not.
    pub(super) fn will_serve(&self) -> bool {
        self.info.healthy || !self.may_stand_by()
    }

    /// Whether its check may fail on purpose. Nodes before 0.9.0 say only whether it stands by now.
    fn may_stand_by(&self) -> bool {
        self.info.may_stand_by || self.info.standby
    }
}

/// Names `node` in an error that says only which address cannot be reached.
fn about(node: &NodeId, error: CallError) -> CallError {
    match &error {
        CallError::Status(status) if error.kind() == ErrorKind::Unreachable => {
            Status::unavailable(format!("{node} cannot be reached: {}", status.message())).into()
        }
        CallError::Status(_) | CallError::Connection(_) | CallError::DeadlineExceeded { .. } => error,
    }
}

/// The hosts of `name` that are down, or have stopped and are expected back.
fn down_providers(name: &ServiceName, members: &[NodeInfo]) -> Result<Vec<NodeId>, CallError> {
    let mut nodes = Vec::new();
    for member in members {
        let is_down = match member.state() {
            MemberState::Down => true,
            MemberState::Left => member.absent_at.is_some(),
            MemberState::Alive | MemberState::Suspect | MemberState::Unspecified => false,
        };
        if is_down && !member.evicted && member.services.iter().any(|service| service == name.as_str()) {
            nodes.push(node_id(&member.node_id)?);
        }
    }
    Ok(nodes)
}

/// Parses an id from a response. A valid one is safe in a command: it has no spaces, and begins with no hyphen.
fn node_id(text: &str) -> Result<NodeId, CallError> {
    text.parse().map_err(|_| Status::internal("the node has named an invalid node id").into())
}
