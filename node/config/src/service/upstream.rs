//! The value of a service's `upstream`: where its process listens.

use crate::address::{InvalidAddress, SeedAddress, SeedHost};
use p2p_types::{Database, Protocol};
use std::{
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
};

/// Why a text is not the URL of an upstream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidUpstream {
    /// Neither http nor https.
    #[error(
        "write http://HOST:PORT, https://HOST:PORT or unix:/PATH for gRPC, the same with the protocol http for a REST API, \
         postgres://, mysql://, redis://, memcached:// or amqp://HOST for such a server, or tcp://HOST:PORT for anything else"
    )]
    Scheme,
    /// With a path, a query or a user.
    #[error("an upstream is a scheme, a host and a port, without a path")]
    Path,
    /// A database's URL with more than its address.
    #[error(
        "write only the scheme, host and port; the node needs no user, password, database or options, and clients give their own"
    )]
    Login,
    /// An invalid address.
    #[error(transparent)]
    Address(#[from] InvalidAddress),
}

/// The URL of an upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamUrl {
    /// Whether the upstream speaks TLS.
    pub tls: bool,
    /// Host and port.
    pub address: SeedAddress,
}

impl UpstreamUrl {
    /// Whether the server can only be on this host: a loopback address, or `localhost`, which is never looked up in DNS.
    pub fn is_loopback(&self) -> bool {
        match &self.address.host {
            SeedHost::Ip(ip) => ip.to_canonical().is_loopback(),
            SeedHost::Name(name) => name == "localhost",
        }
    }
}

impl FromStr for UpstreamUrl {
    type Err = InvalidUpstream;
    fn from_str(text: &str) -> Result<Self, InvalidUpstream> {
        let (tls, rest) = match (text.strip_prefix("http://"), text.strip_prefix("https://")) {
            (Some(rest), _) => (false, rest),
            (None, Some(rest)) => (true, rest),
            (None, None) => return Err(InvalidUpstream::Scheme),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        if rest.contains(['/', '?', '#', '@']) {
            return Err(InvalidUpstream::Path);
        }
        Ok(Self { tls, address: rest.parse()? })
    }
}

impl fmt::Display for UpstreamUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.tls { "https" } else { "http" }, self.address)
    }
}

/// Where an upstream listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamAddress {
    /// A TCP port.
    Tcp(UpstreamUrl),
    /// A Unix socket, with plain HTTP/2.
    Unix(PathBuf),
}

impl UpstreamAddress {
    /// Whether the upstream speaks TLS.
    pub fn is_tls(&self) -> bool {
        matches!(self, Self::Tcp(url) if url.tls)
    }

    /// Whether the upstream can only be on this host.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Tcp(url) => url.is_loopback(),
            Self::Unix(_) => true,
        }
    }

    /// Whether the upstream is the Unix socket at `socket`.
    pub fn is_socket(&self, socket: &Path) -> bool {
        let resolved = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
        matches!(self, Self::Unix(path) if resolved(path) == resolved(socket))
    }
}

/// Reads URLs, and `unix:PATH` or `unix:///PATH` as in gRPC's name syntax.
impl FromStr for UpstreamAddress {
    type Err = InvalidUpstream;
    fn from_str(text: &str) -> Result<Self, InvalidUpstream> {
        let Some(rest) = text.strip_prefix("unix:") else { return text.parse().map(Self::Tcp) };
        let path = match rest.strip_prefix("//") {
            Some(absolute) if absolute.starts_with('/') => absolute,
            Some(_) => return Err(InvalidUpstream::Scheme),
            None => rest,
        };
        if path.is_empty() || path.contains(char::is_control) {
            return Err(InvalidUpstream::Scheme);
        }
        Ok(Self::Unix(path.into()))
    }
}

impl fmt::Display for UpstreamAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(url) => url.fmt(f),
            Self::Unix(path) if path.is_absolute() => write!(f, "unix://{}", path.display()),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// Where an upstream listens, and what it speaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamTarget {
    /// Where the upstream listens.
    pub address: UpstreamAddress,
    /// Whether the upstream's bytes are passed on as they are, in place of gRPC calls.
    pub tcp: bool,
    /// The kind of database that the scheme declares; `None` for a plain `tcp://`.
    pub database: Option<Database>,
}

impl UpstreamTarget {
    /// An upstream without a declared database. In this form, all upstreams are stored and published.
    pub fn plain(address: UpstreamAddress, protocol: Protocol) -> Self {
        Self { address, tcp: protocol == Protocol::Tcp, database: None }
    }

    /// Reads the `rest` of a URL with the scheme of `database`.
    fn of_database(database: Database, rest: &str) -> Result<Self, InvalidUpstream> {
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        if rest.contains(['/', '?', '#', '@']) {
            return Err(InvalidUpstream::Login);
        }
        let address = match rest.parse() {
            Err(InvalidAddress::NoPort) => format!("{rest}:{}", database.default_port()).parse()?,
            address => address?,
        };
        let address = UpstreamAddress::Tcp(UpstreamUrl { tls: false, address });
        Ok(Self { address, tcp: true, database: Some(database) })
    }

    /// The upstream's protocol, given the `declared` protocol.
    ///
    /// # Errors
    ///
    /// If `declared` contradicts the scheme.
    pub fn protocol(&self, declared: Option<Protocol>) -> Result<Protocol, &'static str> {
        let protocol = declared.unwrap_or(if self.tcp { Protocol::Tcp } else { Protocol::Grpc });
        if self.database.is_some() && protocol != Protocol::Tcp {
            return Err("a database has protocol tcp");
        }
        if self.tcp && protocol != Protocol::Tcp {
            return Err("a tcp:// upstream has protocol tcp; for http or grpc, write http://HOST:PORT");
        }
        if !self.tcp && protocol == Protocol::Tcp {
            return Err("protocol tcp needs an upstream tcp://HOST:PORT");
        }
        Ok(protocol)
    }
}

impl FromStr for UpstreamTarget {
    type Err = InvalidUpstream;
    fn from_str(text: &str) -> Result<Self, InvalidUpstream> {
        let Some((scheme, rest)) = text.split_once("://") else {
            return Ok(Self::plain(text.parse()?, Protocol::Grpc));
        };
        if let Some(database) = Database::of_scheme(scheme) {
            return Self::of_database(database, rest);
        }
        if scheme == "tcp" {
            return Ok(Self::plain(format!("http://{rest}").parse()?, Protocol::Tcp));
        }
        Ok(Self::plain(text.parse()?, Protocol::Grpc))
    }
}

impl fmt::Display for UpstreamTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            UpstreamAddress::Tcp(url) if self.tcp => {
                write!(f, "{}://{}", self.database.map_or("tcp", Database::scheme), url.address)
            }
            address @ (UpstreamAddress::Tcp(_) | UpstreamAddress::Unix(_)) => address.fmt(f),
        }
    }
}
