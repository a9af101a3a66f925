//! Reads and sets the state of a service at one node: directly at the connected node, or at another through a coordinator.

use super::NodeArgs;
use crate::{
    commands::services::Target,
    error::Failure,
    output::Output,
    session::{RATE_LIMIT_WAIT, Session},
};
use p2p_client::{CallError, Connection, ErrorKind};
use p2p_proto::v1::{ControlServiceRequest, ControlServiceResponse, ServiceInfo, ServiceState};
use p2p_types::NodeId;
use std::time::Duration;

/// A service at one node, which is the connected one unless `node` names another.
pub(super) struct ControlledService<'a> {
    pub(super) target: &'a Target,
    pub(super) node: Option<&'a NodeId>,
    pub(super) connection: Connection,
    /// Whether the command changes the state. True unless [`Self::detect_change`] has found that the state is already set.
    pub(super) changed: bool,
}

impl<'a> ControlledService<'a> {
    /// `target` at `node`, or at the connected node if `node` is `None`.
    pub(super) fn new(target: &'a Target, node: Option<&'a NodeId>, connection: Connection) -> Self {
        Self { target, node, connection, changed: true }
    }

    /// Sets the service's state, and returns the service as its node lists it afterwards.
    pub(super) async fn set_state(&self, state: ServiceState) -> Result<ServiceInfo, CallError> {
        match self.node {
            Some(node) => {
                let end_streams = false;
                Ok(self.control(node, state, end_streams).await?.service.unwrap_or_default())
            }
            None => self.connection.set_service_state(&self.target.to_string(), state).await,
        }
    }

    /// Connects, and sets the state of `target`. At the connected node, a long `wait` also extends the wait for a rate limit.
    /// Later requests of the returned value go to the same node.
    pub(super) async fn connect_and_set(
        target: &'a Target,
        node_args: &'a NodeArgs,
        state: ServiceState,
        wait: Duration,
        session: &Session<'_>,
        output: &Output,
    ) -> Result<(Self, ServiceInfo), Failure> {
        let node = node_args.node.as_ref();
        if node.is_none() {
            let connection = session.connect().await?.waiting_for_rate_limits(wait.max(RATE_LIMIT_WAIT));
            let mut controlled = Self::new(target, node, connection);
            controlled.detect_change(state, output).await;
            let has_credentials = session.global().cert.is_some() || session.global().token.is_some();
            // Only a Unix user at the socket can have a rule that allows the drain, but not the reads.
            if state == ServiceState::Draining && !wait.is_zero() && !has_credentials {
                controlled.check_may_watch().await.map_err(|error| session.call_failure(&error))?;
            }
            let service = session.response(controlled.set_state(state)).await?;
            return Ok((controlled, service));
        }
        let set = async |connection: &Connection| {
            let mut controlled = Self::new(target, node, connection.clone());
            controlled.detect_change(state, output).await;
            let service = controlled.set_state(state).await?;
            Ok((controlled, service))
        };
        session.at_coordinator_for_service(output, set).await
    }

    /// Finds out whether setting `state` would change anything. Only structured output reports that, so other formats save the
    /// request.
    async fn detect_change(&mut self, state: ServiceState, output: &Output) {
        if output.format().is_structured()
            && let Ok(service) = self.fetch().await
        {
            self.changed = self.target.upstreams(&service).any(|upstream| upstream.state() != state);
        }
    }

    /// Has the coordinator act on the service at `node`. `ServiceState::Unspecified` leaves its state as it is.
    async fn control(
        &self,
        node: &NodeId,
        state: ServiceState,
        end_streams: bool,
    ) -> Result<ControlServiceResponse, CallError> {
        let request = ControlServiceRequest {
            node_id: node.to_string(),
            name: self.target.to_string(),
            state: state.into(),
            end_streams,
        };
        self.connection.control_service(request).await
    }

    /// Fails if the caller may not read the service's state. `drain --wait` polls that state, so the caller must be refused
    /// before the drain, or a script would stop with the service drained.
    async fn check_may_watch(&self) -> Result<(), CallError> {
        let read_refusal = match self.fetch().await {
            Err(error) if error.kind() == ErrorKind::Denied => error,
            Ok(_) | Err(_) => return Ok(()),
        };
        // The refusal of the write is the better message: it names the one rule that grants both the write and the reads.
        Err(self.probe_write_refusal().await.unwrap_or(read_refusal))
    }

    /// The error with which the node would refuse this caller a change of the state; `None` if the caller may change it.
    ///
    /// The node has no dry run, so this asks it to set an invalid state. The node authorizes the request first, and then rejects
    /// the state, so nothing changes either way.
    async fn probe_write_refusal(&self) -> Option<CallError> {
        let invalid_state = ServiceState::Unspecified;
        match self.connection.set_service_state(&self.target.to_string(), invalid_state).await {
            Err(error) if error.kind() == ErrorKind::Denied => Some(error),
            Ok(_) | Err(_) => None,
        }
    }

    /// Ends the service's open streams and long polls, and returns their number.
    pub(super) async fn end_streams(&self) -> Result<u32, CallError> {
        match self.node {
            Some(node) => {
                let end_streams = true;
                Ok(self.control(node, ServiceState::Unspecified, end_streams).await?.ended)
            }
            None => self.connection.end_streams(&self.target.to_string()).await,
        }
    }

    /// The service's current state. The connection waits out the node's rate limit, so a caller with a deadline adds a timeout.
    pub(super) async fn fetch(&self) -> Result<ServiceInfo, CallError> {
        match self.node {
            Some(node) => {
                let end_streams = false;
                self.find_in(
                    self.control(node, ServiceState::Unspecified, end_streams).await?.service.as_slice(),
                )
            }
            None => self.find_in(&self.connection.list_services().await?),
        }
    }

    /// The target among the `services` that its node has listed.
    fn find_in(&self, services: &[ServiceInfo]) -> Result<ServiceInfo, CallError> {
        match services.iter().find(|service| service.name == self.target.name.as_str()) {
            Some(service) if self.target.upstreams(service).next().is_some() => Ok(service.clone()),
            Some(_) | None => {
                Err(tonic::Status::not_found(format!("{} was deregistered in the meantime", self.target))
                    .into())
            }
        }
    }
}
