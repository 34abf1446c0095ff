# Saves a backup every hour and keeps a week. The volume needs room for 170 files of the size of the data: 100Gi is enough for
# 600Mi. Copy them to another place, too: this volume can be lost with the cluster.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raftkv-backups
  # Spared by `kubectl delete -k FOLDER --selector '!raftkv.io/keep'`, and by Argo CD and Flux.
  labels: {raftkv.io/keep: "true"}
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 100Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: raftkv-backup
spec:
  schedule: "7 * * * *"
  concurrencyPolicy: Forbid
  failedJobsHistoryLimit: 3
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 3  # the Service may lead the next attempt to another member
      activeDeadlineSeconds: 3000
      template:
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: raftkv:local
              # ../example has patches for TLS and for a login.
              args: [snapshot, save, /backup, --keep, 7d]
              env:
                - {name: RAFTKV_ENDPOINTS, value: "raftkv:2379"}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
                limits: {memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /backup}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: raftkv-backups}
            - name: tmp
              emptyDir: {}
