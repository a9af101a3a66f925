//! Health checks of upstreams.

use super::{Settings, channel::Channel, problem::Problem};
use p2p_config::HealthCheck;
use p2p_core::ServiceName;
use p2p_proto::health::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use std::time::Duration;
use tonic::{Code, codec::CompressionEncoding};

/// Timeout of a health check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum size of an answer, in bytes.
const ANSWER_MAX: usize = 4096;

/// Performs a single health check of the configured kind.
pub(super) async fn check(name: &ServiceName, settings: &Settings, channel: &Channel) -> Result<(), Problem> {
    if matches!(settings.health, HealthCheck::Grpc | HealthCheck::Auto) {
        // Dials first: a dial has its own timeout, and a more precise error than a missing answer.
        channel.get(()).await?;
    }
    let asked = async {
        match settings.health {
            HealthCheck::None => Ok(()),
            HealthCheck::Tcp => Ok(channel.connector().knock().await?),
            HealthCheck::Grpc => ask(name, channel).await.unwrap_or_else(|status| Err(refused(&status))),
            HealthCheck::Auto => ask(name, channel).await.unwrap_or_else(|status| {
                // The process has responded. It has no health service, no status in it, or shows that only to its own users.
                let alive =
                    [Code::Unimplemented, Code::NotFound, Code::Unauthenticated, Code::PermissionDenied];
                if alive.contains(&status.code()) { Ok(()) } else { Err(refused(&status)) }
            }),
        }
    };
    let timeout = |_elapsed| Err(Problem::Timeout("the health check"));
    tokio::time::timeout(CHECK_TIMEOUT, asked).await.unwrap_or_else(timeout)
}

/// Calls `Check` for the service, or for the whole process if the service has no separate state.
async fn ask(name: &ServiceName, channel: &Channel) -> Result<Result<(), Problem>, tonic::Status> {
    if name.package_pattern().is_none() {
        match ask_for(name.as_str(), channel).await {
            Err(status) if status.code() == Code::NotFound => {}
            asked => return asked,
        }
    }
    ask_for("", channel).await
}

fn refused(status: &tonic::Status) -> Problem {
    let code = status.code();
    if code == Code::Unimplemented {
        return Problem::NoHealth;
    }
    // The check has timed out at the server, or found no free worker there.
    if matches!(code, Code::DeadlineExceeded | Code::Cancelled | Code::ResourceExhausted) {
        return Problem::Timeout("the health check");
    }
    Problem::Unhealthy(format!("{}: {}", crate::registry::code_word(code), short(status.message())))
}

async fn ask_for(service: &str, channel: &Channel) -> Result<Result<(), Problem>, tonic::Status> {
    let connection = match channel.get(()).await {
        Ok(connection) => connection,
        Err(error) => return Ok(Err(error.into())),
    };
    let mut client = HealthClient::new(connection)
        .accept_compressed(CompressionEncoding::Gzip)
        .accept_compressed(CompressionEncoding::Deflate)
        .max_decoding_message_size(ANSWER_MAX);
    let mut request = tonic::Request::new(HealthCheckRequest { service: service.to_owned() });
    request.set_timeout(CHECK_TIMEOUT);
    match client.check(request).await {
        Ok(answer) => {
            let status = answer.into_inner().status();
            let serving = status == ServingStatus::Serving;
            Ok(if serving { Ok(()) } else { Err(Problem::Unhealthy(status.as_str_name().to_owned())) })
        }
        Err(status) => match broken(&status) {
            Some(problem) => Ok(Err(problem)),
            None => Err(status),
        },
    }
}

/// The problem behind a status that was created locally because the connection broke.
pub(super) fn broken(status: &tonic::Status) -> Option<Problem> {
    let error = std::error::Error::source(status)?;
    // Some servers reset a stream at its deadline.
    if error.downcast_ref::<h2::Error>().is_some_and(|error| error.reason() == Some(h2::Reason::CANCEL)) {
        return Some(Problem::Timeout("a request"));
    }
    Some(Problem::Broken(format!("the connection: {}", p2p_peer::error_chain(error))))
}

/// Shortens a message of a process to fit on a line, without control characters.
pub(super) fn short(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(200).collect()
}
