//! `p2pctl services list`

use super::with_instance;
use crate::{
    commands::watch::{WatchArgs, Watched, watch},
    error::{Exit, Failure, Outcome},
    output::{
        Detail, Output,
        table::{Cell, Table, Tone},
    },
    session::Session,
};
use clap::Args;
use p2p_client::{CallError, Connection};
use p2p_proto::v1::{CircuitState, ServiceInfo, ServiceProvider, ServiceState, UpstreamInfo};
use p2p_types::{Protocol, advice::declared_url, unix};

/// The `kind` of the list in structured output.
pub(super) const KIND: &str = "ServiceList";

/// What is shown for a healthy instance that gets no calls, because it is not its service's active instance.
pub(crate) const INACTIVE: &str = "inactive";

/// How many methods of a service the table names.
const NAMED_METHODS_MAX: usize = 3;

/// Lists the services of the cluster, with states, providers and instances
///
/// Use it to see which nodes provide a service, and whether the service accepts calls.
///
/// UPSTREAM, IN-FLIGHT and CIRCUIT show the view of the connected node. To see the view of another node, use
/// --endpoint. SINCE shows when the instance was drained, was disabled or began to fail.
///
/// CIRCUIT shows the circuit breaker for each provider. "closed" means that the provider gets calls. "open
/// 12s" means that calls failed, so the provider gets no calls for another 12s. "half-open" means that the
/// node is testing the provider with a single call. PROBLEM shows the reason.
///
/// "unresponsive" means that the instance does not respond. "suspect" and "unreachable" refer to the
/// instance's node. In these three states, an instance gets calls only if no healthy instance is available.
///
/// "excluded" means that `providers` in the policy does not list the node, so the instance gets no calls.
///
/// For a service with `one_active`, the connected node sends all calls to the "active" instance. An "inactive"
/// instance is healthy, but gets no calls. ACTIVE shows when the node chose the active instance.
///
/// The brackets after a provider show the number of calls in flight and the recent latency.
///
/// With --watch, p2pctl automatically switches to another node if the connected node stops.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services list
  p2pctl services list -o wide
  p2pctl services list --watch
  p2pctl --endpoint 10.0.0.7:8001 services list -o json | jq '.items[].upstream'")]
pub(crate) struct ListArgs {
    #[command(flatten)]
    watch: WatchArgs,
}

/// Runs the verb.
pub(crate) async fn run(args: &ListArgs, session: &Session<'_>, output: &Output) -> Outcome {
    if args.watch.watch {
        return watch::<Vec<ServiceInfo>>(session, output).await;
    }
    let connection = session.connect().await?;
    let services = session.response(connection.list_services()).await?;
    output.list(KIND, &services, |detail| table(&services, detail))?;
    if services.is_empty() {
        output.note(
            "No node provides a service now: `p2pctl services register NAME --upstream URL` adds one; `p2pctl rpc list` shows the \
             built-in methods.",
        );
    }
    Ok(Exit::Success)
}

impl Watched for Vec<ServiceInfo> {
    async fn fetch(connection: &Connection) -> Result<Self, CallError> {
        connection.list_services().await
    }

    fn without_volatile(self) -> Self {
        self.into_iter().map(without_volatile).collect()
    }

    fn print(&self, output: &Output) -> Result<(), Failure> {
        output.next_list(KIND, self, |detail| table(self, detail))
    }
}

/// The service without the figures that differ at every poll.
fn without_volatile(service: ServiceInfo) -> ServiceInfo {
    let stable_provider =
        |provider| ServiceProvider { in_flight: 0, latency_ms: None, circuit_open_seconds: 0, ..provider };
    let stable_upstream = |upstream| UpstreamInfo { in_flight: 0, lease_expires_at: None, ..upstream };
    ServiceInfo {
        providers: service.providers.into_iter().map(stable_provider).collect(),
        upstream: service.upstream.map(stable_upstream),
        upstreams: service.upstreams.into_iter().map(stable_upstream).collect(),
        ..service
    }
}

