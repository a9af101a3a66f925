//! Routing without a schema: by the name of the service, or by a package pattern.
//!
//! A method is *described* if a provider lists it from its schema. For all other methods, the table has one *template* for each
//! name and pattern: a `Method` with providers, but a made-up path. A call gets a copy with its own path, which is never stored,
//! so callers cannot grow the table or the metrics.
//!
//! A provider's `Coverage` says which methods it accepts: only the methods that it lists (`Listed`), also methods that nobody
//! lists (`Unlisted`), or, if it has no schema, all methods (`All`).

use super::{
    Endpoint, Method, Process, Table, Timeouts,
    metrics::RequestMetrics,
    precedence::{Precedence, Published, packages},
    table::{BuildContext, copy_value},
};
use p2p_auth::Access;
use p2p_proto::v1::Coverage;
use p2p_types::{
    MethodPath, NodeId, Protocol, ServiceName,
    method::{Idempotency, MethodInfo, StreamingKind},
};
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

/// The label in metrics of all methods that the schema of their service lacks.
const UNLISTED: &str = "unlisted";

/// The templates of methods that no provider describes.
#[derive(Clone, Debug, Default)]
pub(super) struct Undescribed {
    /// The template of each service; `None` if the providers accept only the methods that they list, or the policy permits none.
    services: HashMap<Box<str>, Option<Method>>,
    /// The template of each pattern, by its package; `None` as for `services`.
    packages: HashMap<Box<str>, Option<Method>>,
}

impl Undescribed {
    /// The template for the methods of `service`. Its own entry decides, or else the entry of the innermost package that has an
    /// entry.
    pub(super) fn of(&self, service: &str) -> Option<&Method> {
        if let Some(template) = self.services.get(service) {
            return template.as_ref();
        }
        packages(service).find_map(|package| self.packages.get(package))?.as_ref()
    }

    /// The template of `name` itself, rather than of a package that it is in.
    pub(super) fn own(&self, name: &ServiceName) -> Option<&Method> {
        match name.package_pattern() {
            Some(package) => self.packages.get(package)?.as_ref(),
            None => self.services.get(name.as_str())?.as_ref(),
        }
    }

    pub(super) fn own_mut(&mut self, name: &ServiceName) -> Option<&mut Method> {
        match name.package_pattern() {
            Some(package) => self.packages.get_mut(package)?.as_mut(),
            None => self.services.get_mut(name.as_str())?.as_mut(),
        }
    }

    pub(super) fn copy_entry(&mut self, other: &Self, name: &ServiceName) {
        match name.package_pattern() {
            Some(package) => copy_value(&mut self.packages, &other.packages, package),
            None => copy_value(&mut self.services, &other.services, name.as_str()),
        }
    }

    /// A copy of the template that covers `path`, with that path. Built-in services have no template.
    pub(super) fn method(&self, path: &str) -> Option<Arc<Method>> {
        let path = path.parse::<MethodPath>().ok().filter(|path| !path.is_reserved())?;
        let mut method = self.of(path.service())?.clone();
        method.info.idempotency = method.protocol.idempotency(path.method());
        method.info.path = path;
        Some(Arc::new(method))
    }

    /// One method of each template, with a path to which the policy's routes for the whole service or package apply.
    pub(super) fn examples(&self) -> impl Iterator<Item = Arc<Method>> {
        let services = self.services.keys().map(|service| format!("{service}/{UNLISTED}"));
        let packages = self.packages.keys().map(|package| format!("{package}.{UNLISTED}/{UNLISTED}"));
        services.chain(packages).filter_map(|path| self.method(&path))
    }

    /// Each service that has a template, and whether any provider takes its calls now.
    pub(super) fn services(&self) -> impl Iterator<Item = (&str, bool)> {
        self.services.iter().filter_map(|(name, template)| Some((&**name, template.as_ref()?.is_provided())))
    }
}

/// What the providers of a name have for all its methods.
#[derive(Default)]
struct Providers<'a> {
    processes: Vec<&'a Arc<Process>>,
    /// The other nodes that are serving, and accept more than they list.
    remote: Vec<RemoteProvider>,
    /// The protocol of the methods that no provider lists.
    protocol: Protocol,
    /// The widest coverage of all providers, serving or not.
    coverage: Coverage,
    timeouts: Timeouts,
}

/// Another node that accepts methods which it does not list.
struct RemoteProvider {
    coverage: Coverage,
    protocol: Protocol,
    endpoint: Arc<Endpoint>,
}

impl RemoteProvider {
    /// Whether the node accepts `method` without listing it. Only a node without any schema does so for a described method.
    fn accepts(&self, method: &Method) -> bool {
        can_carry(self.protocol, method.protocol)
            && (!method.is_described() || self.coverage == Coverage::All)
    }
}

