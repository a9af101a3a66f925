//! Warnings about entries of a policy that are valid, but probably not what the author meant.

use super::{Document, by_line};
use crate::{declared::DEFAULT_PORTS, lines::LineMessage};
use p2p_policy::{InterfaceGlob, Labels, NameGlob, Policy, Route};
use p2p_types::{NodeId, Protocol, Scope, ServiceName, scope::MethodGlob, suggest::nearest};
use std::collections::{BTreeMap, BTreeSet};

/// The keywords for kinds of callers.
const KEYWORDS: [&str; 5] = ["admin", "anonymous", "authenticated", "node", "token"];
/// The maximum number of warnings that are looked for. Each warning may search all names, and only the first warnings are
/// reported.
const WARNINGS_MAX: usize = 100;

/// A name that a document uses, and that may deserve a warning.
#[derive(Debug)]
pub(super) enum Mention {
    Methods(String),
    Services(String),
    Subject(String),
    Nodes(NameGlob),
    User(String),
    /// A workload and its bridges.
    Interface(NodeId, InterfaceGlob),
    Labels(Scope, Labels),
    /// The port of a listener.
    Port(u16),
    /// The service of a listener, and the listener's protocol.
    Target(String, Protocol),
    /// A service that the workload of a test may call only by the default.
    AllowedByDefault(String),
}

/// The members, services, users and bridges that a cluster has now.
#[derive(Debug, Default)]
pub struct Inventory {
    /// The members.
    pub nodes: Vec<NodeId>,
    /// The provided services and patterns.
    pub services: BTreeMap<ServiceName, ProvidedService>,
    /// The users of workloads, each with the workload's nodes on which that user does not exist.
    pub missing_users: BTreeMap<String, Vec<NodeId>>,
    /// The workloads whose bridge exists on none of their live nodes, each with the bridges there that no workload has.
    pub missing_bridges: BTreeMap<NodeId, BTreeSet<String>>,
    /// The ports of listeners, each with the nodes that do not let the policy open it. A port is absent if no node has reported
    /// on it.
    pub closed_ports: BTreeMap<u16, Vec<NodeId>>,
}

/// What the providers of a service or pattern publish.
#[derive(Debug, Default)]
pub struct ProvidedService {
    /// The methods in their schemas.
    pub methods: BTreeSet<String>,
    /// Whether a provider has no schema, and so may serve any name.
    pub schemaless: bool,
    /// The labels of each instance, with those of its node.
    pub labels: BTreeSet<Labels>,
}

impl Document {
    /// The document's warnings, each as `line N: message`. With an `inventory`, they include names that the cluster lacks.
    pub fn warnings(&self, inventory: Option<&Inventory>) -> Vec<String> {
        let about_names = self.mentions.iter().filter_map(|(line, mention)| {
            Some(LineMessage { line: *line, message: self.warning_of(mention, inventory)? })
        });
        let about_routes = self.policy.routes.entries().iter().enumerate().filter_map(|(index, route)| {
            Some(LineMessage { line: route.line, message: self.lost_keys_warning(index)? })
        });
        // A set, because one line may mention the same name several times.
        let mut warnings: BTreeSet<_> = about_names.chain(about_routes).take(WARNINGS_MAX).collect();
        warnings.extend(self.shadowed.iter().cloned());
        warnings.extend(self.shared_user_messages(|_| true));
        by_line(warnings.into_iter().collect())
    }

    fn warning_of(&self, mention: &Mention, inventory: Option<&Inventory>) -> Option<String> {
        match mention {
            Mention::Methods(glob) => match glob.split_once('/') {
                Some((service, method)) => inventory?.method_warning(service, method),
                None => service_warning(glob, "/*", inventory),
            },
            Mention::Services(name) => service_warning(name, "", inventory),
            Mention::Subject(subject) => subject_warning(subject, &self.policy),
            Mention::Interface(workload, interface) => match interface.objection() {
                Some(reason) => Some(format!("{interface}: {reason}")),
                None => inventory?.bridge_warning(workload, interface),
            },
            Mention::Nodes(glob) => inventory?.nodes_warning(glob),
            Mention::User(user) => inventory?.user_warning(user),
            Mention::Labels(methods, labels) => inventory?.labels_warning(methods, labels),
            Mention::Port(port) => port_warning(*port, inventory),
            Mention::Target(service, protocol) => inventory?.target_warning(service, *protocol),
            Mention::AllowedByDefault(service) => inventory?.missing_rule_warning(service),
        }
    }

