//! The client of gRPC reflection: v1, with a fallback to v1alpha.

use super::{
    descriptors::{Files, MAX_BYTES},
    imports::well_known,
};
use crate::upstream::{
    connection::channel::Channel,
    hosting::health::{problem_of_broken_connection, short},
    problem::Problem,
};
use p2p_types::ServiceName;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, codec::CompressionEncoding};

/// Timeout for all requests about one service together.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The services that the upstream lists.
pub(crate) async fn list(channel: &Channel) -> Result<Vec<String>, Problem> {
    either_version(v1::list(channel), v1alpha::list(channel)).await
}

/// The file of `service` with its imports; `None` if the upstream does not know that name.
pub(crate) async fn files(service: &ServiceName, channel: &Channel) -> Result<Option<Files>, Problem> {
    either_version(v1::reflect(service, channel), v1alpha::reflect(service, channel)).await
}

/// Runs `v1`, and then `v1alpha` if the server lacks the former, within one [`TIMEOUT`].
async fn either_version<T>(
    v1: impl Future<Output = Result<T, Problem>>,
    v1alpha: impl Future<Output = Result<T, Problem>>,
) -> Result<T, Problem> {
    let reflecting = async {
        match v1.await {
            Err(Problem::NoReflection) => v1alpha.await,
            reflected => reflected,
        }
    };
    tokio::time::timeout(TIMEOUT, reflecting).await.unwrap_or(Err(Problem::Timeout("reflection requests")))
}

/// The problem of a reflection stream that has ended with `status`.
fn problem_of_status(status: &tonic::Status) -> Problem {
    if let Some(problem) = problem_of_broken_connection(status) {
        return problem;
    }
    let code = status.code();
    // The node has none of the service's own credentials.
    if matches!(code, Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied) {
        Problem::NoReflection
    } else if matches!(
        code,
        Code::ResourceExhausted | Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled
    ) {
        // The server has no free worker.
        Problem::Timeout("reflection requests")
    } else if code == Code::OutOfRange {
        Problem::Bounds(format!("more than {MAX_BYTES} bytes"))
    } else {
        let label = p2p_telemetry::code_label(code);
        Problem::Reflection(format!("{label}: {}", short(status.message())))
    }
}

/// Generates the client for one version of reflection. The versions have the same messages, but as different types.
macro_rules! reflection {
    ($version:ident) => {
        mod $version {
            use super::*;
            use tonic_reflection::pb::$version::{
                ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
                server_reflection_request::MessageRequest as Query,
                server_reflection_response::MessageResponse as Reply,
            };

            /// A reflection stream. Each request is sent after the response to the previous request.
            struct Session {
                sender: mpsc::Sender<ServerReflectionRequest>,
                responses: tonic::Streaming<tonic_reflection::pb::$version::ServerReflectionResponse>,
            }

            impl Session {
                /// Opens the stream with its `first` request. `None` if the server ends the stream with NOT_FOUND.
                async fn open(channel: &Channel, first: Query) -> Result<Option<Self>, Problem> {
                    let connection = channel.get(()).await?;
                    let (sender, requests) = mpsc::channel(1);
                    let mut client = ServerReflectionClient::new(connection)
                        .accept_compressed(CompressionEncoding::Gzip)
                        .accept_compressed(CompressionEncoding::Deflate)
                        .max_decoding_message_size(MAX_BYTES);
                    // Some servers send even their headers only after the first request.
                    if sender.send(to_request(first)).await.is_err() {
                        return Err(Problem::Reflection("the stream ended".to_owned()));
                    }
                    match client.server_reflection_info(ReceiverStream::new(requests)).await {
                        Ok(responses) => Ok(Some(Self { sender, responses: responses.into_inner() })),
                        Err(status) if status.code() == Code::NotFound => Ok(None),
                        Err(status) => Err(problem_of_status(&status)),
                    }
                }

                /// Sends `query`, and returns the result of [`Self::receive`].
                async fn request(&mut self, query: Query) -> Result<Option<Reply>, Problem> {
                    if self.sender.send(to_request(query)).await.is_err() {
                        return Err(Problem::Reflection("the stream ended early".to_owned()));
                    }
                    self.receive().await
                }

                /// The next response. `None` for NOT_FOUND, which some servers send as a response, and others as the status of
                /// the stream.
                async fn receive(&mut self) -> Result<Option<Reply>, Problem> {
                    match self.responses.message().await.map(|response| response?.message_response) {
                        Ok(Some(Reply::ErrorResponse(error)))
                            if error.error_code == Code::NotFound as i32 =>
                        {
                            Ok(None)
                        }
                        Ok(Some(response)) => Ok(Some(response)),
                        Ok(None) => Err(Problem::Reflection("the stream ended without an answer".to_owned())),
                        Err(status) if status.code() == Code::NotFound => Ok(None),
                        Err(status) => Err(problem_of_status(&status)),
                    }
                }
            }

            fn to_request(query: Query) -> ServerReflectionRequest {
                ServerReflectionRequest { host: String::new(), message_request: Some(query) }
            }

            /// Adds the files in `response`. `wanted` is the requested name, for the error.
            fn add(files: &mut Files, response: Reply, wanted: &str) -> Result<(), Problem> {
                match response {
                    Reply::FileDescriptorResponse(reply) => {
                        reply.file_descriptor_proto.into_iter().try_for_each(|file| files.add(file.into()))
                    }
                    Reply::ErrorResponse(error) => Err(Problem::Reflection(format!(
                        "asked for {:?}: {}",
                        short(wanted),
                        short(&error.error_message)
                    ))),
                    Reply::AllExtensionNumbersResponse(_) | Reply::ListServicesResponse(_) => {
                        Err(Problem::Reflection("the answer does not match the question".to_owned()))
                    }
                }
            }

            pub(crate) async fn list(channel: &Channel) -> Result<Vec<String>, Problem> {
                let first = Query::ListServices(String::new());
                let Some(mut session) = Session::open(channel, first).await? else {
                    return Ok(Vec::new());
                };
                let Some(Reply::ListServicesResponse(list)) = session.receive().await? else {
                    return Ok(Vec::new());
                };
                Ok(list.service.into_iter().map(|service| service.name).collect())
            }

            pub(crate) async fn reflect(
                service: &ServiceName,
                channel: &Channel,
            ) -> Result<Option<Files>, Problem> {
                let first = Query::FileContainingSymbol(service.to_string());
                let Some(mut session) = Session::open(channel, first).await? else { return Ok(None) };
                let Some(response) = session.receive().await? else { return Ok(None) };
                let mut files = Files::default();
                add(&mut files, response, service.as_str())?;
                while let Some(missing) = files.missing().map(str::to_owned) {
                    let response = session.request(Query::FileByFilename(missing.clone())).await;
                    let added = match response {
                        Ok(Some(response)) => add(&mut files, response, &missing),
                        Ok(None) => Ok(()),
                        Err(problem) => Err(problem),
                    };
                    if files.contains(&missing) {
                        continue;
                    }
                    // A file that the server has not delivered may be one of Protobuf's own. Only otherwise is that an error.
                    let Some(file) = well_known(&missing) else {
                        added?;
                        return Err(Problem::Reflection(format!(
                            "it does not provide {:?}",
                            short(&missing)
                        )));
                    };
                    files.add(file)?;
                }
                Ok(Some(files))
            }
        }
    };
}

reflection!(v1);
reflection!(v1alpha);
