//! `p2pctl services register`

use super::{dropped, list, with_instance};
use crate::{
    command_line::CommandLine,
    commands::labels,
    consent::SideEffects,
    error::{Exit, Failure, Outcome},
    help::ADVANCED,
    output::{Detail, Output, progress::with_progress, quoted},
    session::{Session, WAITING},
};
use anyhow::Context as _;
use clap::Args;
use p2p_client::{CallError, Connection};
use p2p_config::{
    HealthCheck, InstanceName, Labels, UpstreamAddress, UpstreamConfig,
    service::{
        EncodedSettings, HEALTH_TIMEOUT, HealthHost, HealthUrl, InvalidService, SourceAddress, TlsServerName,
        UpstreamTarget,
    },
};
use p2p_policy::listener_target;
use p2p_proto::v1::{
    Idempotency, MethodInfo, RegisterServiceRequest, RegisterServiceResponse, RegisterUpstreamRequest,
    RegisterWithOptionsRequest, RegisterWithSettingsRequest, ServiceInfo, ServiceState, StreamingKind,
    UpstreamInfo,
};
use p2p_schema::compile::compile;
use p2p_types::{
    DROPPED_SETTINGS, Database, PASSWORDLESS, Protocol, ServiceName, namespace::Namespace, text,
};
use std::{
    fs::File,
    io::Read as _,
    net::IpAddr,
    num::NonZeroU32,
    path::{Path, PathBuf},
    time::Duration,
};

/// The largest accepted file of descriptors or certificates, in bytes.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

const FENCE_ADVICE: &str = "The health URL fences this server, as it should a database's primary: one failed check resets all its \
    connections, and a 503 counts as a standby's. If the URL only says that the server is ready, register it with --no-fence.";

const PG_HBA_ADVICE: &str = "The health check does not test pg_hba.conf. If that has no line for this address, add one such as \
    `host all all samehost scram-sha-256`, or with hostssl if you require TLS.";

/// Registers your server as an instance of a service
///
/// Use it on the host of any gRPC, HTTP or TCP server. The connected node checks your server's health, and
/// publishes the service through service discovery. Every node in the cluster can then route calls to the
/// instance. Next, allow a client with `policy allow`.
///
/// A registration lasts until you run `services deregister`, and survives restarts of the node.
///
/// Your server can listen on loopback only. The node connects to it from the host's own address, so that the
/// server does not trust clients as local. The command prints that address. If PostgreSQL, MySQL or Redis asks
/// for no password from that address, p2pctl stops.
///
/// A gRPC service works without a schema. With a schema, it also gets JSON calls, reflection, retries and the
/// default timeout. If your server supports reflection, the node reads the schema automatically.
///
/// Registering the same name and instance again replaces the earlier registration, so repeat every flag. If you
/// leave out a setting that affects calls or health checks, p2pctl stops, and prints the command that keeps it.
/// Registering does not enable a drained or disabled instance.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services register shop-api --upstream http://127.0.0.1:8080 \\
      --protocol http --health-url /healthz
  p2pctl services register db.orders --upstream postgres://127.0.0.1
  p2pctl services register shop.Orders --upstream http://127.0.0.1:50051
  p2pctl services register 'shop.*' --upstream http://127.0.0.1:50051 \\
      --instance blue --stream-idle-timeout 0
  p2pctl services register --upstream http://127.0.0.1:50051
  p2pctl services register shop.Orders --upstream http://127.0.0.1:50051 \\
      --descriptors shop.bin --health tcp
  p2pctl services register shop.Search --upstream https://localhost:8443 \\
      --tls-ca search_ca.pem --max-concurrent 64 --label release=blue")]
