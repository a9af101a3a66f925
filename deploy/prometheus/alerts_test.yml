# Run by `promtool test rules alerts_test.yml`: each alert fires when it should, with a text that names what is wrong, and stays
# quiet otherwise. scripts/checks/check_dashboards.py checks that every alert has a test.

rule_files: [rules.yml, alerts.yml]
evaluation_interval: 1m
# Otherwise, alerts may see values that were recorded a minute earlier.
group_eval_order: [p2p-recorded-calls, p2p-recorded-cluster, p2p-findings, p2p-fleet, p2p-gossip, p2p-calls, p2p-limits, p2p-trust]

tests:
  - name: a healthy cluster raises no alert
    interval: 1m
    input_series:
      - { series: 'up{job="p2p",cluster_id="shop",node_id="c1",role="coordinator",instance="h:1"}', values: "1x200" }
      - { series: 'up{job="p2p",cluster_id="shop",node_id="w1",role="worker",instance="h:2"}', values: "1x200" }
      - { series: 'prometheus_sd_http_failures_total', values: "3x200" }
      - { series: 'process_start_time_seconds{job="p2p",cluster_id="shop",node_id="w1"}', values: "1700000000x200" }
      - { series: 'process_open_fds{job="p2p",cluster_id="shop",node_id="w1"}', values: "900x200" }
      - { series: 'process_max_fds{job="p2p",cluster_id="shop",node_id="w1"}', values: "32768x200" }
      - { series: 'p2p_build_info{cluster_id="shop",node_id="c1",version="0.10.0"}', values: "1x200" }
      - { series: 'p2p_build_info{cluster_id="shop",node_id="w1",version="0.10.0"}', values: "1x200" }
      - { series: 'p2p_members{cluster_id="shop",node_id="c1",state="alive"}', values: "2x200" }
      - { series: 'p2p_members{cluster_id="shop",node_id="w1",state="alive"}', values: "2x200" }
      - { series: 'p2p_member_transitions_total{cluster_id="shop",node_id="c1",state="suspect"}', values: "0x100 1x100" }
      - { series: 'p2p_gossip_local_health{cluster_id="shop",node_id="c1"}', values: "0x100 8x3 1x100" }
      - { series: 'p2p_gossip_identity_renewals_total{cluster_id="shop",node_id="c1"}', values: "0x100 1x100" }
      - { series: 'p2p_gossip_identity_conflicts_total{cluster_id="shop",node_id="c1"}', values: "0x200" }
      - { series: 'p2p_gossip_dropped_frames_total{cluster_id="shop",node_id="c1"}', values: "7x200" }
      - { series: 'p2p_gossip_refused_total{cluster_id="shop",node_id="c1",reason="untrusted"}', values: "7x200" }
      - { series: 'p2p_requests_total{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",code="OK"}', values: "0+600x200" }
      - { series: 'p2p_requests_total{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",code="NOT_FOUND"}', values: "0+300x200" }
      - { series: 'p2p_requests_total{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",code="UNAVAILABLE"}', values: "0+6x200" }
      - { series: 'p2p_requests_failed_total{cluster_id="shop",node_id="c1",method="shop.Orders/Get"}', values: "0+6x200" }
      - { series: 'p2p_upstream_healthy{cluster_id="shop",node_id="c1",service="shop.Orders"}', values: "1x100 0x3 1x100" }
      - { series: 'p2p_circuits{cluster_id="shop",node_id="c1",state="open"}', values: "0x100 1x3 0x100" }
      - { series: 'p2p_retries_denied_total{cluster_id="shop",node_id="c1"}', values: "9x200" }
      - { series: 'p2p_services_disputed{cluster_id="shop",node_id="c1"}', values: "0x100 1x20 0x100" }
      - { series: 'p2p_methods_conflicting{cluster_id="shop",node_id="c1"}', values: "0x100 1x10 0x100" }
      - { series: 'p2p_methods_unnamed{cluster_id="shop",node_id="c1"}', values: "0x100 1x10 0x100" }
      - { series: 'p2p_panics_total{cluster_id="shop",node_id="c1"}', values: "1x200" }
      - { series: 'p2p_config_reloads_total{cluster_id="shop",node_id="c1",result="applied"}', values: "0+1x200" }
      - { series: 'p2p_config_reloads_total{cluster_id="shop",node_id="c1",result="refused"}', values: "1x200" }
      - { series: 'p2p_calls_under_way{cluster_id="shop",node_id="c1"}', values: "300x200" }
      - { series: 'p2p_calls_limit{cluster_id="shop",node_id="c1"}', values: "16384x200" }
      - { series: 'p2p_connections{cluster_id="shop",node_id="c1"}', values: "300x200" }
      - { series: 'p2p_connections_limit{cluster_id="shop",node_id="c1"}', values: "10000x200" }
      - { series: 'p2p_calls_refused_total{cluster_id="shop",node_id="c1",limit="client"}', values: "9x200" }
      - { series: 'p2p_rate_limited_requests_total{cluster_id="shop",node_id="c1",class="rpc"}', values: "0+6x200" }
      # A certificate that is renewed when 10 days are left, one that is valid for an hour and renewed after 40 minutes, and a CA
      # certificate valid for a year.
      - { series: 'p2p_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "864000x200" }
      - { series: 'p2p_certificate_renewal_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "0x200" }
      - { series: 'p2p_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="w1"}', values: "3600x39 6000x39 8400x39 10800x39 13200x40" }
      - { series: 'p2p_certificate_renewal_timestamp_seconds{cluster_id="shop",node_id="w1"}', values: "2400x39 4800x39 7200x39 9600x39 12000x40" }
      - { series: 'p2p_ca_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "31536000x200" }
      # Without a CA: 0.
      - { series: 'p2p_ca_certificate_expiry_timestamp_seconds{cluster_id="alone",node_id="c1"}', values: "0x200" }
      - { series: 'p2p_coordinator_ca_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "0x200" }
      - { series: 'p2p_coordinator_ca_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c2"}', values: "10368000x200" }
      - { series: 'p2p_certificate_renewals_total{cluster_id="shop",node_id="c1",result="ok"}', values: "0+1x200" }
      - { series: 'p2p_certificate_renewals_total{cluster_id="shop",node_id="c1",result="unreachable"}', values: "0x100 2x100" }
      - { series: 'p2p_revocations_incomplete{cluster_id="shop",node_id="c1"}', values: "0x200" }
      - { series: 'p2p_audit_lines_total{cluster_id="shop",node_id="c1",result="missing"}', values: "0x200" }
      - { series: 'p2p_authentication_blocked_addresses{cluster_id="shop",node_id="c1"}', values: "0x200" }
    promql_expr_test: &quiet
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 60m, exp_samples: [] }
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 105m, exp_samples: [] }
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 150m, exp_samples: [] }
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 190m, exp_samples: [] }

  - name: the recording rules that dashboards use
    interval: 1m
    input_series:
      - { series: 'p2p_requests_total{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",code="OK"}', values: "0+54x20" }
      - { series: 'p2p_requests_total{cluster_id="shop",node_id="w1",at="entry",method="shop.Orders/Get",code="UNAVAILABLE"}', values: "0+6x20" }
      - { series: 'p2p_requests_failed_total{cluster_id="shop",node_id="w1",method="shop.Orders/Get"}', values: "0+6x20" }
      - { series: 'p2p_request_duration_seconds_bucket{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",le="0.1"}', values: "0+50x20" }
      - { series: 'p2p_request_duration_seconds_bucket{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",le="0.3"}', values: "0+100x20" }
      - { series: 'p2p_request_duration_seconds_bucket{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",le="+Inf"}', values: "0+100x20" }
      - { series: 'p2p_routed_calls_total{cluster_id="shop",node_id="c1",route="forwarded"}', values: "0+60x20" }
      - { series: 'p2p_hop_overhead_seconds_bucket{cluster_id="shop",node_id="c1",le="0.001"}', values: "0+100x20" }
      - { series: 'p2p_hop_overhead_seconds_bucket{cluster_id="shop",node_id="c1",le="+Inf"}', values: "0+100x20" }
      - { series: 'p2p_retries_total{cluster_id="shop",node_id="c1",reason="lost"}', values: "0+60x20" }
      - { series: 'p2p_gossip_bytes_total{cluster_id="shop",node_id="c1",direction="sent"}', values: "0+600x20" }
      - { series: 'p2p_gossip_uncompressed_bytes_total{cluster_id="shop",node_id="c1",direction="sent"}', values: "0+1200x20" }
      - { series: 'p2p_members{cluster_id="shop",node_id="c1",state="alive"}', values: "3x20" }
      - { series: 'p2p_members{cluster_id="shop",node_id="w1",state="alive"}', values: "1x20" }
      - { series: 'up{job="p2p",cluster_id="shop",node_id="w1",role="worker"}', values: "1x20" }
      - { series: 'up{job="p2p",cluster_id="shop",node_id="w2",role="worker"}', values: "0x20" }
      - { series: 'p2p_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "10000x20" }
      - { series: 'p2p_certificate_renewal_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "0x20" }
      - { series: 'p2p_ca_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "20000x20" }
    promql_expr_test:
      - expr: method:p2p_requests:rate5m
        eval_time: 10m
        exp_samples: [{ labels: 'method:p2p_requests:rate5m{cluster_id="shop",method="shop.Orders/Get"}', value: 1 }]
      - expr: method:p2p_request_faults:rate5m
        eval_time: 10m
        exp_samples: [{ labels: 'method:p2p_request_faults:rate5m{cluster_id="shop",method="shop.Orders/Get"}', value: 0.1 }]
      - expr: method_le:p2p_request_duration_seconds_bucket:rate5m{le="0.1"} * 6
        eval_time: 10m
        exp_samples: [{ labels: '{cluster_id="shop",method="shop.Orders/Get",le="0.1"}', value: 5 }]
      - expr: method:p2p_request_faults:ratio5m
        eval_time: 10m
        exp_samples: [{ labels: 'method:p2p_request_faults:ratio5m{cluster_id="shop",method="shop.Orders/Get"}', value: 0.1 }]
      - expr: method:p2p_request_duration_seconds:p50_5m
        eval_time: 10m
        exp_samples: [{ labels: 'method:p2p_request_duration_seconds:p50_5m{cluster_id="shop",method="shop.Orders/Get"}', value: 0.1 }]
      - expr: round(method:p2p_request_duration_seconds:p99_5m, 0.001)
        eval_time: 10m
        exp_samples: [{ labels: '{cluster_id="shop",method="shop.Orders/Get"}', value: 0.296 }]
      - expr: node:p2p_hop_overhead_seconds:p99_5m
        eval_time: 10m
        exp_samples: [{ labels: 'node:p2p_hop_overhead_seconds:p99_5m{cluster_id="shop",node_id="c1"}', value: 0.00099 }]
      - expr: cluster:p2p_routed_calls:rate5m
        eval_time: 10m
        exp_samples: [{ labels: 'cluster:p2p_routed_calls:rate5m{cluster_id="shop",route="forwarded"}', value: 1 }]
      - expr: cluster:p2p_retries:rate5m
        eval_time: 10m
        exp_samples: [{ labels: 'cluster:p2p_retries:rate5m{cluster_id="shop",reason="lost"}', value: 1 }]
      - expr: cluster:p2p_nodes:up
        eval_time: 10m
        exp_samples: [{ labels: 'cluster:p2p_nodes:up{cluster_id="shop",role="worker"}', value: 1 }]
      - expr: cluster:p2p_members_alive:spread
        eval_time: 10m
        exp_samples: [{ labels: 'cluster:p2p_members_alive:spread{cluster_id="shop"}', value: 2 }]
      - expr: node:p2p_gossip_sent_bytes:rate5m
        eval_time: 10m
        exp_samples: [{ labels: 'node:p2p_gossip_sent_bytes:rate5m{cluster_id="shop",node_id="c1"}', value: 10 }]
      - expr: cluster:p2p_gossip_compression:ratio5m
        eval_time: 10m
        exp_samples: [{ labels: 'cluster:p2p_gossip_compression:ratio5m{cluster_id="shop"}', value: 0.5 }]
      - expr: node:p2p_certificate_remaining:seconds
        eval_time: 10m
        exp_samples: [{ labels: 'node:p2p_certificate_remaining:seconds{cluster_id="shop",node_id="c1"}', value: 9400 }]
      - expr: node:p2p_certificate_late:ratio
        eval_time: 10m
        exp_samples: [{ labels: 'node:p2p_certificate_late:ratio{cluster_id="shop",node_id="c1"}', value: 0.06 }]
      - expr: node:p2p_ca_certificate_remaining:seconds
        eval_time: 10m
        exp_samples: [{ labels: 'node:p2p_ca_certificate_remaining:seconds{cluster_id="shop",node_id="c1"}', value: 19400 }]

  # The method has never been called before, and all calls of this minute fail.
  - name: a first burst of faults is detected
    interval: 1m
    input_series:
      - { series: 'p2p_requests_total{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",code="OK"}', values: "0x20" }
      - { series: 'p2p_requests_total{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",code="UNAVAILABLE"}', values: "_x10 60x10" }
      - { series: 'p2p_requests_failed_total{cluster_id="shop",node_id="c1",method="shop.Orders/Get"}', values: "0x9 60x10" }
    promql_expr_test:
      - expr: method:p2p_request_faults:ratio5m
        eval_time: 12m
        exp_samples: [{ labels: 'method:p2p_request_faults:ratio5m{cluster_id="shop",method="shop.Orders/Get"}', value: 1 }]

  - name: each finding raises one alert, which clears with it
    interval: 1m
    input_series:
      - { series: 'up{cluster_id="shop",node_id="c1",job="p2p",role="coordinator"}', values: "1x60" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="no_provider",service="db.orders"}', values: "1x20 stale" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c2",kind="no_provider",service="db.orders"}', values: "1x20 stale" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="service_failing",service="db.orders"}', values: "1x20 stale" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="all_denied",service="db.orders"}', values: "1x20 stale" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="instance_failing",service="db.orders"}', values: "1x20 stale" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="instance_slow",service="db.orders"}', values: "1x20 stale" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="instance_drained",service="db.orders"}', values: "1x20 stale" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="listener_without_service",service="db.orders"}', values: "1x20 stale" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="policy",service=""}', values: "1x20 0" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="node_impaired",service=""}', values: "1x20 0" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="node_unreachable",service=""}', values: "1x20 0" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="node_absent",service=""}', values: "1x20 0" }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 22m, exp_samples: [] }
    alert_rule_test:
      - eval_time: 1m
        alertname: P2pNoProvider
        exp_alerts:
          - exp_labels: { cluster_id: shop, service: db.orders, severity: critical }
            exp_annotations:
              summary: "No instance of db.orders in shop serves"
              action: "Start an instance, or promote a standby. `p2pctl doctor` shows the state of each instance."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnoprovider
      - eval_time: 1m
        alertname: P2pServiceFails
        exp_alerts:
          - exp_labels: { cluster_id: shop, service: db.orders, severity: critical }
            exp_annotations:
              summary: "Calls of db.orders in shop fail, time out or are shed"
              action: "Run `p2pctl services stats db.orders --by instance`."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pservicefails
      - eval_time: 1m
        alertname: P2pAllCallsDenied
        exp_alerts:
          - exp_labels: { cluster_id: shop, service: db.orders, severity: critical }
            exp_annotations:
              summary: "The policy of shop denies all calls of db.orders"
              action: "Correct the policy, or stop the callers if it locks them out on purpose."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pallcallsdenied
      - eval_time: 5m
        alertname: P2pServiceUnhealthy
        exp_alerts:
          - exp_labels: { cluster_id: shop, service: db.orders, severity: warning }
            exp_annotations:
              summary: "An instance of db.orders in shop fails or is overloaded"
              action: "Run `p2pctl doctor` to see which. Calls go to other instances meanwhile."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pserviceunhealthy
      - eval_time: 15m
        alertname: P2pServiceSlow
        exp_alerts:
          - exp_labels: { cluster_id: shop, service: db.orders, severity: info }
            exp_annotations:
              summary: "An instance of db.orders in shop is much slower than the others"
              action: "Run `p2pctl doctor` to see which."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pserviceslow
      - eval_time: 1m
        alertname: P2pInstanceDrained
        exp_alerts:
          - exp_labels: { cluster_id: shop, service: db.orders, severity: warning }
            exp_annotations:
              summary: "An instance of db.orders in shop has been drained for over 30 minutes"
              action: "Run `p2pctl doctor` to see which. Enable it, or disable it for maintenance."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pinstancedrained
      - eval_time: 15m
        alertname: P2pListenerWithoutService
        exp_alerts:
          - exp_labels: { cluster_id: shop, service: db.orders, severity: warning }
            exp_annotations:
              summary: "A listener in shop names db.orders, which does not exist"
              action: "Register the service, or correct the name. `p2pctl doctor` shows the node."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2plistenerwithoutservice
      - eval_time: 5m
        alertname: P2pPolicyProblem
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: warning }
            exp_annotations:
              summary: "A policy of shop was discarded, is missing at a node, or refuses a provider"
              action: "Run `p2pctl doctor`, and compare `p2pctl policy history` with what you have applied."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2ppolicyproblem
      - eval_time: 0m
        alertname: P2pNodeAbsent
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: warning }
            exp_annotations:
              summary: "A node of shop has stopped, and has not returned"
              action: "Run `p2pctl doctor` to see which. Start it, or retire it with `p2pctl cluster forget`. Workers that come and go need the key `ephemeral`."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodeabsent
      - eval_time: 1m
        alertname: P2pNodeUnreachable
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: warning }
            exp_annotations:
              summary: "A node of shop is alive, but a coordinator cannot connect to it"
              action: "Run `p2pctl doctor` to see which. Open the node's port in its firewall or security group."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodeunreachable
      - eval_time: 5m
        alertname: P2pNodeImpaired
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: warning }
            exp_annotations:
              summary: "A node of shop reports a problem of its own"
              action: "Run `p2pctl doctor` to see which, and why."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodeimpaired

  # scripts/e2e/test_alerts.py generates crash loops and single outages.
  - name: a server that keeps crashing pages once
    interval: 1m
    input_series:
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="service_failing",service="api"}', values: "1 0 1 0 1 0x10" }
    promql_expr_test:
      - { expr: 'count(service:p2p_findings:failing)', eval_time: 5m, exp_samples: [] }
      - { expr: 'sum(service:p2p_outages:repeated10m)', eval_time: 5m, exp_samples: [{ value: 3 }] }
    alert_rule_test:
      - eval_time: 5m
        alertname: P2pServiceFlaps
        exp_alerts:
          - exp_labels: { cluster_id: shop, service: api, severity: critical }
            exp_annotations:
              summary: "Calls of api in shop fail again and again"
              action: "Find out whether its server keeps crashing or being restarted. `p2pctl services list -o wide` lists the hosts."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pserviceflaps
      - { eval_time: 10m, alertname: P2pServiceFlaps, exp_alerts: [] }

  # Prometheus scrapes the cluster `local` through its node w1, and the cluster `direct` without a node.
  - name: a node that is cut off raises one alert, which names it
    interval: 1m
    input_series:
      - { series: 'up{job="p2p",cluster_id="local",node_id="w1",role="worker"}', values: "1x20" }
      - { series: 'up{job="p2p",cluster_id="local",node_id="c1",role="coordinator"}', values: "0x20" }
      - { series: 'p2p_findings{cluster_id="local",node_id="w1",kind="cut_off"}', values: "1x20" }
      - { series: 'up{job="p2p",cluster_id="direct",node_id="w1",role="worker"}', values: "1x20" }
      - { series: 'up{job="p2p",cluster_id="direct",node_id="c1",role="coordinator"}', values: "1x20" }
      - { series: 'p2p_findings{cluster_id="direct",node_id="w1",kind="cut_off"}', values: "1x20" }
      - { series: 'p2p_members{cluster_id="direct",node_id="w1",state="alive"}', values: "1x20" }
      - { series: 'p2p_members{cluster_id="direct",node_id="c1",state="alive"}', values: "2x20" }
    promql_expr_test:
      - expr: count by (alertname, node_id) (ALERTS)
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="P2pNodeCutOff",node_id="w1"}', value: 2 }]
      - expr: count by (cluster_id, node_id) (node:p2p_connected:up)
        eval_time: 15m
        exp_samples: [{ labels: '{cluster_id="direct",node_id="c1"}', value: 1 }]

  - name: planned work fires no alert, and leaves none pending
    interval: 1m
    input_series:
      - { series: 'up{cluster_id="shop",node_id="c1",job="p2p",role="coordinator"}', values: "1x60" }
      # A standby, a switchover, a stray caller, restarts, and a mistake that is corrected.
      - { series: 'p2p_upstream_healthy{cluster_id="shop",node_id="c1",service="db.orders"}', values: "0x60" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="no_provider",service="db.orders"}', values: "_x5 1 stale" }
      - { series: 'p2p_access_decisions_total{cluster_id="shop",node_id="c1",result="denied"}', values: "0+60x60" }
      - { series: 'process_start_time_seconds{cluster_id="shop",node_id="c1",job="p2p"}', values: "0+60x5 300x55" }
      - { series: 'p2p_config_reloads_total{cluster_id="shop",node_id="c1",result="refused"}', values: "0x5 1x55" }
      - { series: 'p2p_config_reload_refused{cluster_id="shop",node_id="c1"}', values: "0x5 1x3 0x50" }
      # Short-lived certificates and CAs, whose renewals failed while a coordinator restarted.
      - { series: 'p2p_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "30+60x60" }
      - { series: 'p2p_certificate_renewal_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "10+60x60" }
      - { series: 'p2p_coordinator_ca_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "70+60x60" }
      - { series: 'p2p_coordinator_ca_certificate_renewal_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "10+60x60" }
      - { series: 'p2p_certificate_renewals_total{cluster_id="shop",node_id="c1",result="unreachable"}', values: "0x5 9x55" }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 50m, exp_samples: [] }
      - { expr: ALERTS, eval_time: 20m, exp_samples: [] }

  - name: a short-lived CA is not reissued
    interval: 1m
    input_series:
      - { series: 'up{cluster_id="shop",node_id="c1",job="p2p",role="coordinator"}', values: "1x60" }
      - { series: 'p2p_coordinator_ca_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "3600x60" }
      - { series: 'p2p_coordinator_ca_certificate_renewal_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "2400x60" }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 49m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 52m
        exp_samples: [{ labels: '{alertname="P2pCoordinatorCaExpires"}', value: 1 }]

  # Scrapes that miss the ends of the range make Prometheus extrapolate.
  - name: two outages count as two
    interval: 70s
    input_series:
      - { series: 'p2p_gossip_identity_renewals_total{cluster_id="shop",node_id="c1"}', values: "0x60 1x5 2x60" }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="P2pDeclaredDownWhileAlive"}', eval_time: 100m, exp_samples: [] }

  - name: an expired token raises one alert
    interval: 1m
    input_series:
      - { series: 'up{job="p2p",cluster_id="shop",node_id="c1",role="coordinator"}', values: "1x4 0x60" }
      - { series: 'up{job="p2p",cluster_id="shop",node_id="w1",role="worker"}', values: "1x5 0x60" }
      - { series: 'prometheus_sd_http_failures_total', values: "0x4 1+2x60" }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 8m
        exp_samples:
          - { labels: 'ALERTS{alertname="P2pAllScrapesFail",cluster_id="shop",severity="critical",alertstate="firing"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - { labels: 'ALERTS{alertname="P2pAllScrapesFail",cluster_id="shop",severity="critical",alertstate="firing"}', value: 1 }

  - name: so does the loss of the node beside Prometheus
    interval: 1m
    input_series:
      - { series: 'up{job="p2p",cluster_id="shop",node_id="c1",role="coordinator"}', values: "1x4 0x60" }
      - { series: 'up{job="p2p",cluster_id="shop",node_id="w1",role="worker"}', values: "1x5 0x60" }
      - { series: 'prometheus_sd_http_failures_total', values: "0x4 1+2x60" }
      - { series: 'up{job="p2p-local"}', values: "1x4 0x60" }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 8m
        exp_samples:
          - { labels: 'ALERTS{alertname="P2pLocalNodeDown",job="p2p-local",severity="critical",alertstate="firing"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - { labels: 'ALERTS{alertname="P2pLocalNodeDown",job="p2p-local",severity="critical",alertstate="firing"}', value: 1 }

  - name: a hang and dropped data alert at once
    interval: 1m
    input_series:
      - { series: 'up{job="p2p",cluster_id="shop",node_id="c1",role="coordinator"}', values: "1x5" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="service_hung",service="api"}', values: "0 1" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="listener_drops_data",service="api"}', values: "0 1" }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - { labels: 'ALERTS{alertname="P2pServiceHangs",cluster_id="shop",service="api",severity="critical",alertstate="firing"}', value: 1 }
          - { labels: 'ALERTS{alertname="P2pListenerDropsData",cluster_id="shop",service="api",severity="warning",alertstate="firing"}', value: 1 }

  - name: two primaries page at once, and a missing one_active pages nobody
    interval: 1m
    input_series:
      - { series: 'up{job="p2p",cluster_id="shop",node_id="c1",role="coordinator"}', values: "1x20" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="split_brain",service="db"}', values: "0 1 1 stale" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="one_active_missing",service="replicas"}', values: "1x20" }
    promql_expr_test:
      - { expr: 'ALERTS{severity="critical"}', eval_time: 4m, exp_samples: [] }
    alert_rule_test:
      - eval_time: 1m
        alertname: P2pSplitBrain
        exp_alerts:
          - exp_labels: { cluster_id: shop, service: db, severity: critical }
            exp_annotations:
              summary: "db in shop has had two primaries at once"
              action: "Keep the instance with the latest writes, and drain the stale one. `p2pctl doctor` prints the command."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2psplitbrain

  - name: a frozen sole database pages once
    interval: 15s
    input_series:
      - { series: 'up{job="p2p",cluster_id="shop",node_id="c1",role="coordinator"}', values: "1x12" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="service_failing",service="db"}', values: "0 1 1 0x9" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="service_hung",service="db"}', values: "0 0 0 1x9" }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - { labels: 'ALERTS{alertname="P2pServiceHangs",cluster_id="shop",service="db",severity="critical",alertstate="firing"}', value: 1 }

  - name: refused clients alert if they last
    interval: 1m
    input_series:
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="listener_refuses",service=""}', values: "1x5" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="workload_denied",service="db"}', values: "1x5" }
      - { series: 'p2p_findings{cluster_id="shop",node_id="c1",kind="listener_refuses",service="api"}', values: "1 1 0x3" }
    alert_rule_test:
      - eval_time: 4m
        alertname: P2pClientsRefused
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: warning }
            exp_annotations:
              summary: Every request of some clients of a listener in shop is refused
              action: Run `p2pctl doctor` to see the listener or the workload, and the cause.
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pclientsrefused
          - exp_labels: { cluster_id: shop, service: db, severity: warning }
            exp_annotations:
              summary: Every request of some clients of db in shop is refused
              action: Run `p2pctl doctor` to see the listener or the workload, and the cause.
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pclientsrefused

  - name: no node is known
    interval: 1m
    input_series: []
    promql_expr_test:
      - expr: ALERTS{alertname="P2pNoTargets"}
        eval_time: 10m
        exp_samples: [{ labels: 'ALERTS{alertname="P2pNoTargets",alertstate="firing",job="p2p",severity="warning"}', value: 1 }]

  - name: an upgrade that was not finished
    interval: 4m
    input_series:
      - { series: 'p2p_build_info{cluster_id="shop",node_id="c1",version="0.10.0"}', values: "1x500" }
      - { series: 'p2p_build_info{cluster_id="shop",node_id="w1",version="0.11.0"}', values: "1x500" }
    alert_rule_test:
      - eval_time: 30h
        alertname: P2pVersionsMixed
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: info }
            exp_annotations:
              summary: "Nodes of shop have run 2 different releases for a day"
              action: "Finish the upgrade; `p2pctl cluster nodes -o wide` shows each node's release."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pversionsmixed

  # The only coordinator of shop is shut down gracefully, and is no target from then on. In depot, another one remains.
  - name: the last coordinator has left
    interval: 1m
    input_series:
      - { series: 'up{job="p2p",cluster_id="shop",node_id="c1",role="coordinator",instance="h:1"}', values: "1x20 stale" }
      - { series: 'up{job="p2p",cluster_id="shop",node_id="w1",role="worker",instance="h:2"}', values: "1x60" }
      - { series: 'up{job="p2p",cluster_id="depot",node_id="c1",role="coordinator",instance="h:3"}', values: "1x20 stale" }
      - { series: 'up{job="p2p",cluster_id="depot",node_id="c2",role="coordinator",instance="h:4"}', values: "1x60" }
      - { series: 'up{job="p2p",cluster_id="depot",node_id="w1",role="worker",instance="h:5"}', values: "1x60" }
    alert_rule_test:
      - { eval_time: 20m, alertname: P2pNoCoordinator, exp_alerts: [] }
      - eval_time: 30m
        alertname: P2pNoCoordinator
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: critical }
            exp_annotations:
              summary: "No coordinator of shop answers"
              action: "Calls continue, but until a coordinator is back, no node can join, and no certificate or token can be issued, renewed or revoked. Start one; if all are lost, restore the CA (docs/backup.md)."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnocoordinator

  - name: every alert fires for a node with every problem
    interval: 1m
    input_series:
      - { series: 'up{job="p2p",cluster_id="shop",node_id="c1",role="coordinator",instance="h:1"}', values: "0x200" }
      - { series: 'up{job="p2p",cluster_id="shop",node_id="w1",role="worker"}', values: "1x200" }
      - { series: 'prometheus_sd_http_failures_total', values: "0+2x200" }
      # No restart follows the window's first sample, which Prometheus 2 includes and Prometheus 3 does not.
      - { series: 'process_start_time_seconds{job="p2p",cluster_id="shop",node_id="c1"}', values: "0+60x105 6300+60x94" }
      - { series: 'process_open_fds{job="p2p",cluster_id="shop",node_id="c1"}', values: "900x200" }
      - { series: 'process_max_fds{job="p2p",cluster_id="shop",node_id="c1"}', values: "1000x200" }
      - { series: 'p2p_build_info{cluster_id="shop",node_id="c1",version="0.10.0"}', values: "1x200" }
      - { series: 'p2p_members{cluster_id="shop",node_id="c1",state="alive"}', values: "1x200" }
      - { series: 'p2p_members{cluster_id="shop",node_id="w1",state="alive"}', values: "3x200" }
      - { series: 'p2p_member_transitions_total{cluster_id="shop",node_id="c1",state="suspect"}', values: "0+2x200" }
      - { series: 'p2p_gossip_local_health{cluster_id="shop",node_id="c1"}', values: "7x200" }
      - { series: 'p2p_gossip_identity_renewals_total{cluster_id="shop",node_id="c1"}', values: "0+1x200" }
      - { series: 'p2p_gossip_identity_conflicts_total{cluster_id="shop",node_id="c1"}', values: "0+1x200" }
      - { series: 'p2p_gossip_dropped_frames_total{cluster_id="shop",node_id="c1"}', values: "0+1x200" }
      - { series: 'p2p_gossip_difference_seconds{cluster_id="shop",node_id="c1"}', values: "600x200" }
      - { series: 'p2p_clock_skew_seconds{cluster_id="shop",node_id="c1"}', values: "-120x200" }
      - { series: 'p2p_state_writes_total{cluster_id="shop",node_id="c1",result="failed"}', values: "0+1x200" }
      - { series: 'p2p_gossip_refused_total{cluster_id="shop",node_id="c1",reason="untrusted"}', values: "0+1x200" }
      - { series: 'p2p_gossip_refused_total{cluster_id="shop",node_id="c1",reason="hello"}', values: "0+1x200" }
      - { series: 'p2p_requests_total{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",code="OK"}', values: "0+54x200" }
      - { series: 'p2p_requests_total{cluster_id="shop",node_id="c1",at="entry",method="shop.Orders/Get",code="UNAVAILABLE"}', values: "0+6x200" }
      - { series: 'p2p_requests_failed_total{cluster_id="shop",node_id="c1",method="shop.Orders/Get"}', values: "0+6x200" }
      - { series: 'p2p_circuits{cluster_id="shop",node_id="c1",state="open"}', values: "2x200" }
      - { series: 'p2p_retries_denied_total{cluster_id="shop",node_id="c1"}', values: "0+1x200" }
      - { series: 'p2p_services_disputed{cluster_id="shop",node_id="c1"}', values: "2x200" }
      - { series: 'p2p_methods_conflicting{cluster_id="shop",node_id="c1"}', values: "2x200" }
      - { series: 'p2p_methods_unnamed{cluster_id="shop",node_id="c1"}', values: "2x200" }
      - { series: 'p2p_panics_total{cluster_id="shop",node_id="c1"}', values: "0+1x200" }
      - { series: 'p2p_config_reloads_total{cluster_id="shop",node_id="c1",result="refused"}', values: "0+1x200" }
      - { series: 'p2p_calls_under_way{cluster_id="shop",node_id="c1"}', values: "90x200" }
      - { series: 'p2p_calls_limit{cluster_id="shop",node_id="c1"}', values: "100x200" }
      - { series: 'p2p_connections{cluster_id="shop",node_id="c1"}', values: "90x200" }
      - { series: 'p2p_connections_limit{cluster_id="shop",node_id="c1"}', values: "100x200" }
      - { series: 'p2p_calls_refused_total{cluster_id="shop",node_id="c1",limit="client"}', values: "0+1x200" }
      - { series: 'p2p_rate_limited_requests_total{cluster_id="shop",node_id="c1",class="rpc"}', values: "0+120x200" }
      - { series: 'p2p_rate_limited_requests_total{cluster_id="shop",node_id="c1",class="shared"}', values: "0+180x200" }
      # Expires five minutes after the test's eval_time.
      - { series: 'p2p_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "7500x200" }
      - { series: 'p2p_certificate_renewal_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "0x200" }
      - { series: 'p2p_ca_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "2592000x200" }
      - { series: 'p2p_coordinator_ca_certificate_expiry_timestamp_seconds{cluster_id="shop",node_id="c1"}', values: "2592000x200" }
      - { series: 'p2p_certificate_renewals_total{cluster_id="shop",node_id="c1",result="unreachable"}', values: "0+1x200" }
      - { series: 'p2p_revocations_incomplete{cluster_id="shop",node_id="c1"}', values: "1x200" }
      - { series: 'p2p_audit_lines_total{cluster_id="shop",node_id="c1",result="missing"}', values: "0+1x200" }
      - { series: 'p2p_authentication_blocked_addresses{cluster_id="shop",node_id="c1"}', values: "3x200" }
    alert_rule_test:
      - eval_time: 2h
        alertname: P2pDiscoveryFails
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Prometheus cannot fetch the list of nodes, so new ones are not scraped"
              action: "The log of Prometheus shows the URL and the response. 401 means that the token has expired; write a new one to the same file. Add a second node to http_sd_configs in case one is down."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pdiscoveryfails
      - eval_time: 2h
        alertname: P2pNodeDown
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, job: p2p, role: coordinator, instance: h:1, severity: warning }
            exp_annotations:
              summary: "Node c1 of shop does not answer at h:1"
              action: "Run `p2pctl cluster why c1` on another node, and `systemctl status p2p-node` on its host. If it is gone for good, run `p2pctl cluster forget c1`."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodedown
      - eval_time: 2h
        alertname: P2pNoCoordinator
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: critical }
            exp_annotations:
              summary: "No coordinator of shop answers"
              action: "Calls continue, but until a coordinator is back, no node can join, and no certificate or token can be issued, renewed or revoked. Start one; if all are lost, restore the CA (docs/backup.md)."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnocoordinator
      - eval_time: 2h
        alertname: P2pNodeRestarts
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, job: p2p, severity: warning }
            exp_annotations:
              summary: "Node c1 started 14 times within 15 minutes"
              action: "Look at the last log lines before each start (`journalctl -u p2p-node`)."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnoderestarts
      - eval_time: 2h
        alertname: P2pTaskPanicked
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "A task of node c1 panicked"
              action: "This is a bug in P2P Core. Report it with the lines around \"a task panicked\" in the node's log. The node keeps running; restart it if something no longer works."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2ptaskpanicked
      - eval_time: 2h
        alertname: P2pReloadRefused
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, result: refused, severity: warning }
            exp_annotations:
              summary: "Node c1 refused to reload its configuration"
              action: "The node keeps its previous settings, but might not start again. Fix the errors in the node's log, and run `p2pctl config reload`."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2preloadrefused
      - eval_time: 2h
        alertname: P2pStateNotKept
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: critical }
            exp_annotations:
              summary: "Node c1 cannot write to its state_directory"
              action: "Check whether the disk is full or read-only. The node still serves calls, but rejects revocations, join tokens and registrations. Do not restart the node, because it cannot start."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pstatenotkept
      - eval_time: 2h
        alertname: P2pFilesNearLimit
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, job: p2p, severity: warning }
            exp_annotations:
              summary: "Node c1 has 90% of its file descriptors open"
              action: "Raise LimitNOFILE in its unit to more than twice connections_max, or lower connections_max."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pfilesnearlimit
      - eval_time: 2h
        alertname: P2pNodesDisagree
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: critical }
            exp_annotations:
              summary: "Nodes of shop disagree about who is alive; their counts differ by 2"
              action: "The network between some of them is down, or a port is blocked in one direction. Compare `p2pctl cluster nodes` on the nodes with the most and the fewest members, and run `p2pctl cluster why NODE` for those that differ."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodesdisagree
      - eval_time: 2h
        alertname: P2pMembersFlap
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: warning }
            exp_annotations:
              summary: "Members of shop are repeatedly suspected of being down"
              action: "`p2pctl cluster events` shows who suspects whom. If it is always the same member, check that host (stalls, CPU, swap); if one node suspects many, check that node; if everybody suspects everybody, the network."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pmembersflap
      - eval_time: 2h
        alertname: P2pNodeDoubtsItself
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "Node c1 misses most answers of other nodes, or wakes up late (local health 7; 0 is healthy, 8 the worst)"
              action: "The cause is that host or its network, not the members that it suspects. Check CPU, swap and packet loss there, and whether a firewall blocks its connections."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodedoubtsitself
      - eval_time: 2h
        alertname: P2pDeclaredDownWhileAlive
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "Node c1 was declared down while it was running, 60 times within an hour"
              action: "It stalls for many seconds, or the network loses its packets. Check CPU, swap and pauses of the virtual machine on that host."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pdeclareddownwhilealive
      - eval_time: 2h
        alertname: P2pDuplicateIdentity
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: critical }
            exp_annotations:
              summary: "Another process uses the identity of node c1"
              action: "Two processes share one certificate. Find the second (a cloned machine, a restored backup), and give it a certificate of its own. If the key was stolen, run `p2pctl cluster evict c1`."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pduplicateidentity
      - eval_time: 2h
        alertname: P2pNewsDoesNotArrive
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "The records of node c1 have differed from all others' for 10m 0s"
              action: "It refuses records that others accept, or cannot get them. Check its log and p2p_gossip_refused_total by reason; untrusted and epoch_ahead name the cause."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnewsdoesnotarrive
      - eval_time: 2h
        alertname: P2pClockWrong
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "The clock of node c1 differs from the others' by 2m 0s"
              action: "Fix time synchronization on that host (`timedatectl`, chrony). A node that is behind accepts expired tokens for that much longer, and rejects new tokens if it is over five minutes behind. A node that is ahead expires tokens early."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pclockwrong
      - eval_time: 2h
        alertname: P2pGossipDropsFrames
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "Node c1 drops gossip because a queue is full"
              action: "A peer reads too slowly, or this node is short of CPU. Nothing is lost for good, since nodes regularly compare their records, but news is delayed."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pgossipdropsframes
      - eval_time: 2h
        alertname: P2pGossipRefused
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, reason: untrusted, severity: warning }
            exp_annotations:
              summary: "Node c1 refuses gossip from other nodes (untrusted)"
              action: "The node's log identifies the peer. docs/alerts.md explains each reason; epoch_ahead means that a clock is wrong, untrusted that a node uses another CA."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pgossiprefused
      - eval_time: 2h
        alertname: P2pMethodFails
        exp_alerts:
          - exp_labels: { cluster_id: shop, method: shop.Orders/Get, severity: warning }
            exp_annotations:
              summary: "10% of calls to shop.Orders/Get in shop fail"
              action: "Check the state of its providers with `p2pctl services list -o wide`, and the service's own log. If no provider is available, the entry node answers UNAVAILABLE, with a message that says so."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pmethodfails
      - eval_time: 2h
        alertname: P2pCircuitsOpen
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, state: open, severity: warning }
            exp_annotations:
              summary: "Node c1 sends no calls to 2 providers because they failed"
              action: "The node's log lists the providers. Check whether the node can reach them, and whether their instances respond."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcircuitsopen
      - eval_time: 2h
        alertname: P2pRetriesDenied
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "Node c1 has used up its retry budget"
              action: "A fifth of all calls are already retries, so the failure is widespread. Check p2p_retries_total by reason, and the providers."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pretriesdenied
      - eval_time: 2h
        alertname: P2pServicesDisputed
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: info }
            exp_annotations:
              summary: "Providers of 2 services in shop publish different descriptors"
              action: "Expected while a service is being upgraded. Otherwise, two teams use the same name; `p2pctl services list -o wide` shows the providers."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pservicesdisputed
      - eval_time: 2h
        alertname: P2pMethodsConflicting
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: warning }
            exp_annotations:
              summary: "Providers of 2 methods in shop disagree on whether these stream"
              action: "Providers that differ from the majority get no calls. Logs say \"provider left out\" with the method and the node; upgrade that one, or rename its service."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pmethodsconflicting
      - eval_time: 2h
        alertname: P2pMethodsUnnamed
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: info }
            exp_annotations:
              summary: "2 methods in shop have no metrics of their own"
              action: "There are more methods than p2p_methods_limit. The calls of those beyond it count as method `other`, and P2pMethodFails does not name them. Deregister services that nobody uses, or move some to another cluster."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pmethodsunnamed
      - eval_time: 2h
        alertname: P2pCallsNearLimit
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "Node c1 is at 90% of its limit on concurrent calls"
              action: "A service has become slow, or load has grown. Add entry nodes or providers, or raise calls_max."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcallsnearlimit
      - eval_time: 2h
        alertname: P2pConnectionsNearLimit
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "Node c1 is at 90% of its connection limit"
              action: "Have each client keep a single connection, spread clients over more nodes, or raise connections_max and LimitNOFILE."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pconnectionsnearlimit
      - eval_time: 2h
        alertname: P2pCallsRefused
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, limit: client, severity: warning }
            exp_annotations:
              summary: "Node c1 refuses calls because too many are in progress (client)"
              action: "For `client`, find the client that has so many calls open, or raise calls_per_client_max; for `node`, see P2pCallsNearLimit."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcallsrefused
      - eval_time: 2h
        alertname: P2pRateLimited
        exp_alerts:
          - exp_labels: { cluster_id: shop, class: rpc, severity: info }
            exp_annotations:
              summary: "Rate limits of class rpc refuse 2 requests per second in shop"
              action: "If the client is legitimate, raise rate_limit_rpc_requests, or add a rule for it to rate_limit_overrides."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pratelimited
          - exp_labels: { cluster_id: shop, class: shared, severity: info }
            exp_annotations:
              summary: "Rate limits of class shared refuse 3 requests per second in shop"
              action: "If the client is legitimate, raise the limit of the rule in rate_limit_overrides that refuses it."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pratelimited
      - eval_time: 2h
        alertname: P2pCertificateExpires
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "The certificate of node c1 expires in 5m 0s"
              action: "The renewal is long overdue; the node's log shows why it fails. Check that the node reaches a coordinator with the CA's key."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcertificateexpires
      - eval_time: 2h
        alertname: P2pCertificateExpiresNow
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: critical }
            exp_annotations:
              summary: "The certificate of node c1 expires within a day"
              action: "Fix the renewal now; the node's log shows why it fails. Once the certificate has expired, other nodes reject this node."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcertificateexpiresnow
      - eval_time: 2h
        alertname: P2pCaExpires
        exp_alerts:
          - exp_labels: { cluster_id: shop, severity: critical }
            exp_annotations:
              summary: "A root certificate of shop expires in 29d 22h 0m 0s"
              action: "Rotate the root with `p2pctl ca rotate` (docs/certificates.md). Once the root has expired, nodes stop trusting each other."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcaexpires
      - eval_time: 2h
        alertname: P2pCoordinatorCaExpires
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "The own CA of coordinator c1 expires in 29d 22h 0m 0s"
              action: "Make sure that the coordinator reaches the first coordinator, which reissues the CA; its log says why that fails. The certificates that this CA issued expire with it. Once it has expired, the coordinator has to join again."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcoordinatorcaexpires
      - eval_time: 2h
        alertname: P2pRenewalFails
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, result: unreachable, severity: warning }
            exp_annotations:
              summary: "Node c1 cannot renew its certificate (unreachable)"
              action: "The node keeps trying. `unreachable` means that no coordinator answers, `refused` that one declined; the node's log has the message."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2prenewalfails
      - eval_time: 2h
        alertname: P2pRevocationsIncomplete
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: critical }
            exp_annotations:
              summary: "Node c1 has lost revocations and accepts no access token or admin certificate"
              action: "The node restores its revocations from any other node, so find out why it cannot reach one. If it is the only node, start it with --accept-state-loss, knowing that revoked tokens and admins may work again."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2prevocationsincomplete
      - eval_time: 2h
        alertname: P2pAuditLinesMissing
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, result: missing, severity: warning }
            exp_annotations:
              summary: "Node c1 could not write lines to its audit log"
              action: "Check whether the disk of audit_log is full or read-only. The missing lines are lost for good."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pauditlinesmissing
      - eval_time: 2h
        alertname: P2pAuthenticationAttacked
        exp_alerts:
          - exp_labels: { cluster_id: shop, node_id: c1, severity: warning }
            exp_annotations:
              summary: "Node c1 slows down 3 addresses that repeatedly present invalid credentials"
              action: "Often a client that retries with an expired token. p2p_authentication_failures_total by reason shows what is wrong, the node's log where it comes from."
              runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pauthenticationattacked
