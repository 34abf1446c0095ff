# The certificate names *.raftkv-peers.NAMESPACE.svc, for members, and raftkv.NAMESPACE.svc, for clients.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftkv
spec:
  template:
    spec:
      containers:
        - name: raftkv
          env:
            - {name: RAFTKV_CERT_FILE, value: /etc/raftkv/tls/tls.crt}
            - {name: RAFTKV_KEY_FILE, value: /etc/raftkv/tls/tls.key}
            # To verify the member that a new one joins. With RAFTKV_TRUSTED_CA_FILE, clients would need certificates, too, and the
            # kubelet has none: see client-certificates.yaml.
            - {name: SSL_CERT_FILE, value: /etc/raftkv/tls/ca.crt}
            - {name: RAFTKV_PEER_CERT_FILE, value: /etc/raftkv/tls/tls.crt}
            - {name: RAFTKV_PEER_KEY_FILE, value: /etc/raftkv/tls/tls.key}
            - {name: RAFTKV_PEER_TRUSTED_CA_FILE, value: /etc/raftkv/tls/ca.crt}
            - {name: RAFTKV_PEER_CLIENT_CERT_AUTH, value: "true"}
            # A patch moves its variables to the front, and $(NAME) expands only earlier ones. So these three are named here,
            # and keep the values of the base.
            - {name: RAFTKV_NAME}
            - {name: RAFTKV_NAMESPACE}
            - {name: RAFTKV_PEERS_DOMAIN}
            # For `kubectl exec raftkv-0 -- raftkv ...`. The certificate need not name the default endpoint, 127.0.0.1.
            - {name: RAFTKV_ENDPOINTS, value: "$(RAFTKV_NAME).$(RAFTKV_PEERS_DOMAIN):2379"}
            - {name: RAFTKV_CACERT, value: /etc/raftkv/tls/ca.crt}
          startupProbe: {httpGet: {scheme: HTTPS}}
          livenessProbe: {httpGet: {scheme: HTTPS}}
          readinessProbe: {httpGet: {scheme: HTTPS}}
          volumeMounts:
            - {name: tls, mountPath: /etc/raftkv/tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: raftkv-tls, defaultMode: 0440}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: raftkv
spec:
  endpoints:  # a patch replaces the whole list
    - port: client
      path: /metrics
      interval: 15s
      scheme: https
      tlsConfig: {insecureSkipVerify: true}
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
                - name: RAFTKV_NAMESPACE
                  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
                - {name: RAFTKV_ENDPOINTS, value: "raftkv.$(RAFTKV_NAMESPACE).svc:2379"}
                - {name: RAFTKV_CACERT, value: /etc/raftkv/tls/ca.crt}
              volumeMounts:
                - {name: tls, mountPath: /etc/raftkv/tls, readOnly: true}
          volumes:
            - name: tls
              secret: {secretName: raftkv-tls, defaultMode: 0440}
