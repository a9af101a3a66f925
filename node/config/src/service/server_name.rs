//! The value of a service's `tls_server_name`.

use rustls_pki_types::ServerName;
use std::{fmt, str::FromStr};

/// A DNS name or an IP address, against which a server's certificate is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsServerName(pub ServerName<'static>);

/// A text that is no [`TlsServerName`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("tls_server_name is a name such as api.internal, without a scheme, a port or a wildcard")]
pub struct InvalidTlsServerName;

impl FromStr for TlsServerName {
    type Err = InvalidTlsServerName;

    fn from_str(text: &str) -> Result<Self, InvalidTlsServerName> {
        ServerName::try_from(text.to_owned()).map(Self).map_err(|_| InvalidTlsServerName)
    }
}

impl fmt::Display for TlsServerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.to_str())
    }
}
