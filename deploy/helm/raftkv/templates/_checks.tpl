{{/* Refuses values and upgrades that cannot work. Helm renders before it applies, so a refusal changes nothing. */}}

{{/* A quantity in bytes. The API server rewrites quantities, such as 1024Mi to 1Gi, so their texts cannot be compared. */}}
{{- define "raftkv.bytes" -}}
{{- $unit := regexFind "[mkMGTPE]i?$|Ki$" (toString .) -}}
{{- $bytes := toString . | trimSuffix $unit | float64 -}}
{{- range until (get (dict "k" 1 "K" 1 "M" 2 "G" 3 "T" 4 "P" 5 "E" 6) (trimSuffix "i" $unit) | int) -}}
  {{- $bytes = mulf $bytes (hasSuffix "i" $unit | ternary 1024 1000) -}}
{{- end -}}
{{- divf $bytes (eq $unit "m" | ternary 1000 1) | ceil | int64 -}}
{{- end -}}

{{/* The data directory that these settings give in the image, or nothing if it is not on the member's volume. */}}
{{- define "raftkv.dataDir" -}}
{{- $path := .data_dir | default "/var/lib/raftkv" -}}
{{- $path = isAbs $path | ternary $path (printf "/etc/raftkv/%s" $path) | clean -}}
{{- if hasPrefix "/var/lib/raftkv/" (printf "%s/" $path) -}}
  {{- $path -}}
{{- end -}}
{{- end -}}

{{/* The settings must fit each other, and the pod's volume and ports. Takes the settings and the number of members. */}}
{{- define "raftkv.checkSettings" -}}
{{- $settings := index . 0 -}}
{{- $isAlone := eq (index . 1) 1 -}}
{{- if not (include "raftkv.dataDir" $settings) -}}
  {{- fail (printf "settings.data_dir is %q, which is not on the member's volume: remove it, or name a directory in /var/lib/raftkv" $settings.data_dir) -}}
{{- end -}}
{{- $heartbeat := $settings.heartbeat_ms | default 100 | int64 -}}
{{- $timeout := $settings.election_timeout_ms | default 1000 | int64 -}}
{{- if or (lt $heartbeat 25) (gt $heartbeat 60000) -}}
  {{- fail (printf "settings.heartbeat_ms is %d, and the members would not start: set it from 25 to 60000" $heartbeat) -}}
{{- else if lt $timeout (mul 3 $heartbeat) -}}
  {{- fail (printf "settings.election_timeout_ms is %d, less than 3 heartbeats of %d ms, and the members would not start: set it to at least %d" $timeout $heartbeat (mul 3 $heartbeat)) -}}
{{- end -}}
{{- range $setting, $port := dict "listen" 2379 "listen_peer" 2380 -}}
  {{- with get $settings $setting -}}
    {{- $isReached := false -}}
    {{- range splitList "," . -}}
      {{- $isLocal := regexMatch "^(127\\.|localhost:|\\[::1\\])" (trim .) -}}
      {{- if and (eq (splitList ":" . | last | trim | atoi) $port) (or (not $isLocal) (and $isAlone (eq $setting "listen_peer"))) -}}
        {{- $isReached = true -}}
      {{- end -}}
    {{- end -}}
    {{- if not $isReached -}}
      {{- fail (printf "settings.%s is %q, but other pods connect to port %d of the pod's address: remove it, or include \"*:%d\"" $setting . $port $port) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The settings of a StatefulSet as a JSON object. As in a member, the last variable of a name counts, and a flag wins. */}}
{{- define "raftkv.installedSettings" -}}
{{- $all := dict -}}
{{- range .spec.template.spec.containers -}}
  {{- if eq .name "raftkv" -}}
    {{- range .env -}}
      {{- $_ := set $all (.name | trimPrefix "RAFTKV_" | lower) .value -}}
    {{- end -}}
    {{- range .args -}}
      {{- $flag := splitn "=" 2 . -}}
      {{- $_ := set $all ($flag._0 | trimPrefix "--" | replace "-" "_") $flag._1 -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- toJson $all -}}
{{- end -}}

