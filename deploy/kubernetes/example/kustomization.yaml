# What most installations choose. Copy this folder, change it, and run `kubectl apply -k FOLDER --server-side`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: raftkv
resources: [namespace.yaml, ../base]
# The first one needs the Prometheus operator.
components: [../monitoring, ../backup]
images:
  - {name: raftkv, newName: registry.example.com/raftkv, newTag: "0.11.0"}
# Lower it only after `raftkv member remove` (docs/members.md).
replicas:
  - {name: raftkv, count: 3}
patches:
  - {path: storage.yaml}
  - {path: resources.yaml}
  # The secret raftkv-tls, with tls.crt, tls.key and ca.crt, for example from cert-manager.
  - {path: tls.yaml}
  # - {path: client-certificates.yaml}
  # - {path: login.yaml}
