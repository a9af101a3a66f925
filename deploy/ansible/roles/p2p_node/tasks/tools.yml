---
# The packages depend on both programs, but `rpm --upgrade` and the archive install no dependencies.
- name: Look for nft and ip
  ansible.builtin.shell: command -v nft && command -v ip
  environment: "{{ p2p_node_environment }}"
  register: p2p_node_tools
  check_mode: false
  changed_when: false
  failed_when: false

- name: Install what is missing
  when: p2p_node_tools.rc != 0
  block:
    - name: Find the package manager
      ansible.builtin.setup:
        gather_subset: ["!all", "!min", pkg_mgr]

    - name: Install nftables and iproute2
      ansible.builtin.package:
        name: [nftables, "{{ 'iproute' if ansible_facts.pkg_mgr in ['dnf', 'dnf5', 'yum'] else 'iproute2' }}"]
        update_cache: true
