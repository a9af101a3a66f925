---
- name: Copy the rpm
  ansible.builtin.copy:
    src: "{{ p2p_node_package }}"
    dest: /var/cache/p2p-node.rpm
    mode: "0644"
  diff: false

# Ansible's module for dnf would hide the message of a package that has not restarted the node.
- name: Install the rpm, which restarts a running node
  ansible.builtin.command: rpm --upgrade /var/cache/p2p-node.rpm # noqa: command-instead-of-module
  environment:
    LC_ALL: C
  register: p2p_node_installed
  vars:
    is_installed: "{{ p2p_node_installed.stderr is search('package p2p-node-[^ ]+ is already installed') }}"
  changed_when: not is_installed
  # The package does not fail for this, so that it breaks no unattended upgrade.
  failed_when: (p2p_node_installed.rc != 0 and not is_installed) or 'p2p-node:' in p2p_node_installed.stderr
