---
# A host without the package gets its user only from `p2pctl init` or `join`, which adopts this group.
- name: Create the group that reads the drop-in
  ansible.builtin.group:
    name: p2p
    system: true

- name: Create the directory for drop-ins
  ansible.builtin.file:
    path: "{{ p2p_node_drop_in | dirname }}"
    state: directory
    group: p2p
    mode: "0750"

- name: Keep the services that other hosts may have yet to take over
  ansible.builtin.import_tasks: keep.yml
  when: p2p_node_removes_nothing

# Before the node starts, which a damaged drop-in would prevent.
- name: Write the services and listeners
  ansible.builtin.copy:
    content: "{{ p2p_node_settings | to_nice_yaml }}"
    dest: "{{ p2p_node_drop_in }}"
    group: p2p
    mode: "0640"
    backup: true
  register: p2p_node_written

- name: Put the configuration in force
  block:
    - name: Become a member
      ansible.builtin.import_tasks: member.yml

    - name: Name the coordinators, and reload the node
      ansible.builtin.import_tasks: reload.yml
  rescue:
    - name: Restore the drop-in, so that the node can still start
      ansible.builtin.command:
        argv: "{{ (['mv', p2p_node_written.backup_file] if 'backup_file' in p2p_node_written else ['rm']) + [p2p_node_drop_in] }}"
      changed_when: true
      when: p2p_node_written is changed # noqa: no-handler

    - name: Report the error
      ansible.builtin.fail:
        msg: >-
          {{ ansible_failed_result.stdout | default('') or ansible_failed_result.stderr | default('')
          or ansible_failed_result.msg }}

# A node starts without a listener that it cannot open, and keeps trying.
- name: Check the listeners
  ansible.builtin.import_tasks: listeners.yml
  when: not ansible_check_mode
