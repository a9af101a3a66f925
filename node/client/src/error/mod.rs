//! Errors of connections and calls.
//!
//! Transport libraries report "transport error" and keep the cause at the end of a chain of sources, partly inside an
//! `io::Error`, whose `source` skips the error that it wraps. [`connect_error`] follows the chain to the cause and turns it into
//! a readable message.

use crate::endpoint::Endpoint;
use p2p_transport::tls::STALLED;
use p2p_types::Role;
use rustls::{AlertDescription, CertificateError};
use std::{error::Error, io, time::Duration};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// The kind of a failure, from the caller's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// Nothing responds at the address, or the cluster cannot reach a provider. A retry may help.
    Unreachable,
    /// The two sides do not trust each other's certificates.
    Tls,
    /// The node could not authenticate the caller.
    Unauthenticated,
    /// The node knows the caller, and refuses the call.
    Denied,
    /// No such node, service or method.
    NotFound,
    /// No response in time; whether the call had an effect is unknown.
    DeadlineExceeded,
    /// Anything else.
    Other,
}

/// Why a connection could not be opened.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnectError {
    /// TLS needs a CA to trust.
    #[error("no CA certificate was given")]
    NoCa,
    /// The given CA, certificate or key cannot be used; nothing was sent.
    #[error("the certificate files cannot be used: {reason}")]
    Files {
        /// The problem with them.
        reason: String,
    },
    /// Nothing responds at the address.
    #[error("cannot reach {endpoint}: {reason}")]
    Unreachable {
        /// The address of the node.
        endpoint: Endpoint,
        /// The cause, as reported by the operating system or the other side.
        reason: String,
    },
    /// The handshake failed.
    #[error("{sentence}")]
    Tls {
        /// The address of the node.
        endpoint: Endpoint,
        /// The message: whose certificate was refused by whom, and why.
        sentence: String,
        /// Whether the node refused our certificate, rather than we the node's.
        refused_by_node: bool,
        /// The cause, if p2pctl handles it specially.
        #[doc(hidden)]
        distrust: Option<CertificateRejection>,
    },
    /// TCP has connected, but the TLS handshake got no response in time.
    #[error("cannot reach {endpoint}: {STALLED}")]
    Stalled {
        /// The address of the node.
        endpoint: Endpoint,
    },
    /// Connecting took too long.
    #[error("{endpoint} did not answer within {timeout:?}")]
    TimedOut {
        /// The address of the node.
        endpoint: Endpoint,
        /// The timeout.
        timeout: Duration,
    },
}

/// Why one side of a handshake does not accept the other's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateRejection {
    /// The node refuses the client's certificate as revoked.
    Revoked,
    /// The node's certificate is from a CA that the client does not trust.
    OtherCa,
    /// The node's certificate is trusted, but lacks the name that was dialled.
    WrongName,
}

impl ConnectError {
    /// The kind of the failure.
    #[doc(hidden)]
    pub(crate) fn kind(&self) -> ErrorKind {
        match self {
            Self::NoCa | Self::Files { .. } => ErrorKind::Other,
            Self::Unreachable { .. } => ErrorKind::Unreachable,
            Self::Tls { .. } => ErrorKind::Tls,
            Self::Stalled { .. } | Self::TimedOut { .. } => ErrorKind::DeadlineExceeded,
        }
    }
}

/// One error whose message names each of `errors`, which come from different nodes. It is a TLS error if there is one, since
/// waiting does not cure that.
pub(crate) fn combined(mut errors: Vec<ConnectError>) -> Option<ConnectError> {
    if errors.len() < 2 {
        return errors.pop();
    }
    let leading = errors.iter().position(|error| error.kind() == ErrorKind::Tls).unwrap_or(0);
    let leading = errors.remove(leading);
    let rest: Vec<String> = errors.iter().map(ToString::to_string).collect();
    let rest = rest.join("; ");
    let (endpoint, reason) = match leading {
        ConnectError::NoCa | ConnectError::Files { .. } => return Some(leading),
        ConnectError::Tls { endpoint, sentence, refused_by_node, distrust } => {
            let sentence = format!("{sentence}; {rest}");
            return Some(ConnectError::Tls { endpoint, sentence, refused_by_node, distrust });
        }
        ConnectError::Unreachable { endpoint, reason } => (endpoint, reason),
        ConnectError::Stalled { endpoint } => (endpoint, STALLED.to_owned()),
        ConnectError::TimedOut { endpoint, timeout } => (endpoint, format!("no answer within {timeout:?}")),
    };
    Some(ConnectError::Unreachable { endpoint, reason: format!("{reason}; {rest}") })
}

