apiVersion: v1
kind: Namespace
metadata:
  name: raftkv
  # Deleting a namespace deletes its claims.
  # Spared by `kubectl delete -k FOLDER --selector '!raftkv.io/keep'`, and by Argo CD and Flux.
  labels: {raftkv.io/keep: "true"}
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
