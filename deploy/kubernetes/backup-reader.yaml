# A pod on the volume of the backups, to list and fetch them. Set the image and the claim to those of your cluster. The three
# ids must be those of its pods: on OpenShift, delete them.
# repair.yaml does not mount this volume, because it may be in another zone or on another node than that of the member.
apiVersion: v1
kind: Pod
metadata:
  name: raftkv-backup-reader
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: reader
      image: raftkv:local
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: backups, mountPath: /backup, readOnly: true}
  volumes:
    - name: backups
      persistentVolumeClaim: {claimName: raftkv-backups}
