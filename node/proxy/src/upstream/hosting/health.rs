//! Health checks of upstreams.
//!
//! A check takes the path of calls: it speaks the protocol of a database, or does what the setting `health` names. A `health_url`
//! must pass as well. A failure only describes what was found. The caller decides whether the instance is avoided, or *fenced*:
//! cut off from all calls, as a database that is no longer the primary must be.

use super::{database, first_response};
use crate::{
    database::Routine,
    upstream::{
        Settings,
        connection::{
            channel::{Channel, HealthEndpoint, probe},
            dial::{DialError, Dialler, Stream},
        },
        problem::Problem,
    },
};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use p2p_balancer::instance::Check;
use p2p_config::{HealthCheck, UpstreamAddress, service::HealthUrl};
use p2p_proto::health::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use p2p_transport::liveness::with_background;
use p2p_types::{Database, ServiceName};
use std::{collections::BTreeSet, future::pending, sync::OnceLock, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    time::{Instant, timeout_at},
};
use tonic::{Code, codec::CompressionEncoding};

/// How long the body of a response is read, once its status has decided the check.
const BODY_TIMEOUT: Duration = Duration::from_millis(200);
/// The maximum size of a response, in bytes.
const RESPONSE_MAX: usize = 4096;

/// A failed check.
#[derive(Debug)]
pub(crate) struct CheckFailure {
    pub(crate) problem: Problem,
    /// Whether no response came. Only such a failure lets the lease of a registration run out.
    pub(crate) is_silent: bool,
    /// What the failure means for the state of the instance.
    pub(crate) check: Check,
    /// Whether the server may have declined on purpose, as with NOT_SERVING, Patroni's 503 or Vault's 429. A 404 suggests a
    /// wrong URL, a 401 or 403 a missing login, and a 500 a fault.
    pub(crate) has_declined: bool,
    /// Whether the failure may fence the instance. Only a health URL decides who is the primary.
    pub(crate) may_fence: bool,
    pub(crate) remedy: Option<Remedy>,
}

/// What may cure a failed check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Raise `health_timeout`.
    HealthTimeout,
    /// Set `health: tcp`, since the server may never respond to `HEAD /`.
    CheckOnlyPort,
    /// Set `health_host`, since the server may check the header `Host`.
    HealthHost,
    /// Let the server respond at its health path without a redirect.
    ExemptFromRedirect,
    /// Let the server respond at its health path without a login.
    ExemptFromLogin,
    /// The server may not be the database that its scheme declares.
    Scheme(Database),
    /// Let the database accept clients from the node's address.
    AdmitAddress(Database),
}

/// How a call of `grpc.health.v1.Health/Check` has ended.
enum GrpcCheck {
    Serving,
    /// There was no connection, or the response is not SERVING.
    Failed(CheckFailure),
    /// The server has ended the call with this error status, which the caller interprets.
    ErrorStatus(tonic::Status),
}

impl From<Problem> for CheckFailure {
    fn from(problem: Problem) -> Self {
        let is_silent = match &problem {
            Problem::Timeout(_) | Problem::Broken(_) => true,
            // After a TLS error the process has accepted the connection, and without a source address it was never dialled.
            Problem::Dial(error) => !matches!(**error, DialError::Tls { .. } | DialError::Source { .. }),
            Problem::Starting
            | Problem::NoResponseYet
            | Problem::NoReflection
            | Problem::NoService { .. }
            | Problem::Reflection(_)
            | Problem::Bounds(_)
            | Problem::Descriptors(_)
            | Problem::Conflict(_)
            | Problem::NotGranted(_)
            | Problem::Unhealthy(_)
            | Problem::Busy(_)
            | Problem::NoHealth
            | Problem::Ca(_) => false,
        };
        // A negative response has `Failed`. Any other problem makes the process `Unavailable` if one occurrence proves it, as a
        // refused connection does. A timeout or a broken connection may be a lost packet, and so is `NoResult`.
        let check = if matches!(problem, Problem::Unhealthy(_)) {
            Check::Failed
        } else if problem.is_certain() {
            Check::Unavailable
        } else {
            Check::NoResult
        };
        Self { problem, is_silent, check, has_declined: false, may_fence: true, remedy: None }
    }
}

/// Checks an upstream that is not hosted yet.
pub(crate) async fn check_new(
    name: &ServiceName,
    settings: &Settings,
    channel: &Channel,
) -> Result<(), CheckFailure> {
    check(name, settings, channel).await?;
    first_response::check(settings, channel).await
}

/// Performs a single health check of the configured kind.
pub(crate) async fn check(
    name: &ServiceName,
    settings: &Settings,
    channel: &Channel,
) -> Result<(), CheckFailure> {
    check_with_routine(Routine::Protocol, name, settings, channel).await
}

