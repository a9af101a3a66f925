//! Discovery of an upstream's services and methods: from the descriptors in its settings, or by gRPC reflection, v1 with a
//! fallback to v1alpha. Without either, it is served without a schema.

use super::{
    Settings,
    channel::Channel,
    descriptors::{self, Files, MAX_BYTES},
    health::{broken, short},
    problem::Problem,
};
use crate::registry::Described;
use p2p_config::service::MAX_SERVICES;
use p2p_core::{MethodPath, ServiceName, method::MethodInfo, suggest};
use p2p_schema::Schema;
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, codec::CompressionEncoding};

/// Timeout for all reflection requests about one service together.
const LEARN_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of service names considered for a hint.
const LISTED_MAX: usize = 64;

/// What is known of an upstream's schema.
#[derive(Clone, Debug)]
pub(super) struct Learned {
    /// Empty if it has none.
    pub(super) services: Arc<[Described]>,
    /// When the connection used for this was opened. Another process may answer over a later connection.
    pub(super) asked: Option<Instant>,
}

/// Discovers the methods of the services that `name` stands for.
pub(super) async fn learn(
    name: &ServiceName,
    settings: &Settings,
    channel: &Channel,
) -> Result<Learned, Problem> {
    let name = &settings.own_name(name);
    let services: Vec<Described> = match (settings.protocol().fixed_methods(), &settings.descriptors) {
        (Some(methods), _) => {
            let info = |method: &&str| {
                let path =
                    MethodPath::new(name, method).map_err(|error| Problem::Bounds(error.to_string()))?;
                Ok(MethodInfo {
                    path,
                    streaming: settings.protocol.streaming(),
                    idempotency: settings.protocol.idempotency(method),
                })
            };
            let methods = methods.iter().map(info).collect::<Result<_, Problem>>()?;
            vec![Described { name: name.clone(), schema: Arc::new(Schema::built_in(&[])), methods }]
        }
        (None, Some(encoded)) => {
            let schema = build(Files::of_set(encoded)?).await?;
            let names = included(name, services_in(&schema))?;
            names.into_iter().map(|name| described(name, schema.clone())).collect::<Result<_, _>>()?
        }
        (None, None) if settings.reflection => match reflect_all(name, channel).await {
            Err(Problem::NoReflection) => Vec::new(),
            reflected => reflected?,
        },
        (None, None) => Vec::new(),
    };
    let services =
        services.into_iter().map(|service| in_namespace(service, settings)).collect::<Result<_, _>>()?;
    Ok(Learned { services, asked: channel.oldest() })
}

fn in_namespace(mut service: Described, settings: &Settings) -> Result<Described, Problem> {
    let Some(namespace) = &settings.namespace else { return Ok(service) };
    service.name = settings.full_name(&service.name)?;
    for method in &mut service.methods {
        method.path = namespace.method(&method.path).map_err(|error| Problem::Bounds(error.to_string()))?;
    }
    Ok(service)
}

/// The user services that the descriptors or the reflection of an upstream list; at least one.
pub(super) async fn list(settings: &Settings, channel: &Channel) -> Result<Vec<ServiceName>, Problem> {
    let names = match &settings.descriptors {
        Some(encoded) => services_in(&*build(Files::of_set(encoded)?).await?),
        None => reflected_names(channel).await?,
    };
    bounded(user_services(&names).collect(), || "it lists no user services".to_owned())
}

async fn reflect_all(name: &ServiceName, channel: &Channel) -> Result<Vec<Described>, Problem> {
    let names = match name.package_pattern() {
        Some(_) => included(name, reflected_names(channel).await?)?,
        // Not every server lists all that it can describe.
        None => vec![name.clone()],
    };
    let mut services = Vec::new();
    for name in names {
        let files = either_version(v1::reflect(&name, channel), v1alpha::reflect(&name, channel)).await?;
        services.push(described(name, build(files).await?)?);
    }
    Ok(services)
}

async fn reflected_names(channel: &Channel) -> Result<Vec<String>, Problem> {
    either_version(v1::list(channel), v1alpha::list(channel)).await
}

