apiVersion: v1
kind: Pod
metadata:
  name: train
spec:
  terminationGracePeriodSeconds: 120  # the time to save at a drain, a preemption or a cancel
  containers:
    - name: train
      image: registry.example.com/trainer:1  # needs raftkv, bash and GNU env
      envFrom:
        - secretRef: {name: raftkv-train}  # the endpoints, the login, and the path of ca.crt
      volumeMounts:
        - {name: tls, mountPath: /tls}
  volumes:
    - name: tls  # without TLS, the Secret has no ca.crt
      secret: {secretName: raftkv-train, items: [{key: ca.crt, path: ca.crt}], optional: true}
