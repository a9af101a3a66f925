---
all:
  vars:
    p2p_node_cluster_id: shop
    p2p_node_policy_file: "{{ inventory_dir }}/policy.yaml"
    p2p_node_etc_hosts: true
    p2p_node_table:
      - service: db.orders
        address: 127.77.0.1:5432
        name: orders.internal
        upstream: tcp://127.0.0.1:5432
        servers: [db-1]
        clients: [web-1]

p2p_coordinators:
  hosts:
    c-1:
      ansible_host: 10.0.0.1

p2p_workers:
  hosts:
    db-1:
      ansible_host: 10.0.0.2
    web-1:
      ansible_host: 10.0.0.3
