# docs/kubernetes.md explains these values. values.schema.json refuses all others.

# An image that you have built from the Dockerfile.
image: raftkv:local
imagePullSecrets: []  # such as [{name: registry}]

# The number of members: 3 survive the loss of one, 5 the loss of two. An upgrade applies it only if you have changed it, and
# refuses to lower the number that runs.
replicaCount: 3

# Objects are named RELEASE-raftkv, or RELEASE if that contains "raftkv". An installed release keeps its names.
nameOverride: ""  # replaces "raftkv" in this rule
fullnameOverride: ""  # replaces the whole name

# An upgrade refuses to change these. The manual has the steps to grow the volumes.
storage:
  size: 32Gi  # three times quota_bytes (8 GiB), and the log
  className: ""  # of the cluster, if empty. A local SSD: every write waits for its fsync

resources:
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 2Gi}

# For the members and the backup job.
nodeSelector: {}
tolerations: []
priorityClassName: ""  # of an existing PriorityClass, above that of the trainings that could preempt members
# The id of their user and group. `auto` leaves it to the cluster, as OpenShift requires.
userId: 10001

# nodeAffinity is for the members and the backup job, podAffinity and podAntiAffinity are only for the members. They prefer
# different nodes and zones, unless podAntiAffinity replaces that rule. Their pods have the label `app: NAME`.
affinity: {}
# Only for the members, because an injected sidecar could keep the backup job from finishing.
podAnnotations: {}

# Further settings by their names in docs/reference/configuration.md, such as `cluster_name: prod` or `limits: {quota_bytes: 2GiB}`.
# Choose cluster_name ("raftkv") at the start: only a restore changes it.
settings: {}

tls:
  # With tls.crt, tls.key and ca.crt, for *.NAME-peers.NAMESPACE.svc and NAME.NAMESPACE.svc.
  # An upgrade switches TLS on or off only while the StatefulSet is scaled to 0.
  secretName: ""
  # Clients must show a certificate of ca.crt. Probes and metrics then use port 2381.
  # Also set settings.peer_cert_allowed_cn to the common name of tls.crt, or a client's certificate passes as a member's.
  clientCertificates: false

auth:
  # With `user` and `password` of a user with the role root. New members and the backup job log in with it. It does not
  # enable authentication: `raftkv auth enable` does, and needs tls.secretName or settings.allow_insecure_peers.
  loginSecretName: ""

# Needs the Prometheus operator.
monitoring: false

# Every hour. Helm keeps the volume of the backups, unless the release was rolled back to a chart up to 0.3.2.
backup:
  enabled: false
  size: 100Gi  # each backup is as large as the data, and a week has 170
  className: ""  # the default class of the cluster, if empty
  keep: 7d  # a number with s, m, h or d. A small one without a unit keeps that many backups
  # Another login than that of auth.loginSecretName, in the same form.
  loginSecretName: ""