/// The colour of a state.
pub(crate) fn tone(state: ServiceState) -> Tone {
    match state {
        ServiceState::Serving => Tone::Good,
        ServiceState::Draining | ServiceState::Excluded | ServiceState::Unspecified => Tone::Warn,
        ServiceState::Disabled => Tone::Dim,
        ServiceState::NotServing => Tone::Bad,
    }
}

/// A row for each upstream of the connected node, and one row for each service that has no upstream there.
pub(super) fn table(services: &[ServiceInfo], detail: Detail) -> Table {
    let columns = columns(services, detail);
    let headings: Vec<_> = columns.iter().map(|column| column.heading()).collect();
    let mut table = Table::new(&headings).with_optional_columns(&["IN-FLIGHT", "UPSTREAM"]);
    for row in services.iter().flat_map(rows) {
        table.row(columns.iter().map(|column| row.cell(*column)).collect());
    }
    table
}

#[derive(Clone, Copy)]
enum Column {
    Service,
    State,
    Providers,
    Upstream,
    InFlight,
    Limit,
    Health,
    Circuit,
    Labels,
    Methods,
    Problem,
    Protocol,
    Since,
    Active,
}

impl Column {
    fn heading(self) -> &'static str {
        match self {
            Self::Service => "SERVICE",
            Self::State => "STATE",
            Self::Providers => "PROVIDERS",
            Self::Upstream => "UPSTREAM",
            Self::InFlight => "IN-FLIGHT",
            Self::Limit => "LIMIT",
            Self::Health => "HEALTH",
            Self::Circuit => "CIRCUIT",
            Self::Labels => "LABELS",
            Self::Methods => "METHODS",
            Self::Problem => "PROBLEM",
            Self::Protocol => "PROTOCOL",
            Self::Since => "SINCE",
            Self::Active => "ACTIVE",
        }
    }
}

/// The columns to show, in order.
fn columns(services: &[ServiceInfo], detail: Detail) -> Vec<Column> {
    let mut columns =
        vec![Column::Service, Column::State, Column::Providers, Column::Upstream, Column::InFlight];
    if detail == Detail::Wide {
        columns.extend([
            Column::Limit,
            Column::Health,
            Column::Circuit,
            Column::Labels,
            Column::Methods,
            Column::Problem,
        ]);
    }
    // The URL of an upstream does not tell HTTP from gRPC.
    if services.iter().any(|service| service.protocol == Protocol::Http.as_str()) {
        columns.push(Column::Protocol);
    }
    if services.iter().flat_map(|service| &service.upstreams).any(|upstream| upstream.since.is_some()) {
        columns.push(Column::Since);
    }
    let mut providers = services.iter().flat_map(|service| &service.providers);
    if detail == Detail::Wide && providers.any(|provider| provider.active_since.is_some()) {
        columns.push(Column::Active);
    }
    columns
}

struct Row<'a> {
    service: &'a ServiceInfo,
    /// A process of the service at the connected node.
    upstream: Option<&'a UpstreamInfo>,
    /// Whether this is the first row of its service.
    is_first: bool,
}

fn rows(service: &ServiceInfo) -> Vec<Row<'_>> {
    let mut rows = Vec::new();
    for upstream in &service.upstreams {
        let is_first = rows.is_empty();
        rows.push(Row { service, upstream: Some(upstream), is_first });
    }
    if rows.is_empty() {
        rows.push(Row { service, upstream: None, is_first: true });
    }
    rows
}

