//! The rules of `token_exchange:`, by which a coordinator exchanges OpenID Connect ID tokens for access tokens.
//!
//! A CI job thus needs no stored secret. The *issuer* is the service that signs the job's ID token, and the *audience* names whom
//! that token is meant for, so that a token for another service or cluster is refused.
//!
//! ```yaml
//! token_exchange:
//!   - issuer: https://token.actions.githubusercontent.com
//!     audience: shop-prod-deploy
//!     claims: {sub: "repo:acme@12/shop@34:ref:refs/heads/main"}
//!     subject: ci-shop
//!     deploy: [shop-api]
//! ```

use super::{
    duration::format_duration,
    service::known_fields,
    setting::{InvalidValue, Setting, fields_to_yaml, list, list_to_yaml, text},
};
use p2p_types::{
    Scope, Subject,
    rights::{ISSUE_TOKEN, Permissions, parse_deployable},
};
use serde_yaml::{Mapping, Value};
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

const MAX_RULES: usize = 256;
/// Maximum number of claims in a rule, and of items in its `scope` and `deploy`.
const MAX_ITEMS: usize = 64;
const DEFAULT_TTL: Duration = Duration::from_hours(1);
/// As long as a job of GitHub Actions may run on a hosted runner.
const MAX_TTL: Duration = Duration::from_hours(6);

const FIELDS: [&str; 10] =
    ["issuer", "ca_file", "audience", "claims", "subject", "scope", "view", "deploy", "policy", "ttl"];

/// Which ID tokens are exchanged, and for which access token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExchangeRule {
    /// The `iss` of the ID token: an https URL.
    pub issuer: String,
    /// The CAs that verify the issuer's server, in place of the system's CAs.
    pub ca_file: Option<PathBuf>,
    /// One of the `aud` of the ID token.
    pub audience: String,
    /// The exact values of other claims. Always includes `sub`.
    pub claims: BTreeMap<String, String>,
    /// The subject of the access token.
    pub subject: Subject,
    /// The scope of the access token.
    pub scope: Scope,
    /// The lifetime of the access token.
    pub ttl: Duration,
    /// The scope as it was written.
    permissions: Permissions,
}

impl Setting for ExchangeRule {
    const EXPECTED: &'static str = "a mapping with issuer, audience, claims, subject and permissions";

    fn read(value: &Value) -> Result<Self, InvalidValue> {
        let fields = known_fields(value, "a rule", &FIELDS)?;
        let required = |name: &str| {
            fields.get(name).ok_or_else(|| InvalidValue::because(value, format!("{name} is missing")))
        };
        let permissions = read_permissions(fields)?;
        Ok(Self {
            issuer: read_issuer(required("issuer")?)?,
            ca_file: optional(fields, "ca_file")?,
            audience: read_claim_value(required("audience")?)?,
            claims: read_claims(required("claims")?)?,
            subject: read_subject(required("subject")?)?,
            scope: scope_of(&permissions).map_err(|reason| InvalidValue::because(value, reason))?,
            ttl: read_ttl(fields)?,
            permissions,
        })
    }

    fn to_yaml(&self) -> Value {
        let Permissions { scope, view, deploy, policy } = &self.permissions;
        let flag_or_null = |is_set: bool| if is_set { Value::from(true) } else { Value::Null };
        let list_or_null =
            |items: Vec<String>| if items.is_empty() { Value::Null } else { Value::from(items) };
        let claims = self.claims.iter().map(|(name, value)| (name.as_str(), value.to_yaml()));
        fields_to_yaml([
            ("issuer", self.issuer.to_yaml()),
            ("ca_file", self.ca_file.to_yaml()),
            ("audience", self.audience.to_yaml()),
            ("claims", fields_to_yaml(claims)),
            ("subject", self.subject.as_str().into()),
            ("scope", list_or_null(scope.clone())),
            ("view", flag_or_null(*view)),
            ("deploy", list_or_null(deploy.iter().map(ToString::to_string).collect())),
            ("policy", flag_or_null(*policy)),
            ("ttl", self.ttl.to_yaml()),
        ])
    }
}

impl Setting for Vec<ExchangeRule> {
    const EXPECTED: &'static str = "a list such as [{issuer: \"https://gitlab.com\", audience: shop-deploy, \
        claims: {sub: \"...\"}, subject: ci-shop, deploy: [shop-api]}]";

