# A coordinator, two workers that join with a token, Prometheus and Grafana, to try P2P Core in containers. From the root of
# the repository:
#   docker compose -f deploy/compose.yaml up --build
#   docker compose -f deploy/compose.yaml exec coordinator-1 p2pctl cluster nodes
# Grafana is then at http://127.0.0.1:3000 (admin, admin), Prometheus at http://127.0.0.1:9090.
#
# The CA's key is in the volume `certs`, which only the coordinator and its setup containers mount. The volume `tokens` holds
# a token with which two nodes can join, and one with which Prometheus reads the list of nodes and their metrics.

x-node: &node
  # The service `certs` builds it. Several services that export one tag would collide.
  image: p2p-core
  pull_policy: never
  restart: on-failure
  # A stop takes up to 27 s with the default shutdown_grace.
  stop_grace_period: 30s

x-worker: &worker
  P2PNODE_PORT: "8001"
  P2PNODE_COORDINATOR_ADDRESSES: '["coordinator-1:8001"]'
  P2PNODE_JOIN_TOKEN_FILE: /etc/p2p/tokens/join
  # The token's pattern would make the workers ephemeral, and nobody would miss them.
  P2PNODE_EPHEMERAL: "false"

services:
  # Creates the CA and the coordinator's certificate, once.
  certs:
    <<: *node
    build: { context: .., dockerfile: deploy/Dockerfile }
    restart: "no"
    entrypoint: ["/bin/sh", "-c"]
    command:
      - test -f certs/admin_key.pem || exec p2pctl certs generate --out certs --cluster-id compose --node coordinator-1:coordinator --san coordinator-1
    volumes: ["certs:/etc/p2p/certs"]

  coordinator-1:
    <<: *node
    depends_on: { certs: { condition: service_completed_successfully } }
    command: ["--config", "/etc/p2p/coordinator.yaml"]
    environment:
      P2PNODE_PORT: "8001"
      P2PNODE_NODE_ID: coordinator-1
      P2PNODE_COORDINATOR_ADDRESSES: "[]"
      P2PNODE_SSL_CERT_FILE: certs/coordinator-1_cert.pem
      P2PNODE_SSL_KEY_FILE: certs/coordinator-1_key.pem
    ports: ["127.0.0.1:8001:8001"]
    volumes: ["certs:/etc/p2p/certs", "coordinator-1:/var/lib/p2p-node"]

  # Creates the tokens, once.
  tokens:
    <<: *node
    restart: "no"
    # By the image's health check, which covers that node only, not others.
    depends_on: { coordinator-1: { condition: service_healthy } }
    user: root
    entrypoint: ["/bin/sh", "-ec"]
    command:
      - |
        test -f tokens/ca_cert.pem && exit 0
        p2pctl cluster join-token create --node 'worker-*' --uses 2 > tokens/join
        chown p2p tokens/join
        chmod 600 tokens/join
        p2pctl token issue --subject prometheus --ttl 30d --scope p2p.v1.ClusterService/ListNodes --scope p2p.v1.SystemService/GetMetrics > tokens/token
        # The user of Prometheus' image.
        chown nobody tokens/token
        cp certs/ca_cert.pem tokens/
    environment:
      P2PCTL_ENDPOINT: coordinator-1:8001
      P2PCTL_CA: /etc/p2p/certs/ca_cert.pem
      P2PCTL_CERT: /etc/p2p/certs/admin_cert.pem
      P2PCTL_KEY: /etc/p2p/certs/admin_key.pem
    volumes: ["certs:/etc/p2p/certs:ro", "tokens:/etc/p2p/tokens"]

  worker-1:
    <<: *node
    depends_on: { tokens: { condition: service_completed_successfully } }
    environment: { <<: *worker, P2PNODE_NODE_ID: worker-1 }
    volumes: ["tokens:/etc/p2p/tokens:ro", "worker-1:/var/lib/p2p-node"]

  worker-2:
    <<: *node
    depends_on: { tokens: { condition: service_completed_successfully } }
    environment: { <<: *worker, P2PNODE_NODE_ID: worker-2 }
    volumes: ["tokens:/etc/p2p/tokens:ro", "worker-2:/var/lib/p2p-node"]

  prometheus:
    image: prom/prometheus:v3.16.0
    depends_on: { tokens: { condition: service_completed_successfully } }
    entrypoint: ["/bin/sh", "-ec"]
    # deploy/prometheus, with the addresses of this network.
    command:
      - |
        cp /p2p/rules.yml /p2p/alerts.yml /tmp/
        sed 's#10.0.0.1:8001#coordinator-1:8001#; s#10.0.0.2:8001#worker-1:8001#' /p2p/prometheus.yml > /tmp/prometheus.yml
        exec prometheus --config.file=/tmp/prometheus.yml --storage.tsdb.path=/prometheus
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./prometheus:/p2p:ro", "tokens:/etc/prometheus/p2p:ro", "prometheus:/prometheus"]

  grafana:
    image: grafana/grafana:13.3.1
    depends_on: [prometheus]
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana:/var/lib/grafana/dashboards:ro

volumes: { certs: , tokens: , coordinator-1: , worker-1: , worker-2: , prometheus: }
