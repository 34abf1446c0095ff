# With authentication, new members and the backup job log in. The Secret raftkv-root has `user` and `password` of a user
# with the role root.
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
            - name: JOIN_USER
              valueFrom: {secretKeyRef: {name: raftkv-root, key: user}}
            - name: JOIN_PASSWORD
              valueFrom: {secretKeyRef: {name: raftkv-root, key: password}}
            - {name: RAFTKV_JOIN_USER, value: "$(JOIN_USER):$(JOIN_PASSWORD)"}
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
                - name: RAFTKV_USER
                  valueFrom: {secretKeyRef: {name: raftkv-root, key: user}}
                - name: RAFTKV_PASSWORD
                  valueFrom: {secretKeyRef: {name: raftkv-root, key: password}}
