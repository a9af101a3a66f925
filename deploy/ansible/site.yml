---
# A service that moves is added to its new host in the first play, and removed from its old one in the second.
- name: Set up or upgrade a P2P Core cluster, and add its services
  hosts: p2p_coordinators:p2p_workers
  become: true
  gather_facts: false
  # One host at a time, and none after one that fails.
  serial: 1
  any_errors_fatal: true
  pre_tasks: &stop_after_a_failure
    # Ansible itself goes on after an unreachable host.
    - name: Stop if an earlier host has failed
      ansible.builtin.fail:
        msg: >-
          {{ ansible_play_hosts_all | difference(ansible_play_hosts) | join(', ') }} could not be reached.
          To go on without it, leave it out with --limit.
      when: ansible_play_hosts | length < ansible_play_hosts_all | length
  tasks:
    - name: Set up the host
      ansible.builtin.import_role:
        name: p2p_node
      vars:
        p2p_node_removes_nothing: true

- name: Apply the policy, and remove the services that are no longer listed
  hosts: p2p_coordinators:p2p_workers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  pre_tasks: *stop_after_a_failure
  tasks:
    - name: Finish the host
      ansible.builtin.import_role:
        name: p2p_node
        tasks_from: finish
