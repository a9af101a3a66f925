//! `grpc.reflection.v1` and `v1alpha`, which some clients still need, for every service in the cluster.
//!
//! Services of other nodes are described by descriptors that the router fetches and caches. Clients keep all files in one pool,
//! by name. So if two services have different files under one name, every node decides alike:
//!
//! - Files with a symbol in common are versions of each other and keep the name. A request by name gets the version of the
//!   system's services, or else the version of the service that comes first.
//! - An unrelated file of a later service is served as `SERVICE/NAME`.

use super::caller;
use crate::server::stack::namespace;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use p2p_auth::{Access, Auth, Caller};
use p2p_proxy::{
    registry::{Method, Registry},
    router::{Router, with_deadline},
};
use p2p_schema::{Schema, rename::rename};
use p2p_transport::error::{Fault, Reason};
use p2p_types::namespace::Namespace;
use prost::Message as _;
use prost_reflect::FileDescriptor;
use prost_types::FileDescriptorProto;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};

/// Timeout of one request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request about one service waits for the schemas of others, which only decide the names of its files.
const NAMING_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of descriptors fetched at a time for one request.
const CONCURRENCY_MAX: usize = 4;

#[derive(Clone, Debug)]
pub(crate) struct Reflection {
    pub router: Arc<Router>,
    pub registry: Arc<Registry>,
    pub auth: Arc<Auth>,
}

/// The services that one caller may see.
#[derive(Clone, Debug)]
struct Session {
    service: Reflection,
    /// The caller, if it sees only what it may call.
    restricted: Option<Arc<Caller>>,
    namespace: Option<Namespace>,
}

/// Schemas with the name of their service, in the order in which their files are searched.
#[derive(Debug, Default)]
struct Catalog {
    schemas: Vec<(String, Arc<Schema>)>,
    /// The error of the last schema that could not be fetched.
    missing: Option<Fault>,
}

impl Catalog {
    /// Adds the types of `google.rpc`, with which a client decodes the details of an error. They come last, so a
    /// service's own version of them takes precedence.
    fn with_error_details(mut self) -> Self {
        self.schemas.push(("google.rpc".to_owned(), p2p_schema::details::standard_types()));
        self
    }

    /// The name under which `file` is served, if that is not its own. Of the files with one name, the first keeps it, and so do
    /// its versions. Any other is named after the first service that has a version of it.
    fn alias(&self, file: &FileDescriptor) -> Option<String> {
        let mut is_first = true;
        for (service, schema) in &self.schemas {
            let Some(namesake) = schema.pool().get_file_by_name(file.name()) else { continue };
            if are_related(file, &namesake) {
                return if is_first { None } else { Some(format!("{service}/{}", file.name())) };
            }
            is_first = false;
        }
        None
    }

    /// The file and all its imports, as they were encoded. Most clients would otherwise request the imports one by one.
    fn with_imports(&self, schema: &Schema, file: FileDescriptor) -> Vec<Bytes> {
        let mut aliases = BTreeMap::new();
        let mut queue = vec![file];
        let mut encoded = Vec::new();
        while let Some(file) = queue.pop() {
            if !aliases.contains_key(file.name()) {
                aliases.insert(file.name().to_owned(), self.alias(&file));
                queue.extend(file.dependencies());
                encoded.extend(schema.file(file.name()));
            }
        }
        encoded.into_iter().map(|file| rename(file, |name| aliases.get(name)?.clone())).collect()
    }

    /// The first result of `find` among the schemas. Without a result, the error says why a schema is missing, or else that there
    /// is no `description`.
    fn first<T>(&self, description: &str, find: impl Fn(&str, &Schema) -> Option<T>) -> Result<T, Fault> {
        let result = self.schemas.iter().find_map(|(service, schema)| find(service, schema));
        result.ok_or_else(|| {
            self.missing.clone().unwrap_or_else(|| Fault::new(Reason::NotFound, format!("no {description}")))
        })
    }

    /// The first file that `find` returns, with its imports.
    fn first_file(
        &self,
        description: &str,
        find: impl Fn(&str, &Schema) -> Option<FileDescriptor>,
    ) -> Result<Vec<Bytes>, Fault> {
        self.first(description, |service, schema| {
            find(service, schema).map(|file| self.with_imports(schema, file))
        })
    }
}

