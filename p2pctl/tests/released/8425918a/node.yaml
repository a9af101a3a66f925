# A coordinator: a node that also acts as the cluster's CA.
#
# Every key is listed here with its default or an example value; a key that is commented out keeps its default.
# Durations are whole seconds or have a unit: 250ms, 5s, 2m, 1h, 30d. With an unknown key or an invalid value the node
# does not start, and names the line and what it expects.
#
# The environment (P2PNODE_PORT=9001) overrides the file, and an argument (--set port=9001) overrides both. An empty
# value there resets the key to its default. Keys marked [reload] take effect in a running node at SIGHUP, all or none;
# the others need a restart, and the log names those that changed.

# --- Identity ------------------------------------------------------------------------------------------------

# The node's name, unique in its cluster: 1 to 63 of a-z, 0-9, '-', '_' and '.'. It must match the name in the node's
# certificate. Default: the host's name in lower case.
node_id: "c1"

# Nodes of other clusters are refused. Default: the cluster named in the node's certificate, or p2p-core without one.
# Set it only to have a wrong certificate refused at start.
# cluster_id: "p2p-core"

# A coordinator also enrols nodes, issues access tokens and signs revocations. Run one or two per cluster, on hosts that
# few people can log in to. While they are down the cluster keeps serving, but those tasks, changes of the policy and
# renewals of certificates wait.
coordinator_mode: true

# The node's location: a rack, data centre or cloud zone. Shown in the cluster view; calls received by this node go to
# providers in the same zone while there are any. [reload]
# zone: ""

# Labels by which others can select this node, at most 32. Every node receives them: keep them few and free of secrets. [reload]
# labels: {disk: "ssd", team: "search"}

# --- Network -------------------------------------------------------------------------------------------------

# The one TCP port for everything: nodes, clients, metrics. Open it between all nodes. 0: the system chooses.
port: 8001

# The local address to listen on: 0.0.0.0 for every IPv4 address of the host, "::" for every address.
bind_address: "0.0.0.0"

# The addresses of any other nodes of the cluster: "IP:port", "[IPv6]:port" or "host:port". The first node of a cluster
# needs none; it waits for others to join. A second coordinator also needs a token for its first start, from `p2pctl
# cluster join-token create --role coordinator`: without one it founds a CA of its own and never joins. [reload]
coordinator_addresses: []

# A file with a join token from `p2pctl cluster join-token create`. A node without a certificate joins with it, as with
# --join; afterwards the file is no longer read and may be removed. Keep it readable by the node's user only.
# join_token_file: "/run/secrets/p2p-join-token"

# The addresses at which other nodes should dial this one: "IP" (with this node's port) or "IP:port". Set it behind NAT
# or if the host is on several networks. Default: the address from which the node reaches the others.
# advertise_addresses: ["10.0.0.5"]

# Whether other nodes cannot connect to this one, as behind NAT without a forwarded port. They then reach it through
# relays. Not for coordinators.
# outbound_only: false

# Whether this node relays connections between members that cannot dial each other. It cannot read them.
# relay_enabled: true

# The maximum number of connections to other nodes that stay open while neither gossip nor a call uses them. Beyond it,
# the least recently used are closed. A value below 16 costs handshakes.
# peer_connections_max: 256

# Whether small unary calls to another node share one stream, which takes less CPU time than a stream each. Turn it off
# only to inspect single calls on the wire.
# peer_stream_enabled: true

# The number of threads that serve connections and their calls, at most 24. Default: one per core, at most 8.
# call_threads: 4

# A Unix socket for users of this host, who need no certificate; p2pctl finds /run/p2p/node.sock by itself. Root and the
# node's own user count as an admin on coordinators, elsewhere as the node itself. List other users in access as uid:N.
# listen_socket: "/run/p2p/node.sock"

# Ports without TLS, through which programs on this host call services as the workload of their Unix user. With service, a
# port carries raw TCP to that service, or HTTP with protocol: http; hosts lists further names to accept, and allowed_origins
# the web pages of other origins. [reload]
# listeners: [{listen: "127.0.0.1:8000"}, {listen: "127.0.0.1:15432", service: db.orders}]

# The maximum number of open connections on the port, up to 40 KiB each. Beyond it, those without a certificate are
# closed, the longest idle first. Keep the limit of open files (ulimit -n) above twice this number. [reload]
# connections_max: 10000

# The maximum per address, for example of clients behind NAT (this host, trusted_proxies and holders of certificates do not
# count), and of connections that are in their TLS handshake, or silent before their first request. [reload]
# connections_per_address_max: 1024
# handshakes_max: 1024

# The maximum number of concurrent calls on one client connection, and how long it may be idle (0: no limit). [reload]
# streams_per_connection_max: 1024
# connection_idle_timeout: 10m

