---
p2p_node_first: "{{ p2p_node_coordinators | first }}"
p2p_node_ctl: p2pctl --output json --endpoint unix:/run/p2p/node.sock
p2p_node_drop_in: /etc/p2p/node.d/ansible.yaml
