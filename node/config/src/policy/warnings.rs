//! What is valid in a policy, but probably not what its author meant.

use super::{Document, by_line};
use p2p_core::{
    NodeId, Protocol, Scope, ServiceName,
    policy::{InterfaceGlob, Labels, NameGlob, Route},
    suggest::nearest,
};
use std::collections::{BTreeMap, BTreeSet};

/// The words for kinds of callers.
const KEYWORDS: [&str; 5] = ["admin", "anonymous", "authenticated", "node", "token"];
/// Each warning may search all names, and only the first are shown.
const WARNINGS_MAX: usize = 100;

/// A name in a document.
#[derive(Debug)]
pub(super) enum Mention {
    Methods(String),
    Services(String),
    Subject(String),
    Nodes(NameGlob),
    User(String),
    Interface(InterfaceGlob),
    Labels(Scope, Labels),
}

/// What a cluster has now.
#[derive(Debug, Default)]
pub struct Inventory {
    /// Its members.
    pub nodes: Vec<NodeId>,
    /// Its services and patterns.
    pub services: BTreeMap<ServiceName, Offered>,
    /// The users of workloads, each with nodes of the workload that lack it.
    pub missing_users: BTreeMap<String, Vec<NodeId>>,
}

/// What the providers of a service or pattern publish.
#[derive(Debug, Default)]
pub struct Offered {
    /// The methods in their schemas.
    pub methods: BTreeSet<String>,
    /// Whether one has no schema, and so may serve any name.
    pub schemaless: bool,
    /// The labels of each instance, with those of its node.
    pub labels: BTreeSet<Labels>,
}

impl Document {
    /// Its warnings, as `line N: what` each. With an `inventory`, also of names that the cluster lacks.
    pub fn warnings(&self, inventory: Option<&Inventory>) -> Vec<String> {
        let found = self.mentions.iter().filter_map(|(line, mention)| {
            let warning = match (mention, inventory) {
                (Mention::Methods(glob), _) => match glob.split_once('/') {
                    Some((service, method)) => inventory?.unknown_method(service, method),
                    None => unknown_service(glob, "/*", inventory),
                },
                (Mention::Services(name), _) => unknown_service(name, "", inventory),
                (Mention::Subject(subject), _) => self.odd_subject(subject),
                (Mention::Interface(interface), _) => {
                    interface.objection().map(|why| format!("{interface}: {why}"))
                }
                (Mention::Nodes(glob), Some(inventory)) => inventory.unknown_nodes(glob),
                (Mention::User(user), Some(inventory)) => inventory.unknown_user(user),
                (Mention::Labels(methods, labels), Some(inventory)) => {
                    inventory.unknown_labels(methods, labels)
                }
                (Mention::Nodes(_) | Mention::User(_) | Mention::Labels(..), None) => None,
            };
            Some((*line, warning?))
        });
        let all: BTreeSet<_> = found
            .chain(self.dropped_keys())
            .take(WARNINGS_MAX)
            .chain(self.shadowed.iter().cloned())
            .collect();
        by_line(all.into_iter().collect())
    }

    /// A warning for each route that lacks keys of the wider one that its methods would follow without it.
    fn dropped_keys(&self) -> impl Iterator<Item = (u64, String)> {
        let routes = self.policy.routes.entries().iter().zip(&self.routed);
        routes.clone().enumerate().filter_map(move |(at, (narrow, methods))| {
            methods.globs().iter().find_map(|glob| {
                let mut later = routes.clone().skip(at + 1);
                let (wide, _) = later.find(|(_, scope)| scope.globs().iter().any(|it| it.covers(glob) && it != glob))?;
                let lost: Vec<_> = keys_of(wide).filter(|key| keys_of(narrow).all(|kept| kept != *key)).collect();
                let warning = format!(
                    "{glob} loses {} of the route in line {}, because only the first matching route counts; set that here, too",
                    lost.join(" and "),
                    wide.line
                );
                (!lost.is_empty()).then_some((narrow.line, warning))
            })
        })
    }

    fn odd_subject(&self, subject: &str) -> Option<String> {
        let lower = subject.to_ascii_lowercase();
        let bare = lower.strip_prefix("workload:").or(lower.strip_prefix("workloads:")).unwrap_or(&lower);
        let keyword = KEYWORDS.into_iter().find(|word| [bare, bare.trim_end_matches('s')].contains(word));
        let meant = match keyword {
            _ if subject.contains('*') => {
                return Some(format!(
                    "{subject} matches only that very subject; list each one, or write `token`"
                ));
            }
            _ if self.policy.workloads.contains_key(bare) => format!("workload:{bare}"),
            Some(keyword) => keyword.to_owned(),
            None => return None,
        };
        Some(format!("{subject} is the subject of a token; did you mean {meant}?"))
    }
}

/// The keys that `route` sets.
fn keys_of(route: &Route) -> impl Iterator<Item = &'static str> {
    let Route { line: _, split, timeout, idempotent, hash_on, queue_timeout, long_poll } = route;
    let keys = [
        ("split", !split.is_empty()),
        ("timeout", timeout.is_some()),
        ("idempotent", idempotent.is_some()),
        ("hash_on", hash_on.is_some()),
        ("queue_timeout", queue_timeout.is_some()),
        ("long_poll", long_poll.is_some()),
    ];
    keys.into_iter().filter_map(|(key, is_set)| is_set.then_some(key))
}

fn did_you_mean(meant: Option<impl std::fmt::Display>) -> String {
    meant.map(|meant| format!("; did you mean {meant}?")).unwrap_or_default()
}

