apiVersion: v1
kind: Pod
metadata:
  name: train
spec:
  terminationGracePeriodSeconds: 120  # the time to save at an eviction
  containers:
    - name: train
      image: registry.example.com/trainer:1  # needs this version of raftkv, bash and GNU env
      envFrom:
        - secretRef: {name: raftkv-train}  # RAFTKV_ENDPOINTS, RAFTKV_USER and RAFTKV_PASSWORD
