# A coordinator and three workers that join with a token. First push the image (deploy/Dockerfile) to your registry. Then
# create the certificates of the coordinator, whose node id is the name of its pod, and start all, with your image's name:
#
#   p2pctl certs generate --cluster-id shop --node p2p-coordinator-0:coordinator --san p2p.default.svc
#   kubectl create secret generic p2p-coordinator --from-file=certs/ca_cert.pem --from-file=certs/ca_key.pem \
#       --from-file=node_cert.pem=certs/p2p-coordinator-0_cert.pem --from-file=node_key.pem=certs/p2p-coordinator-0_key.pem
#   sed 's#image: p2p-core#image: registry.example.com/p2p-core:0.12.0#' deploy/kubernetes/p2p-core.yaml |
#       kubectl apply -f -
#
# Once the coordinator runs, create a token for the workers, which wait for it:
#
#   (umask 077 && kubectl exec p2p-coordinator-0 -c node -- \
#       p2pctl cluster join-token create --node 'p2p-worker-*' --uses 3 --ttl 1h > join)
#   kubectl create secret generic p2p-join --from-file=join
#
# enableServiceLinks must be false: a Service called p2pnode-... would set variables P2PNODE_..., which the node reads as
# configuration.

apiVersion: v1
kind: List
items:

  - apiVersion: v1
    kind: Service
    metadata: { name: p2p-nodes, labels: { app: p2p } }
    spec:
      # DNS names for the pods, so that nodes find each other even before they are ready.
      clusterIP: None
      publishNotReadyAddresses: true
      selector: { app: p2p }
      ports: [{ name: p2p, port: 8001 }]

  - apiVersion: v1
    kind: Service
    metadata: { name: p2p, labels: { app: p2p } }
    spec:
      # For clients that verify host names: only the coordinator's certificate has the name of this Service. If yours can
      # verify `localhost` instead, which all certificates of the cluster have, remove `role`: then any node takes their calls.
      selector: { app: p2p, role: coordinator }
      ports: [{ name: p2p, port: 8001 }]

  - apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: { name: p2p }
    spec:
      maxUnavailable: 1
      selector: { matchLabels: { app: p2p } }

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: { name: p2p-coordinator, labels: { app: p2p } }
    spec:
      serviceName: p2p-nodes
      replicas: 1
      selector: { matchLabels: { app: p2p, role: coordinator } }
      template:
        metadata: { labels: { app: p2p, role: coordinator } }
        spec:
          enableServiceLinks: false
          automountServiceAccountToken: false
          # A stop takes up to 27 s with the default shutdown_grace.
          terminationGracePeriodSeconds: 30
          securityContext: &pod
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: { type: RuntimeDefault }
          initContainers:
            # Copied to the volume, where they can have mode 0600 and be renewed. Existing files are kept.
            - name: certificates
              image: p2p-core
              command: ["/bin/sh", "-ec", "umask 077; mkdir -p /var/lib/p2p-node/certs; cp -n /secret/*.pem /var/lib/p2p-node/certs/"]
              securityContext: &container
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: state, mountPath: /var/lib/p2p-node }
                - { name: certificates, mountPath: /secret, readOnly: true }
          containers:
            - name: node
              image: p2p-core
              args: ["--config", "/etc/p2p/coordinator.yaml"]
              env:
                - name: P2PNODE_NODE_ID
                  valueFrom: { fieldRef: { fieldPath: metadata.name } }
                - { name: P2PNODE_PORT, value: "8001" }
                - { name: P2PNODE_COORDINATOR_ADDRESSES, value: "[]" }
                - { name: P2PNODE_STATE_DIRECTORY, value: /var/lib/p2p-node/state }
                - { name: P2PNODE_SSL_CERT_FILE, value: /var/lib/p2p-node/certs/node_cert.pem }
                - { name: P2PNODE_SSL_KEY_FILE, value: /var/lib/p2p-node/certs/node_key.pem }
                - &ip
                  name: POD_IP
                  valueFrom: { fieldRef: { fieldPath: status.podIP } }
                # The default is the address of the route to other nodes, and loopback if there is none yet.
                - &advertise { name: P2PNODE_ADVERTISE_ADDRESSES, value: '["$(POD_IP)"]' }
              ports: [{ name: p2p, containerPort: 8001 }]
              startupProbe: &startup
                httpGet: { path: /readyz, port: p2p, scheme: HTTPS }
                periodSeconds: 1
                # Joining with a token retries for a while.
                failureThreshold: 180
              livenessProbe: &liveness
                httpGet: { path: /livez, port: p2p, scheme: HTTPS }
                periodSeconds: 10
                timeoutSeconds: 5
              readinessProbe: &readiness
                httpGet: { path: /readyz, port: p2p, scheme: HTTPS }
                periodSeconds: 5
                timeoutSeconds: 5
              resources: &resources
                requests: { cpu: 50m, memory: 64Mi }
                limits: { memory: 512Mi }
              securityContext: *container
              volumeMounts:
                - { name: state, mountPath: /var/lib/p2p-node }
                - { name: run, mountPath: /run/p2p }
          volumes:
            # For the node's socket, over which `kubectl exec POD -- p2pctl ...` needs no certificates.
            - &run { name: run, emptyDir: { medium: Memory } }
            - name: certificates
              secret: { secretName: p2p-coordinator, defaultMode: 0440 }
      volumeClaimTemplates: &state
        - metadata: { name: state }
          spec:
            accessModes: [ReadWriteOnce]
            resources: { requests: { storage: 1Gi } }

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: { name: p2p-worker, labels: { app: p2p } }
    spec:
      serviceName: p2p-nodes
      replicas: 3
      podManagementPolicy: Parallel
      selector: { matchLabels: { app: p2p, role: worker } }
      template:
        metadata: { labels: { app: p2p, role: worker } }
        spec:
          enableServiceLinks: false
          automountServiceAccountToken: false
          terminationGracePeriodSeconds: 30
          securityContext: *pod
          topologySpreadConstraints:
            - maxSkew: 1
              topologyKey: kubernetes.io/hostname
              whenUnsatisfiable: ScheduleAnyway
              labelSelector: { matchLabels: { app: p2p, role: worker } }
          containers:
            - name: node
              image: p2p-core
              args: ["--config", "/etc/p2p/worker.yaml"]
              env:
                - name: P2PNODE_NODE_ID
                  valueFrom: { fieldRef: { fieldPath: metadata.name } }
                - { name: P2PNODE_PORT, value: "8001" }
                - { name: P2PNODE_COORDINATOR_ADDRESSES, value: '["p2p-coordinator-0.p2p-nodes:8001"]' }
                - *ip
                - *advertise
                - { name: P2PNODE_JOIN_TOKEN_FILE, value: /etc/p2p/join/join }
                # The token's pattern would make the workers ephemeral, and nobody would miss them.
                - { name: P2PNODE_EPHEMERAL, value: "false" }
                - { name: P2PNODE_STATE_DIRECTORY, value: /var/lib/p2p-node/state }
                # The certificate goes to the volume, so that each pod joins only once.
                - { name: P2PNODE_SSL_CERT_FILE, value: /var/lib/p2p-node/node_cert.pem }
                - { name: P2PNODE_SSL_KEY_FILE, value: /var/lib/p2p-node/node_key.pem }
              ports: [{ name: p2p, containerPort: 8001 }]
              startupProbe: *startup
              livenessProbe: *liveness
              readinessProbe: *readiness
              resources: *resources
              securityContext: *container
              volumeMounts:
                - { name: state, mountPath: /var/lib/p2p-node }
                - { name: run, mountPath: /run/p2p }
                - { name: join, mountPath: /etc/p2p/join, readOnly: true }
          volumes:
            - *run
            - name: join
              secret: { secretName: p2p-join, defaultMode: 0440 }
      volumeClaimTemplates: *state
