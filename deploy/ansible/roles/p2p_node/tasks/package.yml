---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ p2p_node_package }}"
    dest: /var/cache/p2p-node.deb
    mode: "0644"
  diff: false
  register: p2p_node_copied

- name: Install the package, which restarts a running node
  ansible.builtin.apt:
    deb: /var/cache/p2p-node.deb
  when: not (ansible_check_mode and p2p_node_copied is changed)
  register: p2p_node_installed
  # The package does not fail for this, so that it breaks no unattended upgrade.
  failed_when: p2p_node_installed is failed or 'p2p-node:' in p2p_node_installed.stderr | default('')