async fn either_version<T>(
    v1: impl Future<Output = Result<T, Problem>>,
    v1alpha: impl Future<Output = Result<T, Problem>>,
) -> Result<T, Problem> {
    let asked = async {
        match v1.await {
            Err(Problem::NoReflection) => v1alpha.await,
            reflected => reflected,
        }
    };
    tokio::time::timeout(LEARN_TIMEOUT, asked).await.unwrap_or(Err(Problem::Timeout("reflection requests")))
}

/// Off the async threads, since there may be a megabyte of descriptors.
async fn build(files: Files) -> Result<Arc<Schema>, Problem> {
    let built = tokio::task::spawn_blocking(move || files.schema()).await;
    built.map_err(|_| Problem::Descriptors("reading them failed".to_owned()))?.map(Arc::new)
}

fn described(name: ServiceName, schema: Arc<Schema>) -> Result<Described, Problem> {
    Ok(Described { methods: descriptors::methods(&schema, &name)?, name, schema })
}

fn services_in(schema: &Schema) -> Vec<String> {
    schema.pool().services().map(|service| service.full_name().to_owned()).collect()
}

fn user_services(names: &[String]) -> impl Iterator<Item = ServiceName> {
    names.iter().filter_map(|name| name.parse::<ServiceName>().ok()).filter(|name| !name.is_reserved())
}

/// Those of `names` that `wanted` stands for; at least one.
fn included(wanted: &ServiceName, names: Vec<String>) -> Result<Vec<ServiceName>, Problem> {
    let found = user_services(&names).filter(|name| wanted.includes(name.as_str())).collect();
    bounded(found, || listed(wanted, &names))
}

fn bounded(names: BTreeSet<ServiceName>, hint: impl FnOnce() -> String) -> Result<Vec<ServiceName>, Problem> {
    match names.len() {
        0 => Err(unknown(hint())),
        1..=MAX_SERVICES => Ok(names.into_iter().collect()),
        _ => Err(Problem::Bounds(format!("more than {MAX_SERVICES} services"))),
    }
}

/// The services that the upstream implements, as a hint in case the name was misspelt.
fn listed(wanted: &ServiceName, names: &[String]) -> String {
    let names: Vec<String> = user_services(names).take(LISTED_MAX).map(|name| name.to_string()).collect();
    let patterns: Vec<String> =
        names.iter().filter_map(|name| Some(format!("{}.*", name.rsplit_once('.')?.0))).collect();
    let alike = if wanted.package_pattern().is_some() { &patterns } else { &names };
    match suggest::nearest(wanted.as_str(), alike.iter().map(String::as_str)) {
        Some(near) => format!("did you mean {near}?"),
        None if names.is_empty() => "it lists no user services".to_owned(),
        None => format!("it lists {}", short(&names.join(", "))),
    }
}

fn unknown(listed: String) -> Problem {
    Problem::NoService { listed }
}

fn is_unknown(problem: &Problem) -> bool {
    matches!(problem, Problem::NoService { .. })
}