/// [`check`] for an upstream that seems healthy. A database gets its [`Routine`], which leaves no line in its log.
pub(crate) async fn check_routinely(
    name: &ServiceName,
    settings: &Settings,
    channel: &Channel,
) -> Result<(), CheckFailure> {
    let routine = settings.checked_database().map_or(Routine::Port, Routine::of);
    check_with_routine(routine, name, settings, channel).await
}

/// Checks the health URL, if any, and then the upstream itself. A database is checked by `routine`. `Routine::Port` sends it
/// nothing, so it is then checked like the other upstreams, which ignore `routine`.
async fn check_with_routine(
    routine: Routine,
    name: &ServiceName,
    settings: &Settings,
    channel: &Channel,
) -> Result<(), CheckFailure> {
    let connector = channel.connector();
    // This also holds for `health: none`, and for a standby, whose check ends at its URL.
    connector.dialler.check_source().map_err(|error| Problem::Dial(error.into()))?;
    if let Some(HealthEndpoint { url, dialler }) = &connector.health_url {
        let checked = tokio::time::timeout(settings.health_timeout, check_url(url, dialler, settings)).await;
        let result = checked.unwrap_or_else(|_elapsed| Err(Problem::Timeout("its health_url").into()));
        result.map_err(advise_on_timeout)?;
    }
    if let Some(database) = settings.checked_database()
        && routine != Routine::Port
    {
        return database::check(database, routine, channel, settings.health_timeout).await;
    }
    if connector.health_url.is_some() {
        return check_port_behind_url(settings, channel).await;
    }
    check_process(name, settings, channel).await.map_err(advise_on_timeout)
}

fn advise_on_timeout(mut failure: CheckFailure) -> CheckFailure {
    if matches!(failure.problem, Problem::Timeout(_)) {
        failure.remedy = Some(Remedy::HealthTimeout);
    }
    failure
}

/// Checks the port of an upstream whose health URL has passed. The URL may belong to another program, and is requested from
/// loopback, so it also passes while no call can reach the process.
async fn check_port_behind_url(settings: &Settings, channel: &Channel) -> Result<(), CheckFailure> {
    let problem =
        match tokio::time::timeout(settings.health_timeout, probe(channel, settings.protocol())).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(problem)) => problem,
            Err(_elapsed) => Problem::Dial(DialError::Timeout(settings.target()).into()),
        };
    // The URL has responded, which renews a lease. Only the URL decides who is the primary.
    Err(CheckFailure { is_silent: false, may_fence: false, ..problem.into() })
}

/// The check that the setting `health` names.
async fn check_process(
    name: &ServiceName,
    settings: &Settings,
    channel: &Channel,
) -> Result<(), CheckFailure> {
    let name = &settings.own_name(name);
    let health = settings.health;
    let protocol = settings.protocol();
    if protocol.is_grpc() && matches!(health, HealthCheck::Grpc | HealthCheck::Auto) {
        // Dials first: a dial has its own timeout, and a more precise error than a missing response.
        channel.get(()).await.map_err(Problem::from)?;
    }
    let checking = async {
        match health {
            HealthCheck::None => Ok(()),
            HealthCheck::Tcp => Ok(channel.connector().knock().await.map_err(Problem::from)?),
            HealthCheck::Auto if !protocol.is_grpc() => Ok(probe(channel, protocol).await?),
            HealthCheck::Grpc | HealthCheck::Auto => match call_check(name, settings, channel).await {
                GrpcCheck::Serving => Ok(()),
                GrpcCheck::Failed(failure) => Err(failure),
                GrpcCheck::ErrorStatus(status)
                    if health == HealthCheck::Auto && offers_no_health(&status) =>
                {
                    Ok(())
                }
                GrpcCheck::ErrorStatus(status) => {
                    Err(CheckFailure { is_silent: false, ..problem_of_status(&status).into() })
                }
            },
        }
    };
    let timeout = |_elapsed| Err(Problem::Timeout("the health check").into());
    tokio::time::timeout(settings.health_timeout, checking).await.unwrap_or_else(timeout)
}

/// Whether `status` means that the process has no health service, has no status in it, or reveals the status only to its own
/// users. The process has responded, which is enough for `health: auto`.
fn offers_no_health(status: &tonic::Status) -> bool {
    matches!(
        status.code(),
        Code::Unimplemented | Code::NotFound | Code::Unauthenticated | Code::PermissionDenied
    )
}