    fn read(value: &Value) -> Result<Self, InvalidValue> {
        let rules: Self = list(value, MAX_RULES)?;
        // An issuer has one set of keys, so all its rules must trust the same CA to fetch those keys.
        for (index, rule) in rules.iter().enumerate() {
            let differs = |other: &ExchangeRule| other.issuer == rule.issuer && other.ca_file != rule.ca_file;
            if let Some(first) = rules[..index].iter().position(differs) {
                let reason = format!("all rules for the issuer {} need the same ca_file", rule.issuer);
                return Err(InvalidValue::clash(value, first, index, reason));
            }
        }
        Ok(rules)
    }

    fn to_yaml(&self) -> Value {
        list_to_yaml(self)
    }
}

/// Reads the field `name`, which may be absent or null.
fn optional<T: Setting>(fields: &Mapping, name: &str) -> Result<Option<T>, InvalidValue> {
    fields.get(name).map_or(Ok(None), Option::read)
}

/// Reads an issuer identifier (OpenID Connect Core, section 2).
fn read_issuer(value: &Value) -> Result<String, InvalidValue> {
    let url = text(value)?;
    let location = url.strip_prefix("https://").unwrap_or_default();
    let is_allowed = |letter: char| letter.is_ascii_graphic() && !"?#@\\".contains(letter);
    if location.is_empty() || location.starts_with('/') || !location.chars().all(is_allowed) {
        let reason = "write the ID token's iss claim: an https:// URL without a user, query or fragment";
        return Err(InvalidValue::because(value, reason));
    }
    Ok(url.to_owned())
}

/// Reads the value that a claim must have.
fn read_claim_value(value: &Value) -> Result<String, InvalidValue> {
    if value.is_sequence() || value.is_mapping() {
        return Err(InvalidValue::because(value, "write a single value; add a rule for each value"));
    }
    if value.is_null() || value == "" {
        return Err(InvalidValue::because(value, "it must not be empty"));
    }
    let expected = text(value)?;
    // Other products match patterns here, so a star would be a rule that silently never matches.
    if expected.contains('*') {
        return Err(InvalidValue::because(
            value,
            "claims match exactly, without wildcards; add a rule for each value",
        ));
    }
    Ok(expected.to_owned())
}

fn read_claims(value: &Value) -> Result<BTreeMap<String, String>, InvalidValue> {
    let Some(mapping) = value.as_mapping().filter(|mapping| mapping.contains_key("sub")) else {
        return Err(InvalidValue::because(value, "claims must be a mapping that includes sub"));
    };
    if mapping.len() > MAX_ITEMS {
        return Err(InvalidValue::because(value, format!("at most {MAX_ITEMS} claims are allowed")));
    }
    let mut claims = BTreeMap::new();
    for (name, expected) in mapping {
        claims.insert(text(name)?.to_owned(), read_claim_value(expected)?);
    }
    Ok(claims)
}

fn read_subject(value: &Value) -> Result<Subject, InvalidValue> {
    let subject: Subject = text(value)?.parse().map_err(|reason| InvalidValue::because(value, reason))?;
    if subject.is_reserved() {
        return Err(InvalidValue::because(
            value,
            "rules use it for another kind of caller; choose another name",
        ));
    }
    Ok(subject)
}

fn read_ttl(fields: &Mapping) -> Result<Duration, InvalidValue> {
    let ttl = optional(fields, "ttl")?.unwrap_or(DEFAULT_TTL);
    if ttl < Duration::from_secs(1) || ttl > MAX_TTL {
        return Err(InvalidValue::because(
            &fields["ttl"],
            format!("it must be from 1s to {}", format_duration(MAX_TTL)),
        ));
    }
    Ok(ttl)
}

fn read_permissions(fields: &Mapping) -> Result<Permissions, InvalidValue> {
    let mut permissions = Permissions {
        view: optional(fields, "view")?.unwrap_or(false),
        policy: optional(fields, "policy")?.unwrap_or(false),
        ..Permissions::default()
    };
    for item in items(fields, "scope")? {
        permissions.scope.push(text(item)?.to_owned());
    }
    for item in items(fields, "deploy")? {
        permissions
            .deploy
            .push(parse_deployable(text(item)?).map_err(|reason| InvalidValue::because(item, reason))?);
    }
    Ok(permissions)
}

/// The items of the list `name`, which may be absent.
fn items<'a>(fields: &'a Mapping, name: &str) -> Result<&'a [Value], InvalidValue> {
    let Some(value) = fields.get(name) else { return Ok(&[]) };
    match value.as_sequence() {
        Some(items) if items.len() <= MAX_ITEMS => Ok(items),
        Some(_) | None => Err(InvalidValue::because(
            value,
            format!("write a list of at most {MAX_ITEMS}, such as [shop-api]"),
        )),
    }
}