pub(crate) struct RegisterArgs {
    /// Name of the service, such as shop-api or db.orders. For gRPC, use the full name (package.Service) or a
    /// pattern ('package.*'). By default, all gRPC services that reflection or the schema lists are registered
    #[arg(value_parser = super::parse_name)]
    name: Option<ServiceName>,
    /// Address of your server: http://HOST:PORT, https://, postgres://HOST, mysql://, redis://, memcached://,
    /// amqp://, tcp:// for any other protocol, or unix:PATH. A database's own scheme gives it a health check
    /// in its own protocol
    #[arg(long, value_name = "URL")]
    upstream: UpstreamTarget,
    /// Protocol of your server: http (REST APIs, WebSockets), grpc (the default for http://) or tcp.
    /// The default is tcp for tcp:// and the database schemes, and grpc otherwise
    #[arg(long, value_name = "NAME")]
    protocol: Option<Protocol>,
    /// Namespace that separates the service from other services with the same name. The full name becomes
    /// NAMESPACE.NAME
    #[arg(long, value_name = "NAME")]
    #[arg(help_heading = ADVANCED)]
    namespace: Option<Namespace>,
    /// Name of the instance, if the host runs several instances of the service
    #[arg(long, value_name = "NAME", default_value = "default")]
    instance: InstanceName,
    /// A .proto file with the schema, for a server without reflection; may be repeated
    #[arg(long, value_name = "FILE", conflicts_with = "descriptors")]
    #[arg(help_heading = ADVANCED)]
    proto: Vec<PathBuf>,
    /// Directory to search for .proto files and imports; may be repeated
    #[arg(long = "import-path", short = 'I', value_name = "DIR", requires = "proto")]
    #[arg(help_heading = ADVANCED)]
    import_paths: Vec<PathBuf>,
    /// The schema as a FileDescriptorSet, as written by `protoc --include_imports --descriptor_set_out FILE`
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = ADVANCED)]
    descriptors: Option<PathBuf>,
    /// Ignore the server's reflection, for example because the reflection is incomplete
    #[arg(long, requires = "name")]
    #[arg(help_heading = ADVANCED)]
    no_reflection: bool,
    /// Timeout of HTTP requests, and of gRPC calls that have no deadline, or 0 for no timeout. Default: none for
    /// HTTP, and rpc_default_timeout for gRPC
    #[arg(long, value_name = "TIME", value_parser = p2p_config::parse_duration)]
    #[arg(help_heading = ADVANCED)]
    call_timeout: Option<Duration>,
    /// How long a gRPC stream, HTTP request or TCP connection may go without data, or 0 for no limit. Default:
    /// rpc_stream_idle_timeout for gRPC, and no limit otherwise
    #[arg(long, value_name = "TIME", value_parser = p2p_config::parse_duration)]
    #[arg(help_heading = ADVANCED)]
    stream_idle_timeout: Option<Duration>,
    /// Type of health check: auto (the protocol of a database, or grpc.health.v1 if the server supports it),
    /// grpc, tcp or none
    #[arg(long, value_name = "HOW", default_value = "auto")]
    #[arg(help_heading = ADVANCED)]
    health: HealthCheck,
    /// Path or URL that returns a 2xx status while the instance is healthy, such as /healthz. For an HTTP
    /// service, a path is enough. An instance that fails the check stops getting calls. For
    /// a TCP or gRPC service, the node also closes open connections and streams, unless you pass --no-fence.
    /// Running HTTP requests finish
    #[arg(long, value_name = "URL", conflicts_with = "health")]
    health_url: Option<HealthUrl>,
    /// Time between health checks
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = p2p_config::parse_duration)]
    #[arg(help_heading = ADVANCED)]
    health_interval: Duration,
    /// How long a health check may take, at most 20s
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = p2p_config::parse_duration)]
    #[arg(help_heading = ADVANCED)]
    health_timeout: Duration,
    /// Host header to send with requests for the health URL, if your server checks that header
    #[arg(long, value_name = "NAME", requires = "health_url")]
    #[arg(help_heading = ADVANCED)]
    health_host: Option<HealthHost>,
    /// Keep connections and streams open when the health check fails. Use this option if the health URL
    /// reports whether the server is ready, rather than whether the server is the primary
    #[arg(long, requires = "health_url", conflicts_with_all = ["standby", "one_active"])]
    #[arg(help_heading = ADVANCED)]
    no_fence: bool,
    /// Maximum number of concurrent calls to the instance. Additional calls go to other instances, wait for
    /// the route's queue_timeout, or are rejected
    #[arg(long, value_name = "N")]
    #[arg(help_heading = ADVANCED)]
    max_concurrent: Option<NonZeroU32>,
    /// CA certificate (PEM) for verifying an https upstream or health URL. The node keeps a copy, so register
    /// again when the certificate changes
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = ADVANCED)]
    tls_ca: Option<PathBuf>,
    /// Client certificate (PEM) for an https server that requires mTLS. The file must be on the node's host.
    /// The node reads the file for each connection
    #[arg(long, value_name = "FILE", requires_all = ["tls_key", "tls_ca"])]
    #[arg(help_heading = ADVANCED)]
    tls_cert: Option<PathBuf>,
    /// Private key (PEM) for --tls-cert. The file must be on the node's host
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    #[arg(help_heading = ADVANCED)]
    tls_key: Option<PathBuf>,
    /// Name that the certificate of an https upstream or health URL must have, such as api.internal. The node
    /// also sends this name to the server (SNI). Default: the host in the URL
    #[arg(long, value_name = "NAME", requires = "tls_ca")]
    #[arg(help_heading = ADVANCED)]
    tls_server_name: Option<TlsServerName>,
    /// Address from which the node connects to a server on loopback. With 127.0.0.1, the server may let every
    /// allowed client in without a password. Default: the node's source_address, or else the host's own address
    #[arg(long, value_name = "IP")]
    #[arg(help_heading = ADVANCED)]
    source_address: Option<SourceAddress>,
    /// Remove the registration once your server has not responded for this long. With 0, the registration is
    /// permanent
    #[arg(long, value_name = "TIME", default_value = "0", value_parser = p2p_config::parse_duration)]
    #[arg(help_heading = ADVANCED)]
    lease: Duration,
    /// Label to publish with the service, as shown by `services list -o wide`; may be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = labels::pair)]
    #[arg(help_heading = ADVANCED)]
    labels: Vec<(String, String)>,
    /// Share connections to an HTTP server among the clients that have the same identity and entry node
    #[arg(long)]
    #[arg(help_heading = ADVANCED)]
    share_connections: bool,
    /// Take no precautions for HTTP bodies that start like a request. Safe if the server discards unread bodies
    #[arg(long)]
    #[arg(help_heading = ADVANCED)]
    no_check_bodies: bool,
    /// The instance is a standby, which fails its health check on purpose while another instance is active
    #[arg(long)]
    #[arg(help_heading = ADVANCED)]
    standby: bool,
    /// Only one instance of the service may get calls at a time, such as a database's primary. Pass this flag
    /// for every instance. Implies --standby
    #[arg(long)]
    #[arg(help_heading = ADVANCED)]
    one_active: bool,
    /// Register a database that asks for no password, and drop the settings of an earlier registration that this
    /// command leaves out
    #[arg(long, short)]
    #[arg(help_heading = ADVANCED)]
    yes: bool,
}