    /// A warning if the route at `index` lacks keys of a later, wider route, which its methods would otherwise follow.
    fn lost_keys_warning(&self, index: usize) -> Option<String> {
        let own_keys = keys_of(&self.policy.routes.entries()[index]);
        for glob in self.routed[index].globs() {
            let Some(wider) = self.wider_route_after(index, glob) else { continue };
            let mut lost_keys = keys_of(wider);
            lost_keys.retain(|key| !own_keys.contains(key));
            if !lost_keys.is_empty() {
                return Some(format!(
                    "{glob} loses {} of the route in line {}, because only the first matching route counts; set that here, too",
                    lost_keys.join(" and "),
                    wider.line
                ));
            }
        }
        None
    }

    /// The first route after `index` that matches all methods of `glob`, and more.
    fn wider_route_after(&self, index: usize, glob: &MethodGlob) -> Option<&Route> {
        let text = glob.to_string();
        // A wider glob is `*`, or ends in a star after a dot or the slash of this glob.
        let prefix_lengths = std::iter::once(0).chain(text.match_indices(['.', '/']).map(|(at, _)| at + 1));
        let first = prefix_lengths
            .map(|length| format!("{}*", &text[..length]))
            .filter(|wider| *wider != text)
            .filter_map(|wider| self.routes_by_glob.get(&wider)?.range(index + 1..).next().copied())
            .min()?;
        self.policy.routes.entries().get(first)
    }
}

/// Whether `warning` only says that a service, node, user or bridge does not exist now, and suggests no similar name. That is
/// usual while a cluster is set up. Coordinators send warnings as text, so the text decides.
pub fn is_about_absence(warning: &str) -> bool {
    let phrases = ["no node provides ", "no member is named ", "there is no Unix user ", " has a bridge "];
    phrases.iter().any(|phrase| warning.contains(phrase)) && !warning.contains("did you mean")
}

/// A warning if the subject of a token looks like a pattern, a workload of `policy` or a keyword.
pub(crate) fn subject_warning(subject: &str, policy: &Policy) -> Option<String> {
    if subject.contains('*') {
        return Some(format!("{subject} matches only that very subject; list each one, or write `token`"));
    }
    let lower = subject.to_ascii_lowercase();
    let unprefixed = lower.strip_prefix("workload:").or(lower.strip_prefix("workloads:")).unwrap_or(&lower);
    let suggestion = if policy.workloads.contains_key(unprefixed) {
        format!("workload:{unprefixed}")
    } else {
        let singular = unprefixed.trim_end_matches('s');
        KEYWORDS.into_iter().find(|keyword| *keyword == unprefixed || *keyword == singular)?.to_owned()
    };
    Some(format!("{subject} is the subject of a token; did you mean {suggestion}?"))
}

/// The error if no workload of `policy` is called `name`.
pub(crate) fn undeclared_workload_error(name: &str, policy: &Policy) -> Option<String> {
    if policy.workloads.contains_key(name) {
        return None;
    }
    Some(match nearest(name, policy.workloads.keys().map(|name| &**name)) {
        Some(near) => format!("no such workload; did you mean workload:{near}?"),
        None => "no such workload; declare it under `workloads`".to_owned(),
    })
}

/// The keys that `route` sets.
fn keys_of(route: &Route) -> Vec<&'static str> {
    let Route { line: _, split, timeout, idempotent, hash_on, queue_timeout, long_poll } = route;
    let keys = [
        ("split", !split.is_empty()),
        ("timeout", timeout.is_some()),
        ("idempotent", idempotent.is_some()),
        ("hash_on", hash_on.is_some()),
        ("queue_timeout", queue_timeout.is_some()),
        ("long_poll", long_poll.is_some()),
    ];
    keys.into_iter().filter(|(_, is_set)| *is_set).map(|(key, _)| key).collect()
}

/// A warning if `port` is outside the default of `policy_listener_ports`, unless the nodes are known to allow it. The advice
/// has no `config set` command, which would replace the ports that a node already allows.
fn port_warning(port: u16, inventory: Option<&Inventory>) -> Option<String> {
    if DEFAULT_PORTS.contains(port) {
        return None;
    }
    let Some(refusing) = inventory.and_then(|inventory| inventory.closed_ports.get(&port)) else {
        return Some(format!(
            "by default, the policy may open only the ports {DEFAULT_PORTS}; choose one of those, or add {port} to \
             policy_listener_ports on each of the nodes"
        ));
    };
    if refusing.is_empty() {
        return None;
    }
    let nodes: Vec<_> = refusing.iter().map(NodeId::as_str).collect();
    Some(format!(
        "the policy may not open the port {port} on {}; choose another port, or add it to policy_listener_ports there",
        nodes.join(", ")
    ))
}

