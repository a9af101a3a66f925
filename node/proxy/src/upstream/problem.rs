//! Everything that can be wrong with an upstream.

use super::connection::dial::DialError;
use p2p_schema::SchemaError;
use std::sync::Arc;

/// Why an upstream's service is not being served. Admins see the problem; callers only learn that nobody provides the service.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Problem {
    /// Just started: nothing is known yet.
    #[error("it is being checked for the first time")]
    Starting,
    /// The port of an HTTP server is open, but its application may still be loading.
    #[error("its port is open, but it has not responded to a request yet")]
    NoResponseYet,
    /// A dial failed.
    #[error(transparent)]
    Dial(#[from] Arc<DialError>),
    /// No response in time.
    #[error("it does not answer {0} in time")]
    Timeout(&'static str),
    /// The connection broke.
    #[error("it drops {0}")]
    Broken(String),
    /// The process does not implement gRPC reflection.
    #[error(
        "it offers no gRPC reflection that lists its services; name a service or a pattern such as 'shop.*', or provide its \
         .proto files (--proto FILE, or proto in services:)"
    )]
    NoReflection,
    /// Reflection does not know the service.
    #[error("it does not implement the service; {listed}")]
    NoService {
        /// A hint with the services that the process lists.
        listed: String,
    },
    /// Reflection failed or gave an invalid response.
    #[error("its gRPC reflection failed: {0}")]
    Reflection(String),
    /// The descriptors exceed a limit.
    #[error("its descriptors are refused: {0}")]
    Bounds(String),
    /// The descriptors are invalid or incomplete.
    #[error("its descriptors are unusable: {0}")]
    Descriptors(String),
    /// The service conflicts with a service of this or another node, such as by the streaming kind of a method.
    #[error("{0}")]
    Conflict(String),
    /// The node's certificate does not grant the service.
    #[error("{0}")]
    NotGranted(String),
    /// `grpc.health.v1` reports that the process is not serving, or an error.
    #[error("its health check answers {0}")]
    Unhealthy(String),
    /// A database refuses commands for now, which makes it a last resort.
    #[error("its health check answers {0}")]
    Busy(String),
    /// The process does not implement `grpc.health.v1`, which the settings require.
    #[error("it implements no grpc.health.v1; add it there, or choose health auto, tcp or none")]
    NoHealth,
    /// The CA certificates in its settings are unusable.
    #[error("the CA certificates (tls_ca) are unusable: {0}")]
    Ca(String),
}

impl From<SchemaError> for Problem {
    fn from(error: SchemaError) -> Self {
        let message = error.to_string();
        match error {
            SchemaError::ImportCycle(_) | SchemaError::TooMany { .. } => Self::Bounds(message),
            SchemaError::Unreadable(_)
            | SchemaError::Descriptors(_)
            | SchemaError::Twice(_)
            | SchemaError::Edition(_)
            | SchemaError::NoService(_)
            | SchemaError::Method(_) => Self::Descriptors(message),
        }
    }
}

impl Problem {
    /// All metric labels except the labels of `DialError`, so that every series exists from the start.
    pub(super) const LABELS: [&str; 13] = [
        "starting",
        "timeout",
        "broken",
        "no_reflection",
        "no_service",
        "reflection",
        "descriptor_bounds",
        "descriptors",
        "conflict",
        "not_granted",
        "unhealthy",
        "no_health",
        "ca",
    ];

    /// The label for metrics: one of `LABELS`, or of `DialError::LABELS`.
    pub(crate) fn as_str(&self) -> &'static str {
        match self {
            Self::Starting | Self::NoResponseYet => "starting",
            Self::Dial(error) => error.as_str(),
            Self::Timeout(_) => "timeout",
            Self::Broken(_) => "broken",
            Self::NoReflection => "no_reflection",
            Self::NoService { .. } => "no_service",
            Self::Reflection(_) => "reflection",
            Self::Bounds(_) => "descriptor_bounds",
            Self::Descriptors(_) => "descriptors",
            Self::Conflict(_) => "conflict",
            Self::NotGranted(_) => "not_granted",
            Self::Unhealthy(_) | Self::Busy(_) => "unhealthy",
            Self::NoHealth => "no_health",
            Self::Ca(_) => "ca",
        }
    }

    /// Whether a single occurrence is enough to stop sending calls to the process. A lost packet or a short stall is not enough.
    pub(crate) fn is_certain(&self) -> bool {
        match self {
            Self::Timeout(_) | Self::Broken(_) | Self::Busy(_) => false,
            Self::Dial(error) => !error.is_timeout(),
            Self::Starting
            | Self::NoResponseYet
            | Self::NoReflection
            | Self::NoService { .. }
            | Self::Reflection(_)
            | Self::Bounds(_)
            | Self::Descriptors(_)
            | Self::Conflict(_)
            | Self::NotGranted(_)
            | Self::Unhealthy(_)
            | Self::NoHealth
            | Self::Ca(_) => true,
        }
    }
}
