//! `p2p.v1.RegistryService`: methods and schemas. What it does with services is in `services`.

use super::{
    Parts, caller, coordinator_only, from_root_coordinator, note, note_made, reflection::may_see,
    root_coordinator_only, services,
};
use crate::{
    auth::{Access, Caller},
    error::{Fault, Reason},
    registry::{Method, Registry},
    server::stack::namespace,
};
use p2p_auth::auth::rights;
use p2p_core::suggest;
use p2p_proto::v1::{
    ControlServiceRequest, ControlServiceResponse, DeregisterServiceRequest, DeregisterServiceResponse,
    EndStreamsRequest, EndStreamsResponse, GetDescriptorsRequest, GetDescriptorsResponse, ListMethodsRequest,
    ListMethodsResponse, ListServicesRequest, ListServicesResponse, RegisterServiceRequest,
    RegisterServiceResponse, RegisterUpstreamRequest, RegisterWithSettingsRequest, ServiceState,
    SetServiceStateRequest, SetServiceStateResponse, registry_service_client::RegistryServiceClient,
    registry_service_server::RegistryService,
};
use std::sync::Arc;
use tonic::{Extensions, Request, Response, Status};

const GET_DESCRIPTORS: &str = "p2p.v1.RegistryService/GetDescriptors";

#[derive(Debug)]
pub(super) struct Methods(pub(super) Parts);

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl RegistryService for Methods {
    async fn list_methods(
        &self,
        _request: Request<ListMethodsRequest>,
    ) -> Result<Response<ListMethodsResponse>, Status> {
        let registry = self.0.router.registry();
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
        namespace::confine(
            self.0.router.registry(),
            namespace::of(request.metadata().as_ref()).as_ref(),
            &service,
        )
        .map_err(|fault| fault.to_status())?;
        let method = request.into_inner().method;
        self.may_read(&caller, &service).map_err(|fault| fault.to_status())?;
        let method = method_of(self.0.router.registry(), &service, &method);
        let method = method.map_err(|fault| fault.to_status())?;
        if forwarded && !method.is_here() {
            let fault = Fault::new(Reason::NotProvided, format!("this node does not provide {service}"));
            return Err(fault.to_status());
        }
        let schema = self.0.router.schema(&method).await.map_err(|fault| fault.to_status())?;
        Ok(Response::new(GetDescriptorsResponse { file_descriptor_set: schema.encoded().clone() }))
    }

    async fn list_services(
        &self,
        _request: Request<ListServicesRequest>,
    ) -> Result<Response<ListServicesResponse>, Status> {
        Ok(Response::new(ListServicesResponse { services: services::list(&self.0) }))
    }

    async fn register_service(
        &self,
        request: Request<RegisterServiceRequest>,
    ) -> Result<Response<RegisterServiceResponse>, Status> {
        let as_upstream = request.map(|service| {
            let mut request = RegisterUpstreamRequest::default();
            request.service = Some(service);
            request
        });
        self.register_upstream(as_upstream).await
    }

    async fn register_upstream(
        &self,
        request: Request<RegisterUpstreamRequest>,
    ) -> Result<Response<RegisterServiceResponse>, Status> {
        let with_settings = request.map(|upstream| {
            let mut request = RegisterWithSettingsRequest::default();
            request.upstream = Some(upstream);
            request
        });
        self.register_with_settings(with_settings).await
    }

    async fn register_with_settings(
        &self,
        request: Request<RegisterWithSettingsRequest>,
    ) -> Result<Response<RegisterServiceResponse>, Status> {
        let (_, extensions, RegisterWithSettingsRequest { upstream, switches, .. }) = request.into_parts();
        let request = upstream.unwrap_or_default();
        let caller = caller(&extensions)?;
        let by = caller.principal.to_string();
        let name = request.service.as_ref().map_or("", |service| &service.name);
        let prefix =
            if request.namespace.is_empty() { String::new() } else { format!("{}.", request.namespace) };
        note(&extensions, || format!("service {prefix}{name}"));
        if !request.tls_cert_file.is_empty() || !request.tls_key_file.is_empty() {
            self.0.router.auth().authorize_upstream_key(&caller).map_err(|fault| fault.to_status())?;
        }
        let address = request.service.as_ref().map(|service| service.upstream.clone()).unwrap_or_default();
        let registered =
            services::register(&self.0, request, switches, by).await.map_err(|fault| fault.to_status())?;
        note_made(&extensions, &format!("upstream {address}"));
        Ok(Response::new(registered))
    }

    async fn deregister_service(
        &self,
        request: Request<DeregisterServiceRequest>,
    ) -> Result<Response<DeregisterServiceResponse>, Status> {
        note(request.extensions(), || format!("service {}", request.get_ref().name));
        let deregistered = services::deregister(&self.0, &request.into_inner().name).await;
        deregistered
            .map(|in_flight| Response::new(DeregisterServiceResponse { in_flight }))
            .map_err(|fault| fault.to_status())
    }

    async fn end_streams(
        &self,
        request: Request<EndStreamsRequest>,
    ) -> Result<Response<EndStreamsResponse>, Status> {
        note(request.extensions(), || format!("service {}", request.get_ref().name));
        check_deploy(request.extensions(), &request.get_ref().name, ServiceState::Unspecified)?;
        let ended = services::end_streams(&self.0, &request.into_inner().name);
        ended.map(|ended| Response::new(EndStreamsResponse { ended })).map_err(|fault| fault.to_status())
    }

    async fn control_service(
        &self,
        request: Request<ControlServiceRequest>,
    ) -> Result<Response<ControlServiceResponse>, Status> {
        note(request.extensions(), || controlled(request.get_ref()));
        // The member will see only this node.
        check_deploy(request.extensions(), &request.get_ref().name, request.get_ref().state())?;
        let request = request.into_inner();
        let is_own =
            self.0.facts.role == p2p_core::Role::Coordinator && request.node_id == self.0.facts.node.as_str();
        let allowed = if is_own { coordinator_only(&self.0) } else { root_coordinator_only(&self.0) };
        allowed.map_err(|fault| fault.to_status())?;
        let is_member = |node: &p2p_core::NodeId| self.0.gossip.view().borrow().members.contains_key(node);
        let Some(node) = request.node_id.parse().ok().filter(is_member) else {
            let text = "no member has that id; `p2pctl cluster nodes` lists them";
            return Err(Fault::new(Reason::NotFound, text).to_status());
        };
        if is_own {
            return services::control(&self.0, request)
                .await
                .map(Response::new)
                .map_err(|fault| fault.to_status());
        }
        let mut member = RegistryServiceClient::new(super::members::connect(&self.0, &node).await?);
        member.control_node_service(request).await.map(|response| Response::new(response.into_inner()))
    }

    async fn control_node_service(
        &self,
        request: Request<ControlServiceRequest>,
    ) -> Result<Response<ControlServiceResponse>, Status> {
        note(request.extensions(), || controlled(request.get_ref()));
        from_root_coordinator(request.extensions())?;
        services::control(&self.0, request.into_inner())
            .await
            .map(Response::new)
            .map_err(|fault| fault.to_status())
    }

    async fn set_service_state(
        &self,
        request: Request<SetServiceStateRequest>,
    ) -> Result<Response<SetServiceStateResponse>, Status> {
        note(request.extensions(), || {
            let message = request.get_ref();
            format!("service {}: {}", message.name, message.state().as_str_name())
        });
        check_deploy(request.extensions(), &request.get_ref().name, request.get_ref().state())?;
        let set = services::set_state(&self.0, &request.into_inner()).await;
        set.map(|service| Response::new(SetServiceStateResponse { service: Some(service) }))
            .map_err(|fault| fault.to_status())
    }
}

