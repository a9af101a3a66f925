//! The services that a policy grants without saying which nodes may provide them. Any node could take their calls.
//!
//! A service is *uncovered* if no entry of `providers` matches it. A change is refused only for the uncovered services that it
//! adds, so that a stored policy stays editable.

use super::by_line;
use crate::lines::LineMessage;
use p2p_policy::{Allow, Policy, Rule};
use p2p_types::ServiceName;
use std::collections::{BTreeMap, BTreeSet};

/// An entry of a policy that names a service or package.
struct ServiceReference<'a> {
    service: ServiceName,
    line: u64,
    /// `None` if a listener names the service.
    grant: Option<AccessGrant<'a>>,
}

/// Methods, and the rule of `access` that decides who may call them.
struct AccessGrant<'a> {
    methods: String,
    rule: &'a Rule,
}

impl ServiceReference<'_> {
    /// Whether the rule lists only callers that the policy `before` already allowed for the same methods. `policy disallow`
    /// writes such rules.
    fn only_narrows(&self, before: &Policy) -> bool {
        let Some(AccessGrant { methods, rule }) = &self.grant else { return false };
        let Some(wider) = before.access.find(methods) else { return false };
        rule.allow.iter().all(|caller| wider.allow.contains(caller))
    }
}

/// The services and packages that `listeners` name, or rules that list a caller. The glob `*` names no service.
fn references(policy: &Policy) -> Vec<ServiceReference<'_>> {
    let others = Allow::others_by_default();
    let mut references = Vec::new();
    for name in policy.access.names() {
        let (service, methods) = match name.split_once('/') {
            Some((service, _)) => (service, name.clone()),
            None => (name.as_str(), format!("{name}/*")),
        };
        if let Ok(service) = ServiceName::or_pattern(service)
            && let Some(rule) = policy.access.find(&methods)
            && rule.allow.iter().any(|caller| *caller != others)
        {
            references.push(ServiceReference {
                service,
                line: rule.line,
                grant: Some(AccessGrant { methods, rule }),
            });
        }
    }
    for listener in &policy.listeners {
        if listener.service.is_some()
            && let Ok(service) = listener.target().parse()
        {
            references.push(ServiceReference { service, line: listener.line, grant: None });
        }
    }
    references
}

/// The services and packages that `policy` names, and that no entry of `providers` covers, each with a line that names the
/// service.
pub fn uncovered(policy: &Policy) -> BTreeMap<ServiceName, u64> {
    let mut lines_by_service = BTreeMap::new();
    for ServiceReference { service, line, .. } in references(policy) {
        if policy.providers_of(service.as_str()).is_none() {
            lines_by_service.entry(service).or_insert(line);
        }
    }
    lines_by_service
}

/// The services and packages that need an entry of `providers` before `policy` may replace `before`: the [`uncovered`] names that
/// `policy` adds. A package stands for the names within it.
pub fn required(policy: &Policy, before: &Policy) -> Vec<ServiceName> {
    let mut named = BTreeSet::new();
    for reference in references(policy) {
        if policy.providers_of(reference.service.as_str()).is_none() && !reference.only_narrows(before) {
            named.insert(reference.service);
        }
    }
    for earlier in references(before) {
        named.remove(&earlier.service);
    }
    let mut required: Vec<ServiceName> = Vec::new();
    // A package sorts right before the names within it.
    for service in named {
        if !required.last().is_some_and(|package| package.includes(service.as_str())) {
            required.push(service);
        }
    }
    required
}

/// A warning for each [`uncovered`] name, as `line N: message`. If the policy `before` is known, only for the names that lose
/// their entry.
pub fn warnings(policy: &Policy, before: Option<&Policy>) -> Vec<String> {
    let mut messages = Vec::new();
    for (service, line) in uncovered(policy) {
        let message = match before {
            None => format!(
                "no entry of `providers` covers {service}, so any node may take its calls; a cluster refuses that, unless \
                 its policy already names {service}"
            ),
            Some(before) if before.providers_of(service.as_str()).is_some() => {
                format!("{service} loses its entry of `providers`, so any node may take its calls")
            }
            Some(_) => continue,
        };
        messages.push(LineMessage { line, message });
    }
    by_line(messages)
}

/// Whether a member that publishes the names `published` offers `service`, or a part of it. Both sides may be patterns.
pub fn announces(published: &[String], service: &ServiceName) -> bool {
    published.iter().any(|name| {
        service.includes(name)
            || ServiceName::or_pattern(name).is_ok_and(|name| name.includes(service.as_str()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::parse;

    fn rule(methods: &str, allow: &str) -> String {
        format!("access: [{{methods: [{methods}], allow: [{allow}]}}]\n")
    }

    fn needs(before: &str, after: &str) -> String {
        let required = required(&parse(after).unwrap().policy, &parse(before).unwrap().policy);
        Vec::from_iter(required.iter().map(ServiceName::as_str)).join(" ")
    }

    #[test]
    fn a_new_name_needs_an_entry_that_covers_it() {
        let entry = |services: &str| format!("providers: [{{services: [{services}], nodes: ['*']}}]");
        for (after, expected) in [
            (rule("db/*, api/GET", "ci"), "api db"),
            (rule("shop.*, shop.Stock/Get, shop.v2.*, shops/*", "ci"), "shop.* shops"),
            (rule("'*'", "ci"), ""),
            (rule("db/*", ""), ""),
            (rule("db/*", "'others:default'"), ""),
            (rule("shop.Stock/*", "ci") + &entry("shop.*"), ""),
            (rule("shop.*", "ci") + &entry("shop.Stock"), "shop.*"),
            (rule("shop.*, db/*", "ci") + &entry("'*'"), ""),
            ("listeners: [{service: db, namespace: stg, listen: 15432, nodes: [a]}]".to_owned(), "stg.db"),
            ("listeners: [{namespace: stg, listen: 18000, nodes: [a]}]".to_owned(), ""),
            ("routes: [{methods: [db/*], timeout: 1s}]".to_owned(), ""),
        ] {
            assert_eq!(needs("", &after), expected, "{after}");
        }
    }

    #[test]
    fn an_older_grant_and_the_removal_of_access_need_none() {
        assert_eq!(needs(&rule("db/Connect", "ci"), &rule("db/*, api/*", "ci, admin")), "api");
        for wider in ["'*'", "shop.*"] {
            let before = rule(wider, "ci, admin");
            assert_eq!(needs(&before, &rule("shop.Stock/Put", "admin")), "");
            assert_eq!(needs(&before, &rule("shop.Stock/Put", "node")), "shop.Stock");
        }
    }

    #[test]
    fn with_a_known_predecessor_only_a_lost_entry_is_warned_of() {
        let open = parse(&rule("db/*", "ci")).unwrap().policy;
        let covered =
            parse(&(rule("db/*", "ci") + "providers: [{services: [db], nodes: [a]}]")).unwrap().policy;
        assert!(warnings(&open, None)[0].starts_with("line 1: no entry of `providers` covers db"));
        assert!(warnings(&open, Some(&covered))[0].starts_with("line 1: db loses its entry"));
        assert!(warnings(&open, Some(&open)).is_empty() && warnings(&covered, None).is_empty());
    }

    #[test]
    fn a_pattern_on_either_side_announces_the_service() {
        for (published, service, expected) in [
            ("db", "db", true),
            ("db2", "db", false),
            ("a.*", "a.B", true),
            ("a.B", "a.*", true),
            ("a.B", "a.C", false),
        ] {
            assert_eq!(
                announces(&[published.to_owned()], &ServiceName::or_pattern(service).unwrap()),
                expected
            );
        }
    }
}