/// Runs the verb.
pub(crate) async fn run(args: &RegisterArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let request = request(args, &upstream_config(args)?)?;
    let connection = session.connect().await?;
    let response = register(args, request, &connection, session).await?;

    let output = &output.changed(!response.unchanged);
    let service = response.service.clone().unwrap_or_default();
    let services = &response.services;
    if args.name.is_some() {
        output.object("Service", &service, |_| list::table(services, Detail::Normal).render(false))?;
    } else {
        output.list(list::KIND, services, |detail| list::table(services, detail))?;
    }
    for notice in notices(args, &response) {
        output.note(&notice);
    }

    // Only the hint needs the methods.
    let methods = session.response(connection.list_methods()).await.unwrap_or_default();
    let described = services.iter().find(|service| !service.methods.is_empty());
    output.note(&usage_hint(described.unwrap_or(&service), args.instance.as_str(), &methods));
    output.note(&format!("Next, as an admin: {}", next_command(args)));
    Ok(Exit::Success)
}

/// Sends `request`, and stops for the user's consent before it drops a setting, or exposes a server that asks for no password.
async fn register(
    args: &RegisterArgs,
    mut request: RegisterWithOptionsRequest,
    connection: &Connection,
    session: &Session<'_>,
) -> Result<RegisterServiceResponse, Failure> {
    let typed = CommandLine::current();
    request.may_drop = overridden_settings(args, &typed);

    // The node checks the process before it responds.
    let longer_check = args.health_timeout.saturating_sub(HEALTH_TIMEOUT);
    let connection = connection.with_timeout(session.global().timeout.saturating_add(longer_check));
    let error = match with_progress(WAITING, connection.register(request.clone())).await {
        Ok(response) => return Ok(response),
        Err(error) => error,
    };
    let Some(refusal) = Refusal::of(&error) else { return Err(session.call_failure(&error)) };
    consent(refusal, args, &typed, &mut request)?;
    session.response(connection.register(request)).await
}

