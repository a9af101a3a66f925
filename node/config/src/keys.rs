//! The table of all configuration keys. The CLI and docs/configuration.md show its doc comments, so they explain how to
//! choose a value.
//!
//! To add a key, add an entry here, and its name to a section in `p2pctl/src/reference/mod.rs`. `at reload` means
//! that a running node adopts a new value (see `app/reload.rs`), `at start` that it needs a restart.

use super::{
    access::AccessRules,
    address::{AdvertiseAddress, SeedAddress},
    audit::AuditTarget,
    limit::{LimitRules, Network},
    name::{FileName, Labels, LogFormat},
    origin::WebOrigin,
    service::{Services, SourceAddress},
    table::{Derived, settings},
};
use p2p_types::{ClusterId, NodeId};
use std::{
    net::IpAddr,
    num::NonZeroU32,
    path::{Path, PathBuf},
    time::Duration,
};

settings! {
    /// The node's name, unique in its cluster: 1 to 63 of a-z, 0-9, '-', '_' and '.'. It must match the name
    /// in the node's certificate. Default: the host's name in lower case. Choose a name that outlives the
    /// machine's address, and never give a new node the name of one that is still running.
    node_id: NodeId = "" or host_node_id, at start;

    /// Whether a node without node_id takes the name in its certificate, or else the one in its join token,
    /// before the host's name. The container image sets it, because each new container has another host name.
    node_id_from_certificate: bool = "false", at start;

    /// The cluster that this node belongs to. Nodes of other clusters are refused, whatever certificate they
    /// show. Default: the cluster named in the node's certificate, or p2p-core without one. Set it only to
    /// have a wrong certificate refused at start.
    cluster_id: Option<ClusterId> = "", at start;

    /// The one TCP port for everything: nodes, clients, metrics. Open it between all nodes. 0 lets the
    /// system choose, which suits tests.
    port: u16 = "8001", at start;

    /// The local address to listen on. 0.0.0.0 means every IPv4 address of the host, :: every IPv4 and IPv6
    /// address. Set a single address to keep the node off the others.
    bind_address: IpAddr = "0.0.0.0", at start;

    /// A Unix socket through which users of this host reach the node without certificates. p2pctl finds it by
    /// itself at /run/p2p/node.sock. The operating system identifies the caller. Root and the user that the
    /// node runs as count as an admin on coordinators; on other nodes they count as the node itself, and may
    /// also register services. The user of a workload counts as that workload. Other users are
    /// anonymous, unless access lists them as uid:N. The socket's group may open it (mode 0660). Empty for none.
    listen_socket: Option<PathBuf> = "", at start;

    /// Ports without TLS, through which programs on this host call services: a list such as [{listen: "127.0.0.1:8000"},
    /// {listen: "127.0.0.1:15432", service: db.orders}]. docs/alternatives.md has a table of the fields.
    listeners: Vec<super::Listener> = "[]", at reload;

    /// The loopback ports on which the cluster's policy may open listeners on this host. Your list replaces
    /// the default, so write [5432, 10000-19999] to add a port. Set it to [] to ignore the policy's listeners.
    /// The node never takes the port of one of its upstreams or of their health_url. If it finds another program
    /// at a port, it leaves that port alone until a reload or a change of that listener, even after a reboot.
    policy_listener_ports: Vec<super::declared::PortRange> = "[10000-19999]", at reload;

    /// Gives the names below p2p.internal loopback addresses instead of virtual IPs. Set it only on a host where
    /// p2p-host cannot set up virtual IPs. A name then works only with its port, 18001 by default, and not in
    /// containers. On any other port, it leads to whatever listens on 0.0.0.0 on this host.
    names_on_loopback: bool = "false", at reload;

    /// Whether this node is a coordinator, which also lets new nodes join, issues access tokens and signs
    /// revocations. Run one or two per cluster, on hosts that few people can log in to. While they are down
    /// the cluster keeps serving, but those tasks, changes of the policy and renewals of certificates wait.
    coordinator_mode: bool = "false", at start;

    /// Whether this worker comes and goes, as in autoscaling, so that no alert fires once it has stopped.
    /// Default: true if it has joined with a token that has a name pattern. Any other member is expected
    /// until `p2pctl leave` or `p2pctl cluster forget` retires it.
    ephemeral: Option<bool> = "", at reload;

    /// How long a member may stay away after an orderly stop before this node reports it, at least 10s. Choose
    /// more than your longest reboot takes, and set it on all nodes: each one judges for itself.
    member_absent_after: Duration = "10m", at reload;

    /// The addresses of coordinators, as "IP:port" (an IPv6 address in brackets) or "host:port".
    /// Any member leads to the cluster, but an expired certificate recovers only at a coordinator.
    /// Names are resolved again at each attempt. The first node
    /// needs none until there is a second coordinator. At most 64. A second coordinator also needs a
    /// join token for its first start: without one it founds a CA of its own, and never joins.
    coordinator_addresses: Vec<SeedAddress> = "[]", at reload;

    /// A file with a join token, as printed by `p2pctl cluster join-token create`. A node without a
    /// certificate joins with it, as with --join. Once the node has a certificate, the file is no longer read
    /// and may be removed. Keep it readable by the node's user only.
    join_token_file: Option<PathBuf> = "", at start;

    /// The addresses at which other nodes should dial this one: "IP", which implies this node's own port, or
    /// "IP:port". Set it behind NAT or if the host is on several networks. If it is empty, the node
    /// advertises the address from which it reaches the others, and follows its changes. At most 16.
    advertise_addresses: Vec<AdvertiseAddress> = "[]", at start;

    /// Whether other nodes cannot connect to this one, as behind NAT without a forwarded port. It then stays
    /// connected to two relays, through which they reach it. Not for coordinators.
    outbound_only: bool = "false", at start;

    /// Whether this node relays connections between members that cannot dial each other. It cannot read them.
    /// Turn it off where traffic is scarce or expensive.
    relay_enabled: bool = "true", at start;

    /// The node's location: a rack, data centre or cloud zone. It is shown in the cluster view, and unary calls
    /// and HTTP requests received by this node go to providers in the same zone until they queue there. Streams
    /// and TCP connections take turns across all zones. Give nodes that are close
    /// to each other the same zone, or leave it empty everywhere. At most 63 bytes.
    zone: String = "\"\"", at reload;

    /// Labels by which others can select this node, such as {disk: ssd, team: search}. At most 32, with names
    /// of up to 63 letters, digits, '.', '_', '-' and '/', and values of up to 255 bytes. Every node receives
    /// them: keep them few and free of secrets.
    labels: Labels = "{}", at reload;

    /// The shortest gossip interval. The interval shrinks towards it, by at most a fifth per minute, while
    /// less than one gossip frame per second arrives, not counting probes.
    gossip_interval_min: Duration = "5s", at start;

    /// The longest gossip interval. The interval grows towards it while more than five gossip frames per
    /// second arrive. Repairing a lost change may take a few times as long.
    gossip_interval_max: Duration = "30s", at start;

    /// The initial interval at which this node compares records with a peer, to repair what the immediate
    /// push of changes missed. It then adapts to the load. It delays neither changes nor the detection of
    /// failures. A longer interval saves traffic on large clusters, a shorter one repairs sooner on lossy
    /// networks. If it is not set, it stays between the shortest and the longest interval. For a fixed interval, give all
    /// three the same value.
    gossip_interval_current: Duration = "10s" or interval_within_bounds, at start;

    /// Whether large gossip messages are compressed with LZ4, for peers that can read it. Compressed messages
    /// from others are always accepted. Turn it off only to inspect the traffic.
    gossip_compression_enabled: bool = "true", at start;

    /// The size in bytes above which gossip messages are compressed. With 0, the probes and hashes of an idle
    /// cluster are compressed too, which saves traffic on a metered link for a little CPU time.
    gossip_compression_threshold: u32 = "1024", at start;

    /// The maximum number of connections to other nodes that stay open while neither gossip nor a call uses
    /// them. Beyond it, the least recently used are closed. Each takes some tens of KiB. There is one for each
    /// call thread that calls a node, and one for gossip. A value below 16 costs handshakes.
    peer_connections_max: NonZeroU32 = "256", at start;

    /// Whether small unary calls to another node share one stream, which takes less CPU time than a stream
    /// each. Nodes that have it turned off get a stream for each call. Turn it off only to
    /// inspect single calls on the wire.
    peer_stream_enabled: bool = "true", at start;

    /// The number of threads that serve connections and their calls, at most 24; gossip has another thread.
    /// Each has its own connections to the nodes and upstreams that it calls. With 0, calls share the main
    /// runtime with everything else. If empty: one per core, at most 8, but 0 in a program that embeds the node
    /// or has services compiled in.
    call_threads: Option<u32> = "", at start;

    /// Whether requests are rate-limited per client. Turn it off only if every client is trusted not to
    /// overload the node.
    rate_limit_enabled: bool = "true", at reload;

    /// Calls through POST /rpc and RpcService per minute and client; 0 for no limit. Raise it for clients
    /// that have no generated code and call often.
    rate_limit_rpc_requests: u32 = "100", at reload;

    /// The number of calls through POST /rpc and RpcService that a client may make at once before the rate
    /// applies. Each call in a batch counts, so choose at least the size of the largest batch.
    rate_limit_rpc_burst: u32 = "20", at reload;

    /// Health checks per minute and client; 0 for no limit. A load balancer that checks every second needs 60
    /// of them. Health watches of workloads and of callers with credentials do not count.
    rate_limit_health_requests: u32 = "300", at reload;

    /// The number of health checks that a client may make at once before the rate applies. Choose at least
    /// the number of load balancers and probes that share an address.
    rate_limit_health_burst: u32 = "50", at reload;

    /// Scrapes of /metrics per minute and client; 0 for no limit. A Prometheus that scrapes every 15 seconds
    /// needs 4 of them.
    rate_limit_metrics_requests: u32 = "300", at reload;

    /// The number of scrapes that a client may make at once before the rate applies. Choose at least the
    /// number of scrapers that share an address.
    rate_limit_metrics_burst: u32 = "50", at reload;

    /// Calls to your services and to gRPC reflection per minute and client. Despite its name, this limit also
    /// counts HTTP requests and TCP connections. With 0, the default, callers with
    /// a certificate or token have no limit, and anonymous callers have that of rate_limit_default_requests.
    /// Set it to protect slow services; concurrent calls are limited by calls_per_client_max.
    rate_limit_grpc_requests: u32 = "0", at reload;

    /// The number of calls to user services that a client may make at once before the rate applies, if
    /// rate_limit_grpc_requests sets one. Choose as many as your slowest service can take from one client at
    /// once.
    rate_limit_grpc_burst: u32 = "20", at reload;

    /// All other requests per minute and client; 0 for no limit. Raise it for programs that poll the state of
    /// the cluster, or if many anonymous callers share an address.
    rate_limit_default_requests: u32 = "200", at reload;

    /// The number of other requests that a client may make at once before the rate applies. Raise it for
    /// scripts that run p2pctl many times in a row.
    rate_limit_default_burst: u32 = "30", at reload;

    /// Limits for certain methods or clients, in place of the general ones: a list of rules such as {methods:
    /// [shop.Search/*], clients: [ci-bot], requests: 600, burst: 50}. The first rule that matches a call
    /// decides. A rule without methods matches all methods, one without clients matches everybody. Both are
    /// written as in access, but here anonymous means only callers without a certificate or token. An HTTP
    /// endpoint counts as the method that returns the same data. requests: 0 means no limit. With shared:
    /// true, all clients that the rule matches share one budget, charged after each client's own, so that
    /// nobody can use it up alone. At most 64 rules.
    rate_limit_overrides: LimitRules = "[]", at reload;

    /// The maximum number of invalid tokens and certificates per address and minute; 0 for no limit. Beyond
    /// it, invalid tokens get 429 and handshakes are slowed down. Valid credentials still pass, except during
    /// a flood from their address.
    authentication_failures_max: u32 = "60", at reload;

    /// Proxies whose X-Forwarded-For header is trusted: addresses, or networks such as 10.0.0.0/8. Anonymous
    /// callers are then told apart by the address that the proxy saw. From anybody else the header is
    /// ignored. At most 64.
    trusted_proxies: Vec<Network> = "[]", at reload;

    /// The maximum number of concurrent calls at this node, streams included. Further calls are refused with
    /// UNAVAILABLE, which sends them to another node. Anonymous callers are refused once half of it is in
    /// use, any one other node may use half of it, and admins have some room beyond it. Health checks and the
    /// nodes' own traffic are never refused. Raise it if many streams stay open; a call takes some KiB, and
    /// up to twice rpc_max_message_bytes.
    calls_max: NonZeroU32 = "16384", at reload;

    /// The maximum number of concurrent calls of one client, streams included, so that a single client cannot
    /// take all of calls_max. It does not apply to nodes. Calls that wait for a route's queue_timeout do not count;
    /// those of one client may take a quarter of calls_max.
    calls_per_client_max: NonZeroU32 = "1024", at reload;

    /// The memory for data of calls that waits for a slow reader, in bytes; at least 16777216. As it fills, flow-control
    /// windows shrink: senders slow down, and no call fails. Raise it if p2p_stream_window_limit_bytes stays low.
    buffer_max_bytes: u32 = "268435456", at reload;

    /// Whether the port uses TLS. Without it the node serves plain HTTP on loopback only and joins no
    /// cluster, and whoever connects is an admin. Use that only for trying things out, and never put a proxy in front.
    https_enabled: bool = "true", at start;

    /// Whether peers' certificates are verified. If false, a node without a certificate makes a self-signed
    /// one; it then serves local clients, but never joins a cluster. Keep it true outside of tests.
    ssl_verify: bool = "true", at start;

    /// The node's certificate (PEM, leaf first), as written by `p2pctl certs generate` or `p2pctl join`. Here
    /// and below, relative paths start at the working directory.
    ssl_cert_file: PathBuf = "node_cert.pem", at start;

    /// The private key of that certificate (PEM), readable by the node's user only.
    ssl_key_file: PathBuf = "node_key.pem", at start;

    /// The certificates of the CAs that this cluster trusts (PEM). The node rewrites the file when the root
    /// is rotated. Default: ca_cert.pem beside ssl_cert_file,
    /// or in the directory certs there if only that has one.
    ssl_ca_cert_file: PathBuf = "" or ca_cert_beside, at start;

    /// The CA's private key (PEM). Only coordinators read it; keep it off all other hosts. A coordinator that
    /// joined has a CA of its own, whose certificate lies beside the key: ca_issuer_cert.pem for ca_key.pem.
    /// Default: ca_key.pem in the same place.
    ssl_ca_key_file: PathBuf = "" or ca_key_beside, at start;

    /// A certificate that browsers trust, followed by its intermediates, such as certbot's fullchain.pem. It
    /// is shown to clients that ask for one of its names; all others get the cluster's. It is read again
    /// when the file changes. Empty for none.
    public_cert_file: Option<PathBuf> = "", at start;

    /// The RSA or ECDSA key of public_cert_file, such as certbot's privkey.pem.
    public_key_file: Option<PathBuf> = "", at start;

    /// The lifetime of the certificates that this coordinator issues to nodes, at least 10s. Nodes renew them
    /// after two thirds of it. A shorter lifetime limits what a stolen key is worth, but also how long
    /// coordinators may be down: 28 % of it, which is 8.5 of 30 days.
    enrolled_certificate_ttl: Duration = "30d", at start;

    /// The lifetime of the keys with which this coordinator signs access tokens, 30s to 90d. Tokens last at
    /// most a third of it.
    token_signer_ttl: Duration = "90d", at start;

    /// The lifetime of the CAs that the first coordinator issues to other coordinators: at least three
    /// times their token_signer_ttl, at most 365d. It may be down for a third of it.
    coordinator_ca_ttl: Duration = "365d", at start;

    /// How long after its certificate has expired a node can still get a new one from this coordinator
    /// without a join token. Choose a time longer than nodes are ever switched off. 0 for never.
    recover_window: Duration = "30d", at start;

    /// The directory for everything that must survive a restart. Give each node a directory of its own, on a
    /// local disk. If it is missing, it is created with access for the node's user only.
    state_directory: PathBuf = "data", at start;

    /// The file in state_directory that stores what is revoked: access tokens, subjects and evicted nodes.
    /// Revocations made since it was last written are in a second file, with .journal added to the name.
    jwt_blacklist_file: FileName = "jwt_blacklist.json", at start;

    /// The file in state_directory that stores the addresses of the other members, and the node's epoch: the
    /// number that distinguishes one start from the next.
    gossip_state_file: FileName = "gossip_state.json", at start;

    /// The file in state_directory that stores registered services, and which services are drained or
    /// disabled.
    service_state_file: FileName = "service_state.json", at start;

    /// The interval at which changed state is written to disk. Revocations, the epoch and registered services
    /// are always written at once, new members within a second. A longer interval spares flash memory.
    state_autosave_interval: Duration = "30s", at start;

    /// For gRPC only: the timeout of unary calls whose caller set no deadline; 0 for no limit. Choose it above the slowest
    /// method that is called without one. A service's own `timeout` replaces it. Calls of methods without a
    /// schema are exempt, because they may be streams.
    rpc_default_timeout: Duration = "30s", at reload;

    /// For gRPC only: how long a stream may go without a message in either direction before it ends with UNAVAILABLE; 0 for
    /// no limit. Choose it above the longest normal silence. A service's own `stream_idle_timeout` replaces
    /// it. The node's own streams are exempt.
    rpc_stream_idle_timeout: Duration = "1h", at reload;

    /// The largest message of a call through RpcService, and the largest body of a request to /rpc, in bytes; at least
    /// 1024. A call in flight may need twice as much memory.
    rpc_max_message_bytes: u32 = "4194304", at start;

    /// How long a stopping node waits for a call, from the signal or from the call's start if that is later. The
    /// whole stop can take 2.5 times as long, and 2s more. The node asks systemd for that time; give a container
    /// as much. 0 ends the calls at once.
    shutdown_grace: Duration = "10s", at reload;

    /// The maximum number of open connections on the node's port and its listeners together. Listeners can use
    /// nine tenths of the number. The same number is also a separate limit for the connections to TCP services,
    /// and another one for the connections at the local socket. At the limit, the node makes room by closing a
    /// connection without a certificate: the one that has been idle longest, or else one that has shown no token
    /// either. If there is none, the node refuses the new connection. Keep the process's hard limit of open files
    /// above twice this number, because the node also makes room when it nears that limit.
    connections_max: NonZeroU32 = "10000", at reload;

    /// The maximum number of open connections from one address; an IPv6 address counts by its first 64 bits.
    /// Connections from this host, from trusted_proxies, and with a certificate of the cluster do not count.
    /// Raise it if more clients without a certificate share an address, for example behind NAT.
    connections_per_address_max: NonZeroU32 = "1024", at reload;

    /// The maximum number of connections that are in their TLS handshake, or silent before their first
    /// request. Beyond it, the oldest is closed to make room. Choose it above the number of nodes and clients
    /// that connect at the same moment.
    handshakes_max: NonZeroU32 = "1024", at reload;

    /// The maximum number of concurrent calls on one client connection. Beyond it, the client's library waits
    /// or opens another connection. Connections between nodes, which carry the calls of many clients, have no
    /// such limit.
    streams_per_connection_max: NonZeroU32 = "1024", at reload;

    /// How long a client connection may be idle before it is closed; 0 for no limit. Well-behaved clients do
    /// not notice: they reconnect for the next call. For connections between nodes see peer_connections_max.
    connection_idle_timeout: Duration = "10m", at reload;

    /// How long the TLS handshake of a new connection may take. A shorter timeout frees slots from clients
    /// that stall, a longer one suits slow links.
    tls_handshake_timeout: Duration = "10s", at reload;

    /// How long a new connection may take to show whether it speaks HTTP/1 or HTTP/2, and in HTTP/1 to send
    /// the head of each request. For pauses between requests see connection_idle_timeout.
    http_preface_timeout: Duration = "10s", at reload;

    /// Whether /metrics requires a certificate or token; metrics name services, methods and zones. Default:
    /// it does, except for programs on this host that connect over loopback. false allows anybody who reaches
    /// the port. Set true if a proxy on this host passes on connections without an X-Forwarded-For header.
    metrics_require_auth: Option<bool> = "", at reload;

    /// The Unix users of this host, by name or id, who may read /prometheus/targets and the metrics of all
    /// members without credentials or rate limits. That holds at each listener that has neither `service` nor
    /// `workload`. They get no other right.
    metrics_users: Vec<super::user::UnixUser> = "[]", at reload;

    /// The origins whose web pages may call methods by Connect or gRPC-Web, such as `https://app.example.com`,
    /// or "*" for all. They need a token, or a rule that allows anonymous callers: a page never gets the
    /// permissions of its visitor's certificate. At most 64.
    cors_allowed_origins: Vec<WebOrigin> = "[]", at reload;

    /// This node's own rules on who may call which methods, in addition to the cluster's policy: a list such as
    /// [{methods: [p2p.v1.ClusterService/ListNodes], allow: ["anonymous"]}]. The first rule that matches a method
    /// denies the callers that it does not list. At most 64 rules; give every node the same ones. The section
    /// "Access rules of a node" in docs/configuration.md has the details.
    access: AccessRules = "[]", at reload;

    /// Rules by which this coordinator gives an access token to a CI job that shows its OpenID Connect ID
    /// token. The first rule that matches decides, and without rules every job is denied. docs/ci.md has a
    /// table of the fields. At most 256. Rules in a drop-in are ignored unless only root or the node's user
    /// can write that file and its folder.
    token_exchange: Vec<super::exchange::ExchangeRule> = "[]", at reload;

    /// Processes, in any language, that provide services through this node: a list of mappings such as {name:
    /// shop.Orders, upstream: "http://127.0.0.1:50051"}. docs/service-settings.md has a table of the fields.
    /// At most 128; `p2pctl services register` adds others while the node runs.
    services: Services = "[]", at reload;

    /// Whether `p2pctl services register` may name an address that is not on loopback. Off by default: a registration
    /// could turn this node into a relay to any address that it can reach. Services listed
    /// under `services` are exempt.
    register_remote_upstreams: bool = "false", at reload;

    /// The address from which the node connects to your servers on loopback, and which they see as the client's.
    /// If it is empty, the node uses the host's own address, because many servers let clients from loopback in
    /// without a password. Set a fixed address if the host has floating ones. Set 127.0.0.1 only if the policy is
    /// to be the only login. A service can override it with a source_address of its own.
    source_address: Option<SourceAddress> = "", at reload;

    /// Where to log each action that changes who may do what (evict, issue, revoke, join, register), with
    /// who did it, from where and with what result: a file, to which JSON lines are appended, or stderr. The
    /// log never contains tokens. If the file is moved away, a new one is created. Empty for no audit log.
    audit_log: Option<AuditTarget> = "", at start;

    /// Where to log each call of a user service that enters the cluster here, as `p2pctl rpc tap` shows it: a
    /// file, to which JSON lines are appended, or stderr. Connections and streams are also logged when they open
    /// and close, at their provider too. The file is opened again at each reload, and when it is moved away.
    /// Empty for no access log.
    access_log: Option<AuditTarget> = "", at reload;

    /// Whether the access log has only the calls whose status is not OK, and no lines about who is connected.
    access_log_errors_only: bool = "false", at reload;

    /// The log level: error, warn, info, debug or trace, or a filter such as info,p2p_node::gossip=debug
    /// (tracing's env-filter syntax). Libraries log below info only if they are named, as in h2=debug,
    /// and rustls logs nothing unless it is.
    log_level: String = "info", at reload;

    /// The format of log lines: pretty for people, json for collectors.
    log_format: LogFormat = "pretty", at start;
}

