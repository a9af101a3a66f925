# The worker in the container image, which needs only a join token and a volume at /var/lib/p2p-node (docs/containers.md).
# P2PNODE_<KEY> in the environment sets any key; `p2pctl config show-defaults` explains them.

# Each new container has another host name.
node_id_from_certificate: true
# As in worker.yaml, so that it can share the network of a host whose node has 8001.
port: 8002

# On the volume, so that the certificate outlives the container.
ssl_cert_file: "/var/lib/p2p-node/node_cert.pem"
ssl_key_file: "/var/lib/p2p-node/node_key.pem"
