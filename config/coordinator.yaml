# A coordinator: a node that also holds the cluster's CA. docs/by-hand.md starts it.
# `p2pctl config show-defaults` explains these keys, and all others.

node_id: "coordinator"
coordinator_mode: true
port: 8001
bind_address: "0.0.0.0"
coordinator_addresses: []

# TLS
https_enabled: true
ssl_cert_file: "certs/coordinator_cert.pem"
ssl_key_file: "certs/coordinator_key.pem"

# Adaptive gossip, in seconds and bytes
gossip_interval_current: 10
gossip_interval_min: 5
gossip_interval_max: 30
gossip_compression_enabled: true
gossip_compression_threshold: 1024

# Rate limits, in requests per minute and client
rate_limit_enabled: true
rate_limit_rpc_requests: 100
rate_limit_rpc_burst: 20
rate_limit_health_requests: 300
rate_limit_health_burst: 50
rate_limit_metrics_requests: 300
rate_limit_metrics_burst: 50
rate_limit_grpc_requests: 0
rate_limit_grpc_burst: 20
rate_limit_default_requests: 200
rate_limit_default_burst: 30

# State
state_directory: "data/coordinator"
jwt_blacklist_file: "jwt_blacklist.json"
gossip_state_file: "gossip_state.json"
service_state_file: "service_state.json"

log_level: "info"
