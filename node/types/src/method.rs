//! Service and method names, and what a provider declares about a method.

use std::{fmt, str::FromStr, sync::Arc};

pub use p2p_proto::v1::{Idempotency, StreamingKind};

/// The maximum length of a service name or method path, in bytes.
pub(crate) const MAX_PATH_LEN: usize = 256;

/// Why a string does not name a service or method.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidName {
    /// Not `package.Service/Method`.
    #[error("expected package.Service/Method, as in p2p.v1.SystemService/GetInfo")]
    Form,
    /// Longer than `MAX_PATH_LEN`.
    #[error("the name has {0} bytes, at most {MAX_PATH_LEN} are allowed")]
    TooLong(usize),
}

pub(crate) fn is_identifier(text: &str) -> bool {
    let mut chars = text.chars();
    chars.next().is_some_and(|c| c.is_ascii_alphabetic() || c == '_')
        && chars.all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// An identifier that may have hyphens inside, as a label of a host name may.
fn is_label(text: &str) -> bool {
    let mut bytes = text.bytes();
    bytes.next().is_some_and(|byte| byte.is_ascii_alphabetic() || byte == b'_')
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-')
        && !text.ends_with('-')
}

/// An identifier, or an HTTP verb such as `M-SEARCH`.
pub(crate) fn is_method_name(text: &str) -> bool {
    is_identifier(text) || (is_label(text) && !text.bytes().any(|byte| byte.is_ascii_lowercase()))
}

/// Whether a name, path or glob has a hyphen, which gRPC does not allow.
pub fn is_hyphenated(name: &str) -> bool {
    name.contains('-')
}

/// A full service name, such as `p2p.v1.SystemService` or `shop-api`. A provider may also publish a
/// [package pattern](Self::or_pattern) in place of a name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceName(Arc<str>);

impl ServiceName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Parses a name, or a pattern such as `shop.*`, which stands for every service in and below that package.
    ///
    /// # Errors
    ///
    /// If `text` is neither.
    pub fn or_pattern(text: &str) -> Result<Self, InvalidName> {
        if text.len() > MAX_PATH_LEN {
            return Err(InvalidName::TooLong(text.len()));
        }
        text.strip_suffix(".*").unwrap_or(text).parse::<Self>().map(|_| Self(text.into()))
    }

    /// The package, if this is a pattern.
    pub fn package_pattern(&self) -> Option<&str> {
        self.0.strip_suffix(".*")
    }

    /// Whether this is the name `service`, or a pattern that includes it.
    pub fn includes(&self, service: &str) -> bool {
        match self.package_pattern() {
            Some(package) => is_below(service, package),
            None => self.as_str() == service,
        }
    }

    /// Whether this is, or includes, a service that every node serves for itself: the package `p2p`, health and reflection.
    /// No certificate allows providing these to others.
    pub fn is_reserved(&self) -> bool {
        match self.package_pattern() {
            Some(package) => is_reserved_package(package),
            None => is_reserved(self.as_str()),
        }
    }
}

