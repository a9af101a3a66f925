# A coordinator: a node that also holds the cluster's CA. `p2pctl certs generate` creates its certificates.
# On a real host, `p2pctl init` writes the file for you. `p2pctl config show-defaults` explains all keys.

node_id: "coordinator"
coordinator_mode: true
bind_address: "0.0.0.0"
port: 8001

ssl_cert_file: "certs/coordinator_cert.pem"
ssl_key_file: "certs/coordinator_key.pem"
state_directory: "data/coordinator"

# Requests to /rpc, per minute and client. A client beyond the limit gets 429.
rate_limit_rpc_requests: 100
rate_limit_rpc_burst: 20

# The gossip interval adapts to the load within these bounds, in seconds.
gossip_interval_min: 5
gossip_interval_max: 30
