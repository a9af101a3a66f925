---
p2p_node_first: "{{ p2p_node_coordinators | first }}"
p2p_node_ctl: p2pctl --output json --endpoint unix:/run/p2p/node.sock
# The path of systemd's services. That of RHEL's sudo lacks /usr/local/bin, where the archive's programs are.
p2p_node_environment:
  PATH: /usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
p2p_node_drop_in: /etc/p2p/node.d/ansible.yaml
p2p_node_is_first_of_play: "{{ inventory_hostname == ansible_play_hosts_all | first }}"
p2p_node_also: "{{ p2p_node_kept | default([]) if p2p_node_removes_nothing else [] }}"
p2p_node_plan: "{{ p2p_node_table | p2p_plan(groups, inventory_hostname, p2p_node_services, p2p_node_listeners) }}"
p2p_node_settings:
  services: "{{ p2p_node_plan.services + p2p_node_also }}"
  # A replica that moves away keeps its address until it is removed.
  listeners: >-
    {{ p2p_node_plan.listeners
       | rejectattr('listen', 'in', p2p_node_also | map(attribute='upstream') | map('regex_replace', '^.*//', '') | list) }}
