# Other keys have their defaults; `p2pctl config show-defaults` explains them all.
node_id: c1
coordinator_mode: true
port: 8001
coordinator_addresses: []
ssl_cert_file: /etc/p2p/certs/c1_cert.pem
ssl_key_file: /etc/p2p/certs/c1_key.pem
state_directory: /var/lib/p2p-node
