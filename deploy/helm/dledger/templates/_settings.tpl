{{/*
Renders a nested map as TOML lines with dotted keys. Helm's toToml is not suitable, because it can
write integers as floats, which the servers reject.
*/}}
{{- define "dledger.toml" -}}
{{- range $key, $value := .table }}
  {{- if kindIs "map" $value }}
    {{- include "dledger.toml" (dict "table" $value "prefix" (print $.prefix $key ".")) }}
  {{- else if not (kindIs "invalid" $value) }}
    {{- printf "%s%s = %s\n" $.prefix $key (toRawJson $value) }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "dledger.namesrvSettings" -}}
listen = "[::]:9876"
data_dir = "/data/namesrv"
metrics.listen = "[::]:5558"
{{- /* With node ports, the groups' external hosts reach the name servers too. */}}
{{- $hosts := list }}
{{- if eq .Values.external.type "NodePort" }}
  {{- range include "dledger.groups" . | fromJsonArray }}{{ $hosts = append $hosts .host }}{{ end }}
{{- end }}
{{- include "dledger.securitySettings" (dict "root" . "services" (list "namesrv" "*.namesrvs") "hosts" $hosts) }}
{{ include "dledger.toml" (dict "table" .Values.namesrv.settings "prefix" "") }}
{{- end }}

{{/* Renders the settings file of one group. The argument is a dict with the keys root and group. */}}
{{- define "dledger.brokerSettings" -}}
{{- $site := include "dledger.site" .root | fromJson }}
{{- $join := or .group.join (not $site.isMain) }}
{{- $values := .root.Values -}}
cluster_name = {{ toRawJson $values.clusterName }}
broker_name = "{{ .group.name }}"
listen = "[::]:10911"
stable_address = "{{ .group.address }}"
drain_ms = {{ mul $values.rollout.drainSeconds 1000 }}
data_dir = "/data/broker"
namesrv = {{ include "dledger.allNameServers" .root }}
ledger.listen = "[::]:10912"
metrics.listen = "[::]:5557"
{{- $services := list .group.name "grpc" (print "*." .group.headless) }}
{{- include "dledger.securitySettings" (dict "root" .root "services" $services "hosts" (list .group.host)) }}
{{- if $values.tls.members.enabled }}
ledger.tls_certificate = "/run/dledger/members/tls.crt"
ledger.tls_key = "/run/dledger/members/tls.key"
ledger.tls_ca = "/run/dledger/members/ca.crt"
{{- end }}
{{- if not $site.isMain }}
node = "{{ $site.prefix }}0" # For `dledger health`. Each broker's arguments override this.
{{- end }}
{{- if $join }}
ledger.join = true
{{- end }}
{{- /* dledger.servers spreads the first pods of all groups over the nodes. */}}
{{- if and (ne (include "dledger.groupCount" .root) "1") (not (hasKey $values.broker.settings "preferred_leader")) }}
preferred_leader = "{{ $site.prefix }}0"
{{- end }}
{{ include "dledger.toml" (dict "table" $values.broker.settings "prefix" "") }}
[members]
{{- range until (int .group.members) }}
{{ $site.prefix }}{{ . }} = "{{ $.group.app }}-{{ . }}.{{ $.group.headless }}.{{ $.root.Release.Namespace }}.svc:10911"
{{- end }}
{{- /* Without ledger.join, this entry would be one of the initial voters. */}}
{{- if and $join $site.otherNamespace }}
{{ $site.otherPrefix }}0 = "{{ .group.app }}-0.{{ .group.headless }}.{{ $site.otherNamespace }}.svc:10911" # other site
{{- end }}
{{- end }}