/// `name` may be a pattern. All methods of a service are written as its name and `suffix`.
fn unknown_service(name: &str, suffix: &str, inventory: Option<&Inventory>) -> Option<String> {
    let name = ServiceName::or_pattern(name).ok()?;
    let package = name.package_pattern();
    let is_known = inventory.map(|inventory| {
        inventory.services.iter().any(|(known, offered)| {
            name.includes(known.as_str()) || (offered.schemaless && known.includes(name.as_str()))
        })
    });
    // By convention, only the name of a service is capitalized.
    let is_service = |package: &str| {
        let is_capital = package.rsplit('.').next().is_some_and(|it| it.starts_with(char::is_uppercase));
        let has_services = |it: &Inventory| it.services.keys().any(|known| name.includes(known.as_str()));
        !inventory.is_some_and(has_services)
            && (is_capital || inventory.is_some_and(|it| it.services.contains_key(package)))
    };
    if let Some(package) = package.filter(|package| is_service(package)) {
        return Some(format!(
            "{name} means the services in a package {package}; did you mean {package}{suffix}?"
        ));
    }
    let known = inventory.filter(|_| is_known == Some(false))?.services.keys().map(ServiceName::as_str);
    let meant = match package {
        Some(package) => {
            nearest(package, known.filter_map(|it| Some(it.rsplit_once('.')?.0))).map(|it| format!("{it}.*"))
        }
        None => nearest(name.as_str(), known.filter(|it| !it.ends_with(".*"))).map(str::to_owned),
    };
    Some(format!("no node provides {name} now{}", did_you_mean(meant)))
}

impl Inventory {
    fn unknown_method(&self, service: &str, method: &str) -> Option<String> {
        let Some(Offered { methods, schemaless, .. }) = self.services.get(service) else {
            return unknown_service(service, "", Some(self));
        };
        // An HTTP service accepts more verbs than it lists.
        if Protocol::Http.fixed_methods().is_some_and(|verbs| methods.iter().eq(verbs)) {
            let upper = method.to_ascii_uppercase();
            let meant = nearest(&upper, methods.iter().map(String::as_str)).filter(|verb| *verb != method);
            return (method != "*" && (upper != method || meant.is_some())).then(|| {
                format!(
                    "the methods of {service} are HTTP verbs, and {method} is no common one{}",
                    did_you_mean(meant)
                )
            });
        }
        let is_known = method == "*" || *schemaless || methods.is_empty() || methods.contains(method);
        let meant = || nearest(method, methods.iter().map(String::as_str));
        (!is_known).then(|| format!("{service} has no method {method}{}", did_you_mean(meant())))
    }

    fn unknown_nodes(&self, glob: &NameGlob) -> Option<String> {
        let names = || self.nodes.iter().map(NodeId::as_str);
        let meant = || nearest(&glob.to_string(), names());
        (!names().any(|name| glob.matches(name)))
            .then(|| format!("no member is named {glob}{}", did_you_mean(meant())))
    }

    fn unknown_user(&self, user: &str) -> Option<String> {
        let nodes: Vec<_> = self.missing_users.get(user)?.iter().map(NodeId::as_str).collect();
        Some(format!("there is no Unix user {user} on {}; create it, or write its uid", nodes.join(", ")))
    }

    fn unknown_labels(&self, methods: &Scope, wanted: &Labels) -> Option<String> {
        let reaches = |name: &ServiceName| {
            let named = methods.globs().iter().map(ToString::to_string);
            methods.reaches(name.as_str()) || named.into_iter().any(|glob| name.includes(&glob))
        };
        let instances =
            || self.services.iter().filter(|(name, _)| reaches(name)).flat_map(|(_, it)| &it.labels);
        let has_all = |labels: &Labels| wanted.iter().all(|(name, value)| labels.get(name) == Some(value));
        // Without any instance, the service is what is missing.
        if instances().next().is_none() || instances().any(has_all) {
            return None;
        }
        let text = |labels: &Labels| {
            labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>()
        };
        let known: BTreeSet<String> = instances().flat_map(text).collect();
        let wanted = text(wanted);
        let absent = wanted.iter().find(|label| !known.contains(*label));
        let meant = absent.and_then(|label| nearest(label, known.iter().map(String::as_str)));
        Some(format!("no instance has the labels {} now{}", wanted.join(", "), did_you_mean(meant)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::review;

    fn inventory() -> Inventory {
        let labels = BTreeSet::from([Labels::from([("release".to_owned(), "blue".to_owned())])]);
        let payments =
            Offered { methods: ["Pay".to_owned()].into(), schemaless: false, labels: labels.clone() };
        let any = Offered { schemaless: true, labels, ..Offered::default() };
        let services =
            [("shop.Payments", payments), ("any.*", any), ("Acme.Billing.Api", Offered::default())];
        Inventory {
            nodes: vec!["web-1".parse().unwrap()],
            services: services.map(|(name, it)| (ServiceName::or_pattern(name).unwrap(), it)).into(),
            missing_users: [("odrers".to_owned(), vec!["web-1".parse().unwrap()])].into(),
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
    fn a_method_of_an_http_service_is_a_verb_in_capitals() {
        let verbs = Protocol::Http.fixed_methods().unwrap().iter().map(ToString::to_string);
        let api = Offered { methods: verbs.collect(), ..Offered::default() };
        let services = [(ServiceName::or_pattern("api").unwrap(), api)].into();
        let inventory = Inventory { services, ..Inventory::default() };
        for method in ["*", "GET", "PROPFIND"] {
            assert_eq!(inventory.unknown_method("api", method), None, "{method}");
        }
        assert!(inventory.unknown_method("api", "get").unwrap().ends_with("did you mean GET?"));
        assert!(inventory.unknown_method("api", "propfind").unwrap().ends_with("is no common one"));
    }
}
