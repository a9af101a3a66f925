//! The rules of `access:`: who may call which methods. They are checked before the built-in table.
//!
//! A rule replaces the built-in decision for its methods, so a careless rule could open a method that controls the cluster, or
//! lock nodes out. The lists below therefore limit whom a rule may name for which built-in methods, and a rule beyond those
//! limits is an error of the configuration.
//!
//! ```yaml
//! access:
//!   - {methods: ["p2p.v1.ClusterService/ListNodes"], allow: [anonymous]}
//!   - {methods: ["shop.Orders/*"], allow: [admin, "spiffe://shop/worker/*", ci-bot]}
//! ```

use super::{
    service::known_fields,
    setting::{InvalidValue, Setting, fields_to_yaml, list, list_to_yaml, text},
};
use p2p_types::{
    Scope,
    scope::{InvalidScope, MethodGlob},
};
use serde_yaml::Value;
use std::fmt;

#[doc(inline)]
pub use p2p_policy::Allow;
pub use p2p_policy::{InvalidAllow, SpiffeGlob};

/// Maximum number of rules.
pub(crate) const MAX_RULES: usize = 64;
/// Maximum number of callers in one rule.
pub(crate) const MAX_ALLOWED: usize = 64;

/// Methods that rules may open to anybody. All other system methods change the cluster or establish trust between its
/// nodes: a rule can only restrict which admins may call them.
const PUBLIC_METHODS: [&str; 13] = [
    // `*` matches only user services.
    "*",
    "grpc.health.v1.Health/*",
    "grpc.reflection.v1.ServerReflection/*",
    "grpc.reflection.v1alpha.ServerReflection/*",
    "p2p.v1.ClusterService/Events",
    "p2p.v1.ClusterService/GetStatus",
    "p2p.v1.ClusterService/ListNodes",
    "p2p.v1.ClusterService/Why",
    "p2p.v1.RegistryService/GetDescriptors",
    "p2p.v1.RegistryService/ListMethods",
    "p2p.v1.SystemService/Echo",
    "p2p.v1.SystemService/GetInfo",
    "p2p.v1.SystemService/GetMetrics",
];
/// Methods that rules may open to callers with a certificate or token, but not to anonymous clients.
const AUTHENTICATED_METHODS: [&str; 3] =
    ["p2p.v1.RegistryService/ListServices", "p2p.v1.RpcService/Broadcast", "p2p.v1.RpcService/Call"];
/// Methods that no rule may cover, because nodes need them to join the cluster and to stay members.
const MEMBERSHIP_METHODS: [&str; 4] = [
    "p2p.v1.GossipService/*",
    "p2p.v1.RelayService/*",
    "p2p.v1.SessionService/*",
    "p2p.v1.EnrollmentService/Enroll",
];
/// Methods that affect only this node, which rules may open to users of this host.
pub const LOCAL_METHODS: [&str; 6] = [
    "p2p.v1.RegistryService/DeregisterService",
    "p2p.v1.RegistryService/RegisterService",
    "p2p.v1.RegistryService/SetServiceState",
    "p2p.v1.SystemService/Examine",
    "p2p.v1.SystemService/GetConfig",
    "p2p.v1.SystemService/Reload",
];
/// Methods that rules may open to admins, and to tokens whose scope names them.
const TOKEN_ISSUING_METHODS: [&str; 1] = ["p2p.v1.AuthService/IssueToken"];

/// One rule: only the listed callers may call the matching methods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessRule {
    /// The methods.
    pub methods: Scope,
    /// Who may call them.
    pub allow: Vec<Allow>,
}

impl AccessRule {
    /// Whether the rule admits anonymous callers.
    pub fn admits_anonymous(&self) -> bool {
        self.allow.contains(&Allow::Anonymous)
    }

    /// The reason to reject the rule, if it covers methods that rules may not change or may not open to these callers.
    fn rejection_reason(&self) -> Option<String> {
        for glob in self.methods.globs() {
            if overlaps_any(&MEMBERSHIP_METHODS, glob) {
                return Some(format!("{glob} is how nodes form a cluster; no rule may change who calls it"));
            }
            if self.may_open(glob) {
                continue;
            }
            if is_covered_by(&LOCAL_METHODS, glob) {
                return Some(format!("only admins and uid:N can be listed for {glob}"));
            }
            return Some(format!(
                "{glob} can be opened to admins only (admin, or spiffe://CLUSTER/admin/NAME): it changes who may do \
                 what, or includes methods that do; name the methods one by one"
            ));
        }
        None
    }

