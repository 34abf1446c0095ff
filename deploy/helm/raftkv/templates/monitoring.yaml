{{- if .Values.monitoring }}
{{- $name := include "raftkv.name" . | quote }}
# Every member is scraped through the headless service, whether it is ready or not.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  # Dashboards and alert rules for etcd look for this job.
  jobLabel: raftkv.io/job
  selector:
    matchLabels: {raftkv.io/job: etcd, app: {{ $name }}}
  endpoints:
    {{- if include "raftkv.metricsPort" . }}
    - port: metrics
    {{- else }}
    - port: client
      {{- if .Values.tls.secretName }}
      scheme: https
      tlsConfig: {insecureSkipVerify: true}
      {{- end }}
    {{- end }}
      path: /metrics
      interval: 15s
      relabelings:  # alerts and dashboards name the pod, not its address
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
