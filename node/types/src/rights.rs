//! Rights between "may call" and "is admin". Each is a glob in the reserved package, so no wildcard covers it.

use crate::{Scope, ServiceName, scope::MethodGlob};

/// The method that lets a token issue other tokens.
pub const ISSUE_TOKEN: &str = "p2p.v1.AuthService/IssueToken";

/// What a token may do with the cluster itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right<'a> {
    /// Read the cluster's state.
    View,
    /// Drain and enable the service of this name.
    Deploy(&'a str),
    /// Change the cluster's policy.
    Policy,
}

impl<'a> Right<'a> {
    /// The right that `glob` stands for.
    pub fn of(glob: &'a MethodGlob) -> Option<Self> {
        match glob.whole_service()?.as_str().strip_prefix("p2p.")? {
            "view" => Some(Self::View),
            "policy" => Some(Self::Policy),
            other => other.strip_prefix("deploy.").map(Self::Deploy),
        }
    }

    /// Its glob in a scope.
    pub fn glob(self) -> String {
        match self {
            Self::View => "p2p.view/*".to_owned(),
            Self::Deploy(service) => format!("p2p.deploy.{service}/*"),
            Self::Policy => "p2p.policy/*".to_owned(),
        }
    }

    /// Whether the right allows changing the cluster.
    pub fn writes(self) -> bool {
        self != Self::View
    }
}

/// What a token is to allow, in the terms of `token issue` and of a rule of `token_exchange`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// Method globs. One entry may hold several, and a bare service stands for all its methods.
    pub scope: Vec<String>,
    /// Whether the token has [`Right::View`].
    pub view: bool,
    /// The services for which the token has [`Right::Deploy`].
    pub deploy: Vec<ServiceName>,
    /// Whether the token has [`Right::Policy`].
    pub policy: bool,
}

impl Permissions {
    /// The globs of the token's scope, not yet validated.
    pub fn globs(&self) -> Vec<String> {
        let mut globs = Vec::new();
        for entry in self.scope.iter().flat_map(|text| text.split_whitespace()) {
            match entry.parse::<ServiceName>() {
                Ok(service) => globs.push(format!("{service}/*")),
                Err(_) => globs.push(entry.to_owned()),
            }
        }
        if self.view {
            globs.push(Right::View.glob());
        }
        globs.extend(self.deploy.iter().map(|name| Right::Deploy(name.as_str()).glob()));
        if self.policy {
            globs.push(Right::Policy.glob());
        }
        globs
    }
}

/// Parses the name of a service that a token may deploy.
pub fn parse_deployable(text: &str) -> Result<ServiceName, &'static str> {
    let name = text.parse().ok().filter(|name: &ServiceName| !name.is_reserved());
    name.ok_or(
        "expected one of your services, as in shop-api or staging.shop-api, without a pattern or an instance",
    )
}

/// A scope that may write, but whose other globs would take its token to workers.
#[derive(Debug, thiserror::Error)]
#[error(
    "--deploy and --policy combine only with each other and --may-issue, because no worker may receive such a token; issue \
     a second token for {0}"
)]
pub struct MixedRights(MethodGlob);

impl Scope {
    /// The rights that the scope grants. A token from an earlier release may have a scope that mixes writing rights with other
    /// globs, and such a scope cannot write.
    pub fn rights(&self) -> impl Iterator<Item = Right<'_>> {
        self.globs()
            .iter()
            .filter_map(Right::of)
            .filter(|right| !right.writes() || self.check_rights().is_ok())
    }

    /// Whether its token must be kept from workers.
    pub fn may_write(&self) -> bool {
        self.rights().any(Right::writes)
    }

    /// Whether its token may drain and enable `service`.
    pub fn may_deploy(&self, service: &ServiceName) -> bool {
        self.rights().any(|right| right == Right::Deploy(service.as_str()))
    }

    /// Checks that a scope which may write does nothing else. Its other globs would take the token to workers, which must not
    /// receive a token that can change the cluster. Only issuing tokens is allowed beside writing.
    pub fn check_rights(&self) -> Result<(), MixedRights> {
        let writes = |glob: &MethodGlob| Right::of(glob).is_some_and(Right::writes);
        // The glob must name that one method. `AuthService/*` matches it too, but grants more.
        let only_issues = |glob: &MethodGlob| glob.whole_service().is_none() && glob.matches(ISSUE_TOKEN);
        if !self.globs().iter().any(writes) {
            return Ok(());
        }
        for glob in self.globs() {
            if !writes(glob) && !only_issues(glob) {
                return Err(MixedRights(glob.clone()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::portable::unescape;

    fn scope(text: &str) -> Scope {
        text.parse().unwrap()
    }

    #[test]
    fn a_mixture_cannot_write() {
        for other in ["p2p.view/*", "*", "api/GET", "p2p.v1.AuthService/*", "p2p.v1.RpcService/Call"] {
            let mixed = scope(&format!("p2p.policy/* p2p.deploy.api/* {other}"));
            assert!(mixed.check_rights().is_err() && !mixed.may_write(), "{other}");
        }
        assert!(scope(&format!("p2p.policy/* p2p.deploy.api/* {ISSUE_TOKEN}")).may_write());
        assert!(scope("p2p.view/* shop.*").check_rights().is_ok());
    }

    #[test]
    fn a_deployer_has_exactly_its_service() {
        let deployer = scope("p2p.deploy.shop/* p2p.deploy.staging.api/*");
        let may = |name| deployer.may_deploy(&ServiceName::or_pattern(name).unwrap());
        assert!(may("shop") && may("staging.api"));
        for other in ["shop.*", "shop.Orders", "shop-api", "Shop", "api", "staging.shop"] {
            assert!(!may(other), "{other}");
        }
    }

    /// `*` covers the escaped form, so a token that may issue others could request it.
    #[test]
    fn no_escaped_glob_becomes_a_right() {
        assert!(!scope(&unescape("_hyphenated.p2p.deploy.shop_hapi/*")).may_write());
        assert!(scope(&unescape("p2p.deploy.shop-api/*")).may_write());
    }
}