{{/* What a rolling update cannot change, and a stopped cluster can. Takes the installed StatefulSet and the new settings. */}}
{{- define "raftkv.checkRollingUpdate" -}}
{{- $installed := index . 0 -}}
{{- $new := index . 1 -}}
{{- if $installed.spec.replicas -}}
  {{- $old := include "raftkv.installedSettings" $installed | fromJson -}}
  {{- $stop := printf "stop all members with `kubectl scale statefulset %s --replicas=0`" $installed.metadata.name -}}
  {{- if and $old.cluster_name (ne $old.cluster_name $new.cluster_name) -}}
    {{- fail (printf "settings.cluster_name is %q, but the members' data belongs to the cluster %q, and they would not start: set settings.cluster_name=%s. To rename the cluster, save a backup, %s, upgrade, and restore the backup under the new name (docs/backups.md)" $new.cluster_name $old.cluster_name $old.cluster_name $stop) -}}
  {{- end -}}
  {{- range list "cert_file" "peer_cert_file" -}}
    {{- if ne (empty (get $old .)) (empty (get $new .)) -}}
      {{- fail (printf "this upgrade switches TLS %s, and members with and without TLS cannot reach each other: keep tls.secretName as it was. To switch, %s, upgrade, and scale back to %d" (empty (get $new .) | ternary "off" "on") $stop (int $installed.spec.replicas)) -}}
    {{- end -}}
  {{- end -}}
  {{- $dataDir := include "raftkv.dataDir" $old -}}
  {{- if and $dataDir (ne $dataDir (include "raftkv.dataDir" $new)) -}}
    {{- fail (printf "this upgrade changes the data directory, and the members would start without their data: set settings.data_dir=%s. To change it, %s, move the files on each volume, and upgrade" $dataDir $stop) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Kubernetes refuses any change of a claim template. Takes the installed StatefulSet and the values of `storage`. */}}
{{- define "raftkv.checkStorage" -}}
{{- $name := (index . 0).metadata.name -}}
{{- $old := (first (index . 0).spec.volumeClaimTemplates).spec -}}
{{- $new := index . 1 -}}
{{- $size := $old.resources.requests.storage -}}
{{- $class := $old.storageClassName | default "" -}}
{{- $delete := printf "run `kubectl delete statefulset %s --cascade=orphan`, which leaves the pods running, and upgrade" $name -}}
{{- if ne (include "raftkv.bytes" $size) (include "raftkv.bytes" $new.size) -}}
  {{- fail (printf "storage.size is %v, but the StatefulSet has %s, which Kubernetes cannot change: set storage.size=%s. To grow the volumes, grow each claim, %s (docs/kubernetes.md, \"Grow the volumes\")" $new.size $size $size $delete) -}}
{{- else if ne $class ($new.className | default "") -}}
  {{- fail (printf "storage.className is %q, but the StatefulSet has %q, which Kubernetes cannot change: set storage.className=%q. To give new claims another class, %s (docs/kubernetes.md, \"Grow the volumes\")" ($new.className | default "") $class $class $delete) -}}
{{- end -}}
{{- end -}}

{{/* Only a bound claim changes its size, and never to less than its volume has. Takes the claim and backup.size. */}}
{{- define "raftkv.checkBackupSize" -}}
{{- $claim := index . 0 -}}
{{- $size := $claim.spec.resources.requests.storage -}}
{{- $old := include "raftkv.bytes" $size | int64 -}}
{{- $new := include "raftkv.bytes" (index . 1) | int64 -}}
{{- $capacity := dig "status" "capacity" "storage" $size $claim | include "raftkv.bytes" | int64 -}}
{{- $isBound := eq (dig "status" "phase" "" $claim) "Bound" -}}
{{- if and (ne $new $old) (or (not $isBound) (le $new (min $old $capacity))) -}}
  {{- fail (printf "backup.size is %v, but the claim %s has %s, and can only grow, once it is bound: set backup.size=%s" (index . 1) $claim.metadata.name $size $size) -}}
{{- end -}}
{{- end -}}

{{/* A claim that has a class keeps it. Takes the claim and backup.className. */}}
{{- define "raftkv.checkBackupClass" -}}
{{- $claim := index . 0 -}}
{{- $old := $claim.spec.storageClassName -}}
{{- if and $old (index . 1) (ne $old (index . 1)) -}}
  {{- fail (printf "backup.className is %q, but the claim %s has %q, which Kubernetes cannot change: set backup.className=%s, or copy the backups to another place and delete the claim" (index . 1) $claim.metadata.name $old $old) -}}
{{- end -}}
{{- end -}}

{{/*
A rolling update replaces the pods from the highest number down, and waits for each. With the policy Parallel, it does not
wait for pods with lower numbers. So those that are not ready are still missing when it stops the highest ready one.
A cluster that has no quorum cannot lose it, and the upgrade may be its repair. Takes the installed StatefulSet.
*/}}
{{- define "raftkv.checkQuorum" -}}
{{- $name := .metadata.name -}}
{{- $replicas := int .spec.replicas -}}
{{- $quorum := add1 (div $replicas 2) -}}
{{- $ready := dig "status" "readyReplicas" 0 . | int -}}
{{- if and (ge $ready $quorum) (lt $ready $replicas) (ne .spec.updateStrategy.type "OnDelete") -}}
  {{- $unready := list -}}
  {{- $missing := list -}}
  {{- range until $replicas -}}
    {{- $podName := printf "%s-%d" $name . -}}
    {{- $isReady := false -}}
    {{- range dig "status" "conditions" list (lookup "v1" "Pod" $.metadata.namespace $podName) -}}
      {{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) -}}
    {{- end -}}
    {{- if $isReady -}}
      {{- $missing = $unready -}}
    {{- else -}}
      {{- $unready = append $unready $podName -}}
    {{- end -}}
  {{- end -}}
  {{- if and $missing (lt (sub $replicas (add1 (len $missing))) $quorum) -}}
    {{- fail (printf "an upgrade can restart another member while these are not ready, which would cost the quorum: %s. Repair them first (`raftkv doctor`). If the upgrade is the repair, see docs/kubernetes.md, \"Upgrade while a member is down\"" (join ", " $missing)) -}}
  {{- end -}}
{{- end -}}
{{- end -}}
