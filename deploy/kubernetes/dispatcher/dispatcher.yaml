apiVersion: v1
kind: ServiceAccount
metadata:
  name: raftkv-dispatcher
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: raftkv-dispatcher
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, create, delete]
  # For `raftkv job logs`.
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
  # Only events say that a volume cannot be mounted, or that a probe has failed.
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
  # The UID of its namespace tells the dispatcher that an empty list of pods is the right one.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: raftkv-dispatcher
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: raftkv-dispatcher}
subjects:
  - {kind: ServiceAccount, name: raftkv-dispatcher}
---
# The copies of the pods' output. The finished ones take at most 4 GiB, and at most half of the volume.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raftkv-dispatcher-logs
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 16Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftkv-dispatcher
spec:
  replicas: 1
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}  # only one node at a time can have the volume
  selector:
    matchLabels: {app.kubernetes.io/name: raftkv-dispatcher}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftkv-dispatcher}
    spec:
      serviceAccountName: raftkv-dispatcher
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001  # OpenShift sets this itself, so remove it there
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: dispatcher
          image: raftkv
          args: [job, dispatch, kubernetes, pod.yaml, --queue, train, --logs, /logs]
          workingDir: /template
          env:
            - {name: HOME, value: /tmp}  # for the cache of kubectl
          envFrom:
            - secretRef: {name: raftkv-train}  # the endpoints, the login, and the path of ca.crt
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: template, mountPath: /template}
            - {name: tls, mountPath: /tls}
            - {name: logs, mountPath: /logs}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: template, configMap: {name: raftkv-dispatcher}}
        - name: tls  # without TLS, the Secret has no ca.crt
          secret: {secretName: raftkv-train, items: [{key: ca.crt, path: ca.crt}], optional: true}
        - {name: logs, persistentVolumeClaim: {claimName: raftkv-dispatcher-logs}}
        - {name: tmp, emptyDir: {}}