/// The source of the status of a call that got no response in time. It names the node, which the channel may have left since.
#[derive(Debug, thiserror::Error)]
#[error("{endpoint} did not answer in time")]
pub(crate) struct Overdue {
    pub(crate) endpoint: Endpoint,
    pub(crate) source: tonic::TimeoutExpired,
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The connection broke, or the node refused it after the handshake.
    #[error(transparent)]
    Connection(#[from] ConnectError),
    /// No response in time; whether the call had an effect is unknown.
    #[error("{endpoint} did not answer within {timeout:?}")]
    DeadlineExceeded {
        /// The address of the node.
        endpoint: Endpoint,
        /// The timeout.
        timeout: Duration,
    },
    /// The node responded with an error.
    #[error("{}", message_of(.0))]
    Status(Status),
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

impl CallError {
    /// The error for `status`, the outcome of a call to `endpoint` with `timeout`.
    pub fn new(status: Status, endpoint: &Endpoint, timeout: Duration) -> Self {
        // Only a status created on this side has a source; a status from the node has no source.
        let Some(source) = status.source() else {
            return Self::Status(status);
        };
        if causes(source).any(|cause| cause.is::<tonic::TimeoutExpired>()) {
            let overdue = causes(source).find_map(|cause| cause.downcast_ref::<Overdue>());
            let endpoint = overdue.map_or(endpoint, |overdue| &overdue.endpoint);
            return Self::DeadlineExceeded { endpoint: endpoint.clone(), timeout };
        }
        let connect_cause = causes(source).find_map(|cause| cause.downcast_ref::<ConnectError>());
        Self::Connection(connect_cause.cloned().unwrap_or_else(|| connect_error(source, endpoint)))
    }

    /// The coordinators listed by the node, if it refused the call because only coordinators can handle it. Empty for other
    /// errors, or if no coordinator is alive.
    pub fn coordinators(&self) -> Vec<Endpoint> {
        let Self::Status(status) = self else { return Vec::new() };
        let info = status.get_details_error_info().filter(|info| info.reason == "NOT_COORDINATOR");
        let list = info.and_then(|info| info.metadata.get("coordinators").cloned()).unwrap_or_default();
        list.split(',').filter_map(|address| address.parse().ok()).collect()
    }

    /// Whether the node refused the caller rather than the request, so that another principal might be allowed to make it.
    pub fn refuses_principal(&self) -> bool {
        self.detail("principal").is_some()
    }

    /// The value of `key` in the status's `ErrorInfo`.
    pub fn detail(&self, key: &str) -> Option<String> {
        let Self::Status(status) = self else { return None };
        status.get_details_error_info()?.metadata.remove(key)
    }

    /// The protocol of a service that has no schema because it is not gRPC.
    pub fn protocol(&self) -> Option<String> {
        self.detail("protocol")
    }

    /// Whether a change of the policy has failed because another change came first.
    pub fn is_conflict(&self) -> bool {
        self.detail(p2p_types::POLICY_CONFLICT).is_some()
    }

    /// The kind of the failure.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Connection(error) => error.kind(),
            Self::DeadlineExceeded { .. } => ErrorKind::DeadlineExceeded,
            Self::Status(status) => kind_of(status.code()),
        }
    }
}

fn message_of(status: &Status) -> String {
    if status.message().is_empty() {
        format!("the node answered: {}", status.code().description())
    } else {
        status.message().to_owned()
    }
}

/// The kind of a status sent by the node itself.
fn kind_of(code: Code) -> ErrorKind {
    match code {
        Code::Unavailable => ErrorKind::Unreachable,
        Code::Unauthenticated => ErrorKind::Unauthenticated,
        Code::PermissionDenied => ErrorKind::Denied,
        Code::NotFound | Code::Unimplemented => ErrorKind::NotFound,
        Code::DeadlineExceeded => ErrorKind::DeadlineExceeded,
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::InvalidArgument
        | Code::AlreadyExists
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::OutOfRange
        | Code::Internal
        | Code::DataLoss => ErrorKind::Other,
    }
}

/// Converts a transport error of any HTTP or gRPC client, by the cause at the end of its chain of sources.
pub fn connect_error(error: &(dyn Error + 'static), endpoint: &Endpoint) -> ConnectError {
    if let Some(tls) = causes(error).find_map(|cause| cause.downcast_ref::<rustls::Error>()) {
        return tls_error(tls, endpoint);
    }
    let text = innermost(error);
    // h2 keeps only the text of the error that broke its connection.
    if let Some((_, alert)) = text.split_once("received fatal alert: ") {
        return refused_by_node(alert, endpoint);
    }
    let io_error = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>()).last();
    let reason = io_error.map_or(text, io_reason);
    ConnectError::Unreachable { endpoint: endpoint.clone(), reason }
}

/// Why the CA, certificate or key given to a TLS library cannot be used.
pub fn files_error(error: &(dyn Error + 'static)) -> ConnectError {
    let tls = causes(error).find_map(|cause| cause.downcast_ref::<rustls::Error>());
    let mismatch = tls.is_some_and(|error| matches!(error, rustls::Error::InconsistentKeys(_)));
    let reason = if mismatch {
        "the private key does not belong to the certificate".to_owned()
    } else {
        innermost(error)
    };
    ConnectError::Files { reason }
}

/// The message of the last error in the chain of sources.
pub(crate) fn innermost(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

/// The error and all its causes, outermost first, including those wrapped in an error of I/O or h2, which `source` skips.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |cause| {
        let cause: &'a (dyn Error + 'static) = *cause;
        let wrapped = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        match (wrapped, cause.downcast_ref::<h2::Error>().and_then(h2::Error::get_io)) {
            (Some(inner), _) => Some(inner as &(dyn Error + 'static)),
            (None, Some(inner)) => Some(inner),
            (None, None) => cause.source(),
        }
    })
}

