# An image that you have built from the Dockerfile.
image: raftkv:local

storage:
  size: 32Gi  # three times quota_bytes (8 GiB), and the log
  className: ""  # of the cluster, if empty. A local SSD: every write waits for its fsync

resources:
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 2Gi}

# Further settings by their names in docs/configuration.md, such as `cluster_name: prod`.
settings: {}

tls:
  # With tls.crt, tls.key and ca.crt, for *.raftkv-peers.NAMESPACE.svc and raftkv.NAMESPACE.svc.
  secretName: ""

# Needs the Prometheus operator.
monitoring: false

# Every hour.
backup:
  enabled: false
  size: 100Gi  # each backup is as large as the data, and a week has 170
  keep: 7d
  # With `user` and `password` of a user with the role root, while authentication is on.
  loginSecretName: ""