# How long a new connection may take for the TLS handshake, and then to show whether it speaks HTTP/1 or HTTP/2 (in HTTP/1
# also to send the head of each request). Shorter frees slots from clients that stall, longer suits slow links. [reload]
# tls_handshake_timeout: 10s
# http_preface_timeout: 10s

# --- TLS -----------------------------------------------------------------------------------------------------

# Whether the port uses TLS. Without it the node serves plain HTTP on loopback only and joins no cluster.
https_enabled: true

# Whether peers' certificates are verified. If false, a node without a certificate makes a self-signed one and never
# joins a cluster. Keep it true outside of tests.
# ssl_verify: true

# The node's certificate and private key (PEM). Relative paths start at the working directory.
ssl_cert_file: "/etc/p2p/certs/c1_cert.pem"
ssl_key_file: "/etc/p2p/certs/c1_key.pem"

# The CA certificates that this cluster trusts. Rewritten when the root is rotated. Default: ca_cert.pem beside ssl_cert_file,
# or in the directory certs there if only that has one.
# ssl_ca_cert_file: "certs/ca_cert.pem"

# The CA's private key, on coordinators only. A coordinator that joined has a CA of its own, whose certificate lies
# beside the key: ca_issuer_cert.pem for ca_key.pem. Default: ca_key.pem in the same place.
# ssl_ca_key_file: "certs/ca_key.pem"

# A certificate that browsers trust, with its intermediates, and its key: certbot's fullchain.pem and privkey.pem. It is
# shown to clients that ask for one of its names, and read again when the files change.
# public_cert_file:
# public_key_file:

# On coordinators: the lifetime of the certificates issued to nodes, at least 10s. Nodes renew them after two thirds of
# it. A shorter lifetime limits what a stolen key is worth, but also how long coordinators may be down: a third of it.
# enrolled_certificate_ttl: 30d

# On coordinators: the lifetime of the keys that sign access tokens, 30s to 90d. Tokens last at most a third of it.
# token_signer_ttl: 90d

# On the holder of the root key: the lifetime of other coordinators' CAs, from three times token_signer_ttl to 365d.
# coordinator_ca_ttl: 365d

# On coordinators: how long after its certificate has expired a node can still get a new one without a join token.
# Choose a time longer than nodes are ever switched off; 0: never.
# recover_window: 30d

# --- Gossip --------------------------------------------------------------------------------------------------

# The initial interval at which records are compared with a peer, to repair what the immediate push of changes missed. It
# delays neither changes nor the detection of failures. Longer saves traffic, shorter repairs sooner on lossy networks.
gossip_interval_current: 10

# The bounds of the interval, which adapts by at most a fifth per minute: towards the lower one while less than one
# gossip frame per second arrives, towards the upper one above five, not counting probes. For a fixed interval, set all
# three to the same value.
gossip_interval_min: 5
gossip_interval_max: 30

# Whether this node compresses gossip messages with LZ4, and above which size in bytes. It always accepts compressed
# messages from others.
gossip_compression_enabled: true
gossip_compression_threshold: 1024

# --- Rate limits, per client: requests per minute, and how many at once before the rate applies -----------------

# Turn it off only if every client is trusted not to overload the node. [reload]
rate_limit_enabled: true

# Generic calls: POST /rpc and RpcService. Raise it for clients that have no generated code and call often. The burst must
# be at least the size of the largest batch. [reload]
rate_limit_rpc_requests: 100
rate_limit_rpc_burst: 20

# Health checks. A load balancer that checks every second needs 60. [reload]
rate_limit_health_requests: 300
rate_limit_health_burst: 50

# Scrapes of /metrics. A Prometheus that scrapes every 15 s needs 4. [reload]
rate_limit_metrics_requests: 300
rate_limit_metrics_burst: 50

# Calls to user services, and reflection. 0: no limit, except the default one below for anonymous callers. [reload]
rate_limit_grpc_requests: 0
rate_limit_grpc_burst: 20

# Everything else. Raise it for programs that poll the state of the cluster, or if many anonymous callers share an
# address. [reload]
rate_limit_default_requests: 200
rate_limit_default_burst: 30

# Limits for certain methods or clients, in place of those above. The first rule that matches a call decides; without
# methods a rule matches all methods, without clients everybody. With shared: true its clients share one budget.
# requests: 0 means no limit. [reload]
# rate_limit_overrides:
#   - {clients: [ci-bot], requests: 600, burst: 50}
#   - {methods: ["shop.Search/*"], clients: [anonymous], requests: 30, burst: 5}
#   - {methods: ["shop.Report/Make"], requests: 60, burst: 5, shared: true}

# The number of invalid tokens and certificates per minute after which an address is slowed down. 0: no limit. [reload]
# authentication_failures_max: 60