impl Session {
    fn of<T>(service: &Reflection, request: &Request<T>, method: &str) -> Result<Self, Status> {
        let caller = caller(request.extensions())?;
        let sees_all = service.auth.allows(&caller, Access::Member, method);
        let restricted = if sees_all { None } else { Some(caller) };
        Ok(Self {
            service: service.clone(),
            restricted,
            namespace: namespace::of(request.metadata().as_ref()),
        })
    }

    /// One method for each service of the namespace that the caller may see, that can be called now and that has a schema. The
    /// services of the system come first, and then the others by name.
    fn services(&self) -> Vec<Arc<Method>> {
        let table = self.service.registry.table();
        let mut services = BTreeMap::<_, &Arc<Method>>::new();
        for method in
            table.methods.values().filter(|method| method.is_provided() && method.protocol().is_grpc())
        {
            let path = &method.info.path;
            let is_visible = table.name_in(self.namespace.as_ref(), path.service()).is_some()
                && self.restricted.as_ref().is_none_or(|caller| may_see(&self.service.auth, caller, method));
            if !is_visible {
                continue;
            }
            // `false` sorts first, so the services of the system come first.
            let is_user_service = !path.is_reserved();
            let best = services.entry((is_user_service, path.service())).or_insert(method);
            // The chosen method decides whose descriptors describe the service: preferably this node's, or else those of the
            // method with the most providers.
            if method.rank() < best.rank() {
                *best = method;
            }
        }
        services.into_values().cloned().collect()
    }

    fn names(&self) -> Vec<String> {
        self.services().iter().map(|method| self.name_of(method).to_owned()).collect()
    }

    /// The name of a method's service in its descriptors.
    fn name_of<'a>(&self, method: &'a Method) -> &'a str {
        let full = method.info.path.service();
        self.namespace.as_ref().and_then(|namespace| namespace.strip(full)).unwrap_or(full)
    }

    /// The schemas of `services` that arrive within `timeout`.
    async fn catalog(&self, services: Vec<Arc<Method>>, timeout: Duration) -> Catalog {
        let fetch = |(position, method): (usize, Arc<Method>)| async move {
            (position, self.service.router.schema(&method).await, method)
        };
        let fetched =
            stream::iter(services.into_iter().enumerate()).map(fetch).buffer_unordered(CONCURRENCY_MAX);
        let mut fetched: Vec<_> = fetched.take_until(tokio::time::sleep(timeout)).collect().await;
        fetched.sort_by_key(|(position, ..)| *position);
        let mut catalog = Catalog::default();
        for (_, schema, method) in fetched {
            match schema {
                Ok(schema) => catalog.schemas.push((method.info.path.service().to_owned(), schema)),
                // A service without descriptors is not a failure.
                Err(fault) if fault.reason == Reason::NotFound => {}
                Err(fault) => catalog.missing = Some(fault),
            }
        }
        catalog
    }

    /// The schemas of all services that the caller may see, and the standard types of error details.
    async fn full_catalog(&self) -> Catalog {
        self.catalog(self.services(), Duration::MAX).await.with_error_details()
    }

    /// The file with this `name` or alias, with its imports. Counts a conflict if services have different files of that name.
    async fn file(&self, name: &str) -> Result<Vec<Bytes>, Fault> {
        let catalog = self.catalog(self.services(), Duration::MAX).await;
        let mut namesakes = catalog.schemas.iter().filter_map(|(_, schema)| schema.file(name));
        if let Some(first) = namesakes.next()
            && namesakes.any(|other| files_differ(first, other))
        {
            self.service.router.count_conflict();
        }
        catalog.with_error_details().first_file(&format!("file {name:?}"), |service, schema| {
            let aliased = || name.strip_prefix(service)?.strip_prefix('/');
            schema.pool().get_file_by_name(name).or_else(|| schema.pool().get_file_by_name(aliased()?))
        })
    }

    async fn file_of_symbol(&self, symbol: &str) -> Result<Vec<Bytes>, Fault> {
        let mut services = self.services();
        // For a service or one of its methods, the descriptors of that service suffice.
        let parent = symbol.rsplit_once('.').map_or(symbol, |(parent, _)| parent);
        if let Some(position) =
            services.iter().position(|service| [symbol, parent].contains(&self.name_of(service)))
        {
            let method = services[position].clone();
            let schema = self.service.router.schema(&method).await?;
            if let Some(file) = file_of_symbol(&schema, symbol) {
                // Only the services before this one can change the names of its files.
                services.truncate(position);
                let mut catalog = self.catalog(services, NAMING_TIMEOUT).await;
                catalog.schemas.push((method.info.path.service().to_owned(), schema.clone()));
                return Ok(catalog.with_imports(&schema, file));
            }
        }
        self.full_catalog()
            .await
            .first_file(&format!("symbol {symbol:?}"), |_, schema| file_of_symbol(schema, symbol))
    }

    async fn file_of_extension(&self, message: &str, number: i32) -> Result<Vec<Bytes>, Fault> {
        self.full_catalog().await.first_file(&format!("extension {number} of {message:?}"), |_, schema| {
            let extended = schema.pool().get_message_by_name(message)?;
            Some(extended.get_extension(u32::try_from(number).ok()?)?.parent_file())
        })
    }

    async fn extension_numbers(&self, message: &str) -> Result<Vec<i32>, Fault> {
        self.full_catalog().await.first(&format!("message {message:?}"), |_, schema| {
            let extended = schema.pool().get_message_by_name(message)?;
            let numbers = extended.extensions().map(|extension| extension.number());
            Some(numbers.filter_map(|number| i32::try_from(number).ok()).collect())
        })
    }
}

