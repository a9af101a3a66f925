---
- name: Set up or upgrade a P2P Core cluster
  hosts: p2p_coordinators:p2p_workers
  become: true
  gather_facts: false
  # One host at a time, and none after one that fails.
  serial: 1
  any_errors_fatal: true
  roles:
    - p2p_node
