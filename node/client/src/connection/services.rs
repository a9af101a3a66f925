//! Requests about services.

use super::{Connection, MAX_RESPONSE_BYTES};
use crate::CallError;
use p2p_proto::v1::{
    CheckDrainRequest, CheckDrainResponse, ControlServiceRequest, ControlServiceResponse,
    DeregisterServiceRequest, DeregisterServiceResponse, EndStreamsRequest, LeaseRequest, LeaseResponse,
    ListServicesRequest, RegisterServiceResponse, RegisterWithOptionsRequest, ServiceInfo, ServiceState,
    SetServiceStateRequest, registry_service_client::RegistryServiceClient,
};

impl Connection {
    /// All services that the cluster provides, sorted by name, and the state of the connected node's upstreams.
    pub async fn list_services(&self) -> Result<Vec<ServiceInfo>, CallError> {
        let mut client =
            RegistryServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = client.list_services(self.request(ListServicesRequest {})).await;
        self.message_of(response).await.map(|list| list.services)
    }

    /// [`Self::list_services`] as the member `node` responds, with the state of its upstreams.
    pub async fn list_services_at(&self, node: &str) -> Result<Vec<ServiceInfo>, CallError> {
        self.forwarding_to(node)?.list_services().await
    }

    /// `set_service_state` and `end_streams` for another member, such as one behind NAT, through the connected coordinator.
    pub async fn control_service(
        &self,
        request: ControlServiceRequest,
    ) -> Result<ControlServiceResponse, CallError> {
        let response =
            RegistryServiceClient::new(self.channel()).control_service(self.request(request)).await;
        self.message_of(response).await
    }

    /// Performs one step of a deploy on its *lease*: a hold that drains the named processes, changes no stored state, and ends by
    /// itself unless it is renewed.
    pub async fn lease(&self, request: LeaseRequest) -> Result<LeaseResponse, CallError> {
        let mut client =
            RegistryServiceClient::new(self.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = client.lease(self.request(request)).await;
        self.message_of(response).await
    }

    /// Registers a process as a provider behind the connected node.
    pub async fn register(
        &self,
        request: RegisterWithOptionsRequest,
    ) -> Result<RegisterServiceResponse, CallError> {
        let response =
            RegistryServiceClient::new(self.channel()).register_with_options(self.request(request)).await;
        self.message_of(response).await
    }

    /// Removes a registration from the connected node.
    pub async fn deregister(&self, name: &str) -> Result<DeregisterServiceResponse, CallError> {
        let mut client = RegistryServiceClient::new(self.channel());
        let request = DeregisterServiceRequest { name: name.to_owned() };
        let response = client.deregister_service(self.request(request)).await;
        self.message_of(response).await
    }

    /// What would become of calls if some instances were drained.
    pub async fn check_drain(&self, request: CheckDrainRequest) -> Result<CheckDrainResponse, CallError> {
        let response = RegistryServiceClient::new(self.channel()).check_drain(self.request(request)).await;
        self.message_of(response).await
    }

    /// Enables, drains or disables a service of the connected node's upstreams.
    pub async fn set_service_state(&self, name: &str, state: ServiceState) -> Result<ServiceInfo, CallError> {
        let mut client = RegistryServiceClient::new(self.channel());
        let request = SetServiceStateRequest { name: name.to_owned(), state: state.into() };
        let response = client.set_service_state(self.request(request)).await;
        self.message_of(response).await.map(|response| response.service.unwrap_or_default())
    }

    /// Ends the open streams of a service at the node with UNAVAILABLE, and returns their number.
    ///
    /// # Errors
    ///
    /// As for [`Self::set_service_state`].
    pub async fn end_streams(&self, name: &str) -> Result<u32, CallError> {
        let request = EndStreamsRequest { name: name.to_owned() };
        let response = RegistryServiceClient::new(self.channel()).end_streams(self.request(request)).await;
        self.message_of(response).await.map(|response| response.ended)
    }
}