    /// Whether the methods of `glob` may be opened to all callers that the rule lists. Admins may be listed for any method.
    fn may_open(&self, glob: &MethodGlob) -> bool {
        let mut non_admins = self.allow.iter().filter(|caller| !caller.is_admin());
        if is_covered_by(&PUBLIC_METHODS, glob) {
            true
        } else if is_covered_by(&AUTHENTICATED_METHODS, glob) {
            !self.allow.contains(&Allow::Anonymous)
        } else if is_covered_by(&TOKEN_ISSUING_METHODS, glob) {
            non_admins.all(|caller| matches!(caller, Allow::Token | Allow::Subject(_)))
        } else if is_covered_by(&LOCAL_METHODS, glob) {
            non_admins.all(|caller| matches!(caller, Allow::User(_)))
        } else {
            non_admins.next().is_none()
        }
    }
}

/// Whether a rule may list a user of this host for the method at `path`.
pub fn may_list_users(path: &str) -> bool {
    parse_globs(&PUBLIC_METHODS)
        .chain(parse_globs(&AUTHENTICATED_METHODS))
        .chain(parse_globs(&LOCAL_METHODS))
        .any(|glob| glob.matches(path))
}

fn parse_globs(texts: &[&str]) -> impl Iterator<Item = MethodGlob> {
    texts.iter().filter_map(|text| text.parse().ok())
}

/// Whether one of the globs in `texts` covers all methods of `glob`.
fn is_covered_by(texts: &[&str], glob: &MethodGlob) -> bool {
    parse_globs(texts).any(|outer| outer.covers(glob))
}

/// Whether `glob` covers one of the globs in `texts`, or is covered by one.
fn overlaps_any(texts: &[&str], glob: &MethodGlob) -> bool {
    parse_globs(texts).any(|other| other.covers(glob) || glob.covers(&other))
}

/// The rules in order; the first match decides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessRules(Vec<AccessRule>);

impl AccessRules {
    /// The first rule that matches `path`, such as `shop.Orders/Get`.
    pub fn find(&self, path: &str) -> Option<&AccessRule> {
        self.0.iter().find(|rule| rule.methods.matches(path))
    }

    /// All rules, in order.
    pub fn iter(&self) -> impl Iterator<Item = &AccessRule> {
        self.0.iter()
    }
}

impl fmt::Display for AccessRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rules", self.0.len())
    }
}

impl Setting for Allow {
    const EXPECTED: &'static str =
        "anonymous, authenticated, admin, node, token, a SPIFFE id, the subject of a token, or uid:N";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        text(value)?.parse().map_err(|reason| InvalidValue::because(value, reason))
    }
    fn to_yaml(&self) -> Value {
        Value::from(self.to_string())
    }
}

impl Setting for AccessRule {
    const EXPECTED: &'static str = "a mapping such as {methods: [shop.*], allow: [admin]}";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        let mapping = known_fields(value, "a rule", &["methods", "allow"])?;
        let required = |name: &str| {
            mapping.get(name).ok_or_else(|| InvalidValue::because(value, format!("{name} is missing")))
        };
        let methods = required("methods")?;
        let allow = required("allow")?;
        let texts = methods.as_sequence().ok_or_else(|| InvalidValue::wrong_type(methods))?;
        let texts: Vec<&str> = texts.iter().map(text).collect::<Result<_, _>>()?;
        let scope =
            Scope::parse(&texts).map_err(|reason: InvalidScope| InvalidValue::because(methods, reason))?;
        let allow: Vec<Allow> = list(allow, MAX_ALLOWED)?;
        if allow.is_empty() {
            return Err(InvalidValue::because(
                value,
                "allow must list at least one caller; to close a method, list admin",
            ));
        }
        let rule = Self { methods: scope, allow };
        match rule.rejection_reason() {
            Some(reason) => Err(InvalidValue::because(value, reason)),
            None => Ok(rule),
        }
    }
    fn to_yaml(&self) -> Value {
        fields_to_yaml([("methods", scope_to_yaml(&self.methods)), ("allow", list_to_yaml(&self.allow))])
    }
}

impl Setting for AccessRules {
    const EXPECTED: &'static str = "a list of rules such as [{methods: [shop.*], allow: [admin]}]";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        list(value, MAX_RULES).map(Self)
    }
    fn to_yaml(&self) -> Value {
        list_to_yaml(&self.0)
    }
}

