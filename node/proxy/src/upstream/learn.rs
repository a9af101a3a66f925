//! Discovery of an upstream's methods: from the descriptors in its settings, or by gRPC reflection, v1 with a fallback to
//! v1alpha.

use super::{
    channel::Channel,
    descriptors::{Files, MAX_BYTES},
    health::{broken, short},
    problem::Problem,
    spec::Spec,
};
use p2p_core::{ServiceName, method::MethodInfo, suggest};
use p2p_schema::Schema;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

/// Timeout for all reflection requests together.
const LEARN_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of service names considered for a hint.
const LISTED_MAX: usize = 64;

/// The discovered methods of a service.
#[derive(Clone, Debug)]
pub(super) struct Learned {
    pub(super) schema: Arc<Schema>,
    pub(super) methods: Vec<MethodInfo>,
    /// When the connection used for this was opened. Another process may answer over a later connection.
    pub(super) asked: Option<Instant>,
}

/// Discovers the methods of `spec`'s service.
pub(super) async fn learn(spec: &Spec, channel: &Channel) -> Result<Learned, Problem> {
    let files = match &spec.descriptors {
        Some(encoded) => Files::of_set(encoded)?,
        None => {
            let timeout = |_elapsed| Err(Problem::Timeout("reflection requests"));
            tokio::time::timeout(LEARN_TIMEOUT, reflect(&spec.name, channel)).await.unwrap_or_else(timeout)?
        }
    };
    let asked = channel.oldest();
    let name = spec.name.clone();
    // Off the async threads, since there may be a megabyte of descriptors.
    let built = tokio::task::spawn_blocking(move || files.schema(&name)).await;
    let (schema, methods) = built.map_err(|_| Problem::Descriptors("reading them failed".to_owned()))??;
    Ok(Learned { schema: Arc::new(schema), methods, asked })
}

async fn reflect(service: &ServiceName, channel: &Channel) -> Result<Files, Problem> {
    match v1::reflect(service, channel).await {
        Err(Problem::NoReflection) => v1alpha::reflect(service, channel).await,
        reflected => reflected,
    }
}

/// The services that the upstream implements, as a hint in case the name was misspelt.
fn listed(service: &ServiceName, mut names: Vec<String>) -> String {
    names.retain(|name| name.parse::<ServiceName>().is_ok_and(|name| !name.is_reserved()));
    names.truncate(LISTED_MAX);
    match suggest::nearest(service.as_str(), names.iter().map(String::as_str)) {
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
                    let connection = channel.get().await?;
                    let (asking, questions) = mpsc::channel(1);
                    let mut client =
                        ServerReflectionClient::new(connection).max_decoding_message_size(MAX_BYTES);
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
                if code == Code::Unimplemented {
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
            async fn list(channel: &Channel) -> Result<Vec<String>, Problem> {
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
                        return Err(unknown(listed(service, list(channel).await?)));
                    }
                    Err(problem) if is_unknown(&problem) => {
                        return Err(unknown(listed(service, list(channel).await?)));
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
