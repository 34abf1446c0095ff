# A pod on the volume of raftkv-0, for `raftkv snapshot restore` and `raftkv recover` while the member does not run.
# Set the image, the cluster's name and the claim to those of your cluster. The three ids must be those of its pods: on
# OpenShift, delete them.
apiVersion: v1
kind: Pod
metadata:
  name: raftkv-repair
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1  # as process 1, sleep ignores SIGTERM, and the cluster is down until this pod is deleted
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: repair
      image: raftkv:local
      command: [sleep, infinity]
      env:
        - {name: RAFTKV_CLUSTER_NAME, value: raftkv}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/raftkv}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-raftkv-0}
    - name: tmp
      emptyDir: {}
