---
- name: Look for an earlier setup
  ansible.builtin.stat:
    path: /etc/p2p/node.yaml
  register: p2p_node_setup

- name: Look for a restored CA
  ansible.builtin.stat:
    path: /etc/p2p/certs/ca_key.pem
    get_checksum: false
  register: p2p_node_ca
  when: inventory_hostname == p2p_node_first

- name: Look for an existing cluster
  ansible.builtin.stat:
    path: /etc/p2p/node.yaml
  delegate_to: "{{ item }}"
  loop: "{{ (p2p_node_hosts + ansible_play_hosts_all) | unique }}"
  register: p2p_node_other
  when: inventory_hostname == p2p_node_first and not p2p_node_setup.stat.exists and not p2p_node_ca.stat.exists

- name: Refuse to begin a second cluster
  ansible.builtin.fail:
    msg: >-
      Other hosts are members of a cluster. Restore its CA here with
      `p2pctl ca restore BACKUP --ca-dir /etc/p2p/certs`, and run the playbook again.
  when: p2p_node_other is not skipped and p2p_node_other.results | selectattr('stat.exists') | list | length > 0

- name: Create the cluster
  ansible.builtin.command:
    argv: "{{ ['p2pctl', '-ojson', 'init', '--cluster-id', p2p_node_cluster_id, '--node', p2p_node_name] + p2p_node_flags }}"
  register: p2p_node_created
  changed_when: p2p_node_created.rc == 0 and (p2p_node_created.stdout | from_json).changed
  when: inventory_hostname == p2p_node_first

- name: Join the cluster
  when: inventory_hostname != p2p_node_first
  block:
    - name: Create a join token for this host
      ansible.builtin.command: >-
        {{ p2p_node_ctl }} cluster join-token create --ttl 5m --node {{ p2p_node_name | quote }}
        --role {{ 'coordinator' if inventory_hostname in p2p_node_coordinators else 'worker' }}
        {{ '--replace' if p2p_node_replace | bool else '' }}
      delegate_to: "{{ p2p_node_first }}"
      register: p2p_node_token
      changed_when: true
      no_log: true
      when: not p2p_node_setup.stat.exists

    - name: Join, or start the node of a member
      ansible.builtin.command:
        argv: "{{ ['p2pctl', '-ojson', 'join', '-', '--node', p2p_node_name] + p2p_node_flags }}"
        stdin: "{{ 'none' if p2p_node_token is skipped else (p2p_node_token.stdout | from_json).token }}"
      register: p2p_node_joined
      changed_when: p2p_node_joined.rc == 0 and (p2p_node_joined.stdout | from_json).changed
      no_log: true
  rescue:
    - name: Show the error, which never has the token
      ansible.builtin.fail:
        msg: >-
          {{ ansible_failed_result.stderr | default('') or ansible_failed_result.msg }}
          If this host was reinstalled, run the playbook with
          `--limit={{ inventory_hostname }} --extra-vars=p2p_node_replace=true`.