macro_rules! reflection {
    ($version:ident) => {
        mod $version {
            use super::*;
            use tonic_reflection::pb::$version::{
                ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
                server_reflection_request::MessageRequest as Ask,
                server_reflection_response::MessageResponse as Answer,
            };

            /// A reflection stream. Each question is sent after the previous one was answered.
            struct Conversation {
                asking: mpsc::Sender<ServerReflectionRequest>,
                answers: tonic::Streaming<tonic_reflection::pb::$version::ServerReflectionResponse>,
            }

            impl Conversation {
                async fn begin(channel: &Channel, first: Ask) -> Result<Self, Problem> {
                    let connection = channel.get(()).await?;
                    let (asking, questions) = mpsc::channel(1);
                    let mut client = ServerReflectionClient::new(connection)
                        .accept_compressed(CompressionEncoding::Gzip)
                        .accept_compressed(CompressionEncoding::Deflate)
                        .max_decoding_message_size(MAX_BYTES);
                    // Some servers send even their headers only after the first question.
                    if asking.send(question(first)).await.is_err() {
                        return Err(Problem::Reflection("the stream ended".to_owned()));
                    }
                    let answers = client.server_reflection_info(ReceiverStream::new(questions)).await;
                    let answers = answers.map_err(|status| failed(&status))?.into_inner();
                    Ok(Self { asking, answers })
                }

                async fn ask(&mut self, ask: Ask) -> Result<Answer, Problem> {
                    if self.asking.send(question(ask)).await.is_err() {
                        return Err(Problem::Reflection("the stream ended early".to_owned()));
                    }
                    self.answer().await
                }

                async fn answer(&mut self) -> Result<Answer, Problem> {
                    let answer = self.answers.message().await;
                    let answer = answer.map_err(|status| failed(&status))?;
                    let answer = answer.and_then(|answer| answer.message_response);
                    answer.ok_or_else(|| Problem::Reflection("the stream ended without an answer".to_owned()))
                }
            }

            fn question(ask: Ask) -> ServerReflectionRequest {
                ServerReflectionRequest { host: String::new(), message_request: Some(ask) }
            }

            fn failed(status: &tonic::Status) -> Problem {
                if let Some(problem) = broken(status) {
                    return problem;
                }
                let code = status.code();
                // The node has none of the service's own credentials.
                if matches!(code, Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied) {
                    Problem::NoReflection
                } else if code == Code::NotFound {
                    unknown(String::new())
                } else if code == Code::OutOfRange {
                    Problem::Bounds(format!("more than {MAX_BYTES} bytes"))
                } else {
                    let word = crate::registry::code_word(code);
                    Problem::Reflection(format!("{word}: {}", short(status.message())))
                }
            }

            fn add(files: &mut Files, answer: Answer, wanted: &str) -> Result<(), Problem> {
                match answer {
                    Answer::FileDescriptorResponse(found) => {
                        found.file_descriptor_proto.into_iter().try_for_each(|file| files.add(file.into()))
                    }
                    Answer::ErrorResponse(error) => Err(Problem::Reflection(format!(
                        "asked for {:?}: {}",
                        short(wanted),
                        short(&error.error_message)
                    ))),
                    Answer::AllExtensionNumbersResponse(_) | Answer::ListServicesResponse(_) => {
                        Err(Problem::Reflection("the answer does not match the question".to_owned()))
                    }
                }
            }

            /// The services that the upstream lists.
            pub(super) async fn list(channel: &Channel) -> Result<Vec<String>, Problem> {
                let mut talk = Conversation::begin(channel, Ask::ListServices(String::new())).await?;
                match talk.answer().await? {
                    Answer::ListServicesResponse(list) => {
                        Ok(list.service.into_iter().map(|service| service.name).collect())
                    }
                    Answer::FileDescriptorResponse(_)
                    | Answer::AllExtensionNumbersResponse(_)
                    | Answer::ErrorResponse(_) => Ok(Vec::new()),
                }
            }

            pub(super) async fn reflect(service: &ServiceName, channel: &Channel) -> Result<Files, Problem> {
                let begun = async {
                    let first = Ask::FileContainingSymbol(service.to_string());
                    let mut talk = Conversation::begin(channel, first).await?;
                    let answer = talk.answer().await?;
                    Ok((talk, answer))
                };
                let not_found = i32::from(Code::NotFound);
                // Some servers answer with NOT_FOUND, others end the stream with it.
                let (mut talk, answer) = match begun.await {
                    Ok((_, Answer::ErrorResponse(error))) if error.error_code == not_found => {
                        return Err(unknown(listed(service, &list(channel).await?)));
                    }
                    Err(problem) if is_unknown(&problem) => {
                        return Err(unknown(listed(service, &list(channel).await?)));
                    }
                    begun => begun?,
                };
                let mut files = Files::default();
                add(&mut files, answer, service.as_str())?;
                while let Some(missing) = files.missing().map(str::to_owned) {
                    let none = || Problem::Reflection(format!("it does not provide {:?}", short(&missing)));
                    let answer = talk.ask(Ask::FileByFilename(missing.clone())).await;
                    let answer = answer.map_err(|why| if is_unknown(&why) { none() } else { why })?;
                    add(&mut files, answer, &missing)?;
                    if files.missing() == Some(missing.as_str()) {
                        return Err(none());
                    }
                }
                Ok(files)
            }
        }
    };
}

reflection!(v1);
reflection!(v1alpha);