fn check_deploy(extensions: &Extensions, name: &str, state: ServiceState) -> Result<(), Status> {
    let caller = caller(extensions)?;
    if caller.token().is_none() {
        return Ok(());
    }
    let checked = services::selector(name).and_then(|it| rights::check_deploy(&caller, &it.name, state));
    checked.map_err(|fault| fault.to_status())
}

fn controlled(request: &ControlServiceRequest) -> String {
    format!("service {} at {}: {}", request.name, request.node_id, request.state().as_str_name())
}

impl Methods {
    /// Members may read every schema. A token may read that of a service if its scope includes one of the service's methods:
    /// without it, callers that have no .proto file could not use the token. Likewise for a workload.
    fn may_read(&self, caller: &Caller, service: &str) -> Result<(), Fault> {
        let router = &self.0.router;
        let is_callable = || {
            let table = router.registry().table();
            let mut methods = table.methods.values().filter(|method| method.info.path.service() == service);
            methods.any(|method| may_see(router, caller, method))
        };
        if caller.token().map_or_else(is_callable, |token| token.scope.reaches(service)) {
            return Ok(());
        }
        router.auth().authorize(caller, Access::Member, GET_DESCRIPTORS, GET_DESCRIPTORS).map_err(|fault| {
            match caller.token() {
                // Does not reveal whether the service exists.
                Some(_) => Fault::new(
                    Reason::Denied,
                    format!(
                        "this token's scope includes neither a method of {service} nor {GET_DESCRIPTORS}"
                    ),
                ),
                None if caller.workload().is_some() => Fault::new(
                    Reason::Denied,
                    format!("{} may call no method of {service} that has a schema", caller.name()),
                ),
                None => fault,
            }
        })
    }
}

/// The method of `service` whose descriptors are requested, or else the one that describes the service.
fn method_of(registry: &Registry, service: &str, method: &str) -> Result<Arc<Method>, Fault> {
    let table = registry.table();
    let named = table.methods.get(format!("/{service}/{method}").as_str());
    let described = named.or_else(|| table.method_of(service)).cloned();
    // The router says why a method has no schema.
    if let Some(method) = described.or_else(|| registry.find(&format!("/{service}/Any"))) {
        return Ok(method);
    }
    let known = table.methods.values().map(|method| method.info.path.service());
    let fault = Fault::new(Reason::NotFound, format!("no node of this cluster provides {service}"));
    Err(fault.suggesting(suggest::nearest(service, known)))
}
