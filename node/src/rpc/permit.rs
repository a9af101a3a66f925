//! Checks that a token of `--deploy` acts only on the services that it names.
//!
//! The stack admits a deployer to these methods before their request is decoded, so it cannot compare the services. Therefore the
//! actions in `services` take only a [`Permitted`] request, which only that comparison can create.

use super::{caller, services};
use p2p_auth::rights;
use p2p_proto::v1::{
    CheckDrainRequest, ControlServiceRequest, EndStreamsRequest, LeaseRequest, ServiceState,
    SetServiceStateRequest,
};
use tonic::{Request, Status};

/// The request of a method whose row in [`rights::DEPLOY`] concerns one service.
pub(super) trait DeployRequest {
    /// The services that the request concerns, each as `NAME` or `NAME@INSTANCE`.
    fn services(&self) -> &[String];
    /// The state that the request sets, or `Unspecified`.
    fn new_state(&self) -> ServiceState;
}

/// A request whose caller may act on its service.
pub(super) struct Permitted<R>(R);

impl<R: DeployRequest> Permitted<R> {
    /// Refuses a token that may not deploy the request's service. Other callers have been admitted for all services.
    pub(super) fn check(request: Request<R>) -> Result<Self, Status> {
        let caller = caller(request.extensions())?;
        let message = request.into_inner();
        if caller.token().is_some() {
            for service in message.services() {
                let selector = services::selector(service).map_err(|fault| fault.to_status())?;
                rights::check_deploy(&caller, &selector.name, message.new_state())
                    .map_err(|fault| fault.to_status())?;
            }
        }
        Ok(Self(message))
    }

    pub(super) fn message(&self) -> &R {
        &self.0
    }
}

impl DeployRequest for SetServiceStateRequest {
    fn services(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn new_state(&self) -> ServiceState {
        self.state()
    }
}

impl DeployRequest for ControlServiceRequest {
    fn services(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn new_state(&self) -> ServiceState {
        self.state()
    }
}

impl DeployRequest for CheckDrainRequest {
    fn services(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn new_state(&self) -> ServiceState {
        ServiceState::Unspecified
    }
}

impl DeployRequest for EndStreamsRequest {
    fn services(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn new_state(&self) -> ServiceState {
        ServiceState::Unspecified
    }
}

impl DeployRequest for LeaseRequest {
    fn services(&self) -> &[String] {
        &self.names
    }

    fn new_state(&self) -> ServiceState {
        ServiceState::Unspecified
    }
}
