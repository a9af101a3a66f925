---
all:
  vars:
    p2p_node_cluster_id: shop
    p2p_node_policy_file: "{{ inventory_dir }}/policy.yaml"

p2p_coordinators:
  hosts:
    c-1:
      ansible_host: 10.0.0.1

p2p_workers:
  hosts:
    db-1:
      ansible_host: 10.0.0.2
      p2p_node_services:
        - { name: db.orders, upstream: "tcp://127.0.0.1:5432" }
    web-1:
      ansible_host: 10.0.0.3
      p2p_node_listeners:
        - { listen: 15432, service: db.orders }
