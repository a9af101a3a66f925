---
- name: Check the table for all hosts, before any of them changes
  ansible.builtin.set_fact:
    p2p_node_checked: >-
      {{ p2p_node_table | p2p_plan(groups, item, hostvars[item].p2p_node_services | default([]),
                                   hostvars[item].p2p_node_listeners | default([])) | length }}
  loop: "{{ p2p_node_hosts if p2p_node_table and p2p_node_is_first_of_play else [] }}"

- name: Install the programs that names need
  ansible.builtin.import_tasks: tools.yml

- name: Install or upgrade the Debian package
  ansible.builtin.import_tasks: package.yml
  when: p2p_node_package | length > 0 and not p2p_node_package.endswith('.rpm')

- name: Install or upgrade the rpm
  ansible.builtin.import_tasks: rpm.yml
  when: p2p_node_package.endswith('.rpm')

- name: Configure and start the node
  ansible.builtin.import_tasks: configure.yml
  environment: "{{ p2p_node_environment }}"

# An empty block is removed.
- name: Write the names of services
  ansible.builtin.blockinfile:
    path: /etc/hosts
    marker: "# {mark} p2p_node_table"
    block: "{{ p2p_node_plan.names | join('\n') if p2p_node_etc_hosts | bool else '' }}"

# A new cluster gets its policy before any other host.
- name: Apply the policy
  ansible.builtin.import_tasks: policy.yml
  environment: "{{ p2p_node_environment }}"
  when: p2p_node_created is changed or (p2p_node_is_first_of_play and not p2p_node_removes_nothing)