/// Whether [`check`] only begins a TCP handshake, so that the server never accepts the connection.
pub(crate) fn is_half_open(settings: &Settings) -> bool {
    let knocks = match settings.health {
        HealthCheck::Tcp => true,
        HealthCheck::Auto => !settings.protocol().is_grpc() && !settings.upstream.is_tls(),
        HealthCheck::None | HealthCheck::Grpc => false,
    };
    knocks && settings.health_url.is_none() && settings.checked_database().is_none()
}

/// Checks each of the `services` of a pattern, and returns the services that report NOT_SERVING. A service without a usable
/// response stays as it was `before`.
pub(crate) async fn not_serving(
    services: impl Iterator<Item = &ServiceName>,
    before: &BTreeSet<ServiceName>,
    settings: &Settings,
    channel: &Channel,
) -> BTreeSet<ServiceName> {
    let mut declining = BTreeSet::new();
    if settings.health_url.is_some() || !matches!(settings.health, HealthCheck::Grpc | HealthCheck::Auto) {
        return declining;
    }
    let deadline = Instant::now() + settings.health_timeout;
    // One after the other, so that the checks occupy at most one worker of the process.
    for name in services {
        let own_name = settings.own_name(name);
        let response = timeout_at(deadline, call_check_for(own_name.as_str(), settings, channel)).await;
        let has_declined = match response {
            Ok(GrpcCheck::Serving) => false,
            Ok(GrpcCheck::Failed(failure)) if !failure.is_silent => failure.has_declined,
            // The process has no health service.
            Ok(GrpcCheck::ErrorStatus(status)) if status.code() == Code::Unimplemented => break,
            // The service has no status of its own.
            Ok(GrpcCheck::ErrorStatus(status)) if status.code() == Code::NotFound => false,
            Ok(GrpcCheck::Failed(_) | GrpcCheck::ErrorStatus(_)) | Err(_) => before.contains(name),
        };
        if has_declined {
            declining.insert(name.clone());
        }
    }
    declining
}

/// The problem of a server that responds with NOT_SERVING, or another `status` but SERVING.
pub(crate) fn problem_of_serving_status(status: ServingStatus) -> Problem {
    Problem::Unhealthy(status.as_str_name().to_owned())
}

/// Checks the health `url` with a GET over a new connection. Any 2xx passes.
async fn check_url(url: &HealthUrl, dialler: &Dialler, settings: &Settings) -> Result<(), CheckFailure> {
    let failed = |error: &dyn std::fmt::Display| CheckFailure {
        problem: Problem::Unhealthy(format!("nothing at {}: {}", url.redacted(), short(&error.to_string()))),
        is_silent: true,
        check: Check::NoResult,
        has_declined: false,
        may_fence: true,
        remedy: None,
    };
    let is_own_port = url.is_relative()
        || matches!(&settings.upstream, UpstreamAddress::Tcp(own) if own.address == url.server.address);
    let stream = dialler.dial_http().await.map_err(|error| {
        // A refusal at the port of the process itself is certain. A refusal at another port says nothing about the process.
        let is_stopping = is_own_port && matches!(error, DialError::Refused(_));
        CheckFailure {
            check: if is_stopping { Check::Unavailable } else { Check::NoResult },
            ..failed(&error)
        }
    })?;
    // hyper talks to a pipe, which `request_first` connects to the server.
    let (client, pipe) = tokio::io::duplex(RESPONSE_MAX);
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(client)).await.map_err(|error| failed(&error))?;
    let request = match &settings.health_host {
        Some(host) => Request::get(&url.path).header(header::HOST, host.to_string()),
        None => Request::get(&url.path).header(header::HOST, dialler.authority()),
    };
    let request =
        request.header(header::CONNECTION, "close").body(String::new()).map_err(|error| failed(&error))?;
    // The I/O error of the real connection. hyper sees only that the pipe has closed.
    let pipe_error = OnceLock::<std::io::Error>::new();
    let exchange = async {
        let response = sender.send_request(request).await.map_err(|error| match pipe_error.get() {
            // With TLS 1.3, a client is refused only after the handshake.
            Some(cause) if dialler.url.address.is_tls() => failed(&format!(
                "it may want a client certificate (tls_cert, tls_key), or another one: {cause}"
            )),
            Some(_) | None => failed(&error),
        })?;
        let status = response.status();
        // Unread bytes would reset the connection, which servers log.
        tokio::time::timeout(BODY_TIMEOUT, Limited::new(response.into_body(), RESPONSE_MAX).collect())
            .await
            .ok();
        if status.is_success() { Ok(()) } else { Err(failure_of_status(status, url)) }
    };
    let drive = async {
        // Errors of these two futures also fail the request, which reports them.
        let copy = async { request_first(pipe, stream).await.map_err(|error| pipe_error.set(error)) };
        drop(tokio::join!(connection, copy));
        pending().await
    };
    with_background(drive, exchange).await
}

