//! Namespaces keep services of one name apart. Inside the cluster a namespace is only a prefix of the service's name, as in
//! `staging.etcdserverpb.KV`: the entry node adds the prefix, and the provider strips it.

use crate::{MethodPath, ServiceName, method::InvalidName};
use std::{fmt, str::FromStr, sync::Arc};

/// Why a text is no [`Namespace`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a namespace is 1 to 63 letters, digits and '_', begins with no digit, and is neither p2p nor grpc")]
pub struct InvalidNamespace;

/// The name of a namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Namespace(Arc<str>);

impl Namespace {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The full name of a service or pattern in this namespace. The nodes' own services are the same in all namespaces.
    pub fn service(&self, name: &ServiceName) -> Result<ServiceName, InvalidName> {
        if name.is_reserved() { Ok(name.clone()) } else { ServiceName::or_pattern(&format!("{self}.{name}")) }
    }

    /// The full path of a method in this namespace, like [`Self::service`].
    pub fn method(&self, path: &MethodPath) -> Result<MethodPath, InvalidName> {
        if path.is_reserved() { Ok(path.clone()) } else { format!("{self}.{path}").parse() }
    }

    /// A full name or path without this namespace, if it lies in this namespace.
    pub fn strip<'a>(&self, full: &'a str) -> Option<&'a str> {
        full.strip_prefix(self.as_str())?.strip_prefix('.')
    }
}

impl FromStr for Namespace {
    type Err = InvalidNamespace;
    fn from_str(text: &str) -> Result<Self, InvalidNamespace> {
        let is_valid =
            text.len() <= 63 && crate::method::is_identifier(text) && !["p2p", "grpc"].contains(&text);
        if is_valid { Ok(Self(text.into())) } else { Err(InvalidNamespace) }
    }
}

impl fmt::Display for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_namespace_is_stripped_as_it_was_added_and_reaches_no_service_of_the_nodes(
            name in "p2p|grpc|[a-z_][a-z0-9_.-]{0,3}",
            path in r"(health\.v1\.Health|v1\.SystemService|[a-z]{1,3}(\.[a-z]{1,3})?)/Check",
        ) {
            if let Ok(namespace) = name.parse::<Namespace>() {
                let full = namespace.method(&path.parse().unwrap()).unwrap();
                assert!(!full.is_reserved());
                assert_eq!(namespace.strip(full.as_str()), Some(&*path));
            }
        }
    }
}