/// What a registration would have done, for which the node has refused it.
struct Refusal {
    dropped: dropped::Settings,
    /// Whether it would have exposed a server that asks for no password.
    is_passwordless: bool,
}

impl Refusal {
    fn of(error: &CallError) -> Option<Self> {
        let passwordless = error.detail(PASSWORDLESS);
        let is_passwordless = passwordless.is_some();
        let dropped = passwordless.or_else(|| error.detail(DROPPED_SETTINGS))?;
        Some(Self { dropped: serde_json::from_str(&dropped).ok()?, is_passwordless })
    }
}

/// Lets `request` do what the node has refused, if the user consents.
fn consent(
    refusal: Refusal,
    args: &RegisterArgs,
    typed: &CommandLine,
    request: &mut RegisterWithOptionsRequest,
) -> Result<(), Failure> {
    let Refusal { dropped: mut settings, is_passwordless } = refusal;
    settings.retain(|key, _| !request.may_drop.contains(key));
    let mut side_effects = SideEffects::default();
    if !settings.is_empty() {
        side_effects = dropped::side_effects(&settings, &args.upstream, typed);
    }
    if is_passwordless {
        side_effects.add("let every client that the policy allows into the server without a password");
        if let Some(step) = args.upstream.database.and_then(Database::how_to_require_password) {
            side_effects.offer(format!("require a password, {step}, and then run"), typed.to_string());
        }
    }
    side_effects.require_consent(args.yes)?;

    if is_passwordless {
        request.require_password = false;
    }
    if settings.contains_key("health_url") {
        request.keep_health_url = false;
    }
    request.may_drop.extend(settings.into_keys());
    Ok(())
}

/// The keys of the settings that the arguments ask to lose: with a flag that has the default as its value, or with a flag that
/// takes the setting's place. `--health` does not take the place of a health URL, which may be all that keeps clients off a standby.
fn overridden_settings(args: &RegisterArgs, typed: &CommandLine) -> Vec<String> {
    let settings = [
        ("fence", args.standby || args.one_active),
        ("health", typed.has("--health") || args.health_url.is_some()),
        ("health_interval", typed.has("--health-interval")),
        ("health_timeout", typed.has("--health-timeout")),
        ("lease", typed.has("--lease")),
        ("protocol", args.protocol.is_some() || args.upstream.tcp),
        ("standby", args.no_fence || args.one_active),
        ("upstream", !args.upstream.tcp),
    ];
    settings.into_iter().filter(|(_, is_overridden)| *is_overridden).map(|(key, _)| key.to_owned()).collect()
}

