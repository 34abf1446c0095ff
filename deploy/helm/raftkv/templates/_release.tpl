{{/*
The name, the labels and the number of members of a release.

`lookup` finds nothing in `helm template`, so only the values count there. After `--reuse-values`, values that the
installed chart did not have are missing, so each of them has its default in the templates, too.
*/}}

{{/* The name that follows from the values. A CronJob's name has at most 52 characters, and ours ends with "-backup". */}}
{{- define "raftkv.wantedName" -}}
{{- $application := .Values.nameOverride | default .Chart.Name -}}
{{- $name := .Release.Name | replace "." "-" -}}
{{- if not (regexMatch "^[a-z]" $name) -}}
  {{- /* The name of a Service begins with a letter. */ -}}
  {{- $name = printf "%s-%s" $application $name -}}
{{- else if not (contains $application $name) -}}
  {{- $name = printf "%s-%s" $name $application -}}
{{- end -}}
{{- if gt (len $name) 45 -}}
  {{- $name = printf "%s-%s" ($name | trunc 36 | trimSuffix "-") ($name | sha256sum | trunc 8) -}}
{{- end -}}
{{- .Values.fullnameOverride | default $name -}}
{{- end -}}

{{/*
The name that the release has in the cluster, or nothing. Charts up to 0.3.2 used "raftkv" for every release.
The headless Service tells it, because the StatefulSet is deleted for a while to change its claim template.
*/}}
{{- define "raftkv.installedName" -}}
{{- range (lookup "v1" "Service" .Release.Namespace "").items -}}
  {{- $isOwn := eq (dig "annotations" "meta.helm.sh/release-name" "" .metadata) $.Release.Name -}}
  {{- /* A parent chart may include this one several times, under aliases. */ -}}
  {{- $chart := dig "annotations" "raftkv.io/chart" $.Chart.Name .metadata -}}
  {{- if and $isOwn (eq $chart $.Chart.Name) (dig "labels" "raftkv.io/job" "" .metadata) (hasSuffix "-peers" .metadata.name) -}}
    {{- trimSuffix "-peers" .metadata.name -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The name of the objects. The claims are found by it, so another name would start an empty cluster. */}}
{{- define "raftkv.name" -}}
{{- $namespace := .Release.Namespace -}}
{{- $wanted := include "raftkv.wantedName" . -}}
{{- $installed := include "raftkv.installedName" . -}}
{{- if $installed -}}
  {{- if and (ne $installed $wanted) (or .Values.fullnameOverride .Values.nameOverride) -}}
    {{- fail (printf "this release is installed as %q and cannot be renamed to %q, because it would lose its volumes: set fullnameOverride=%s" $installed $wanted $installed) -}}
  {{- end -}}
{{- else if and (not .Values.fullnameOverride) (not (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $wanted))) -}}
  {{- if and (lookup "v1" "PersistentVolumeClaim" $namespace "data-raftkv-0") (not (lookup "v1" "Service" $namespace "raftkv-peers")) -}}
    {{- fail (printf "the claim data-raftkv-0 is left from an earlier release: set fullnameOverride=raftkv to go on with its data, or fullnameOverride=%s to start an empty cluster" $wanted) -}}
  {{- end -}}
{{- end -}}
{{- $installed | default $wanted -}}
{{- end -}}

{{/*
The replicas of the StatefulSet. A pod that is taken away still counts as a voter, so the chart never lowers the number.
What `kubectl scale` has set holds until replicaCount is changed; that includes 0 during a restore.
*/}}
{{- define "raftkv.replicas" -}}
{{- $name := include "raftkv.name" . -}}
{{- $wanted := .Values.replicaCount | default 3 | int -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $running := dig "spec" "replicas" 0 $installed | int -}}
{{- $previous := dig "metadata" "annotations" "raftkv.io/replica-count" "3" $installed | int -}}
{{- $claim := printf "data-%s-%d" $name $wanted -}}
{{- if and $installed (eq $wanted $previous) -}}
  {{- $wanted = $running -}}
{{- else if lt $wanted $running -}}
  {{- $last := sub $running 1 -}}
  {{- fail (printf "replicaCount is %d, but the cluster has %d members, and stopping voters can cost the quorum. To keep them, set replicaCount=%d. To shrink, run `raftkv member remove %s-%d` and `kubectl scale statefulset %s --replicas=%d`, repeat that for each further member, and upgrade then" $wanted $running $running $name $last $name $last) -}}
{{- else if and (gt $wanted $running) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim) -}}
  {{- fail (printf "replicaCount is %d, but the claim %s shows that the cluster had more members: set replicaCount to their number, or delete the claims of members that were removed" $wanted $claim) -}}
{{- end -}}
{{- $wanted -}}
{{- end -}}

{{/* Not empty if the release has a claim of backups without the policy "keep", as charts up to 0.3.2 made it. */}}
{{- define "raftkv.hasUnprotectedBackups" -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "%s-backups" (include "raftkv.name" .)) -}}
{{- $annotations := dig "metadata" "annotations" dict $claim -}}
{{- if and (eq (get $annotations "meta.helm.sh/release-name") .Release.Name) (ne (get $annotations "helm.sh/resource-policy") "keep") -}}
  true
{{- end -}}
{{- end -}}

{{/* Selectors use only `app: NAME`, because that of an installed StatefulSet cannot change. */}}
{{- define "raftkv.labels" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service | quote }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | quote }}
{{- end -}}
