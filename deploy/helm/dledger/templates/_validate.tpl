{{/* These checks involve several values or installed objects. values.schema.json checks the rest. */}}
{{- define "dledger.validate" -}}
{{- include "dledger.validateSecurity" . }}
{{- include "dledger.validateGroups" . }}
{{- include "dledger.validateGroupCount" . }}
{{- include "dledger.validateSite" . }}
{{- include "dledger.validateExternal" . }}
{{- include "dledger.validateSettings" . }}
{{- include "dledger.validateExtras" . }}
{{- end }}

{{- define "dledger.validateGroups" -}}
{{- $taken := list "broker" "brokers" "namesrv" "namesrvs" "grpc" "console" }}
{{- range include "dledger.groups" . | fromJsonArray }}
  {{- if or (has .name $taken) (and (ne .name "broker-a") (has .headless $taken)) }}
    {{- fail (printf "groups: the name %q is already used by another group or object of this chart. Choose another name." .name) }}
  {{- end }}
  {{- $taken = concat $taken (list .name .headless) }}
  {{- /* _health.tpl repeats this check for `helm template`. This one also applies with --no-hooks. */}}
  {{- $installed := lookup "apps/v1" "StatefulSet" $.Release.Namespace .app }}
  {{- $replicas := dig "spec" "replicas" 0 $installed | int }}
  {{- if and $replicas (ne $replicas (int .members)) (not .join) }}
    {{- fail (printf (include "dledger.membersChanged" .) .name $replicas (int .members)) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Helm would delete the StatefulSets of the last groups, and their messages would be unreachable. */}}
{{- define "dledger.validateGroupCount" -}}
{{- $names := list }}
{{- range include "dledger.groups" . | fromJsonArray }}{{ $names = append $names .name }}{{ end }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace "settings" | dig "metadata" "annotations" "dledger/group-count" "1" }}
{{- range untilStep 1 (int $installed) 1 }}
  {{- $name := include "dledger.numberedGroup" (dict "root" $ "number" .) }}
  {{- if and (not (has $name $names)) (lookup "apps/v1" "StatefulSet" $.Release.Namespace $name) }}
    {{- fail (printf "groupCount was %s, and the new values would remove %s with its messages. Retire that group and delete its StatefulSet first." $installed $name) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Renders a format for printf, whose arguments are a group's name and its old and new size. */}}
{{- define "dledger.membersChanged" -}}
groups: %s has %d members, but the values specify %d. Membership is stored in the group's log. To change it, follow "Change the members of a group" in docs/guide/operations/kubernetes.md.
{{- end }}

{{- define "dledger.validateSite" -}}
{{- $site := include "dledger.site" . | fromJson }}
{{- if and (not $site.otherNamespace) (or (not $site.isMain) $site.otherNetworks) }}
  {{- fail "site.other.namespace is missing. Set it to the namespace of the other site's release." }}
{{- end }}
{{- if eq $site.otherNamespace .Release.Namespace }}
  {{- fail (printf "Both sites use the namespace %s, so their pods would have the same DNS names. Install the standby site in another namespace." .Release.Namespace) }}
{{- end }}
{{- end }}

{{- define "dledger.validateExternal" -}}
{{- $external := .Values.external }}
{{- $nodePorts := eq $external.type "NodePort" }}
{{- $owners := dict }}
{{- range $name := list "namesrv" "grpc" }}
  {{- $service := get $external $name }}
  {{- if and $nodePorts $service.enabled $service.port }}
    {{- $key := printf "node port %d" (int $service.port) }}
    {{- with get $owners $key }}{{ fail (printf "%s and external.%s both use %s. Give each its own port." . $name $key) }}{{ end }}
    {{- $_ := set $owners $key (print "external." $name) }}
  {{- end }}
{{- end }}
{{- range $group := include "dledger.groupValues" . | fromJsonArray }}
  {{- $own := .external | default dict }}
  {{- if eq $external.type "None" }}
    {{- if $own }}
      {{- fail (printf "groups: %s has an external address, but external.type is None. Set it to LoadBalancer or NodePort." .name) }}
    {{- end }}
  {{- else if not $own.host }}
    {{- fail (printf "groups: %s needs external.host, because external.type is %s. Set it to the host at which clients reach the group's Service." .name $external.type) }}
  {{- else if and $nodePorts (not $own.port) }}
    {{- fail (printf "groups: %s needs external.port, because external.type is NodePort. Choose a free node port, such as 30911; that port minus 2 must also be free." .name) }}
  {{- else }}
    {{- $port := $own.port | default 10911 | int }}
    {{- range list $port (sub $port 2) }}
      {{- $key := ternary (printf "node port %d" .) (printf "port %d of %s" . $own.host) $nodePorts }}
      {{- with get $owners $key }}
        {{- fail (printf "%s and %s both use %s. Give each its own port; a group also uses its port minus 2." . $group.name $key) }}
      {{- end }}
      {{- $_ := set $owners $key $group.name }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Additional settings must not repeat or contradict the settings that the chart manages. */}}
{{- define "dledger.validateSettings" -}}
{{- $fixed := "The chart's Services, probes and volumes depend on it." }}
{{- $managed := dict
  "(node|members|groups|broker_name|ledger\\.peers|ledger\\.join)" "Use groups instead."
  "group_count" "Use groupCount instead."
  "stable_address" "Use external.type and the group's external.host instead."
  "drain_ms" "Use rollout.drainSeconds instead."
  "cluster_name" "Use clusterName instead."
  "namesrv" "Use namesrv.replicas and site.other instead."
  "proxy_protocol_from" "Use external.proxyProtocolFrom instead."
  "access" "Use the values under access instead."
  "(tls|ledger\\.tls_\\w+)" "Use the values under tls instead."
  "(listen|vip|data_dir|ledger\\.listen|(grpc|metrics)\\.(listen|enabled))" $fixed }}
{{- range $server := list "broker" "namesrv" }}
  {{- range $line := include "dledger.toml" (dict "table" (get $.Values $server).settings "prefix" "") | splitList "\n" }}
    {{- range $pattern, $advice := $managed }}
      {{- if regexMatch (printf "^%s[. ]" $pattern) $line }}
        {{- fail (printf "%s.settings cannot set %s. %s" $server (splitList " " $line | first) $advice) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Kubernetes would ignore some of these mistakes, and report others only after it has stopped a pod. */}}
{{- define "dledger.validateExtras" -}}
{{- range $server := list "broker" "namesrv" }}
  {{- $values := get $.Values $server }}
  {{- $own := list "settings" "data" "tmp" "access" "tls" "members" }}
  {{- $volumes := list }}
  {{- range $values.extraVolumes }}
    {{- if has .name (concat $own $volumes) }}
      {{- fail (printf "%s.extraVolumes: the name %q is already used by another volume. Choose another name." $server .name) }}
    {{- end }}
    {{- $volumes = append $volumes .name }}
  {{- end }}
  {{- $paths := list "/etc/dledger" "/data" "/tmp" "/run/dledger/access" "/run/dledger/tls" "/run/dledger/members" }}
  {{- range $values.extraVolumeMounts }}
    {{- if not (has .name $volumes) }}
      {{- fail (printf "%s.extraVolumeMounts: %s.extraVolumes has no volume named %q." $server $server .name) }}
    {{- end }}
    {{- if has (clean .mountPath) $paths }}
      {{- fail (printf "%s.extraVolumeMounts: another volume is mounted at %s. Choose another path." $server .mountPath) }}
    {{- end }}
    {{- $paths = append $paths (clean .mountPath) }}
  {{- end }}
{{- end }}
{{- range .Values.broker.extraEnv }}
  {{- if eq .name "INDEX" }}{{ fail "broker.extraEnv cannot set INDEX, which holds the member's number." }}{{ end }}
{{- end }}
{{- with .Values.broker.serviceAccount }}
  {{- if and .annotations (not .create) }}
    {{- fail "broker.serviceAccount has annotations, but create is false. Set create to true, or annotate the existing account yourself." }}
  {{- end }}
{{- end }}
{{- end }}
