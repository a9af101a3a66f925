---
# The Debian package or the rpm, on the control machine. Leave it empty if the hosts get the programs in another way,
# such as from the archive.
p2p_node_package: ""
p2p_node_cluster_id: p2p-core
# The first one creates the cluster and keeps the CA's key. The others join it as coordinators.
p2p_node_coordinators: "{{ groups['p2p_coordinators'] }}"
# All hosts of the cluster, whatever --limit says. No cluster is created while one of them is set up.
p2p_node_hosts: "{{ p2p_node_coordinators + groups['p2p_workers'] | default([]) }}"
# Where nodes look for the cluster, as HOST:PORT. If this is empty, each keeps its list, and gains the addresses that
# the coordinators advertise.
p2p_node_coordinator_addresses: []
p2p_node_name: "{{ inventory_hostname | lower }}"
# More flags of `p2pctl init` or `join`, such as [--outbound-only] or [--advertise, 10.0.0.5].
p2p_node_flags: []
# The services of the whole fleet, each with its address and the hosts of its servers and clients (deploy/README.md).
p2p_node_table: []
# Whether the names in that table go into a block of /etc/hosts.
p2p_node_etc_hosts: false
# Further entries of one host, as the keys `services` and `listeners` of the configuration.
p2p_node_services: []
p2p_node_listeners: []
# The cluster's policy, on the control machine. Leave it empty to manage the policy with p2pctl.
p2p_node_policy_file: ""
# Passes --yes to `p2pctl policy apply`, so that the file also undoes changes that it has not seen. Pass it for one run.
p2p_node_policy_yes: false
# Lets a reinstalled host take its name again. Pass it for one run, with --limit.
p2p_node_replace: false
# Leaves the policy, and services that are no longer listed, to `tasks_from: finish` in a later play. site.yml sets it.
p2p_node_removes_nothing: false