/// The globs of a scope, as a list.
pub(super) fn scope_to_yaml(scope: &Scope) -> Value {
    Value::Sequence(scope.globs().iter().map(|glob| Value::from(glob.to_string())).collect())
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn read(rule: &str) -> Result<Config, String> {
        Config::from_yaml(&format!("node_id: a\naccess:\n  - {rule}\n"), "test")
            .map_err(|error| error.to_string())
    }

    #[test]
    fn rules_open_facts_and_narrow_services() {
        let config = read("{methods: [p2p.v1.ClusterService/ListNodes], allow: [anonymous]}").expect("fine");
        let rule = config.access.find("p2p.v1.ClusterService/ListNodes").expect("a rule");
        assert!(rule.admits_anonymous());
        for fine in [
            "{methods: [p2p.v1.ClusterService/Events, p2p.v1.ClusterService/Why], allow: [anonymous]}",
            "{methods: [shop.*, '*'], allow: ['spiffe://shop/worker/*', ci-bot, token, node]}",
            "{methods: [p2p.v1.EnrollmentService/CreateJoinToken], allow: ['spiffe://shop/admin/alice']}",
            "{methods: [p2p.v1.AuthService/IssueToken], allow: [admin, ci-bot]}",
            "{methods: [p2p.v1.RpcService/Call], allow: [token]}",
            "{methods: [p2p.v1.RpcService/Call, p2p.v1.ClusterService/GetStatus], allow: ['uid:1000']}",
            "{methods: [p2p.v1.RegistryService/RegisterService], allow: [admin, 'uid:1000']}",
        ] {
            assert!(read(fine).is_ok(), "{fine}: {:?}", read(fine).err());
        }
    }

    #[test]
    fn what_holds_the_cluster_together_is_never_opened() {
        for method in [
            "p2p.v1.EnrollmentService/CreateJoinToken",
            "p2p.v1.EnrollmentService/*",
            "p2p.v1.ClusterService/*",
            "p2p.v1.ClusterService/Evict",
            "p2p.v1.AuthService/RevokeToken",
            "p2p.v1.AuthService/*",
            "p2p.v1.GossipService/*",
            "p2p.v1.GossipService/Exchange",
        ] {
            for who in
                ["anonymous", "authenticated", "node", "token", "ci-bot", "'spiffe://c/worker/*'", "'uid:0'"]
            {
                let error = read(&format!("{{methods: [{method}], allow: [{who}]}}")).expect_err(method);
                assert!(
                    error.starts_with("test:3: access") || error.starts_with("test:2: access"),
                    "{error}"
                );
            }
        }
        for who in ["anonymous", "authenticated", "node"] {
            let rule = format!("{{methods: [p2p.v1.AuthService/IssueToken], allow: [{who}]}}");
            assert!(read(&rule).expect_err("refused").contains("admins only"));
        }
        assert!(read("{methods: [p2p.v1.RpcService/Call], allow: [anonymous]}").is_err());
    }

    #[test]
    fn an_invalid_rule_names_its_error() {
        for (rule, reason) in [
            ("{methods: [shop.*]}", "allow is missing"),
            ("{allow: [admin]}", "methods is missing"),
            ("{methods: [shop.*], allow: [admin], deny: [x]}", "no field deny"),
            ("{methods: [shop], allow: [admin]}", "is not a method glob"),
            ("{methods: ['p2p.*'], allow: [admin]}", "named one by one"),
            ("{methods: [], allow: [admin]}", "at least one method"),
            ("{methods: [shop.*], allow: []}", "at least one caller"),
            ("{methods: [shop.*], allow: ['spiffe://c/king/x']}", "SPIFFE id"),
            ("{methods: [shop.*], allow: ['a b']}", "visible ASCII"),
            ("shop", "expected a list of rules such as"),
        ] {
            let error = read(rule).expect_err(rule);
            assert!(error.contains(reason), "{rule}: {error}");
        }
    }

    #[test]
    fn each_class_of_system_methods_opens_to_its_own_callers_only() {
        for (method, fine, refused, reason) in [
            ("RpcService/Call", "authenticated", "anonymous", "admins only"),
            ("AuthService/IssueToken", "token", "authenticated", "admins only"),
            ("SystemService/Reload", "uid:7", "token", "only admins and uid"),
        ] {
            let rule = |who: &str| read(&format!("{{methods: [p2p.v1.{method}], allow: [admin, '{who}']}}"));
            assert!(rule(fine).is_ok(), "{method}");
            assert!(rule(refused).expect_err(method).contains(reason), "{method}");
        }
    }
}