/// The failure of a health URL that responds with `status`, which is not 2xx.
fn failure_of_status(status: StatusCode, url: &HealthUrl) -> CheckFailure {
    let redirect = if status.is_redirection() { " (a redirect)" } else { "" };
    let response = format!("HTTP {}{redirect} at {}", status.as_u16(), url.redacted());
    let mut failure = CheckFailure::from(Problem::Unhealthy(response));
    failure.has_declined = !matches!(
        status,
        StatusCode::UNAUTHORIZED
            | StatusCode::FORBIDDEN
            | StatusCode::NOT_FOUND
            | StatusCode::INTERNAL_SERVER_ERROR
    );
    // Django refuses an unknown `Host` with 400, and Rails with 403.
    if matches!(status, StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN) {
        failure.remedy = Some(Remedy::HealthHost);
    } else if status == StatusCode::UNAUTHORIZED {
        failure.remedy = Some(Remedy::ExemptFromLogin);
    } else if status.is_redirection() {
        failure.remedy = Some(Remedy::ExemptFromRedirect);
    }
    failure
}

/// Passes on a request without a body, and only then the response. Scripts respond before they read, which hyper rejects.
async fn request_first(mut client: DuplexStream, mut server: Box<dyn Stream>) -> std::io::Result<()> {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        request.push(client.read_u8().await?);
    }
    // The server may have responded and closed already.
    server.write_all(&request).await.and(server.flush().await).ok();
    tokio::io::copy(&mut server, &mut client).await.map(drop)
}

/// Calls `Check` for the service, or for the whole process if the service has no separate state.
async fn call_check(name: &ServiceName, settings: &Settings, channel: &Channel) -> GrpcCheck {
    if name.package_pattern().is_none() {
        let response = call_check_for(name.as_str(), settings, channel).await;
        let is_unknown =
            matches!(&response, GrpcCheck::ErrorStatus(status) if status.code() == Code::NotFound);
        if !is_unknown {
            return response;
        }
    }
    call_check_for("", settings, channel).await
}

/// The problem of a server that ends `Check` with the error `status`.
fn problem_of_status(status: &tonic::Status) -> Problem {
    let code = status.code();
    if code == Code::Unimplemented {
        return Problem::NoHealth;
    }
    // The check has timed out at the server, or found no free worker there.
    if matches!(code, Code::DeadlineExceeded | Code::Cancelled | Code::ResourceExhausted) {
        return Problem::Timeout("the health check");
    }
    Problem::Unhealthy(format!("{}: {}", p2p_telemetry::code_label(code), short(status.message())))
}

/// Calls `Check` for `service`, which is empty for the whole process.
async fn call_check_for(service: &str, settings: &Settings, channel: &Channel) -> GrpcCheck {
    let connection = match channel.get(()).await {
        Ok(connection) => connection,
        Err(error) => return GrpcCheck::Failed(Problem::from(error).into()),
    };
    let mut client = HealthClient::new(connection)
        .accept_compressed(CompressionEncoding::Gzip)
        .accept_compressed(CompressionEncoding::Deflate)
        .max_decoding_message_size(RESPONSE_MAX);
    let mut request = tonic::Request::new(HealthCheckRequest { service: service.to_owned() });
    request.set_timeout(settings.health_timeout);
    match client.check(request).await {
        Ok(response) => {
            let status = response.into_inner().status();
            if status == ServingStatus::Serving {
                return GrpcCheck::Serving;
            }
            let has_declined = status == ServingStatus::NotServing;
            GrpcCheck::Failed(CheckFailure { has_declined, ..problem_of_serving_status(status).into() })
        }
        Err(status) => match problem_of_broken_connection(&status) {
            Some(problem) => GrpcCheck::Failed(problem.into()),
            None => GrpcCheck::ErrorStatus(status),
        },
    }
}

/// The problem behind a status that was created locally because the connection broke; `None` for a status that the server has
/// sent.
pub(crate) fn problem_of_broken_connection(status: &tonic::Status) -> Option<Problem> {
    let error = std::error::Error::source(status)?;
    // Some servers reset a stream at its deadline.
    if error.downcast_ref::<h2::Error>().is_some_and(|error| error.reason() == Some(h2::Reason::CANCEL)) {
        return Some(Problem::Timeout("a request"));
    }
    Some(Problem::Broken(format!("the connection: {}", p2p_types::error_chain(error))))
}

/// Shortens a message of a process to fit on a line, without control characters.
pub(crate) fn short(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(200).collect()
}