/// The lines that say what the registration has replaced, and its warnings and advice.
fn notices(args: &RegisterArgs, response: &RegisterServiceResponse) -> Vec<String> {
    let mut notices = Vec::new();
    for UpstreamInfo { name, instance, url, .. } in &response.replaced {
        notices.push(format!("Replaced {} at {url}.", with_instance(name, instance)));
    }
    for warning in &response.warnings {
        notices.push(format!("warning: {warning}"));
    }
    for (key, value) in &response.dropped_settings {
        notices.push(dropped::note(key, value));
    }
    if let Some(source) = source_address(args, response) {
        let trust = if source.is_loopback() { ", and may trust them as local" } else { "" };
        // Docker's proxy opens a second connection, from the gateway of the container's bridge.
        notices.push(format!("Unless it is in a container, the server sees all clients as {source}{trust}."));
        if args.upstream.database == Some(Database::Postgres) && !source.is_loopback() {
            notices.push(PG_HBA_ADVICE.to_owned());
        }
    }
    notices.extend(suggested_scheme(args));
    let is_fenced = args.health_url.is_some() && !args.no_fence;
    if args.upstream.tcp && is_fenced && !args.standby && !args.one_active {
        notices.push(FENCE_ADVICE.to_owned());
    }
    notices
}

/// The advice for a `tcp://` upstream at the usual port of a database, if nothing else checks that server.
fn suggested_scheme(args: &RegisterArgs) -> Option<String> {
    let UpstreamTarget { address: UpstreamAddress::Tcp(url), tcp: true, database: None } = &args.upstream
    else {
        return None;
    };
    if args.health != HealthCheck::Auto || args.health_url.is_some() {
        return None;
    }
    let database = Database::usually_at(url.address.port)?;
    let declared = UpstreamTarget { database: Some(database), ..args.upstream.clone() };
    Some(format!(
        "If this server speaks {}, register it with --upstream {}, so that the health check notices when it hangs.",
        database.name(),
        quoted(&declared.to_string())
    ))
}

/// The address from which the node connects to the registered server, if that is on loopback.
fn source_address(args: &RegisterArgs, response: &RegisterServiceResponse) -> Option<IpAddr> {
    let upstreams = &response.service.as_ref()?.upstreams;
    let registered = upstreams.iter().find(|upstream| upstream.instance == args.instance.as_str())?;
    registered.source_address.parse().ok()
}

/// The command that lets clients reach the service, with placeholders for what is not known.
fn next_command(args: &RegisterArgs) -> String {
    let service = match &args.name {
        Some(name) => quoted(&listener_target(args.namespace.as_ref(), Some(name))),
        None => "SERVICE".to_owned(),
    };
    format!("p2pctl policy allow {service} --workload NAME --user USER --nodes NODES --by-name")
}

/// The entry of `services:` that the flags describe.
fn upstream_config(args: &RegisterArgs) -> Result<UpstreamConfig, Failure> {
    let upstream = match &args.upstream.address {
        UpstreamAddress::Unix(path) => UpstreamAddress::Unix(absolute(path)?),
        tcp @ UpstreamAddress::Tcp(_) => tcp.clone(),
    };
    let labels = Labels::try_from(labels::by_name(&args.labels)?);
    Ok(UpstreamConfig {
        upstream,
        protocol: args.upstream.protocol(args.protocol).map_err(Failure::usage)?,
        database: args.upstream.database,
        name: args.name.clone(),
        instance: args.instance.clone(),
        namespace: args.namespace.clone(),
        descriptors: args.descriptors.clone(),
        proto: args.proto.clone(),
        import_paths: args.import_paths.clone(),
        reflection: !args.no_reflection,
        health: args.health,
        health_url: args.health_url.clone(),
        health_interval: args.health_interval,
        health_timeout: args.health_timeout,
        health_host: args.health_host.clone(),
        fence: !args.no_fence,
        source_address: args.source_address,
        max_concurrent: args.max_concurrent,
        tls_ca: args.tls_ca.clone(),
        tls_cert: args.tls_cert.as_deref().map(absolute).transpose()?,
        tls_key: args.tls_key.as_deref().map(absolute).transpose()?,
        tls_server_name: args.tls_server_name.clone(),
        labels: labels.map_err(|error| Failure::usage(error.to_string()))?,
        timeout: args.call_timeout,
        stream_idle_timeout: args.stream_idle_timeout,
        share_connections: args.share_connections,
        check_bodies: !args.no_check_bodies,
        standby: args.standby,
        one_active: args.one_active,
    })
}

