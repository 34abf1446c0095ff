# `raftkv job dispatch kubernetes` as a Deployment, in the namespace of its pods: see docs/job-state.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - dispatcher.yaml
images:
  - name: raftkv  # docker build --build-arg KUBECTL=1 .
    newName: registry.example.com/raftkv
    newTag: kubectl
# The name gets a hash, so that a changed template restarts the dispatcher.
configMapGenerator:
  - name: raftkv-dispatcher
    files: [pod.yaml]
