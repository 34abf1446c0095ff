# Three members as a StatefulSet: `kubectl apply --server-side` this file, or a kustomization like ../example, which
# sets namespace, image, storage, resources, TLS and monitoring.
# In manifests of your own, keep publishNotReadyAddresses, podManagementPolicy, the disruption budget of one, one member per
# node, and volumes that outlive the pods. Keep /livez as liveness, because /readyz fails on all members without a quorum.
apiVersion: v1
kind: Service
metadata:
  name: raftkv-peers
  labels: {raftkv.io/job: etcd, app: raftkv}  # for ../monitoring
spec:
  clusterIP: None
  # Members find each other before they are ready: readiness needs a leader, and a leader needs a majority that talks.
  publishNotReadyAddresses: true
  selector: {app: raftkv}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: v1
kind: Service
metadata:
  name: raftkv
spec:
  selector: {app: raftkv}
  ports:
    - {name: client, port: 2379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftkv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftkv}
---
# Clients of all namespaces reach the client port, and only members reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftkv
spec:
  podSelector:
    matchLabels: {app: raftkv}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}]
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels: {app: raftkv}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftkv
spec:
  serviceName: raftkv-peers
  # After `kubectl scale`, only `kubectl apply --server-side` refuses to stop the further members.
  replicas: 3
  # All at once at the first start; updates go one by one, but do not wait for a member that was down before.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: raftkv}
  template:
    metadata:
      labels: {app: raftkv}
    spec:
      terminationGracePeriodSeconds: 15
      # Services become RAFTKV_PORT=... variables otherwise, among the member's own settings.
      enableServiceLinks: false
      # A member does not call the Kubernetes API.
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # One member per node and zone where there are enough. Preferred, so that a cluster of one node can run it, too.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: raftkv}
            - weight: 50
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {app: raftkv}
      containers:
        - name: raftkv
          image: raftkv:local
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
          env:
            - name: RAFTKV_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: RAFTKV_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: RAFTKV_CLUSTER_NAME, value: raftkv}
            # With the namespace, because clients of other namespaces connect to these names, too.
            - {name: RAFTKV_PEERS_DOMAIN, value: raftkv-peers.$(RAFTKV_NAMESPACE).svc}
            - {name: RAFTKV_ADVERTISE, value: "$(RAFTKV_NAME).$(RAFTKV_PEERS_DOMAIN):2379"}
            - {name: RAFTKV_ADVERTISE_PEER, value: "$(RAFTKV_NAME).$(RAFTKV_PEERS_DOMAIN):2380"}
            # Both apply only while a volume is empty: these members bootstrap the cluster once all of them run and are empty,
            # unless it answers at an address in RAFTKV_JOIN. Further members, and those that have lost their volume, join.
            - name: RAFTKV_INITIAL_CLUSTER
              value: "raftkv-0=raftkv-0.$(RAFTKV_PEERS_DOMAIN):2380,raftkv-1=raftkv-1.$(RAFTKV_PEERS_DOMAIN):2380,raftkv-2=raftkv-2.$(RAFTKV_PEERS_DOMAIN):2380"
            - name: RAFTKV_JOIN
              value: "raftkv-0.$(RAFTKV_PEERS_DOMAIN):2379,raftkv-1.$(RAFTKV_PEERS_DOMAIN):2379,raftkv-2.$(RAFTKV_PEERS_DOMAIN):2379"
          # A start may take long: it checks the store and replays the log. After that only a process that does not answer is
          # restarted. A member that waits for others or for an operator is live: a restart would not help it.
          startupProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 2
            failureThreshold: 43200
          livenessProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: client}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftkv}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          # Three times quota_bytes (8 GiB), and the log.
          requests: {storage: 32Gi}