fn did_you_mean(suggestion: Option<impl std::fmt::Display>) -> String {
    suggestion.map(|suggestion| format!("; did you mean {suggestion}?")).unwrap_or_default()
}

/// A warning if `name`, which may be a pattern, has no provider, or is a service written as a package. All methods of a service
/// are written as its name and `suffix`.
fn service_warning(name: &str, suffix: &str, inventory: Option<&Inventory>) -> Option<String> {
    let name = ServiceName::or_pattern(name).ok()?;
    if let Some(package) = name.package_pattern()
        && is_meant_as_service(&name, package, inventory)
    {
        return Some(format!(
            "{name} means the services in a package {package}; did you mean {package}{suffix}?"
        ));
    }
    let inventory = inventory?;
    if inventory.provides(&name) {
        return None;
    }
    Some(format!("no node provides {name} now{}", did_you_mean(inventory.nearest_service(&name))))
}

/// Whether the `package` of `pattern` contains no service, and has the name of one or looks like it.
fn is_meant_as_service(pattern: &ServiceName, package: &str, inventory: Option<&Inventory>) -> bool {
    if let Some(Inventory { services, .. }) = inventory {
        if services.keys().any(|known| pattern.includes(known.as_str())) {
            return false;
        }
        if services.contains_key(package) {
            return true;
        }
    }
    // By convention, only the name of a service is capitalized.
    package.rsplit('.').next().is_some_and(|last| last.starts_with(char::is_uppercase))
}

/// A warning if `method` is in lower case, or is near one of the common `verbs`. An HTTP service accepts more verbs than it lists.
fn verb_warning(service: &str, method: &str, verbs: &BTreeSet<String>) -> Option<String> {
    if method == "*" {
        return None;
    }
    let upper = method.to_ascii_uppercase();
    let suggestion = nearest(&upper, verbs.iter().map(String::as_str)).filter(|verb| *verb != method);
    if upper == method && suggestion.is_none() {
        return None;
    }
    Some(format!(
        "the methods of {service} are HTTP verbs, and {method} is no common one{}",
        did_you_mean(suggestion)
    ))
}