impl Row<'_> {
    fn cell(&self, column: Column) -> Cell {
        match column {
            Column::Service => {
                let instance = self.upstream.map_or("", |upstream| &upstream.instance);
                with_instance(&self.service.name, instance).into()
            }
            Column::State if self.is_inactive() => Cell::new(INACTIVE, Tone::Warn),
            Column::State => Cell::new(self.state().as_str(), tone(self.state())),
            Column::Providers => self.service_cell(providers),
            Column::Upstream => self.upstream_cell(declared_url),
            Column::InFlight => self.upstream_cell(|upstream| upstream.in_flight.to_string()),
            Column::Limit => self.upstream_cell(limit),
            Column::Health => self.upstream_cell(health_check),
            Column::Circuit => self.service_cell(circuits),
            Column::Labels => self.service_cell(labels),
            Column::Methods => self.service_cell(methods),
            Column::Problem => self.problems().join("; ").into(),
            Column::Protocol => self.service_cell(protocol),
            Column::Active => self.service_cell(active_since),
            Column::Since => {
                let since = self.upstream.and_then(|upstream| upstream.since.as_ref());
                unix::relative(since, unix::unix_now()).into()
            }
        }
    }

    /// A value that all rows of a service share appears only in its first row.
    fn service_cell(&self, text: fn(&ServiceInfo) -> String) -> Cell {
        if self.is_first { text(self.service).into() } else { "".into() }
    }

    fn upstream_cell(&self, text: fn(&UpstreamInfo) -> String) -> Cell {
        self.upstream.map(text).unwrap_or_default().into()
    }

    /// The state of the row's upstream if the service has several, and otherwise the state of the service.
    fn state(&self) -> ServiceState {
        match self.upstream {
            Some(upstream) if self.service.upstreams.len() > 1 => state_of(upstream),
            Some(_) | None => self.service.state(),
        }
    }

    /// Whether what [`Self::state`] describes would serve, but has no active instance.
    fn is_inactive(&self) -> bool {
        let providers = &self.service.providers;
        match self.upstream {
            Some(upstream) if self.service.upstreams.len() > 1 => upstream.inactive,
            Some(_) | None => {
                providers.iter().any(|provider| provider.inactive)
                    && providers.iter().all(|provider| provider.active_since.is_none())
            }
        }
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(upstream) = self.upstream {
            if !upstream.problem.is_empty() {
                problems.push(upstream.problem.clone());
            } else if upstream.hangs {
                problems.push("it responds to no request, and its callers give up".to_owned());
            } else if !upstream.login_problem.is_empty() {
                problems.push(upstream.login_problem.clone());
            }
        }
        if self.is_first {
            problems.extend(ejections(self.service));
            problems.extend(exclusions(self.service));
        }
        problems
    }
}

fn limit(upstream: &UpstreamInfo) -> String {
    if upstream.max_concurrent == 0 { String::new() } else { upstream.max_concurrent.to_string() }
}

fn protocol(service: &ServiceInfo) -> String {
    if service.protocol.is_empty() { Protocol::Grpc.as_str().to_owned() } else { service.protocol.clone() }
}

/// The state of one upstream. An enabled but unhealthy upstream is displayed as not serving.
fn state_of(upstream: &UpstreamInfo) -> ServiceState {
    if upstream.state() != ServiceState::Serving {
        return upstream.state();
    }
    if !upstream.healthy {
        return ServiceState::NotServing;
    }
    if upstream.excluded { ServiceState::Excluded } else { ServiceState::Serving }
}

/// The first methods of `service`, since some services have a hundred. "and 1 more" would save nothing, so a single further
/// method is named too. `rpc list` and `-o json` list all methods.
fn methods(service: &ServiceInfo) -> String {
    if service.methods.len() <= NAMED_METHODS_MAX + 1 {
        return service.methods.join(",");
    }
    let (named, others) = service.methods.split_at(NAMED_METHODS_MAX);
    format!("{} and {} more", named.join(","), others.len())
}

/// `NODE`, or `NODE/INSTANCE`.
pub(crate) fn provider_name(provider: &ServiceProvider) -> String {
    match provider.instance.as_str() {
        "" => provider.node_id.clone(),
        instance => format!("{}/{instance}", provider.node_id),
    }
}

/// The names of the providers. A provider that does not simply serve has its state appended.
fn providers(service: &ServiceInfo) -> String {
    let entries = service.providers.iter().map(|provider| {
        let name = provider_name(provider);
        if provider.state() != ServiceState::Serving {
            format!("{name}({})", provider.state().as_str())
        } else if provider.inactive {
            format!("{name}({INACTIVE})")
        } else if provider.active_since.is_some() {
            format!("{name}(active)")
        } else {
            name
        }
    });
    entries.collect::<Vec<_>>().join(",")
}

