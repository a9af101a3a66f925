//! What the choice of an active instance leaves of a method's endpoints.
//!
//! The table lists no other node than the active instance's. It keeps all instances of this node, because a forwarded call
//! follows the choice of its entry node. So the calls that enter here reach them through [`Method::instances_at_entry`].

use super::{Choices, choices::ServiceChoice, observe::instances};
use crate::{
    registry::{
        Endpoint, LocalProvider, Method, Table,
        precedence::{Precedence, Published},
        table::BuildContext,
    },
    upstream::Upstream,
};
use http::HeaderValue;
use p2p_balancer::active::InstanceId;
use p2p_proto::v1::ServiceState;
use p2p_types::{NodeId, ServiceName};
use std::{collections::HashMap, sync::Arc};

/// Where the calls of a service with `one_active` go.
#[derive(Debug)]
pub(crate) struct ActiveRoute {
    /// The service or pattern for which the choice was made.
    pub(crate) service: ServiceName,
    /// `None` before the first choice.
    pub(crate) instance: Option<InstanceId>,
    /// The number of the choice.
    pub(crate) serial: u64,
    /// Why no instance takes over, although one may be healthy.
    pub(in crate::registry) refusal: Option<String>,
    is_here: bool,
    /// Whether the active instance takes calls, if only as a last resort. Its node may serve with another instance.
    takes_calls: bool,
}

impl ActiveRoute {
    fn new(service: &ServiceName, state: ServiceChoice, winners: &[Published<'_>], here: &NodeId) -> Self {
        let instance = state.choice.map(|choice| choice.active);
        Self {
            service: service.clone(),
            serial: state.serial,
            refusal: state.refusal,
            is_here: instance.as_ref().is_some_and(|active| active.node == *here),
            takes_calls: instance.as_ref().is_some_and(|active| takes_calls(active, winners)),
            instance,
        }
    }

    fn is_at(&self, node: &NodeId) -> bool {
        self.instance.as_ref().is_some_and(|active| active.node == *node)
    }

    /// Whether the active instance has `name`.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.instance.as_ref().is_some_and(|active| active.name == name)
    }

    /// The name of the active instance, if it is at this node.
    fn name_here(&self) -> Option<&[u8]> {
        let active = self.instance.as_ref()?;
        if self.is_here { Some(active.name.as_bytes()) } else { None }
    }

    /// Removes all other nodes from the endpoints of `method`.
    fn apply_to(self: &Arc<Self>, method: &mut Method, context: &BuildContext<'_>) {
        let providers = Arc::make_mut(&mut method.providers);
        providers.retain(|provider| self.takes_calls && self.is_at(&provider.node));
        method.near =
            providers.iter().filter(|provider| context.before.near.contains(&provider.node)).count();
        method.closed_ports.retain(|endpoint| endpoint.node == *context.here || self.is_at(&endpoint.node));
        method.active = Some(self.clone());
    }
}

fn takes_calls(active: &InstanceId, winners: &[Published<'_>]) -> bool {
    let mut records = winners.iter().filter(|(node, _)| **node == active.node);
    // A record does not say which of its instances is a last resort. The provider refuses the call if it is another.
    records.any(|(_, record)| {
        record.unresponsive || instances(record).contains(&(active.name.as_str(), ServiceState::Serving))
    })
}

impl Table {
    /// Reviews the `choices` for the names in `context`, and restricts their methods and templates to the active instances.
    pub(in crate::registry) fn keep_to_active(
        &mut self,
        choices: &mut Choices,
        precedence: &Precedence<'_>,
        context: &BuildContext<'_>,
    ) {
        let mut routes = HashMap::new();
        for name in context.names {
            let winners = precedence.own_winners(name.as_str());
            let Some(state) = choices.review(name, winners, context) else { continue };
            let route = Arc::new(ActiveRoute::new(name, state, winners, context.here));
            if let Some(template) = self.undescribed.own_mut(name) {
                route.apply_to(template, context);
            }
            routes.insert(name.as_str(), route);
        }
        if routes.is_empty() {
            return;
        }
        for method in self.methods.values_mut() {
            if let Some(route) = routes.get(method.info.path.service()).cloned() {
                route.apply_to(Arc::make_mut(method), context);
            }
        }
    }
}

impl Method {
    /// What serves the calls that enter at this node, if anything here does.
    pub fn local_at_entry(&self) -> Option<&LocalProvider> {
        let local = self.local.as_ref()?;
        let Some(route) = &self.active else { return Some(local) };
        let is_active = match local {
            LocalProvider::InProcess(_) => route.is_here,
            LocalProvider::Upstreams => !self.instances_at_entry().is_empty(),
        };
        if is_active { Some(local) } else { None }
    }

    /// The processes behind this node that take the calls that enter here.
    pub(crate) fn instances_at_entry(&self) -> &[Arc<Endpoint>] {
        if self.local.is_none() {
            return &[];
        }
        let Some(route) = &self.active else { return &self.instances };
        match route.name_here() {
            Some(name) => named(&self.instances, name),
            None => &[],
        }
    }

    /// The processes that may take a forwarded call of a service with `one_active`: the instance that its entry node has
    /// `requested`. Tickets and nodes of 0.11.0 request none, and get this node's choice if that is here.
    pub(crate) fn instances_for_peer(&self, requested: Option<&[u8]>) -> &[Arc<Endpoint>] {
        let Some(name) = requested else {
            let active = self.instances_at_entry();
            return if active.is_empty() { &self.instances[..] } else { active };
        };
        let serving = named(&self.instances, name);
        // A draining instance still serves calls from nodes that do not know yet that it is draining.
        if serving.is_empty() { named(&self.draining_instances, name) } else { serving }
    }
}

impl Endpoint {
    /// Whether it is the process with the instance name `name`, which is empty for the default instance.
    pub(crate) fn is_named(&self, name: &[u8]) -> bool {
        let own = self.upstream().and_then(Upstream::instance).map(HeaderValue::as_bytes);
        own.unwrap_or_default() == name
    }
}

/// The process called `name` among `processes`, or none.
fn named<'a>(processes: &'a [Arc<Endpoint>], name: &[u8]) -> &'a [Arc<Endpoint>] {
    match processes.iter().find(|process| process.is_named(name)) {
        Some(process) => std::slice::from_ref(process),
        None => &[],
    }
}