/// The default of `node_id`: the host's name in lower case.
fn host_node_id(_: &Parsed, host_name: &str) -> Derived<NodeId> {
    let name = host_name.to_lowercase();
    name.parse().map(Some).map_err(|reason| {
        format!("not set, and the host's name {name:?} cannot stand in for it ({reason}); set node_id")
    })
}

/// The default of `gossip_interval_current`: 10s, moved between the two bounds. `clamp` would panic if they are reversed.
fn interval_within_bounds(parsed: &Parsed, _: &str) -> Derived<Duration> {
    let (Some(min), Some(max)) = (parsed.gossip_interval_min, parsed.gossip_interval_max) else {
        return Ok(None);
    };
    Ok(Some(Duration::from_secs(10).min(max).max(min)))
}

fn ca_cert_beside(parsed: &Parsed, _: &str) -> Derived<PathBuf> {
    Ok(beside_certificate(parsed, "ca_cert.pem"))
}

fn ca_key_beside(parsed: &Parsed, _: &str) -> Derived<PathBuf> {
    Ok(beside_certificate(parsed, "ca_key.pem"))
}

/// The default path of the CA's file `name`: beside the node's certificate, unless the CA is in the subdirectory `certs`.
fn beside_certificate(parsed: &Parsed, name: &str) -> Option<PathBuf> {
    let certificate = parsed.ssl_cert_file.as_deref()?;
    let directory = certificate.parent().unwrap_or(Path::new(""));
    // `p2pctl certs generate` puts the CA there. A coordinator that overlooked that CA would found a second cluster.
    let generated = directory.join("certs");
    let generated_ca = generated.join("ca_cert.pem");
    let ca_beside = directory.join("ca_cert.pem");
    if !generated_ca.exists() {
        return Some(directory.join(name));
    }
    if !ca_beside.exists() {
        return Some(generated.join(name));
    }
    // A copy of the CA's certificate, as for a worker in the same directory, must not hide its key.
    if !directory.join(name).exists() && std::fs::read(ca_beside).ok() == std::fs::read(generated_ca).ok() {
        return Some(generated.join(name));
    }
    Some(directory.join(name))
}