/// The active instance, and when the connected node chose it; empty if the service has none.
fn active_since(service: &ServiceInfo) -> String {
    for provider in &service.providers {
        if let Some(since) = &provider.active_since {
            return format!(
                "{} since {}",
                provider_name(provider),
                unix::relative(Some(since), unix::unix_now())
            );
        }
    }
    String::new()
}

/// The connected node's circuits for the other providers.
fn circuits(service: &ServiceInfo) -> String {
    let entries = service.providers.iter().filter_map(|provider| {
        let circuit = match provider.circuit() {
            CircuitState::Unspecified => return None,
            _ if provider.inactive => INACTIVE.to_owned(),
            _ if !provider.condition.is_empty() => provider.condition.clone(),
            // The connected node's circuit is closed, so it is the provider's own node that has ejected the instance.
            CircuitState::Closed if !provider.ejection.is_empty() => "ejected there".to_owned(),
            CircuitState::Closed => "closed".to_owned(),
            CircuitState::Open => format!("open {}s", provider.circuit_open_seconds),
            CircuitState::HalfOpen => "half-open".to_owned(),
        };
        let latency = provider.latency_ms.map(|latency| format!(" {latency:.1}ms")).unwrap_or_default();
        Some(format!("{} {circuit} ({}{latency})", provider_name(provider), provider.in_flight))
    });
    entries.collect::<Vec<_>>().join(", ")
}

/// A line for each ejected provider, with the reason.
fn ejections(service: &ServiceInfo) -> impl Iterator<Item = String> {
    let ejected = service.providers.iter().filter(|provider| !provider.ejection.is_empty());
    ejected.map(|provider| format!("{} is ejected: {}", provider_name(provider), provider.ejection))
}

/// A line for each provider that the policy excludes.
fn exclusions(service: &ServiceInfo) -> impl Iterator<Item = String> {
    let excluded = service.providers.iter().filter(|provider| provider.state() == ServiceState::Excluded);
    excluded.map(|provider| format!("`providers` in the policy excludes {}", provider_name(provider)))
}

/// The labels of each provider that has labels.
fn labels(service: &ServiceInfo) -> String {
    let labelled = service.providers.iter().filter(|provider| !provider.labels.is_empty());
    let entries = labelled.map(|provider| {
        let labels = provider.labels.iter().map(|(name, value)| format!(" {name}={value}"));
        format!("{}{}", provider_name(provider), labels.collect::<String>())
    });
    entries.collect::<Vec<_>>().join(", ")
}

