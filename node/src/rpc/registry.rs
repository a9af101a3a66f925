//! `p2p.v1.RegistryService`: methods and schemas. What it does with services is in `services`.
//!
//! The four `Register` methods are successive versions of one request; each wraps the one before it, and all end in
//! `register_with_options`. A coordinator passes `Lease` and `ControlService` for another member on as `NodeLease` and
//! `ControlNodeService`, in its own name, because an admin's calls are never forwarded. A *lease* drains a service's processes
//! for as long as a deploy renews it.

use super::{
    audit_result, audit_target, caller, coordinator_only, from_coordinator, from_root_coordinator,
    permit::Permitted,
    reflection::may_see,
    root_coordinator_only,
    services::{self, DeployLeases, UserServices},
};
use crate::{local_node::LocalNode, routing, server::stack::namespace};
use p2p_auth::{Access, Auth, Caller};
use p2p_config::RunningConfig;
use p2p_proto::v1::{
    CheckDrainRequest, CheckDrainResponse, ControlServiceRequest, ControlServiceResponse,
    DeregisterServiceRequest, DeregisterServiceResponse, EndStreamsRequest, EndStreamsResponse,
    GetDescriptorsRequest, GetDescriptorsResponse, LeaseRequest, LeaseResponse, ListMethodsRequest,
    ListMethodsResponse, ListServicesRequest, ListServicesResponse, RegisterServiceRequest,
    RegisterServiceResponse, RegisterUpstreamRequest, RegisterWithOptionsRequest,
    RegisterWithSettingsRequest, ServiceState, SetServiceStateRequest, SetServiceStateResponse,
    registry_service_client::RegistryServiceClient, registry_service_server::RegistryService,
};
use p2p_proxy::{
    registry::{Method, Registry},
    router::Router,
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Principal, suggest};
use std::sync::Arc;
use tonic::{Request, Response, Status};

const GET_DESCRIPTORS: &str = "p2p.v1.RegistryService/GetDescriptors";
/// The maximum size of a member's response to `NodeLease`, which lists all providers of the lease's services.
const LEASE_RESPONSE_MAX: usize = 16 << 20;

