---
- name: Apply the policy
  ansible.builtin.import_tasks: policy.yml
  environment: "{{ p2p_node_environment }}"
  when: p2p_node_is_first_of_play

- name: Remove the services that are no longer listed
  ansible.builtin.import_tasks: configure.yml
  environment: "{{ p2p_node_environment }}"
  when: p2p_node_kept | default([]) | length > 0

- name: Name the coordinators that have joined after this host
  ansible.builtin.import_tasks: reload.yml
  environment: "{{ p2p_node_environment }}"
  when: p2p_node_coordinators | length > 1