/// The request for the flags and their `config`, with the contents of the files that they name.
fn request(args: &RegisterArgs, config: &UpstreamConfig) -> Result<RegisterWithOptionsRequest, Failure> {
    config.validate(config.named_files()).map_err(invalid_flags)?;
    let descriptors = match &args.proto[..] {
        [] => args.descriptors.as_deref().map(read_file).transpose()?.unwrap_or_default(),
        files => compile(files, &args.import_paths).map_err(|error| Failure::usage(error.to_string()))?,
    };
    let ca_pem = args.tls_ca.as_deref().map(read_file).transpose()?.unwrap_or_default();
    // A lease of 0 is permanent, so a fraction of a second is rounded up.
    let lease_seconds = if args.lease.is_zero() { 0 } else { args.lease.as_secs().max(1) };

    let settings = EncodedSettings::of(config);
    let certificate = settings.client_certificate.unwrap_or_default();
    let service = RegisterServiceRequest {
        name: with_instance(args.name.as_ref().map_or("", ServiceName::as_str), args.instance.as_str()),
        upstream: settings.upstream,
        file_descriptor_set: descriptors.into(),
        no_reflection: settings.no_reflection,
        timeout_ms: settings.timeout_ms,
        stream_idle_timeout_ms: settings.stream_idle_timeout_ms,
        health: settings.health,
        health_interval_ms: settings.health_interval_ms,
        max_concurrent: settings.max_concurrent,
        ca_pem: text::decode(&ca_pem).into(),
        lease_seconds,
        labels: settings.labels,
    };
    let upstream = RegisterUpstreamRequest {
        service: Some(service),
        tls_cert_file: path_text(&certificate.cert)?,
        tls_key_file: path_text(&certificate.key)?,
        namespace: settings.namespace,
        health_url: settings.health_url,
    };
    Ok(RegisterWithOptionsRequest {
        registration: Some(RegisterWithSettingsRequest {
            upstream: Some(upstream),
            switches: settings.switches,
        }),
        options: settings.options,
        keep_health_url: !args.yes,
        keep_settings: !args.yes,
        may_drop: Vec::new(),
        require_password: !args.yes,
    })
}

/// The usage error for `error`. Its text names the keys of `services:`, so a hint names the missing flag.
fn invalid_flags(error: InvalidService) -> Failure {
    let failure = Failure::usage(error.to_string());
    match error {
        InvalidService::NotHttp(_) => failure.hint("For an HTTP service, add --protocol http"),
        InvalidService::NoCa(_) => failure.hint("Add --tls-ca FILE"),
        InvalidService::Conflict(_) => failure,
    }
}

/// Makes `path` absolute, because the node has another working directory.
fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    Ok(std::path::absolute(path).context("no working directory")?)
}

fn path_text(path: &Path) -> Result<String, Failure> {
    path.to_str().map(str::to_owned).ok_or_else(|| Failure::usage(format!("{} is not UTF-8", path.display())))
}

/// Reads a file that must be neither empty nor larger than [`MAX_FILE_BYTES`].
fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))
        .map_err(|error| Failure::usage(format!("{error:#}")))?;
    match bytes.len() as u64 {
        0 => Err(Failure::usage(format!("{} is empty", path.display()))),
        1..=MAX_FILE_BYTES => Ok(bytes),
        _ => Err(Failure::usage(format!("{} is larger than {MAX_FILE_BYTES} bytes", path.display()))),
    }
}