/// The scope that `permissions` stand for, or why no rule may grant it.
fn scope_of(permissions: &Permissions) -> Result<Scope, String> {
    let globs = permissions.globs();
    if globs.is_empty() {
        return Err("the rule allows nothing; add deploy, policy, view or scope".to_owned());
    }
    let scope = Scope::parse(&globs).map_err(|reason| format!("scope: {reason}"))?;
    // A job could issue tokens under other subjects, which the audit log would not tie to its run.
    if scope.matches(ISSUE_TOKEN) {
        return Err(format!("scope must not include {ISSUE_TOKEN}"));
    }
    if scope.check_rights().is_err() {
        return Err(
            "deploy and policy do not combine with view or scope, because no worker may receive such a \
                    token; add a second rule with another audience"
                .to_owned(),
        );
    }
    Ok(scope)
}

#[cfg(test)]
mod tests {
    use crate::Config;
    use std::time::Duration;

    const RULE: &str =
        "issuer: 'https://ci.example', audience: prod, claims: {sub: main}, subject: ci, deploy: [api]";

    fn read(rules: &[&str]) -> Result<Config, String> {
        let rules: String = rules.iter().map(|rule| format!("- {{{rule}}}\n")).collect();
        let text = format!("node_id: c1\ncoordinator_mode: true\ntoken_exchange:\n{rules}");
        Config::from_yaml(&text, "node.yaml").map_err(|errors| errors.to_string())
    }

    #[test]
    fn a_rule_has_the_scope_of_token_issue_and_lasts_an_hour() {
        let reader = RULE.replace("deploy: [api]", "view: true, scope: [api, 'shop.*'], ttl: 6h");
        let rules = read(&[&format!("{RULE}, policy: true"), &reader]).unwrap().token_exchange;
        assert_eq!(rules[0].scope, "p2p.deploy.api/* p2p.policy/*".parse().unwrap());
        assert_eq!(rules[1].scope, "api/* shop.* p2p.view/*".parse().unwrap());
        assert_eq!([rules[0].ttl, rules[1].ttl], [1, 6].map(Duration::from_hours));
    }

    #[test]
    fn serialized_rules_read_back_unchanged() {
        use crate::setting::Setting as _;
        let rules = read(&[&format!("{RULE}, policy: true, ca_file: ca.pem")]).unwrap().token_exchange;
        assert_eq!(Vec::read(&rules.to_yaml()).ok(), Some(rules));
    }

    #[test]
    fn unsafe_and_incomplete_rules_are_refused() {
        for (from, to, error) in [
            ("https://", "http://", "an https:// URL"),
            ("https://", "https://me@", "without a user"),
            ("audience: prod, ", "", "audience is missing"),
            ("prod", "''", "must not be empty"),
            ("sub: main", "ref: main", "includes sub"),
            ("sub: main", "sub: 'repo:acme/*'", "without wildcards"),
            ("sub: main", "sub: [main, fix]", "a rule for each value"),
            ("sub: main", "sub: main, project_id: 20", "put it in quotes"),
            ("subject: ci", "subject: admin", "another kind of caller"),
            ("deploy: [api]", "view: false", "allows nothing"),
            ("deploy: [api]", "deploy: api", "write a list"),
            ("[api]", "['shop.*']", "without a pattern"),
            ("[api]", "[api], view: true", "do not combine"),
            ("deploy: [api]", "scope: [p2p.v1.AuthService]", "must not include"),
            ("[api]", "[api], ttl: 361m", "from 1s to 6h"),
            ("[api]", "[api], ttl: 0", "from 1s to 6h"),
            ("[api]", "[api], polcy: true", "did you mean policy?"),
        ] {
            let errors = read(&[&RULE.replace(from, to)]).unwrap_err();
            assert!(errors.contains(error) && errors.starts_with("node.yaml:4"), "{to}: {errors}");
        }
        let errors = read(&[RULE, &format!("{RULE}, ca_file: ca.pem")]).unwrap_err();
        assert!(errors.contains("the same ca_file"), "{errors}");
    }

    #[test]
    fn a_worker_refuses_rules() {
        let errors = Config::from_yaml(&format!("node_id: w1\ntoken_exchange: [{{{RULE}}}]"), "node.yaml");
        assert!(errors.unwrap_err().to_string().contains("only a coordinator"));
    }
}