/// Whether `method` reveals its service to a caller that is no member: by a token's scope, or because a workload may call it.
pub(super) fn may_see(auth: &Auth, caller: &Caller, method: &Method) -> bool {
    let path = &method.info.path;
    match caller.token() {
        Some(token) => token.scope.reaches(path.service()),
        None if caller.workload().is_none() => false,
        None if method.access != Access::UserService => auth.allows(caller, method.access, path.as_str()),
        // A call that only a provider's own `access` may admit reveals nothing, or every workload would see every service.
        None => {
            let decision = auth.decide(&caller.requester(path.as_str()), path.as_str());
            decision.is_ok_and(|decision| decision.allowed)
        }
    }
}

/// Whether two files are versions of each other, so that no pool could hold both.
fn are_related(one: &FileDescriptor, other: &FileDescriptor) -> bool {
    fn symbols(file: &FileDescriptorProto) -> BTreeSet<&str> {
        let messages = file.message_type.iter().map(|message| message.name());
        let enums = file.enum_type.iter().map(|kind| kind.name());
        let services = file.service.iter().map(|service| service.name());
        messages.chain(enums).chain(services).chain(file.extension.iter().map(|field| field.name())).collect()
    }
    let one = one.file_descriptor_proto();
    let other = other.file_descriptor_proto();
    one.package == other.package && (!symbols(one).is_disjoint(&symbols(other)) || one == other)
}

/// Whether two files differ in more than comments and source positions.
fn files_differ(one: &Bytes, other: &Bytes) -> bool {
    let read = |file: &Bytes| {
        let mut file = FileDescriptorProto::decode(file.clone()).ok()?;
        file.source_code_info = None;
        Some(file)
    };
    one != other && read(one) != read(other)
}

fn file_of_symbol(schema: &Schema, symbol: &str) -> Option<FileDescriptor> {
    let pool = schema.pool();
    if let Some(service) = pool.get_service_by_name(symbol) {
        return Some(service.parent_file());
    }
    if let Some(message) = pool.get_message_by_name(symbol) {
        return Some(message.parent_file());
    }
    if let Some(enumeration) = pool.get_enum_by_name(symbol) {
        return Some(enumeration.parent_file());
    }
    if let Some(extension) = pool.get_extension_by_name(symbol) {
        return Some(extension.parent_file());
    }
    // A method or field belongs to the symbol before its last dot.
    let (parent, member) = symbol.rsplit_once('.')?;
    if let Some(service) = pool.get_service_by_name(parent)
        && service.methods().any(|method| method.name() == member)
    {
        return Some(service.parent_file());
    }
    if let Some(message) = pool.get_message_by_name(parent)
        && message.get_field_by_name(member).is_some()
    {
        return Some(message.parent_file());
    }
    None
}

