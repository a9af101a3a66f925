//! The values of a service's health settings.

use super::{UpstreamAddress, UpstreamUrl};
use p2p_types::redact::Redacted;
use std::{fmt, str::FromStr, time::Duration};

/// Default interval of health checks.
pub const HEALTH_INTERVAL: Duration = Duration::from_secs(5);
/// Allowed intervals of health checks.
pub const HEALTH_INTERVALS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(3600);
/// Default timeout of a health check.
pub const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// The length of the longest name in DNS, with a port.
const HOST_MAX: usize = 259;

/// An HTTP endpoint that reports whether an upstream may get calls. Its query may hold a key, so messages use [`Self::redacted`].
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HealthUrl {
    /// The URL's server, unless the URL [is relative](Self::is_relative).
    pub server: UpstreamUrl,
    /// The path, with the query.
    pub path: String,
    relative: bool,
}

/// Why a text is no [`HealthUrl`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidHealthUrl {
    /// The URL is malformed.
    #[error(
        "health_url is http://HOST:PORT/PATH, the same with https, or /PATH for an HTTP service, in ASCII without spaces"
    )]
    Form,
    /// The URL has a user or a password.
    #[error("health_url takes no user or password; let the server answer its health path without a login")]
    Login,
}

impl FromStr for HealthUrl {
    type Err = InvalidHealthUrl;
    fn from_str(text: &str) -> Result<Self, InvalidHealthUrl> {
        if text.starts_with('/') && !text.starts_with("//") {
            // The host only makes the path parse as a URL. A relative URL never uses it.
            return Ok(Self { relative: true, ..format!("http://localhost{text}").parse()? });
        }
        let (scheme, rest) = text.split_once("://").ok_or(InvalidHealthUrl::Form)?;
        let default_port = if scheme == "https" { 443 } else { 80 };
        let (host, path) = rest.find('/').map_or((rest, "/"), |slash| rest.split_at(slash));
        let is_plain = path.bytes().all(|byte| byte.is_ascii_graphic() && !b"#<>`\"".contains(&byte));
        if host.contains('@') {
            return Err(InvalidHealthUrl::Login);
        }
        if !is_plain {
            return Err(InvalidHealthUrl::Form);
        }
        let server = format!("{scheme}://{host}")
            .parse::<UpstreamUrl>()
            .or_else(|_| format!("{scheme}://{host}:{default_port}").parse())
            .map_err(|_| InvalidHealthUrl::Form)?;
        Ok(Self { server, path: path.to_owned(), relative: false })
    }
}

impl HealthUrl {
    /// Whether the URL is only a path, which is requested from the upstream itself.
    pub fn is_relative(&self) -> bool {
        self.relative
    }

    /// The address of the URL's server, unless the URL [is relative](Self::is_relative).
    pub fn address(&self) -> Option<UpstreamAddress> {
        if self.relative { None } else { Some(UpstreamAddress::Tcp(self.server.clone())) }
    }

    fn origin(&self) -> String {
        if self.relative { String::new() } else { self.server.to_string() }
    }

    /// The URL without its query.
    pub fn redacted(&self) -> String {
        format!("{}{}", self.origin(), Redacted::new(&self.path))
    }
}

impl fmt::Debug for HealthUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.redacted())
    }
}

impl fmt::Display for HealthUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.origin(), self.path)
    }
}

/// How to check whether an upstream can take calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HealthCheck {
    /// By `grpc.health.v1` if the upstream implements that service, otherwise by whether it responds at all.
    #[default]
    Auto,
    /// By `grpc.health.v1`.
    Grpc,
    /// By a TCP connection.
    Tcp,
    /// Not at all.
    None,
}

/// The name of a health check that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a health check is auto, grpc, tcp or none")]
pub struct UnknownHealthCheck;

impl HealthCheck {
    /// The check's name in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Grpc => "grpc",
            Self::Tcp => "tcp",
            Self::None => "none",
        }
    }
}

impl FromStr for HealthCheck {
    type Err = UnknownHealthCheck;
    fn from_str(text: &str) -> Result<Self, UnknownHealthCheck> {
        let all = [Self::Auto, Self::Grpc, Self::Tcp, Self::None];
        all.into_iter().find(|check| check.as_str() == text).ok_or(UnknownHealthCheck)
    }
}

impl fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The value of a `Host` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthHost(String);

/// A text that is no [`HealthHost`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "health_host is a name such as shop.example.com, perhaps with a port, but without a scheme or a path"
)]
pub struct InvalidHealthHost;

impl FromStr for HealthHost {
    type Err = InvalidHealthHost;

    fn from_str(text: &str) -> Result<Self, InvalidHealthHost> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
        if text.is_empty() || text.len() > HOST_MAX || !text.bytes().all(is_allowed) {
            return Err(InvalidHealthHost);
        }
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for HealthHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