/// Whether a `provider` of one protocol can take a `call` of another. HTTP requests and other calls never share a provider, even
/// under one name.
fn can_carry(provider: Protocol, call: Protocol) -> bool {
    provider.rules().carries_http == call.rules().carries_http
}

impl Providers<'_> {
    /// Gives `method`, which may be a template, the timeouts and the providers that accept it.
    fn add_to(&self, method: &mut Method, near: &HashSet<NodeId>) {
        method.timeouts = self.timeouts;
        self.add_processes_to(method);
        self.add_remote_to(method, near);
    }

    fn add_processes_to(&self, method: &mut Method) {
        let described = if method.is_described() { Some(method.info.clone()) } else { None };
        let protocol = method.protocol;
        let processes = self.processes.iter().copied();
        method.serve_by(processes.filter(|process| {
            can_carry(process.offer.protocol, protocol) && process.accepts(described.as_ref())
        }));
    }

    /// Keeps each node once among the providers of `method`, with the `near` nodes, those of this node's zone, first.
    fn add_remote_to(&self, method: &mut Method, near: &HashSet<NodeId>) {
        let accepting: Vec<_> = self
            .remote
            .iter()
            .filter(|remote| remote.accepts(method))
            .map(|remote| remote.endpoint.clone())
            .collect();
        if accepting.is_empty() {
            return;
        }
        let providers = Arc::make_mut(&mut method.providers);
        providers.extend(accepting);
        providers.sort_by_cached_key(|provider| (!near.contains(&provider.node), provider.node.clone()));
        providers.dedup_by(|one, other| one.node == other.node);
        method.near = providers.partition_point(|provider| near.contains(&provider.node));
    }
}

impl Table {
    /// Adds the templates, and gives the described methods their processes, their timeouts and the providers without a schema.
    pub(super) fn add_undescribed(&mut self, precedence: &Precedence<'_>, context: &BuildContext<'_>) {
        let built = precedence.providers().filter(|(name, _)| context.names.contains(*name));
        let by_name: HashMap<_, _> = built.map(|(name, all)| (name, self.providers(all, context))).collect();
        for method in self.methods.values_mut().filter_map(Arc::get_mut) {
            if let Some(providers) = by_name.get(method.info.path.service()) {
                providers.add_to(method, &context.before.near);
            }
        }
        let described: HashSet<&str> =
            self.methods.values().map(|method| method.info.path.service()).collect();
        for (name, providers) in &by_name {
            let package = name.strip_suffix(".*");
            let template = (providers.coverage != Coverage::Listed).then(|| {
                let label = match package {
                    Some(_) => (*name).to_owned(),
                    None if described.contains(name) && providers.protocol.is_grpc() => UNLISTED.to_owned(),
                    None => format!("{name}/*"),
                };
                let mut template = template(&label, context.metrics);
                template.protocol = providers.protocol;
                providers.add_to(&mut template, &context.before.near);
                template
            });
            match package {
                Some(package) => drop(self.undescribed.packages.insert(package.into(), template)),
                None => drop(self.undescribed.services.insert((*name).into(), template)),
            }
        }
    }

    /// Gathers the providers of one name from the records that are `published` for it.
    fn providers<'a>(&self, published: &[Published<'_>], context: &BuildContext<'a>) -> Providers<'a> {
        let has_protocol =
            |protocol| published.iter().any(|(_, record)| Protocol::of(record) == Some(protocol));
        let mut providers =
            Providers { protocol: Protocol::of_unlisted(has_protocol), ..Providers::default() };
        for (node, record) in published {
            let Some(protocol) = Protocol::of(record) else { continue };
            let name = record.name.as_str();
            let coverage = record.coverage();
            providers.coverage = providers.coverage.max(coverage);
            providers.timeouts = providers.timeouts.or_longer(Timeouts::of(record));
            if *node == context.here {
                if let Some(service) = context.inputs.local.get(name) {
                    providers.processes.extend(&service.processes);
                }
            } else if coverage != Coverage::Listed
                && let Some(nodes) = self.services.get(name)
                && let Some(endpoint) = nodes.get(*node)
            {
                providers.remote.push(RemoteProvider { coverage, protocol, endpoint: endpoint.clone() });
            }
        }
        // A process with a schema may have been gathered twice: for the service that it describes, and again for its pattern. The
        // service's entry comes first, and is the one that is kept.
        providers.processes.sort_by_key(|process| &process.offer.instance);
        providers.processes.dedup_by(|one, other| Arc::ptr_eq(&one.endpoint, &other.endpoint));
        providers
    }
}

/// A method without providers that is counted under `label` in the metrics. Each call replaces its made-up path.
fn template(label: &str, metrics: &RequestMetrics) -> Method {
    let path = "any.Service/Method".parse().expect("a valid path");
    let info = MethodInfo { path, streaming: StreamingKind::Unspecified, idempotency: Idempotency::Unknown };
    let counts = metrics.named(label, &info);
    Method::new(info, Access::UserService, counts)
}
