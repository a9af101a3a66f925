# Prometheus on a host with a node. It needs no token and no CA file, because that node fetches the metrics of all others.
# The node needs a listener, and the name of Prometheus' Unix user:
#
#   p2pctl listeners add --listen 9099
#   p2pctl config set metrics_users '[prometheus]' --reload
#
# The series are the same as with prometheus.yml, which is for a host without a node.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

# Prometheus ignores a missing file in silence. `promtool check config` reports it.
rule_files:
  - /usr/share/p2p-node/prometheus/rules.yml
  - /usr/share/p2p-node/prometheus/alerts.yml

scrape_configs:
  - job_name: p2p
    http_sd_configs:
      - url: http://127.0.0.1:9099/prometheus/targets
        refresh_interval: 30s
    relabel_configs:
      # Only outbound-only nodes come with an `instance`. That of the others is their own address.
      - source_labels: [instance, __address__]
        regex: ";(.+)"
        target_label: instance
      - source_labels: [node_id]
        target_label: __param_node
      - target_label: __address__
        replacement: 127.0.0.1:9099

  # Only its `up` is kept, for the alert that the node of this host is down.
  - job_name: p2p-local
    static_configs:
      - targets: ["127.0.0.1:9099"]
    metric_relabel_configs:
      - source_labels: [__name__]
        regex: ".+"
        action: drop

  # Prometheus itself, for the alert on the discovery above.
  - job_name: prometheus
    static_configs:
      - targets: ["127.0.0.1:9090"]

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["127.0.0.1:9093"]
