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
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftkv-dispatcher
spec:
  replicas: 1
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
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: dispatcher
          image: raftkv
          args: [job, dispatch, kubernetes, pod.yaml, --queue, train]
          workingDir: /template
          env:
            - {name: HOME, value: /tmp}  # for the cache of kubectl
          envFrom:
            - secretRef: {name: raftkv-train}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: template, mountPath: /template}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: template, configMap: {name: raftkv-dispatcher}}
        - {name: tmp, emptyDir: {}}
