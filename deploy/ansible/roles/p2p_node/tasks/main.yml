---
- name: Install or upgrade the package
  ansible.builtin.import_tasks: package.yml
  when: p2p_node_package | length > 0

- name: Configure and start the node
  ansible.builtin.import_tasks: configure.yml

# A new cluster gets its policy before any other host.
- name: Apply the policy
  ansible.builtin.import_tasks: policy.yml
  when: p2p_node_created is changed or (p2p_node_is_first_of_play and not p2p_node_removes_nothing)