#[derive(Debug)]
pub(crate) struct Methods {
    pub local: LocalNode,
    pub registry: Arc<Registry>,
    pub router: Arc<Router>,
    pub auth: Arc<Auth>,
    pub running: RunningConfig,
    pub services: UserServices,
    pub leases: DeployLeases,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl RegistryService for Methods {
    async fn list_methods(
        &self,
        _request: Request<ListMethodsRequest>,
    ) -> Result<Response<ListMethodsResponse>, Status> {
        let registry = &self.registry;
        let table = registry.table();
        let mut methods: Vec<_> = table.methods.values().map(|method| method.row(registry.node())).collect();
        methods.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(Response::new(ListMethodsResponse { methods }))
    }

    async fn get_descriptors(
        &self,
        request: Request<GetDescriptorsRequest>,
    ) -> Result<Response<GetDescriptorsResponse>, Status> {
        let caller = caller(request.extensions())?;
        let forwarded = caller.forwarded_by.is_some();
        let service = namespace::service(request.metadata().as_ref(), &request.get_ref().service);
        namespace::check_membership(
            &self.registry,
            namespace::of(request.metadata().as_ref()).as_ref(),
            &service,
        )
        .map_err(|fault| fault.to_status())?;
        let method = request.into_inner().method;
        self.may_read(&caller, &service).map_err(|fault| fault.to_status())?;
        let method = method_of(&self.registry, &service, &method);
        let method = method.map_err(|fault| fault.to_status())?;
        // A forwarded request is served only from this node's own services.
        if forwarded && !method.is_here() {
            let fault = Fault::new(Reason::NotProvided, format!("this node does not provide {service}"));
            return Err(fault.to_status());
        }
        let schema = self.router.schema(&method).await.map_err(|fault| fault.to_status())?;
        Ok(Response::new(GetDescriptorsResponse { file_descriptor_set: schema.encoded().clone() }))
    }

    async fn list_services(
        &self,
        _request: Request<ListServicesRequest>,
    ) -> Result<Response<ListServicesResponse>, Status> {
        let services = self.services.list();
        routing::await_current(&self.registry, &self.local.gossip.view()).await;
        Ok(Response::new(ListServicesResponse { services }))
    }

    async fn register_service(
        &self,
        request: Request<RegisterServiceRequest>,
    ) -> Result<Response<RegisterServiceResponse>, Status> {
        let as_upstream = request.map(|service| RegisterUpstreamRequest {
            service: Some(service),
            ..RegisterUpstreamRequest::default()
        });
        self.register_upstream(as_upstream).await
    }

    async fn register_upstream(
        &self,
        request: Request<RegisterUpstreamRequest>,
    ) -> Result<Response<RegisterServiceResponse>, Status> {
        let with_settings = request.map(|upstream| RegisterWithSettingsRequest {
            upstream: Some(upstream),
            ..RegisterWithSettingsRequest::default()
        });
        self.register_with_settings(with_settings).await
    }

    async fn register_with_settings(
        &self,
        request: Request<RegisterWithSettingsRequest>,
    ) -> Result<Response<RegisterServiceResponse>, Status> {
        let with_options = request.map(|registration| RegisterWithOptionsRequest {
            registration: Some(registration),
            ..RegisterWithOptionsRequest::default()
        });
        self.register_with_options(with_options).await
    }

    async fn register_with_options(
        &self,
        request: Request<RegisterWithOptionsRequest>,
    ) -> Result<Response<RegisterServiceResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let registration = services::Registration::from(request);
        let settings = &registration.settings;
        let caller = caller(&extensions)?;
        let prefix =
            if settings.namespace.is_empty() { String::new() } else { format!("{}.", settings.namespace) };
        audit_target(&extensions, || format!("service {prefix}{}", registration.name));
        if settings.client_certificate.is_some() {
            self.auth.authorize_upstream_key(&caller).map_err(|fault| fault.to_status())?;
        }
        let address = settings.upstream.clone();
        let registered = services::register(&self.services, &self.running, registration, actor(&caller))
            .await
            .map_err(|fault| fault.to_status())?;
        audit_result(&extensions, &format!("upstream {address}"));
        Ok(Response::new(registered))
    }