/// The services outside the package `p2p` that nodes serve themselves.
const STANDARD_SERVICES: [&str; 3] = [
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// [`ServiceName::is_reserved`] for the text of a name.
pub fn is_reserved(service: &str) -> bool {
    service.starts_with("p2p.") || STANDARD_SERVICES.contains(&service)
}

/// Whether a reserved service lies in or below `package`.
pub(crate) fn is_reserved_package(package: &str) -> bool {
    package == "p2p"
        || is_below(package, "p2p")
        || STANDARD_SERVICES.iter().any(|name| is_below(name, package))
}

/// Whether `name` lies in `package`, or in a package below that.
pub(crate) fn is_below(name: &str, package: &str) -> bool {
    name.strip_prefix(package).is_some_and(|rest| rest.starts_with('.'))
}

/// Allows lookups in maps by text.
impl std::borrow::Borrow<str> for ServiceName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl FromStr for ServiceName {
    type Err = InvalidName;
    fn from_str(text: &str) -> Result<Self, InvalidName> {
        if text.len() > MAX_PATH_LEN {
            return Err(InvalidName::TooLong(text.len()));
        }
        if !text.split('.').all(is_label) {
            return Err(InvalidName::Form);
        }
        Ok(Self(text.into()))
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

/// The full path of a method, stored in the form of the HTTP/2 `:path`: `/package.Service/Method`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MethodPath {
    path: Arc<str>,
    /// Index of the second slash.
    slash: usize,
}

impl MethodPath {
    /// The path of `method` in `service`.
    pub fn new(service: &ServiceName, method: &str) -> Result<Self, InvalidName> {
        format!("/{service}/{method}").parse()
    }

    /// The path with the leading slash, as on the wire.
    pub fn as_wire(&self) -> &str {
        &self.path
    }

    /// The path without the leading slash, as users write it.
    pub fn as_str(&self) -> &str {
        &self.path[1..]
    }

    /// The service name.
    pub fn service(&self) -> &str {
        &self.path[1..self.slash]
    }

    /// The method name.
    pub fn method(&self) -> &str {
        &self.path[self.slash + 1..]
    }

    /// Whether the name of its service is [reserved](ServiceName::is_reserved) for the system.
    pub fn is_reserved(&self) -> bool {
        is_reserved(self.service())
    }
}

impl FromStr for MethodPath {
    type Err = InvalidName;
    /// Accepts the path with or without the leading slash.
    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let bare = text.strip_prefix('/').unwrap_or(text);
        if bare.len() >= MAX_PATH_LEN {
            return Err(InvalidName::TooLong(bare.len()));
        }
        let (service, method) = bare.split_once('/').ok_or(InvalidName::Form)?;
        if !service.split('.').all(is_label) || !is_method_name(method) {
            return Err(InvalidName::Form);
        }
        Ok(Self { path: format!("/{bare}").into(), slash: service.len() + 1 })
    }
}

impl fmt::Display for MethodPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for MethodPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

/// A method as its provider declares it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MethodInfo {
    /// Full path.
    pub path: MethodPath,
    /// Which sides stream.
    pub streaming: StreamingKind,
    /// Whether a call may be retried.
    pub idempotency: Idempotency,
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    #[test]
    fn hyphens_stand_only_inside_the_parts_of_a_name() {
        for name in ["shop-api", "eu-1.db--2"] {
            assert!(name.parse::<ServiceName>().is_ok(), "{name}");
        }
        for name in ["-", "-a", "a-", "a-.b", "a.-b"] {
            assert!(name.parse::<ServiceName>().is_err(), "{name}");
        }
    }

    #[test]
    fn a_path_reads_with_and_without_its_slash() {
        for text in ["/demo.v1.Greeter/SayHello", "demo.v1.Greeter/SayHello"] {
            let path: MethodPath = text.parse().expect("parses");
            assert_eq!(path.as_wire(), "/demo.v1.Greeter/SayHello");
            assert_eq!(path.as_str(), "demo.v1.Greeter/SayHello");
            assert_eq!((path.service(), path.method()), ("demo.v1.Greeter", "SayHello"));
        }
    }

    #[test]
    fn a_pattern_includes_the_services_in_and_below_its_package() {
        let pattern = ServiceName::or_pattern("shop.*").expect("a pattern");
        assert!(pattern.includes("shop.Orders") && pattern.includes("shop.v2.Orders"));
        assert!(!pattern.includes("shop") && !pattern.includes("shopping.Cart"));
        assert!("shop.*".parse::<ServiceName>().is_err());
        for bad in ["*", ".*", "shop*", "shop.*.Orders", "shop.*.*", "shop.Orders/*"] {
            assert!(ServiceName::or_pattern(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_what_nodes_serve_themselves_is_reserved() {
        let reserved = |text| ServiceName::or_pattern(text).expect("a name").is_reserved();
        for name in ["p2p.v2.New", "p2p.*", "p2p.v1.*", "grpc.*", "grpc.health.*", "grpc.health.v1.Health"] {
            assert!(reserved(name), "{name}");
        }
        for name in ["grpc.testing.TestService", "grpc.testing.*", "grpc.channelz.v1.Channelz", "p2px.*"] {
            assert!(!reserved(name), "{name}");
        }
    }

    #[test]
    fn what_is_no_method_is_refused() {
        for bad in ["", "/", "a", "a/", "/a", "a/b/c", "a b/c", "a.b./c", "a/b-c", "//a/b", "1a/b", "a/b?x=1"]
        {
            assert_eq!(bad.parse::<MethodPath>(), Err(InvalidName::Form), "{bad:?}");
        }
        assert_matches!("a".repeat(300).parse::<MethodPath>(), Err(InvalidName::TooLong(300)));
    }
}