# Proxies whose X-Forwarded-For header is trusted: addresses or networks. [reload]
# trusted_proxies: ["10.0.0.5", "10.1.0.0/16"]

# The maximum number of concurrent calls, streams included: at this node (anonymous callers, and any one other node, may
# use half of it), and per client. Health checks and the nodes' own traffic are never refused. [reload]
# calls_max: 16384
# calls_per_client_max: 1024

# The memory for data that waits for a slow reader. As it fills, senders slow down; no call fails. [reload]
# buffer_max_bytes: 268435456

# --- Calls ---------------------------------------------------------------------------------------------------

# The timeout of unary calls whose caller set no deadline; 0: no limit. Choose it above the slowest method that is called
# without one. A service's own `timeout` replaces it. [reload]
# rpc_default_timeout: 30s

# How long a stream may go without a message in either direction before it ends with UNAVAILABLE; 0: no limit. A
# service's own `stream_idle_timeout` replaces it. [reload]
# rpc_stream_idle_timeout: 1h

# The largest message of a generic call, and body of a request to /rpc, in bytes; a call in flight may need twice as much
# memory.
# rpc_max_message_bytes: 4194304

# How long calls in flight may take after a stop signal. Keep it below 28s, or have the service manager wait longer: our
# systemd unit and Kubernetes kill the node after 30s, and leaving the cluster takes 2s. 0 ends the calls at once. [reload]
# shutdown_grace: 10s

# --- Services ------------------------------------------------------------------------------------------------

# Processes, in any language, that provide services through this node (docs/services.md has all fields). name is
# package.Service or a pattern, package.*; without it, all that reflection lists. upstream is http://HOST:PORT, unix:PATH,
# or https://HOST:PORT with tls_ca, the CA (PEM) to verify it against, and tls_cert and tls_key if it demands a client
# certificate. instance tells apart several processes of a service. protocol: http is for REST APIs.
# A schema is optional: it comes from gRPC reflection, or from the files in `proto`. health is auto (grpc.health.v1 if the
# process implements it), grpc, tcp or none. At most 128; `p2pctl services register` adds others while the node runs.
# [reload]
# services:
#   - {name: "shop.Orders", upstream: "http://127.0.0.1:50051", max_concurrent: 100}
#   - {name: "shop.Search", upstream: "https://search.internal:8443", tls_ca: "search_ca.pem", health: grpc}

# Whether `p2pctl services register` may name a process on another host. A registration is permanent, and could turn this
# node into a relay to any address that it can reach. Services listed under `services` are exempt. [reload]
# register_remote_upstreams: false

# --- State ---------------------------------------------------------------------------------------------------

# The directory for everything that must survive a restart: one per node, on a local disk. Created if missing.
state_directory: "/var/lib/p2p-node"

# Files in it: revocations; the node's epoch and the other members' addresses; registered services, and which services
# are drained or disabled.
jwt_blacklist_file: "jwt_blacklist.json"
gossip_state_file: "gossip_state.json"
service_state_file: "service_state.json"

# The interval at which changed state is written. Revocations, the epoch and registered services are written at once.
# state_autosave_interval: 30s

# --- Access --------------------------------------------------------------------------------------------------

# Whether /metrics requires a certificate or token. Turn it on if the port is open to strangers. [reload]
# metrics_require_auth: false

# The origins whose web pages may call methods by Connect or gRPC-Web, such as "https://app.example.com". [reload]
# cors_allowed_origins: []

# Rules on who may call which methods, checked before the built-in table (docs/api.md). The first rule that matches a
# method decides alone: callers that it does not list are refused. methods: shop.Orders/Get, shop.Orders/*, shop.* or "*";
# p2p. and grpc. services match only if they are written out. allow: anonymous, authenticated, admin, node, token, SPIFFE
# ids (spiffe://CLUSTER/worker/*), or subjects of tokens, which never reach beyond their scope. Gossip and admin-only
# methods cannot be opened. Give every node the same rules. [reload]
# access:
#   - {methods: ["p2p.v1.ClusterService/ListNodes"], allow: [anonymous]}
#   - {methods: ["shop.Orders/*"], allow: [admin, "spiffe://shop/worker/*", ci-bot]}

# --- Observability -------------------------------------------------------------------------------------------

# Where to log each action that changes who may do what: a file, to which JSON lines are appended, or stderr. It never
# contains tokens.
# audit_log: "/var/log/p2p/audit.jsonl"

# Where to log each call that enters the cluster here, in the same way; or only those that fail. [reload]
# access_log: "/var/log/p2p/access.jsonl"
# access_log_errors_only: false

# The log level: error, warn, info, debug or trace, or a filter such as info,p2p_node::gossip=debug. [reload]
log_level: "info"

# pretty for people, json for collectors. Traces are exported to OTEL_EXPORTER_OTLP_ENDPOINT (docs/tracing.md).
# log_format: pretty
