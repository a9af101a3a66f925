---
# Delegated, so that no --limit skips it.
- name: Apply the policy at the first coordinator
  ansible.builtin.command:
    cmd: "{{ p2p_node_ctl }} policy apply - {{ '--yes' if p2p_node_policy_yes | bool else '' }}"
    stdin: "{{ lookup('ansible.builtin.file', p2p_node_policy_file, rstrip=false) }}"
    stdin_add_newline: false
  delegate_to: "{{ p2p_node_first }}"
  register: p2p_node_policy
  # 6: some nodes get it later.
  failed_when: p2p_node_policy.rc not in [0, 6]
  changed_when: p2p_node_policy.rc in [0, 6] and (p2p_node_policy.stdout | from_json).changed
  when: p2p_node_policy_file | length > 0