    async fn deregister_service(
        &self,
        request: Request<DeregisterServiceRequest>,
    ) -> Result<Response<DeregisterServiceResponse>, Status> {
        audit_target(request.extensions(), || format!("service {}", request.get_ref().name));
        let changed_by = actor(&*caller(request.extensions())?);
        let deregistered = self.services.deregister(&request.into_inner().name, changed_by).await;
        deregistered.map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn check_drain(
        &self,
        request: Request<CheckDrainRequest>,
    ) -> Result<Response<CheckDrainResponse>, Status> {
        let request = Permitted::check(request)?;
        services::check_drain(&self.router, &request).map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn end_streams(
        &self,
        request: Request<EndStreamsRequest>,
    ) -> Result<Response<EndStreamsResponse>, Status> {
        audit_target(request.extensions(), || format!("service {}", request.get_ref().name));
        let request = Permitted::check(request)?;
        let ended = self.services.end_streams(&request).map_err(|fault| fault.to_status())?;
        Ok(Response::new(EndStreamsResponse { ended }))
    }

    async fn lease(&self, request: Request<LeaseRequest>) -> Result<Response<LeaseResponse>, Status> {
        audit_target(request.extensions(), || lease_audit_target(request.get_ref()));
        let caller = caller(request.extensions())?;
        // A token is checked here, because the member will see only this node as its caller.
        let request = Permitted::check(request)?;
        let node_id = &request.message().node_id;
        if node_id.is_empty() {
            let response = self.leases.perform(&request, actor(&caller)).await;
            return response.map(Response::new).map_err(|fault| fault.to_status());
        }
        self.auth.authorize_remote_deploy(&caller).map_err(|fault| fault.to_status())?;
        coordinator_only(&self.local).map_err(|fault| fault.to_status())?;
        let node = self.member(node_id).map_err(|fault| fault.to_status())?;
        if node == self.local.id {
            let response = self.leases.perform(&request, actor(&caller)).await;
            return response.map(Response::new).map_err(|fault| fault.to_status());
        }
        self.lease_at(&node, request.message(), actor(&caller)).await.map(Response::new)
    }

    async fn node_lease(&self, request: Request<LeaseRequest>) -> Result<Response<LeaseResponse>, Status> {
        audit_target(request.extensions(), || lease_audit_target(request.get_ref()));
        // Any coordinator can replace the policy, so a drain gives no coordinator new power.
        from_coordinator(request.extensions())?;
        let changed_by = actor(&*caller(request.extensions())?);
        let request = Permitted::check(request)?;
        self.leases.perform(&request, changed_by).await.map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn control_service(
        &self,
        request: Request<ControlServiceRequest>,
    ) -> Result<Response<ControlServiceResponse>, Status> {
        audit_target(request.extensions(), || control_audit_target(request.get_ref()));
        let changed_by = actor(&*caller(request.extensions())?);
        // A token is checked here, because the member will see only this node as its caller.
        let request = Permitted::check(request)?;
        let node_id = &request.message().node_id;
        let is_own = self.local.is_coordinator() && node_id == self.local.id.as_str();
        if is_own {
            return self
                .control_here(&request, changed_by)
                .await
                .map(Response::new)
                .map_err(|fault| fault.to_status());
        }
        root_coordinator_only(&self.local).map_err(|fault| fault.to_status())?;
        let node = self.member(node_id).map_err(|fault| fault.to_status())?;
        let mut member =
            RegistryServiceClient::new(super::members::connect(&self.local.gossip, &node).await?);
        let response = member.control_node_service(request.message().clone()).await;
        let response = response.map_err(super::members::unavailable_if_broken)?;
        // The member's log can name only this coordinator.
        let message = request.message();
        if message.state() != ServiceState::Unspecified {
            let state = message.state().as_str();
            tracing::info!(service = %message.name, %node, state, by = changed_by, "service state changed at a member");
        }
        Ok(Response::new(response.into_inner()))
    }

    async fn control_node_service(
        &self,
        request: Request<ControlServiceRequest>,
    ) -> Result<Response<ControlServiceResponse>, Status> {
        audit_target(request.extensions(), || control_audit_target(request.get_ref()));
        from_root_coordinator(request.extensions())?;
        let changed_by = actor(&*caller(request.extensions())?);
        let request = Permitted::check(request)?;
        let response =
            self.services.control(&request, changed_by).await.map_err(|fault| fault.to_status())?;
        Ok(Response::new(response))
    }

    async fn set_service_state(
        &self,
        request: Request<SetServiceStateRequest>,
    ) -> Result<Response<SetServiceStateResponse>, Status> {
        audit_target(request.extensions(), || {
            let message = request.get_ref();
            format!("service {}: {}", message.name, message.state().as_str_name())
        });
        let changed_by = actor(&*caller(request.extensions())?);
        let request = Permitted::check(request)?;
        let service =
            self.services.set_state(&request, changed_by).await.map_err(|fault| fault.to_status())?;
        Ok(Response::new(SetServiceStateResponse { service: Some(service) }))
    }
}

/// Who makes a change, for the log and the stored registration. A local user or a workload has no principal of its own.
fn actor(caller: &Caller) -> String {
    if matches!(caller.principal, Principal::Anonymous) {
        caller.name()
    } else {
        caller.principal.to_string()
    }
}

/// What a control request concerns, for the audit log.
fn control_audit_target(request: &ControlServiceRequest) -> String {
    format!("service {} at {}: {}", request.name, request.node_id, request.state().as_str_name())
}

/// What a request for a lease concerns, for the audit log.
fn lease_audit_target(request: &LeaseRequest) -> String {
    let at = if request.node_id.is_empty() { String::new() } else { format!(" at {}", request.node_id) };
    format!("service {}{at}: {}", request.names.join(", "), request.action().as_str_name())
}

impl Methods {
    /// Passes the `request` of the caller `changed_by` on to the member `node`.
    async fn lease_at(
        &self,
        node: &NodeId,
        request: &LeaseRequest,
        changed_by: String,
    ) -> Result<LeaseResponse, Status> {
        let mut member = RegistryServiceClient::new(super::members::connect(&self.local.gossip, node).await?)
            .max_decoding_message_size(LEASE_RESPONSE_MAX);
        let response = member.node_lease(request.clone()).await;
        let response = response.map_err(super::members::unavailable_if_broken)?.into_inner();
        // The member's log can name only this coordinator.
        if response.is_new {
            tracing::info!(services = request.names.join(", "), %node, by = changed_by, "a deploy has claimed a lease at a member");
        }
        Ok(response)
    }

    /// Controls a service of this coordinator. No other member has to trust it, so it need not hold the root.
    async fn control_here(
        &self,
        request: &Permitted<ControlServiceRequest>,
        changed_by: String,
    ) -> Result<ControlServiceResponse, Fault> {
        coordinator_only(&self.local)?;
        self.member(&request.message().node_id)?;
        self.services.control(request, changed_by).await
    }

    /// Parses `node_id`, and checks that it names a member.
    fn member(&self, node_id: &str) -> Result<NodeId, Fault> {
        if let Ok(node) = node_id.parse::<NodeId>()
            && self.local.gossip.view().borrow().members.contains_key(&node)
        {
            return Ok(node);
        }
        Err(Fault::new(Reason::NotFound, "no member has that id; `p2pctl cluster nodes` lists them"))
    }

    /// Members may read every schema. A token may read that of a service if its scope includes one of the service's methods:
    /// without it, callers that have no .proto file could not use the token. Likewise for a workload.
    fn may_read(&self, caller: &Caller, service: &str) -> Result<(), Fault> {
        let Self { registry, auth, .. } = self;
        let may_call = match caller.token() {
            Some(token) => token.scope.reaches(service),
            None => {
                let table = registry.table();
                let mut methods =
                    table.methods.values().filter(|method| method.info.path.service() == service);
                methods.any(|method| may_see(auth, caller, method))
            }
        };
        if may_call {
            return Ok(());
        }
        let as_member = auth.authorize(caller, Access::Member, GET_DESCRIPTORS, GET_DESCRIPTORS);
        as_member.map_err(|fault| schema_refusal(caller, service, fault))
    }
}

/// Rephrases the `refusal` of a schema for a token or a workload. The text does not reveal whether the service exists.
fn schema_refusal(caller: &Caller, service: &str, refusal: Fault) -> Fault {
    let message = if caller.token().is_some() {
        format!("this token's scope includes neither a method of {service} nor {GET_DESCRIPTORS}")
    } else if caller.workload().is_some() {
        format!("{} may call no method of {service} that has a schema", caller.name())
    } else {
        return refusal;
    };
    Fault::new(Reason::Denied, message)
}

/// The method of `service` whose descriptors are requested, or else the method that describes the service.
fn method_of(registry: &Registry, service: &str, method: &str) -> Result<Arc<Method>, Fault> {
    let table = registry.table();
    let named = table.methods.get(format!("/{service}/{method}").as_str());
    let described = named.or_else(|| table.method_of(service)).cloned();
    // If no method has a schema, any name finds a service that accepts all methods. The router then says why it has no schema.
    if let Some(method) = described.or_else(|| registry.find(&format!("/{service}/Any"))) {
        return Ok(method);
    }
    let known = table.methods.values().map(|method| method.info.path.service());
    let fault = Fault::new(Reason::NotFound, format!("no node of this cluster provides {service}"));
    Err(fault.suggesting(suggest::nearest(service, known)))
}