// `v1` and `v1alpha` have the same messages as distinct types, so the service is implemented once for each.
macro_rules! serve {
    ($version:ident) => {
        mod $version {
            use super::*;
            use tonic_reflection::pb::$version::{
                ErrorResponse, ExtensionNumberResponse, FileDescriptorResponse, ListServiceResponse,
                ServerReflectionRequest, ServerReflectionResponse, ServiceResponse,
                server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
                server_reflection_server::ServerReflection,
            };

            async fn message(
                reflection: &Session,
                request: &ServerReflectionRequest,
            ) -> Result<MessageResponse, Fault> {
                let files = |files: Vec<Bytes>| {
                    let file_descriptor_proto = files.iter().map(|file| file.to_vec()).collect();
                    MessageResponse::FileDescriptorResponse(FileDescriptorResponse { file_descriptor_proto })
                };
                match &request.message_request {
                    Some(MessageRequest::FileByFilename(name)) => reflection.file(name).await.map(files),
                    Some(MessageRequest::FileContainingSymbol(symbol)) => {
                        reflection.file_of_symbol(symbol).await.map(files)
                    }
                    Some(MessageRequest::FileContainingExtension(extension)) => reflection
                        .file_of_extension(&extension.containing_type, extension.extension_number)
                        .await
                        .map(files),
                    Some(MessageRequest::AllExtensionNumbersOfType(message)) => {
                        reflection.extension_numbers(message).await.map(|extension_number| {
                            MessageResponse::AllExtensionNumbersResponse(ExtensionNumberResponse {
                                base_type_name: message.clone(),
                                extension_number,
                            })
                        })
                    }
                    Some(MessageRequest::ListServices(_)) => {
                        let service =
                            reflection.names().into_iter().map(|name| ServiceResponse { name }).collect();
                        Ok(MessageResponse::ListServicesResponse(ListServiceResponse { service }))
                    }
                    None => Err(Fault::new(Reason::InvalidArgument, "an empty reflection request")),
                }
            }

            async fn respond(
                reflection: &Session,
                request: ServerReflectionRequest,
            ) -> ServerReflectionResponse {
                let deadline = Instant::now() + RESPONSE_TIMEOUT;
                let result = with_deadline(Some(deadline), message(reflection, &request)).await;
                let message = result.and_then(|result| result).unwrap_or_else(|fault| {
                    MessageResponse::ErrorResponse(ErrorResponse {
                        error_code: fault.reason.row().code.into(),
                        error_message: fault.message,
                    })
                });
                ServerReflectionResponse {
                    valid_host: request.host.clone(),
                    original_request: Some(request),
                    message_response: Some(message),
                }
            }

            #[tonic::async_trait]
            #[p2p_macros::without_self_bound]
            impl ServerReflection for Reflection {
                type ServerReflectionInfoStream = BoxStream<ServerReflectionResponse>;

                async fn server_reflection_info(
                    &self,
                    request: Request<Streaming<ServerReflectionRequest>>,
                ) -> Result<Response<BoxStream<ServerReflectionResponse>>, Status> {
                    let method = concat!(
                        "grpc.reflection.",
                        stringify!($version),
                        ".ServerReflection/ServerReflectionInfo"
                    );
                    let reflection = Session::of(self, &request, method)?;
                    let responses = request.into_inner().then(move |request| {
                        let reflection = reflection.clone();
                        async move { Ok(respond(&reflection, request?).await) }
                    });
                    Ok(Response::new(Box::pin(responses)))
                }
            }
        }
    };
}

serve!(v1);
serve!(v1alpha);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_differ_by_content_and_not_by_source_positions() {
        let file = |package: &str, has_comments: bool| -> Bytes {
            let source_code_info = has_comments.then(prost_types::SourceCodeInfo::default);
            let package = Some(package.to_owned());
            FileDescriptorProto { package, source_code_info, ..FileDescriptorProto::default() }
                .encode_to_vec()
                .into()
        };
        assert!(!files_differ(&file("a", true), &file("a", false)));
        assert!(files_differ(&file("a", true), &file("b", true)));
    }
}
