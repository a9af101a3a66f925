---
- name: Name the coordinators
  # An only coordinator has no other to look for.
  when: p2p_node_coordinators != [inventory_hostname] and not ansible_check_mode
  block:
    - name: Read the addresses that the node has
      ansible.builtin.command: "{{ p2p_node_ctl }} config get coordinator_addresses"
      register: p2p_node_listed
      changed_when: false

    - name: List the members
      ansible.builtin.command: "{{ p2p_node_ctl }} cluster nodes"
      register: p2p_node_members
      changed_when: false

    # The address for SSH may be one that other nodes cannot reach.
    - name: Write the addresses of the coordinators
      ansible.builtin.command: >-
        {{ p2p_node_ctl }} config set coordinator_addresses
        {{ (p2p_node_coordinator_addresses or (listed + advertised) | unique) | to_json | quote }}
      vars:
        listed: "{{ (p2p_node_listed.stdout | from_json).value }}"
        advertised: >-
          {{ (p2p_node_members.stdout | from_json)['items'] | selectattr('role', 'eq', 'coordinator')
             | selectattr('state', 'eq', 'alive') | rejectattr('node_id', 'eq', p2p_node_name)
             | map(attribute='addresses') | flatten }}
      register: p2p_node_named
      changed_when: p2p_node_named.rc == 0 and (p2p_node_named.stdout | from_json).changed

# No handler: an earlier run may have ended before its reload.
- name: Reload the node
  ansible.builtin.command: "{{ p2p_node_ctl }} config reload"
  register: p2p_node_reloaded
  changed_when: p2p_node_reloaded.rc == 0 and (p2p_node_reloaded.stdout | from_json).changed
