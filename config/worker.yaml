# A worker beside the node of coordinator.yaml. `p2pctl certs generate` creates the certificates of both.
# On a real host, `p2pctl join` writes the file for you. `p2pctl config show-defaults` explains all keys.

node_id: "worker"
bind_address: "0.0.0.0"
port: 8002
coordinator_addresses: ["127.0.0.1:8001"]

ssl_cert_file: "certs/worker_cert.pem"
ssl_key_file: "certs/worker_key.pem"
state_directory: "data/worker"

# Requests to /rpc, per minute and client. A client beyond the limit gets 429.
rate_limit_rpc_requests: 100
rate_limit_rpc_burst: 20

# The servers on this host. `p2pctl policy allow --by-name` then gives their clients a name to connect to.
# services:
#   - {name: db.orders, upstream: "postgres://127.0.0.1"}
#   - {name: shop-api, upstream: "http://127.0.0.1:8080", protocol: http, health_url: /healthz}