/// Says why the registered `instance` gets no calls yet, or else how to call the service.
fn usage_hint(service: &ServiceInfo, instance: &str, methods: &[MethodInfo]) -> String {
    // The instance's own state decides, since other nodes and instances may serve the service.
    if let Some(registered) = service.upstreams.iter().find(|upstream| upstream.instance == instance) {
        if matches!(registered.state(), ServiceState::Draining | ServiceState::Disabled) {
            let name = if registered.name.ends_with('*') {
                format!("'{}'", registered.name)
            } else {
                service.name.clone()
            };
            let state = registered.state().as_str();
            let flag = if instance.is_empty() { "" } else { " --instance " };
            return format!(
                "It is still {state} on this node. Enable it: p2pctl services enable {name}{flag}{instance}"
            );
        }
        if !registered.problem.is_empty() {
            let advice = if registered.advice.is_empty() {
                String::new()
            } else {
                format!(" ({})", registered.advice)
            };
            let state = if registered.awaits_response {
                "only a last resort"
            } else {
                "not serving until its health check passes"
            };
            return format!("Registered, but {state}: {}{advice}", registered.problem);
        }
    }
    if service.protocol == Protocol::Http.as_str() || service.protocol == Protocol::Tcp.as_str() {
        return format!("Reach it without a node: p2pctl services connect {} --listen ADDRESS", service.name);
    }
    let mut own_methods = methods
        .iter()
        .filter(|method| method.path.split('/').next() == Some(service.name.as_str()))
        .peekable();
    if own_methods.peek().is_none() {
        return "Its clients call it through a listener, or at any node's TLS port.".to_owned();
    }
    // People run the suggested command, so it must change nothing. A streaming method takes more than one command line to try.
    match own_methods.find(|method| {
        method.streaming() == StreamingKind::Unary && method.idempotency() == Idempotency::NoSideEffects
    }) {
        Some(method) => format!("Call it from any node: p2pctl rpc call {}", method.path),
        None => format!("See how to call it from any node: p2pctl rpc describe {}", service.name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_was_disabled_before_is_registered_with_how_to_enable_it() {
        let upstream = UpstreamInfo { state: ServiceState::Disabled.into(), ..UpstreamInfo::default() };
        let state = ServiceState::Serving.into();
        let service =
            ServiceInfo { name: "a.Chat".into(), state, upstreams: vec![upstream], ..ServiceInfo::default() };
        let expected = "It is still disabled on this node. Enable it: p2pctl services enable a.Chat";
        assert_eq!(usage_hint(&service, "", &[]), expected);
    }

    #[test]
    fn the_suggested_method_is_unary_and_has_no_side_effects() {
        let service = ServiceInfo {
            name: "a.Chat".into(),
            state: ServiceState::Serving.into(),
            ..ServiceInfo::default()
        };
        let method = |path: &str, streaming: StreamingKind| MethodInfo {
            path: path.into(),
            streaming: streaming.into(),
            ..MethodInfo::default()
        };
        let talk = method("a.Chat/Talk", StreamingKind::Bidi);
        let others = method("a.ChatRoom/Get", StreamingKind::Unary);
        let streams = [others, talk];
        assert_eq!(
            usage_hint(&service, "", &streams),
            "See how to call it from any node: p2pctl rpc describe a.Chat"
        );
        let (clear, mut who) =
            (method("a.Chat/Clear", StreamingKind::Unary), method("a.Chat/Who", StreamingKind::Unary));
        who.set_idempotency(Idempotency::NoSideEffects);
        let all = [streams.as_slice(), &[clear, who]].concat();
        assert_eq!(usage_hint(&service, "", &all), "Call it from any node: p2pctl rpc call a.Chat/Who");
    }
}