/// Describes an I/O error in plain words, where the system's text is unclear.
fn io_reason(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::ConnectionRefused {
        return "connection refused".to_owned();
    }
    if error.kind() == io::ErrorKind::TimedOut {
        return "no answer to the connection attempt".to_owned();
    }
    // HTTP clients do not connect through our `dial`, which would have translated this error. `PermissionDenied` is not
    // translated, since it may come from a Unix socket.
    if error.kind() == io::ErrorKind::HostUnreachable {
        return p2p_transport::connect::REJECTED.to_owned();
    }
    let closed = [
        io::ErrorKind::ConnectionReset,
        io::ErrorKind::ConnectionAborted,
        io::ErrorKind::BrokenPipe,
        io::ErrorKind::UnexpectedEof,
    ];
    if closed.contains(&error.kind()) {
        return "the other side closed the connection".to_owned();
    }
    error.to_string()
}

fn tls_error(error: &rustls::Error, endpoint: &Endpoint) -> ConnectError {
    if let rustls::Error::InvalidCertificate(reason) = error {
        let sentence = certificate_sentence(reason, endpoint);
        let distrust = distrust_of(reason);
        return ConnectError::Tls { endpoint: endpoint.clone(), sentence, refused_by_node: false, distrust };
    }
    if let rustls::Error::AlertReceived(alert) = error {
        return refused_by_node(alert_name(*alert), endpoint);
    }
    if matches!(error, rustls::Error::InvalidMessage(_)) {
        let reason = "what listens there does not speak TLS".to_owned();
        return ConnectError::Unreachable { endpoint: endpoint.clone(), reason };
    }
    let sentence = format!("the TLS handshake with {endpoint} failed: {error}");
    ConnectError::Tls { endpoint: endpoint.clone(), sentence, refused_by_node: false, distrust: None }
}

fn alert_name(alert: AlertDescription) -> &'static str {
    alert.as_str().unwrap_or("an unknown alert")
}

/// The error for the TLS `alert` with which a node has refused the connection.
fn refused_by_node(alert: &str, endpoint: &Endpoint) -> ConnectError {
    let alert = alert.trim();
    let explanation = match alert {
        "CertificateRequired" => "it requires a client certificate",
        "CertificateExpired" => "it says that our certificate has expired",
        "CertificateRevoked" => "it says that our certificate was revoked",
        "UnknownCA" => "its CA did not issue our certificate",
        "ProtocolVersion" => "the two sides share no TLS version",
        _ => alert,
    };
    let sentence = format!("{endpoint} refused the TLS connection: {explanation}");
    let distrust = (alert == "CertificateRevoked").then_some(CertificateRejection::Revoked);
    ConnectError::Tls { endpoint: endpoint.clone(), sentence, refused_by_node: true, distrust }
}

/// The error for a genuine node that lacks the required `role`.
pub(crate) fn other_role(endpoint: &Endpoint, role: Role) -> ConnectError {
    let sentence = format!("the certificate of the node at {endpoint} is not that of a {role}");
    ConnectError::Tls { endpoint: endpoint.clone(), sentence, refused_by_node: false, distrust: None }
}

/// A CA of the same name, as after a rotation, causes a bad signature.
fn is_of_other_ca(reason: &CertificateError) -> bool {
    matches!(reason, CertificateError::UnknownIssuer | CertificateError::BadSignature)
}

fn distrust_of(reason: &CertificateError) -> Option<CertificateRejection> {
    if matches!(reason, CertificateError::NotValidForNameContext { .. }) {
        return Some(CertificateRejection::WrongName);
    }
    is_of_other_ca(reason).then_some(CertificateRejection::OtherCa)
}

/// The host name or address in webpki's notation of a subject's alternative name.
fn plain_name(name: &str) -> Option<&str> {
    let inner = name.strip_prefix("DnsName(").or_else(|| name.strip_prefix("IpAddress("))?;
    Some(inner.trim_matches(['"', ')']))
}

/// Explains why the node's certificate was not accepted.
fn certificate_sentence(reason: &CertificateError, endpoint: &Endpoint) -> String {
    let whose = format!("the certificate of the node at {endpoint}");
    if let CertificateError::NotValidForNameContext { expected, presented } = reason {
        let names: Vec<_> = presented.iter().filter_map(|name| plain_name(name)).collect();
        return format!("{whose} is not for {:?}, only for {}", expected.to_str(), names.join(", "));
    }
    if matches!(reason, CertificateError::Expired | CertificateError::ExpiredContext { .. }) {
        return format!("{whose} has expired");
    }
    if matches!(reason, CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. }) {
        return format!("{whose} is not valid yet; compare the clocks of both hosts");
    }
    if is_of_other_ca(reason) {
        return format!("{whose} was not issued by the CA that you trust");
    }
    format!("{whose} is not acceptable: {reason}")
}

#[cfg(test)]
mod tests;