/// The kind of an upstream's health check, or its URL. For a database, `auto` speaks its protocol, so the database is named.
fn health_check(upstream: &UpstreamInfo) -> String {
    let speaks_protocol = upstream.health == "auto" && !upstream.database.is_empty();
    if speaks_protocol { upstream.database.clone() } else { upstream.health.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_methods_do_not_widen_the_table() {
        let service =
            |count| ServiceInfo { methods: vec!["Get".to_owned(); count], ..ServiceInfo::default() };
        assert_eq!(
            [4, 120].map(|count| methods(&service(count))),
            ["Get,Get,Get,Get", "Get,Get,Get and 117 more"]
        );
    }

    #[test]
    fn a_narrow_terminal_omits_the_columns_of_the_connected_node() {
        let provider = |node: &str| ServiceProvider {
            node_id: node.into(),
            state: ServiceState::Serving.into(),
            ..ServiceProvider::default()
        };
        let service = ServiceInfo {
            name: "shop.Orders".into(),
            state: ServiceState::Serving.into(),
            providers: ["worker-1", "worker-2", "worker-3"].map(provider).into(),
            upstreams: vec![UpstreamInfo { url: "http://127.0.0.1:50051".into(), ..UpstreamInfo::default() }],
            ..ServiceInfo::default()
        };
        let table = table(&[service], Detail::Normal);
        let header = |width| table.render_within(width, false).lines().next().map(str::to_owned);
        assert_eq!(header(83), table.render(false).lines().next().map(str::to_owned));
        assert_eq!(
            table.render_within(80, false),
            "\
SERVICE      STATE    PROVIDERS                   UPSTREAM
shop.Orders  serving  worker-1,worker-2,worker-3  http://127.0.0.1:50051
"
        );
        assert_eq!(header(60).as_deref(), Some("SERVICE      STATE    PROVIDERS"));
    }

    #[test]
    fn services_are_listed_with_their_providers_and_local_upstream() {
        let provider = |node: &str, state: ServiceState| ServiceProvider {
            node_id: node.into(),
            state: state.into(),
            ..ServiceProvider::default()
        };
        let circuit = |node: &str, circuit: CircuitState, circuit_open_seconds: u32| ServiceProvider {
            circuit: circuit.into(),
            circuit_open_seconds,
            in_flight: 3,
            latency_ms: Some(1.25),
            ..provider(node, ServiceState::Serving)
        };
        let services = [
            ServiceInfo {
                name: "shop.Orders".into(),
                state: ServiceState::Serving.into(),
                providers: vec![
                    provider("w1", ServiceState::Draining),
                    provider("w2", ServiceState::Serving),
                    circuit("w3", CircuitState::Open, 12),
                    ServiceProvider {
                        latency_ms: None,
                        labels: [("disk".into(), "ssd".into()), ("release".into(), "blue".into())].into(),
                        ..circuit("w4", CircuitState::HalfOpen, 0)
                    },
                ],
                methods: vec!["Get".into(), "Put".into()],
                upstreams: vec![UpstreamInfo {
                    url: "http://127.0.0.1:50051".into(),
                    in_flight: 3,
                    health: "auto".into(),
                    ..UpstreamInfo::default()
                }],
                ..ServiceInfo::default()
            },
            ServiceInfo {
                name: "shop.Stock".into(),
                state: ServiceState::NotServing.into(),
                upstreams: vec![UpstreamInfo {
                    url: "http://127.0.0.1:50052".into(),
                    problem: "http://127.0.0.1:50052 refuses connections; is the process running?".into(),
                    max_concurrent: 8,
                    health: "tcp".into(),
                    ..UpstreamInfo::default()
                }],
                ..ServiceInfo::default()
            },
        ];
        assert_eq!(
            table(&services, Detail::Normal).render(false),
            "\
SERVICE      STATE        PROVIDERS              UPSTREAM                IN-FLIGHT
shop.Orders  serving      w1(draining),w2,w3,w4  http://127.0.0.1:50051  3
shop.Stock   not_serving  -                      http://127.0.0.1:50052  0
"
        );
        let wide = table(&services, Detail::Wide).render(false);
        assert!(
            wide.contains("w3 open 12s (3 1.2ms), w4 half-open (3)  w4 disk=ssd release=blue  Get,Put"),
            "{wide}"
        );
        assert!(wide.contains("http://127.0.0.1:50052 refuses"), "{wide}");
        let json = serde_json::to_value(&services[0]).expect("serializes");
        assert_eq!(
            (&json["state"], &json["providers"][0]["state"], &json["upstreams"][0]["lease_expires_at"]),
            (&"serving".into(), &"draining".into(), &serde_json::Value::Null)
        );
        assert_eq!(
            json["providers"][2],
            serde_json::json!({"node_id": "w3", "state": "serving", "circuit": "open",
                "circuit_open_seconds": 12, "in_flight": 3, "latency_ms": 1.25, "labels": {}})
        );
    }

    #[test]
    fn only_the_active_instance_looks_as_if_it_got_calls() {
        let inactive = |node: &str| ServiceProvider {
            node_id: node.into(),
            state: ServiceState::Serving.into(),
            circuit: CircuitState::Closed.into(),
            inactive: true,
            ..ServiceProvider::default()
        };
        let since = p2p_proto::Timestamp { seconds: unix::unix_now() - 7200, nanos: 0 };
        let active = ServiceProvider { inactive: false, active_since: Some(since), ..inactive("w2") };
        let wide = |providers| {
            let state = ServiceState::Serving.into();
            let service = ServiceInfo { name: "db".into(), state, providers, ..ServiceInfo::default() };
            table(&[service], Detail::Wide).render(false)
        };
        let text = wide(vec![inactive("w1"), active]);
        for expected in
            ["serving  w1(inactive),w2(active)", "w1 inactive (0), w2 closed (0)", "w2 since 2h ago"]
        {
            assert!(text.contains(expected), "{text}");
        }
        let text = wide(vec![inactive("w1"), inactive("w2")]);
        assert!(text.contains("inactive  w1(inactive),w2(inactive)"), "{text}");
    }

    #[test]
    fn an_excluded_database_is_listed_with_its_scheme_and_the_reason() {
        let instance = |name: &str| UpstreamInfo {
            instance: name.into(),
            url: "tcp://127.0.0.1:5432".into(),
            database: "postgres".into(),
            state: ServiceState::Serving.into(),
            healthy: true,
            excluded: true,
            ..UpstreamInfo::default()
        };
        let provider = ServiceProvider {
            node_id: "w1".into(),
            state: ServiceState::Excluded.into(),
            ..ServiceProvider::default()
        };
        let service = ServiceInfo {
            name: "db".into(),
            providers: vec![provider],
            upstreams: vec![instance("a"), instance("b")],
            ..ServiceInfo::default()
        };
        let text = table(&[service], Detail::Wide).render(false);
        assert!(text.contains("excluded  w1(excluded)  postgres://127.0.0.1:5432"), "{text}");
        assert!(text.contains("`providers` in the policy excludes w1"), "{text}");
    }

    #[test]
    fn an_instance_that_passes_its_check_but_serves_nobody_has_a_problem() {
        let healthy =
            UpstreamInfo { state: ServiceState::Serving.into(), healthy: true, ..UpstreamInfo::default() };
        let upstreams = vec![
            UpstreamInfo { hangs: true, ..healthy.clone() },
            UpstreamInfo { login_problem: "its pg_hba.conf denies".into(), ..healthy },
        ];
        let service = ServiceInfo { name: "db".into(), upstreams, ..ServiceInfo::default() };
        let text = table(&[service], Detail::Wide).render(false);
        assert!(text.contains("responds to no request") && text.contains("pg_hba.conf denies"), "{text}");
    }

    #[test]
    fn shared_values_of_a_service_are_in_its_first_row() {
        let process = |instance: &str, healthy: bool| UpstreamInfo {
            instance: instance.into(),
            url: format!("unix:/{instance}"),
            state: ServiceState::Serving.into(),
            healthy,
            health: "tcp".into(),
            max_concurrent: if healthy { 8 } else { 0 },
            problem: "slow".into(),
            ..UpstreamInfo::default()
        };
        let provider = ServiceProvider {
            node_id: "w1".into(),
            state: ServiceState::Serving.into(),
            ejection: "errors".into(),
            ..ServiceProvider::default()
        };
        let api = ServiceInfo {
            name: "api".into(),
            protocol: Protocol::Http.as_str().into(),
            state: ServiceState::Serving.into(),
            providers: vec![provider],
            methods: vec!["GET".into()],
            upstreams: vec![process("blue", true), process("green", false)],
            ..ServiceInfo::default()
        };
        let remote =
            ServiceInfo { name: "a.B".into(), state: ServiceState::Serving.into(), ..ServiceInfo::default() };
        let text = table(&[api, remote], Detail::Wide).render(false);
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(
            lines,
            [
                "SERVICE STATE PROVIDERS UPSTREAM IN-FLIGHT LIMIT HEALTH CIRCUIT LABELS METHODS PROBLEM PROTOCOL",
                "api@blue serving w1 unix:/blue 0 8 tcp - - GET slow; w1 is ejected: errors http",
                "api@green not_serving - unix:/green 0 - tcp - - - slow -",
                "a.B serving - - - - - - - - - grpc",
            ]
        );
    }
}
