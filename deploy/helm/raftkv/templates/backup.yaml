{{- $name := include "raftkv.name" . }}
{{- $settings := include "raftkv.settings" . | fromJson }}
{{- /*
Charts up to 0.3.2 made the claim without the policy "keep". An upgrade that left it out would delete it, so it stays in
the release until it has the policy, also when backups are switched off.
*/}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "%s-backups" $name) }}
{{- /* Kubernetes refuses to remove the class of a claim, so one that was named once stays in the manifest. */}}
{{- $class := .Values.backup.className | default (dig "metadata" "annotations" "raftkv.io/class-name" "" $claim) }}
{{- if and $claim .Values.backup.enabled }}
  {{- include "raftkv.checkBackupSize" (list $claim .Values.backup.size) }}
  {{- include "raftkv.checkBackupClass" (list $claim $class) }}
{{- end }}
{{- if or .Values.backup.enabled (include "raftkv.hasUnprotectedBackups" .) }}
# Saves a backup every hour and keeps a week. The volume needs room for 170 files of the size of the data: 100Gi is enough for
# 600Mi. Copy them to another place, too: this volume can be lost with the cluster.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  labels: {{- include "raftkv.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    {{- with $class }}
    raftkv.io/class-name: {{ quote . }}
    {{- end }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $class }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    {{- if .Values.backup.enabled }}
    requests: {storage: {{ .Values.backup.size }}}
    {{- else }}
    requests: {storage: {{ $claim.spec.resources.requests.storage }}}
    {{- end }}
{{- end }}
{{- if .Values.backup.enabled }}
{{- if ne (dig "status" "phase" "" $claim) "Bound" }}
{{- $pod := include "raftkv.bindPod" . }}
---
# Many storage classes bind a claim only when a pod uses it, and `helm --wait` and Flux wait for that. This is no hook,
# because hooks run after the wait. A Job cannot be changed, so its name changes with its pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-bind-{{ sha256sum $pod | trunc 8 }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "raftkv.labels" . | nindent 4 }}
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
        metadata:
          labels:
            {{- include "raftkv.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          {{- include "raftkv.backupPod" . | nindent 10 }}
          containers:
            - name: backup
              image: {{ .Values.image | quote }}
              args: [snapshot, save, /backup, --keep, {{ .Values.backup.keep | default "7d" | quote }}]
              env:
                - {name: RAFTKV_ENDPOINTS, value: "{{ $name }}.{{ .Release.Namespace }}.svc:2379"}
{{- range $setting, $path := pick $settings "cacert" "cert" "key" }}
                - {name: RAFTKV_{{ upper $setting }}, value: {{ quote $path }}}
{{- end }}
{{- with .Values.backup.loginSecretName | default (.Values.auth).loginSecretName }}
                - name: RAFTKV_USER
                  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: user}}
                - name: RAFTKV_PASSWORD
                  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password}}
{{- end }}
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
{{- if .Values.tls.secretName }}
                - {name: tls, mountPath: /etc/raftkv/tls, readOnly: true}
{{- end }}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: {{ $name }}-backups}
            - name: tmp
              emptyDir: {}
{{- with .Values.tls.secretName }}
            - name: tls
              secret: {secretName: {{ quote . }}, defaultMode: 0440}
{{- end }}
{{- end }}
