//! What `RegistryService` does with user services. `list` lists the services of the cluster, and `register` adds an upstream to
//! this node. `lease` has the requests of deploys. This file drains, disables and removes upstreams.

mod lease;
mod list;
mod register;

pub(crate) use lease::DeployLeases;
pub(super) use register::{Registration, register};

use super::permit::Permitted;
use p2p_cluster::gossip::Gossip;
use p2p_config::InstanceName;
use p2p_proto::v1::{
    CheckDrainRequest, CheckDrainResponse, ControlServiceRequest, ControlServiceResponse,
    DeregisterServiceResponse, EndStreamsRequest, ServiceInfo, ServiceState, SetServiceStateRequest,
};
use p2p_proxy::{
    registry::Registry,
    router::Router,
    upstream::{Selector, Upstreams},
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::ServiceName;
use std::sync::Arc;

/// The cluster's user services, and this node's upstreams for them.
#[derive(Debug)]
pub(crate) struct UserServices {
    pub registry: Arc<Registry>,
    pub gossip: Gossip,
    pub upstreams: Arc<Upstreams>,
}

impl UserServices {
    /// All user services, sorted by name.
    pub(super) fn list(&self) -> Vec<ServiceInfo> {
        list::list(&self.registry, &self.gossip, &self.upstreams)
    }

    /// The service `name`, as `list` returns it.
    fn describe(&self, name: &ServiceName) -> Result<ServiceInfo, Fault> {
        let listed = self.list().into_iter().find(|service| service.name == name.as_str());
        listed.ok_or_else(|| Fault::new(Reason::NotFound, format!("{name} was deregistered in the meantime")))
    }

    /// Removes a registration.
    pub(super) async fn deregister(
        &self,
        service: &str,
        actor: String,
    ) -> Result<DeregisterServiceResponse, Fault> {
        let selector = selector(service)?;
        let in_flight = self.upstreams.delete(selector.clone(), actor).await?;
        let configured = self.upstreams.list().iter().any(|(_, upstream)| {
            let is_instance =
                selector.instance.as_ref().is_none_or(|wanted| wanted.as_str() == upstream.instance);
            upstream.configured && upstream.name == selector.name.as_str() && is_instance
        });
        Ok(DeregisterServiceResponse { in_flight, configured })
    }

    /// Ends the open streams of a service.
    pub(super) fn end_streams(&self, request: &Permitted<EndStreamsRequest>) -> Result<u32, Fault> {
        self.end_streams_of(&selector(&request.message().name)?)
    }

    /// Enables, drains or disables a service.
    pub(super) async fn set_state(
        &self,
        request: &Permitted<SetServiceStateRequest>,
        actor: String,
    ) -> Result<ServiceInfo, Fault> {
        let request = request.message();
        self.set_state_of(selector(&request.name)?, request.state(), actor).await
    }

    /// Does what a coordinator requests on an admin's behalf.
    pub(super) async fn control(
        &self,
        request: &Permitted<ControlServiceRequest>,
        actor: String,
    ) -> Result<ControlServiceResponse, Fault> {
        let request = request.message();
        let selector = selector(&request.name)?;
        let ended = if request.end_streams { self.end_streams_of(&selector)? } else { 0 };
        let service = if request.state == i32::from(ServiceState::Unspecified) {
            self.describe(&selector.name)?
        } else {
            self.set_state_of(selector, request.state(), actor).await?
        };
        Ok(ControlServiceResponse { service: Some(service), ended })
    }

    fn end_streams_of(&self, selector: &Selector) -> Result<u32, Fault> {
        let ended = self.upstreams.end_streams(selector)?;
        Ok(u32::try_from(ended).unwrap_or(u32::MAX))
    }

    async fn set_state_of(
        &self,
        selector: Selector,
        state: ServiceState,
        actor: String,
    ) -> Result<ServiceInfo, Fault> {
        match state {
            ServiceState::Serving | ServiceState::Draining | ServiceState::Disabled => {}
            ServiceState::Unspecified | ServiceState::NotServing | ServiceState::Excluded => {
                return Err(invalid("a service can be set to SERVING, DRAINING or DISABLED"));
            }
        }
        self.upstreams.change_state(selector.clone(), state, actor).await?;
        self.describe(&selector.name)
    }
}

fn invalid(message: impl std::fmt::Display) -> Fault {
    Fault::new(Reason::InvalidArgument, message.to_string())
}

fn name(text: &str) -> Result<ServiceName, Fault> {
    ServiceName::or_pattern(text)
        .map_err(|_| invalid("a name is package.Service or package.*, as in shop.Orders"))
}

/// Splits `NAME@INSTANCE`.
fn with_instance(text: &str) -> Result<(&str, Option<InstanceName>), Fault> {
    let Some((name, instance)) = text.split_once('@') else { return Ok((text, None)) };
    Ok((name, Some(instance.parse().map_err(invalid)?)))
}

pub(super) fn selector(text: &str) -> Result<Selector, Fault> {
    let (text, instance) = with_instance(text)?;
    Ok(Selector { name: name(text)?, instance })
}

/// Forecasts what would become of calls if some instances were drained.
pub(super) fn check_drain(
    router: &Router,
    request: &Permitted<CheckDrainRequest>,
) -> Result<CheckDrainResponse, Fault> {
    let request = request.message();
    Ok(router.check_drain(&name(&request.name)?, &request.drained, &request.restored))
}
