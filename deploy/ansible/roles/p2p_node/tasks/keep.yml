---
- name: Find the services that are no longer listed
  block:
    - name: Look for the drop-in
      ansible.builtin.stat:
        path: "{{ p2p_node_drop_in }}"
      register: p2p_node_earlier

    - name: Read the drop-in
      ansible.builtin.slurp:
        src: "{{ p2p_node_drop_in }}"
      register: p2p_node_read
      when: p2p_node_earlier.stat.exists

    # An entry is known by its namespace, its instance, and its name or else its upstream.
    - name: Compare its services with the listed ones
      ansible.builtin.set_fact:
        p2p_node_kept: >-
          {%- set listed = [] -%}
          {%- set kept = [] -%}
          {%- for it in p2p_node_plan.services + (p2p_node_read.content | b64decode | from_yaml).services -%}
          {%- set id = [it.namespace | default(''), it.instance | default(''), it.name | default(it.upstream)] -%}
          {%- if loop.index > p2p_node_plan.services | length and id not in listed -%}{%- set _ = kept.append(it) -%}{%- endif -%}
          {%- set _ = listed.append(id) -%}
          {%- endfor -%}
          {{ kept }}
      when: p2p_node_earlier.stat.exists
  rescue:
    - name: Keep nothing of a damaged drop-in
      ansible.builtin.set_fact:
        p2p_node_kept: []
