# Alerts for a P2P Core cluster. `summary` says what is wrong, `action` what to do about it, and `runbook_url` where to read more.
# Severity is critical (callers are hurt, or will be: page), warning (within the day) or info. Planned work that fails no call
# fires none of them. alerts_test.yml tests each alert.

groups:
  # What `p2pctl doctor`, `top` and /ui show. Each coordinator exports the findings of the whole cluster; planned work may cause
  # one for some seconds. P2pNodeDown and P2pMembersFlap cover node_down and node_suspect, with more detail.
  - name: p2p-findings
    rules:
      # Such a node exports no findings about services.
      - alert: P2pNodeCutOff
        expr: max by (cluster_id, node_id) (p2p_findings{kind="cut_off"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.node_id }} of {{ $labels.cluster_id }} reaches no other node; it is cut off, or all of them are down
          action: Check the network and the firewall of its host, and run `p2pctl doctor` on another host.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodecutoff

      # The finding itself takes two health intervals, and the word of both nodes. A switchover or a failover does not cause it.
      - alert: P2pSplitBrain
        expr: max by (cluster_id, service) (p2p_findings{kind="split_brain"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.service }} in {{ $labels.cluster_id }} has had two primaries at once"
          action: Keep the instance with the latest writes, and drain the stale one. `p2pctl doctor` prints the command.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2psplitbrain

      - alert: P2pNoProvider
        expr: max by (cluster_id, service) (p2p_findings{kind="no_provider"}) > 0 unless on (cluster_id, service) ALERTS{alertname="P2pServiceFlaps"}
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No instance of {{ $labels.service }} in {{ $labels.cluster_id }} serves
          action: Start an instance, or promote a standby. `p2pctl doctor` shows the state of each instance.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnoprovider

      - alert: P2pServiceFails
        expr: max by (cluster_id, service) (p2p_findings{kind="service_failing"}) > 0 unless on (cluster_id, service) ALERTS{alertname="P2pServiceFlaps"}
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Calls of {{ $labels.service }} in {{ $labels.cluster_id }} fail, time out or are shed
          action: Run `p2pctl services stats {{ $labels.service }} --by instance`.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pservicefails

      # Takes the place of the two alerts above, which would miss short outages, and page for each long one. It begins with the
      # third outage, once findings have said for 90 s in all that calls fail. It ends five minutes after the last.
      - alert: P2pServiceFlaps
        expr: (service:p2p_findings:failing and service:p2p_outages:repeated10m and count_over_time(service:p2p_findings:failing[10m:5s]) >= 18) or (max_over_time(service:p2p_findings:failing[5m]) and on (cluster_id, service) ALERTS{alertname="P2pServiceFlaps"})
        labels: { severity: critical }
        annotations:
          summary: Calls of {{ $labels.service }} in {{ $labels.cluster_id }} fail again and again
          action: Find out whether its server keeps crashing or being restarted. `p2pctl services list -o wide` lists the hosts.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pserviceflaps

      # The finding itself takes 15 s for a hung HTTP server, and 30 s for one that fails its checks, such as a frozen database.
      # Planned work does not cause it.
      - alert: P2pServiceHangs
        expr: max by (cluster_id, service) (p2p_findings{kind="service_hung"}) > 0
        labels: { severity: critical }
        annotations:
          summary: No instance of {{ $labels.service }} in {{ $labels.cluster_id }} responds, and its callers give up
          action: Restart your server, or fix the dependency that it is waiting for. `p2pctl doctor` lists the instances.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pservicehangs

      - alert: P2pListenerDropsData
        expr: max by (cluster_id, service) (p2p_findings{kind="listener_drops_data"}) > 0
        labels: { severity: warning }
        annotations:
          summary: A listener in {{ $labels.cluster_id }} drops data for {{ $labels.service }}
          action: Clients disconnect before the node can identify their Unix user, so their data is lost. `p2pctl doctor` shows the node, and what its host lacks.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2plistenerdropsdata

      - alert: P2pAllCallsDenied
        expr: max by (cluster_id, service) (p2p_findings{kind="all_denied"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The policy of {{ $labels.cluster_id }} denies all calls of {{ $labels.service }}
          action: Correct the policy, or stop the callers if it locks them out on purpose.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pallcallsdenied

      - alert: P2pClientsRefused
        expr: max by (cluster_id, service) (p2p_findings{kind=~"listener_refuses|workload_denied"}) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: Every request of some clients of {{ or $labels.service "a listener" }} in {{ $labels.cluster_id }} is refused
          action: Run `p2pctl doctor` to see the listener or the workload, and the cause.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pclientsrefused

      - alert: P2pServiceUnhealthy
        expr: max by (cluster_id, service) (p2p_findings{kind=~"instance_failing|instance_overloaded|instance_ejected"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: An instance of {{ $labels.service }} in {{ $labels.cluster_id }} fails or is overloaded
          action: Run `p2pctl doctor` to see which. Calls go to other instances meanwhile.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pserviceunhealthy

      - alert: P2pServiceSlow
        expr: max by (cluster_id, service) (p2p_findings{kind="instance_slow"}) > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: An instance of {{ $labels.service }} in {{ $labels.cluster_id }} is much slower than the others
          action: Run `p2pctl doctor` to see which.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pserviceslow

      # The finding itself takes 30 minutes.
      - alert: P2pInstanceDrained
        expr: max by (cluster_id, service) (p2p_findings{kind="instance_drained"}) > 0
        labels: { severity: warning }
        annotations:
          summary: An instance of {{ $labels.service }} in {{ $labels.cluster_id }} has been drained for over 30 minutes
          action: Run `p2pctl doctor` to see which. Enable it, or disable it for maintenance.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pinstancedrained

      - alert: P2pListenerWithoutService
        expr: max by (cluster_id, service) (p2p_findings{kind="listener_without_service"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A listener in {{ $labels.cluster_id }} names {{ $labels.service }}, which does not exist
          action: Register the service, or correct the name. `p2pctl doctor` shows the node.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2plistenerwithoutservice

      - alert: P2pPolicyProblem
        expr: max by (cluster_id) (p2p_findings{kind=~"policy|provider"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A policy of {{ $labels.cluster_id }} was discarded, is missing at a node, or refuses a provider
          action: Run `p2pctl doctor`, and compare `p2pctl policy history` with what you have applied.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2ppolicyproblem

      # The finding itself waits for member_absent_after.
      - alert: P2pNodeUnreachable
        expr: max by (cluster_id) (p2p_findings{kind="node_unreachable"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A node of {{ $labels.cluster_id }} is alive, but a coordinator cannot connect to it
          action: Run `p2pctl doctor` to see which. Open the node's port in its firewall or security group.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodeunreachable

      - alert: P2pNodeAbsent
        expr: max by (cluster_id) (p2p_findings{kind="node_absent"}) > 0
        labels: { severity: warning }
        annotations:
          summary: A node of {{ $labels.cluster_id }} has stopped, and has not returned
          action: Run `p2pctl doctor` to see which. Start it, or retire it with `p2pctl cluster forget`. Workers that come and go need the key `ephemeral`.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodeabsent

      - alert: P2pNodeImpaired
        expr: max by (cluster_id) (p2p_findings{kind="node_impaired"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A node of {{ $labels.cluster_id }} reports a problem of its own
          action: Run `p2pctl doctor` to see which, and why.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodeimpaired

  - name: p2p-fleet
    rules:
      # Only local.yml has this job. While it or all nodes are down, the alerts below would only repeat that.
      - alert: P2pLocalNodeDown
        expr: up{job="p2p-local"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The node on the Prometheus host does not respond at {{ $labels.instance }}, so no node is monitored
          action: Run `systemctl status p2p-node` and `p2pctl listeners list` on the host of Prometheus.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2plocalnodedown

      - alert: P2pAllScrapesFail
        expr: max by (cluster_id) (up{job="p2p"}) == 0 unless on () up{job="p2p-local"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Prometheus can scrape no node of {{ $labels.cluster_id }}; its token has probably expired
          action: The /targets page of Prometheus shows the error. For a 401, write a new token to the token file; for a certificate error, copy the current CA file. Otherwise, check the network and the nodes.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pallscrapesfail

      - alert: P2pNoTargets
        expr: absent(up{job="p2p"}) unless on () up{job="p2p-local"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Prometheus has no node to scrape
          action: Check /targets and /service-discovery in Prometheus, the addresses in http_sd_configs, and the token (`p2pctl token inspect @FILE`) or the node's metrics_users.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnotargets

      - alert: P2pDiscoveryFails
        expr: increase(prometheus_sd_http_failures_total[10m]) > 0 and on () up{job="p2p"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Prometheus cannot fetch the list of nodes, so new ones are not scraped
          action: The log of Prometheus shows the URL and the response. 401 means that the token has expired; write a new one to the same file. Add a second node to http_sd_configs in case one is down.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pdiscoveryfails

      - alert: P2pNodeDown
        expr: up{job="p2p"} == 0 and on (cluster_id) node:p2p_connected:up
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} of {{ $labels.cluster_id }} does not answer at {{ $labels.instance }}
          action: Run `p2pctl cluster why {{ $labels.node_id }}` on another node, and `systemctl status p2p-node` on its host. If it is gone for good, run `p2pctl cluster forget {{ $labels.node_id }}`.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodedown

      # A node that has stopped in order, or was retired, is no longer a target; the second operand makes a cluster without
      # any coordinator target count as 0. Silence this alert for a cluster that is meant to have no coordinator, or of which this
      # Prometheus scrapes only workers.
      - alert: P2pNoCoordinator
        expr: (sum by (cluster_id) (cluster:p2p_nodes:up{role="coordinator"}) or 0 * sum by (cluster_id) (cluster:p2p_nodes:up{role="worker"})) == 0 and on (cluster_id) node:p2p_connected:up
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No coordinator of {{ $labels.cluster_id }} answers
          action: Calls continue, but until a coordinator is back, no node can join, and no certificate or token can be issued, renewed or revoked. Start one; if all are lost, restore the CA (docs/backup.md).
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnocoordinator

      # It must last as long as its window, so that a few restarts by an operator do not count.
      - alert: P2pNodeRestarts
        expr: changes(process_start_time_seconds{job="p2p"}[15m]) > 3
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} started {{ $value }} times within 15 minutes
          action: Look at the last log lines before each start (`journalctl -u p2p-node`).
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnoderestarts

      - alert: P2pTaskPanicked
        expr: increase(p2p_panics_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: A task of node {{ $labels.node_id }} panicked
          action: This is a bug in P2P Core. Report it with the lines around "a task panicked" in the node's log. The node keeps running; restart it if something no longer works.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2ptaskpanicked

      - alert: P2pReloadRefused
        expr: increase(p2p_config_reloads_total{result="refused"}[1h]) > 0 unless ignoring (result) p2p_config_reload_refused == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} refused to reload its configuration
          action: The node keeps its previous settings, but might not start again. Fix the errors in the node's log, and run `p2pctl config reload`.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2preloadrefused

      - alert: P2pStateNotKept
        expr: sum by (cluster_id, node_id) (increase(p2p_state_writes_total{result="failed"}[10m])) > 0
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.node_id }} cannot write to its state_directory
          action: Check whether the disk is full or read-only. The node still serves calls, but rejects revocations, join tokens and registrations. Do not restart the node, because it cannot start.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pstatenotkept

      - alert: P2pFilesNearLimit
        expr: process_open_fds{job="p2p"} / process_max_fds{job="p2p"} > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} has {{ $value | humanizePercentage }} of its file descriptors open
          action: Raise LimitNOFILE in its unit to more than twice connections_max, or lower connections_max.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pfilesnearlimit

      - alert: P2pVersionsMixed
        expr: count by (cluster_id) (count by (cluster_id, version) (p2p_build_info)) > 1
        for: 1d
        labels: { severity: info }
        annotations:
          summary: Nodes of {{ $labels.cluster_id }} have run {{ $value }} different releases for a day
          action: Finish the upgrade; `p2pctl cluster nodes -o wide` shows each node's release.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pversionsmixed

  - name: p2p-gossip
    rules:
      - alert: P2pNodesDisagree
        expr: cluster:p2p_members_alive:spread > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Nodes of {{ $labels.cluster_id }} disagree about who is alive; their counts differ by {{ $value }}
          action: The network between some of them is down, or a port is blocked in one direction. Compare `p2pctl cluster nodes` on the nodes with the most and the fewest members, and run `p2pctl cluster why NODE` for those that differ.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodesdisagree

      - alert: P2pMembersFlap
        expr: max by (cluster_id) (increase(p2p_member_transitions_total{state="suspect"}[15m])) > 20
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Members of {{ $labels.cluster_id }} are repeatedly suspected of being down
          action: "`p2pctl cluster events` shows who suspects whom. If it is always the same member, check that host (stalls, CPU, swap); if one node suspects many, check that node; if everybody suspects everybody, the network."
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pmembersflap

      # Members that are really down are no longer probed after some ten seconds.
      - alert: P2pNodeDoubtsItself
        expr: p2p_gossip_local_health >= 4
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} misses most answers of other nodes, or wakes up late (local health {{ $value }}; 0 is healthy, 8 the worst)
          action: The cause is that host or its network, not the members that it suspects. Check CPU, swap and packet loss there, and whether a firewall blocks its connections.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnodedoubtsitself

      - alert: P2pDeclaredDownWhileAlive
        expr: round(increase(p2p_gossip_identity_renewals_total[1h])) > 2
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} was declared down while it was running, {{ $value | humanize }} times within an hour
          action: It stalls for many seconds, or the network loses its packets. Check CPU, swap and pauses of the virtual machine on that host.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pdeclareddownwhilealive

      - alert: P2pDuplicateIdentity
        expr: increase(p2p_gossip_identity_conflicts_total[10m]) > 2
        labels: { severity: critical }
        annotations:
          summary: Another process uses the identity of node {{ $labels.node_id }}
          action: Two processes share one certificate. Find the second (a cloned machine, a restored backup), and give it a certificate of its own. If the key was stolen, run `p2pctl cluster evict {{ $labels.node_id }}`.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pduplicateidentity

      - alert: P2pNewsDoesNotArrive
        expr: p2p_gossip_difference_seconds > 300
        labels: { severity: warning }
        annotations:
          summary: The records of node {{ $labels.node_id }} have differed from all others' for {{ $value | humanizeDuration }}
          action: It refuses records that others accept, or cannot get them. Check its log and p2p_gossip_refused_total by reason; untrusted and epoch_ahead name the cause.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pnewsdoesnotarrive

      - alert: P2pClockWrong
        expr: abs(p2p_clock_skew_seconds) > 30
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clock of node {{ $labels.node_id }} differs from the others' by {{ $value | humanizeDuration }}
          action: Fix time synchronization on that host (`timedatectl`, chrony). A node that is behind accepts expired tokens for that much longer, and rejects new tokens if it is over five minutes behind. A node that is ahead expires tokens early.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pclockwrong

      - alert: P2pGossipDropsFrames
        expr: rate(p2p_gossip_dropped_frames_total[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} drops gossip because a queue is full
          action: A peer reads too slowly, or this node is short of CPU. Nothing is lost for good, since nodes regularly compare their records, but news is delayed.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pgossipdropsframes

      - alert: P2pGossipRefused
        expr: sum by (cluster_id, node_id, reason) (increase(p2p_gossip_refused_total{reason!~"evicted|flood|hello|stalled"}[15m])) > 10
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} refuses gossip from other nodes ({{ $labels.reason }})
          action: The node's log identifies the peer. docs/alerts.md explains each reason; epoch_ahead means that a clock is wrong, untrusted that a node uses another CA.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pgossiprefused

  - name: p2p-calls
    rules:
      - alert: P2pMethodFails
        expr: method:p2p_request_faults:ratio5m > 0.05 and method:p2p_requests:rate5m > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of calls to {{ $labels.method }} in {{ $labels.cluster_id }} fail"
          action: Check the state of its providers with `p2pctl services list -o wide`, and the service's own log. If no provider is available, the entry node answers UNAVAILABLE, with a message that says so.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pmethodfails

      - alert: P2pCircuitsOpen
        expr: p2p_circuits{state="open"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} sends no calls to {{ $value }} providers because they failed
          action: The node's log lists the providers. Check whether the node can reach them, and whether their instances respond.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcircuitsopen

      - alert: P2pRetriesDenied
        expr: rate(p2p_retries_denied_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} has used up its retry budget
          action: A fifth of all calls are already retries, so the failure is widespread. Check p2p_retries_total by reason, and the providers.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pretriesdenied

      - alert: P2pServicesDisputed
        expr: max by (cluster_id) (p2p_services_disputed) > 0
        for: 1h
        labels: { severity: info }
        annotations:
          summary: Providers of {{ $value }} services in {{ $labels.cluster_id }} publish different descriptors
          action: Expected while a service is being upgraded. Otherwise, two teams use the same name; `p2pctl services list -o wide` shows the providers.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pservicesdisputed

      - alert: P2pMethodsConflicting
        expr: max by (cluster_id) (p2p_methods_conflicting) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Providers of {{ $value }} methods in {{ $labels.cluster_id }} disagree on whether these stream
          action: Providers that differ from the majority get no calls. Logs say "provider left out" with the method and the node; upgrade that one, or rename its service.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pmethodsconflicting

      - alert: P2pMethodsUnnamed
        expr: max by (cluster_id) (p2p_methods_unnamed) > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "{{ $value }} methods in {{ $labels.cluster_id }} have no metrics of their own"
          action: There are more methods than p2p_methods_limit. The calls of those beyond it count as method `other`, and P2pMethodFails does not name them. Deregister services that nobody uses, or move some to another cluster.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pmethodsunnamed

  - name: p2p-limits
    rules:
      - alert: P2pCallsNearLimit
        expr: p2p_calls_under_way / p2p_calls_limit > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} is at {{ $value | humanizePercentage }} of its limit on concurrent calls
          action: A service has become slow, or load has grown. Add entry nodes or providers, or raise calls_max.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcallsnearlimit

      - alert: P2pConnectionsNearLimit
        expr: p2p_connections / p2p_connections_limit > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} is at {{ $value | humanizePercentage }} of its connection limit
          action: Have each client keep a single connection, spread clients over more nodes, or raise connections_max and LimitNOFILE.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pconnectionsnearlimit

      - alert: P2pCallsRefused
        expr: sum by (cluster_id, node_id, limit) (rate(p2p_calls_refused_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} refuses calls because too many are in progress ({{ $labels.limit }})
          action: For `client`, find the client that has so many calls open, or raise calls_per_client_max; for `node`, see P2pCallsNearLimit.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcallsrefused

      - alert: P2pRateLimited
        expr: sum by (cluster_id, class) (rate(p2p_rate_limited_requests_total[5m])) > 1
        for: 15m
        labels: { severity: info }
        annotations:
          summary: Rate limits of class {{ $labels.class }} refuse {{ $value | humanize }} requests per second in {{ $labels.cluster_id }}
          action: If the client is legitimate, {{ if eq $labels.class "override" "shared" }}raise the limit of the rule in rate_limit_overrides that refuses it{{ else }}raise rate_limit_{{ $labels.class }}_requests, or add a rule for it to rate_limit_overrides{{ end }}.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pratelimited

  - name: p2p-trust
    rules:
      # A certificate with a lifetime below three weeks is renewed within its last seven days anyway, so this alerts only if the
      # renewal is late.
      - alert: P2pCertificateExpires
        expr: node:p2p_certificate_remaining:seconds < 7 * 86400 and node:p2p_certificate_late:ratio > 0.5
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The certificate of node {{ $labels.node_id }} expires in {{ $value | humanizeDuration }}
          action: The renewal is long overdue; the node's log shows why it fails. Check that the node reaches a coordinator with the CA's key.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcertificateexpires

      - alert: P2pCertificateExpiresNow
        expr: node:p2p_certificate_remaining:seconds < 86400 and node:p2p_certificate_late:ratio > 0.9
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The certificate of node {{ $labels.node_id }} expires within a day
          action: Fix the renewal now; the node's log shows why it fails. Once the certificate has expired, other nodes reject this node.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcertificateexpiresnow

      - alert: P2pCaExpires
        expr: min by (cluster_id) (node:p2p_ca_certificate_remaining:seconds) < 30 * 86400
        labels: { severity: critical }
        annotations:
          summary: A root certificate of {{ $labels.cluster_id }} expires in {{ $value | humanizeDuration }}
          action: Rotate the root with `p2pctl ca rotate` (docs/certificates.md). Once the root has expired, nodes stop trusting each other.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcaexpires

      # It is reissued when a third of its lifetime is left. As above, a short-lived one alerts only if that is late.
      - alert: P2pCoordinatorCaExpires
        expr: (p2p_coordinator_ca_certificate_expiry_timestamp_seconds > 0) - time() < 30 * 86400 unless (timestamp(p2p_coordinator_ca_certificate_renewal_timestamp_seconds) - p2p_coordinator_ca_certificate_renewal_timestamp_seconds) / (p2p_coordinator_ca_certificate_expiry_timestamp_seconds - p2p_coordinator_ca_certificate_renewal_timestamp_seconds) < 0.5
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The own CA of coordinator {{ $labels.node_id }} expires in {{ $value | humanizeDuration }}
          action: Make sure that the coordinator reaches the first coordinator, which reissues the CA; its log says why that fails. The certificates that this CA issued expire with it. Once it has expired, the coordinator has to join again.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pcoordinatorcaexpires

      - alert: P2pRenewalFails
        expr: sum by (cluster_id, node_id, result) (increase(p2p_certificate_renewals_total{result!~"ok|recovered"}[6h])) > 3 and on (cluster_id, node_id) node:p2p_certificate_late:ratio > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} cannot renew its certificate ({{ $labels.result }})
          action: The node keeps trying. `unreachable` means that no coordinator answers, `refused` that one declined; the node's log has the message.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2prenewalfails

      - alert: P2pRevocationsIncomplete
        expr: p2p_revocations_incomplete == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.node_id }} has lost revocations and accepts no access token or admin certificate
          action: The node restores its revocations from any other node, so find out why it cannot reach one. If it is the only node, start it with --accept-state-loss, knowing that revoked tokens and admins may work again.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2prevocationsincomplete

      - alert: P2pAuditLinesMissing
        expr: increase(p2p_audit_lines_total{result="missing"}[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} could not write lines to its audit log
          action: Check whether the disk of audit_log is full or read-only. The missing lines are lost for good.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pauditlinesmissing

      - alert: P2pAuthenticationAttacked
        expr: p2p_authentication_blocked_addresses > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node_id }} slows down {{ $value }} addresses that repeatedly present invalid credentials
          action: Often a client that retries with an expired token. p2p_authentication_failures_total by reason shows what is wrong, the node's log where it comes from.
          runbook_url: file:///usr/share/doc/p2p-node/docs/alerts.md#p2pauthenticationattacked
