# Creates, repeats, modifies and removes each kind of object in the cluster at DOCKER_HOST. In each
# loop, `changed` is the result that the module must report.
- hosts: localhost
  gather_facts: false
  tasks:
    - name: Secret
      community.docker.docker_secret:
        name: password
        data: "{{ item.data | default(omit) }}"
        state: "{{ item.state | default('present') }}"
      loop: &content_steps
        - { data: one, changed: true }
        - { data: one, changed: false }
        - { data: two, changed: true }
        - { state: absent, changed: true }
      register: secret
      failed_when: secret is failed or secret.changed != item.changed

    - name: Config
      community.docker.docker_config:
        name: settings
        data: "{{ item.data | default(omit) }}"
        state: "{{ item.state | default('present') }}"
      loop: *content_steps
      register: config
      failed_when: config is failed or config.changed != item.changed

    - name: Only new content has a new id
      ansible.builtin.assert:
        that:
          - secret.results[0].secret_id == secret.results[1].secret_id != secret.results[2].secret_id
          - config.results[0].config_id == config.results[1].config_id != config.results[2].config_id

    - name: Find the node
      community.docker.docker_node_info:
        self: true
      register: info

    - name: Node label
      community.docker.docker_node:
        hostname: "{{ info.nodes[0].ID }}"
        labels: "{{ item.labels }}"
        labels_state: replace
      loop:
        - { labels: { zone: a }, changed: true }
        - { labels: { zone: a }, changed: false }
        - { labels: { zone: b }, changed: true }
        - { labels: {}, changed: true }
      register: node
      failed_when: node is failed or node.changed != item.changed or node.node.Spec.Labels != item.labels

    - name: Network of the service
      community.docker.docker_network:
        name: front
        driver: overlay
      loop: [{ changed: true }, { changed: false }]
      register: network
      failed_when: network is failed or network.changed != item.changed

    - name: Secret of the service
      community.docker.docker_secret:
        name: key
        data: one

    - name: Service
      community.docker.docker_swarm_service:
        name: web
        state: "{{ item.state | default('present') }}"
        image: demo/greeter:{{ item.version }}
        replicas: "{{ item.version }}"
        env: { GREETING: Hi }
        labels: { owner: ann }
        networks: [{ name: front, aliases: [www] }]
        secrets: [{ secret_name: key }]
        publish: [{ target_port: 5000, mode: host }]
        mounts: [{ type: tmpfs, target: /cache }]
        limits: { memory: 64M }
        placement: { constraints: [node.role == manager] }
        restart_config: { condition: on-failure, delay: 1s }
        update_config: { parallelism: 2, order: start-first }
        stop_grace_period: 1s
      loop:
        - { version: 1, changed: true, changes: [] }
        - { version: 1, changed: false, changes: [] }
        - { version: 2, changed: true, changes: [image, replicas] }
        - { version: 2, changed: false, changes: [] }
        - { version: 2, state: absent, changed: true, changes: [] }
        - { version: 2, state: absent, changed: false, changes: [] }
      register: service
      failed_when: service is failed or service.changed != item.changed or service.changes | sort != item.changes

    - name: Stack
      community.docker.docker_stack:
        name: shop
        state: "{{ item.state | default('present') }}"
        resolve_image: never
        compose:
          - version: "3.8"
            services:
              web:
                image: demo/greeter:{{ item.version }}
                environment: { GREETING: Hi }
                stop_grace_period: 1s
                deploy: { replicas: 2 }
      loop:
        - { version: 1, changed: true }
        - { version: 1, changed: false }
        - { version: 2, changed: true }
        - { version: 2, state: absent, changed: true }
        - { version: 2, state: absent, changed: false }
      register: stack
      failed_when: stack is failed or stack.changed != item.changed

    - name: Remove the service's secret
      community.docker.docker_secret:
        name: key
        state: absent

    - name: Remove the service's network
      community.docker.docker_network:
        name: front
        state: absent
