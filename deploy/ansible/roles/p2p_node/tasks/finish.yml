---
- name: Apply the policy
  ansible.builtin.import_tasks: policy.yml
  when: p2p_node_is_first_of_play

- name: Remove the services that are no longer listed
  ansible.builtin.import_tasks: configure.yml
  when: p2p_node_kept | default([]) | length > 0