/// Each label as `name=value`.
fn label_texts(labels: &Labels) -> Vec<String> {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

impl ProvidedService {
    /// TCP or HTTP, if the service has the fixed methods of that protocol.
    fn raw_protocol(&self) -> Option<Protocol> {
        let is_spoken =
            |protocol: &Protocol| protocol.fixed_methods().is_some_and(|fixed| self.methods.iter().eq(fixed));
        [Protocol::Tcp, Protocol::Http].into_iter().find(is_spoken)
    }
}

impl Inventory {
    /// A warning if `service` speaks TCP or HTTP, for a test in which only the default admits a workload to it.
    fn missing_rule_warning(&self, service: &str) -> Option<String> {
        let protocol = self.services.get(service)?.raw_protocol()?.as_str();
        Some(format!(
            "this test passes, but the real call is denied: {service} speaks {protocol}, so a listener allows only the \
             workloads that a rule names"
        ))
    }

    /// Whether a service is or matches `name`, or a pattern without a schema may serve it.
    fn provides(&self, name: &ServiceName) -> bool {
        self.services.iter().any(|(known, offered)| {
            name.includes(known.as_str()) || (offered.schemaless && known.includes(name.as_str()))
        })
    }

    /// The service that is spelt most like `name`; for a pattern, the pattern of such a package.
    fn nearest_service(&self, name: &ServiceName) -> Option<String> {
        let known = self.services.keys().map(ServiceName::as_str);
        if let Some(package) = name.package_pattern() {
            let packages = known.filter_map(|known| known.rsplit_once('.')).map(|(package, _)| package);
            return nearest(package, packages).map(|package| format!("{package}.*"));
        }
        let services = known.filter(|known| !known.ends_with(".*"));
        nearest(name.as_str(), services).map(str::to_owned)
    }

    /// A warning if `service` has no provider, or is known to lack `method`.
    fn method_warning(&self, service: &str, method: &str) -> Option<String> {
        let Some(ProvidedService { methods, schemaless, .. }) = self.services.get(service) else {
            return service_warning(service, "", Some(self));
        };
        let is_http = Protocol::Http.fixed_methods().is_some_and(|verbs| methods.iter().eq(verbs));
        if is_http {
            return verb_warning(service, method, methods);
        }
        if method == "*" || *schemaless || methods.is_empty() || methods.contains(method) {
            return None;
        }
        let suggestion = nearest(method, methods.iter().map(String::as_str));
        Some(format!("{service} has no method {method}{}", did_you_mean(suggestion)))
    }

    /// A warning if the `service` of a listener has no provider, or speaks another protocol than `listener_protocol`.
    fn target_warning(&self, service: &str, listener_protocol: Protocol) -> Option<String> {
        let Some(offered) = self.services.get(service) else {
            return service_warning(service, "", Some(self));
        };
        match offered.raw_protocol() {
            Some(spoken) if spoken == listener_protocol => None,
            Some(spoken) => Some(format!("{service} speaks {0}; set `protocol: {0}`", spoken.as_str())),
            None => {
                Some(format!("{service} speaks gRPC, so its listener has no `service` and no `protocol`"))
            }
        }
    }

    /// A warning if no member matches `glob`.
    fn nodes_warning(&self, glob: &NameGlob) -> Option<String> {
        if self.nodes.iter().any(|node| glob.matches(node.as_str())) {
            return None;
        }
        let suggestion = nearest(&glob.to_string(), self.nodes.iter().map(NodeId::as_str));
        Some(format!("no member is named {glob}{}", did_you_mean(suggestion)))
    }

    /// A warning if the Unix user of a workload is missing on some of the workload's nodes.
    fn user_warning(&self, user: &str) -> Option<String> {
        let nodes: Vec<_> = self.missing_users.get(user)?.iter().map(NodeId::as_str).collect();
        Some(format!("there is no Unix user {user} on {}; create it, or write its uid", nodes.join(", ")))
    }

    /// A warning if the `interface` of `workload` exists on none of the workload's nodes.
    fn bridge_warning(&self, workload: &NodeId, interface: &InterfaceGlob) -> Option<String> {
        let unclaimed = self.missing_bridges.get(workload)?;
        let advice = match nearest(&interface.to_string(), unclaimed.iter().map(String::as_str)) {
            Some(similar) => format!("did you mean {similar}?"),
            None => "check the name, unless its network is yet to be created".to_owned(),
        };
        Some(format!("no live node of workload {workload} has a bridge {interface} now; {advice}"))
    }

    /// The labels of each instance that may serve one of `methods`.
    fn instances_of(&self, methods: &Scope) -> Vec<&Labels> {
        let globs: Vec<String> = methods.globs().iter().map(ToString::to_string).collect();
        let mut instances = Vec::new();
        for (name, offered) in &self.services {
            if methods.reaches(name.as_str()) || globs.iter().any(|glob| name.includes(glob)) {
                instances.extend(&offered.labels);
            }
        }
        instances
    }

    /// A warning if no instance that may serve `methods` has all the `wanted` labels.
    fn labels_warning(&self, methods: &Scope, wanted: &Labels) -> Option<String> {
        let instances = self.instances_of(methods);
        // Without any instance, the service itself is missing, which gets another warning.
        if instances.is_empty() {
            return None;
        }
        for labels in &instances {
            if wanted.iter().all(|(name, value)| labels.get(name) == Some(value)) {
                return None;
            }
        }
        let known: BTreeSet<String> = instances.into_iter().flat_map(label_texts).collect();
        let wanted = label_texts(wanted);
        let absent = wanted.iter().find(|label| !known.contains(*label));
        let suggestion = absent.and_then(|label| nearest(label, known.iter().map(String::as_str)));
        Some(format!("no instance has the labels {} now{}", wanted.join(", "), did_you_mean(suggestion)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::review;

    fn inventory() -> Inventory {
        let labels = BTreeSet::from([Labels::from([("release".to_owned(), "blue".to_owned())])]);
        let payments =
            ProvidedService { methods: ["Pay".to_owned()].into(), schemaless: false, labels: labels.clone() };
        let any = ProvidedService { schemaless: true, labels, ..ProvidedService::default() };
        let services =
            [("shop.Payments", payments), ("any.*", any), ("Acme.Billing.Api", ProvidedService::default())];
        Inventory {
            nodes: vec!["web-1".parse().unwrap()],
            services: services
                .map(|(name, service)| (ServiceName::or_pattern(name).unwrap(), service))
                .into(),
            missing_users: [("odrers".to_owned(), vec!["web-1".parse().unwrap()])].into(),
            missing_bridges: [("billing".parse().unwrap(), ["br-billing".to_owned()].into())].into(),
            closed_ports: BTreeMap::new(),
        }
    }

    #[test]
    fn slips_are_warned_of_with_their_likely_meaning() {
        let methods = |glob| format!("access: [{{methods: ['{glob}'], allow: [admin]}}]");
        let workload = |nodes, user| format!("workloads: {{orders: {{nodes: [{nodes}], user: {user}}}}}\n");
        let allow =
            |who| workload("web-*", "orders") + &format!("access: [{{methods: ['*'], allow: ['{who}']}}]");
        let split = |glob, value| {
            format!("routes: [{{methods: [{glob}], split: [{{labels: {{release: {value}}}, weight: 1}}]}}]")
        };
        let provided = |name| format!("providers: [{{services: [{name}], nodes: [web-1]}}]");
        for (document, needs_cluster, expected) in [
            (methods("shop.Payments.*"), false, "did you mean shop.Payments/*?"),
            (methods("any.Service.*"), false, "did you mean any.Service/*?"),
            (provided("shop.Payments.*"), false, "did you mean shop.Payments?"),
            (allow("orders"), false, "did you mean workload:orders?"),
            (allow("Admins"), false, "did you mean admin?"),
            (allow("ci-*"), false, "only that very subject"),
            (methods("shop.Paymnts/*"), true, "did you mean shop.Payments?"),
            (provided("shop.payments"), true, "did you mean shop.Payments?"),
            (methods("shpo.*"), true, "did you mean shop.*?"),
            (methods("shop.Payments/pay"), true, "did you mean Pay?"),
            (workload("web1", "orders"), true, "did you mean web-1?"),
            (workload("web-*", "odrers"), true, "no Unix user odrers on web-1"),
            (
                "workloads: {billing: {nodes: [web-1], interface: br-biling}}".to_owned(),
                true,
                "did you mean br-billing?",
            ),
            (split("shop.*", "bleu"), true, "did you mean release=blue?"),
            (split("any.Service/*", "bleu"), true, "did you mean release=blue?"),
        ] {
            let document = review(&document).unwrap();
            let warnings = document.warnings(Some(&inventory()));
            assert!(warnings.len() == 1 && warnings[0].contains(expected), "{expected}: {warnings:?}");
            assert_eq!(document.warnings(None).is_empty(), needs_cluster, "{expected}");
        }
        let fine =
            ["shop.*", "shop.Payments/Pay", "any.Service/Method", "any.v1.*", "Acme.Billing.*"].map(methods);
        for document in
            fine.into_iter().chain([allow("workload:orders"), allow("ci-bot"), split("shop.*", "blue")])
        {
            assert_eq!(review(&document).unwrap().warnings(Some(&inventory())), [""; 0], "{document}");
        }
    }

    #[test]
    fn an_absence_is_told_from_a_typo() {
        for (document, expected) in [
            ("access: [{methods: [cache/*], allow: [admin]}]", true),
            ("access: [{methods: [shop.Paymnts/*], allow: [admin]}]", false),
            ("workloads: {a: {nodes: [storage-1]}}", true),
            ("workloads: {a: {nodes: [web1]}}", false),
            ("workloads: {a: {nodes: [web-1], user: odrers}}", true),
            ("workloads: {billing: {nodes: [web-1], interface: br-x}}", true),
            ("workloads: {billing: {nodes: [web-1], interface: br-biling}}", false),
            ("listeners: [{listen: 5432, nodes: [web-1]}]", false),
        ] {
            let warnings = review(document).unwrap().warnings(Some(&inventory()));
            assert_eq!(is_about_absence(&warnings[0]), expected, "{warnings:?}");
        }
    }

    #[test]
    fn a_method_of_an_http_service_is_a_verb_in_capitals() {
        let verbs = Protocol::Http.fixed_methods().unwrap().iter().map(ToString::to_string);
        let api = ProvidedService { methods: verbs.collect(), ..ProvidedService::default() };
        let services = [(ServiceName::or_pattern("api").unwrap(), api)].into();
        let inventory = Inventory { services, ..Inventory::default() };
        for method in ["*", "GET", "PROPFIND"] {
            assert_eq!(inventory.method_warning("api", method), None, "{method}");
        }
        assert!(inventory.method_warning("api", "get").unwrap().ends_with("did you mean GET?"));
        assert!(inventory.method_warning("api", "propfind").unwrap().ends_with("is no common one"));
    }
}
