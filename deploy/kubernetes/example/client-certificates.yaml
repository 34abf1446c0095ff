# After tls.yaml: clients must show a certificate. The kubelet and Prometheus have none, so they use a port that has only
# health checks and metrics.
# The certificate in raftkv-tls must have the common name raftkv-member, and no client's may. Before you apply this to a
# running cluster, see docs/kubernetes.md, "Client certificates".
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftkv
spec:
  template:
    spec:
      containers:
        - name: raftkv
          ports:
            - {name: metrics, containerPort: 2381}
          env:
            - {name: RAFTKV_TRUSTED_CA_FILE, value: /etc/raftkv/tls/ca.crt}
            # Both ports trust one CA. Without this, a client's certificate would pass as a member's.
            - {name: RAFTKV_PEER_CERT_ALLOWED_CN, value: raftkv-member}
            - {name: RAFTKV_LISTEN_METRICS, value: "*:2381"}
            # For `kubectl exec raftkv-0 -- raftkv ...`
            - {name: RAFTKV_CERT, value: /etc/raftkv/tls/tls.crt}
            - {name: RAFTKV_KEY, value: /etc/raftkv/tls/tls.key}
          startupProbe: {httpGet: {port: metrics, scheme: HTTP}}
          livenessProbe: {httpGet: {port: metrics, scheme: HTTP}}
          readinessProbe: {httpGet: {port: metrics, scheme: HTTP}}
---
apiVersion: v1
kind: Service
metadata:
  name: raftkv-peers
spec:
  ports:
    - {name: metrics, port: 2381}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftkv
spec:
  ingress:  # a patch replaces the whole list
    - ports: [{port: client}]
    - ports: [{port: metrics}]
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels: {app: raftkv}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: raftkv
spec:
  endpoints:
    - port: metrics
      path: /metrics
      interval: 15s
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: raftkv-backup
spec:
  jobTemplate:
    spec:
      template:
        spec:
          containers:
            - name: backup
              env:
                - {name: RAFTKV_CERT, value: /etc/raftkv/tls/tls.crt}
                - {name: RAFTKV_KEY, value: /etc/raftkv/tls/tls.key}
