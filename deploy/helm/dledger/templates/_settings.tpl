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

{{/* Renders the settings that brokers and name servers have in common. */}}
{{- define "dledger.securitySettings" -}}
{{- with .Values.external.proxyProtocolFrom }}
proxy_protocol_from = {{ toJson . }}
{{- end }}
{{- if ne .Values.access.mode "disabled" }}
access.mode = "{{ .Values.access.mode }}"
access.key_file = "/run/dledger/access/cluster.key"
{{- end }}
{{- if ne .Values.tls.mode "disabled" }}
tls.mode = "{{ .Values.tls.mode }}"
tls.certificate = "/run/dledger/tls/tls.crt"
tls.key = "/run/dledger/tls/tls.key"
tls.ca = "/run/dledger/tls/ca.crt"
tls.connect = {{ .Values.tls.connect }}
tls.client_certificates = "{{ .Values.tls.clientCertificates }}"
{{- end }}
{{- end }}

{{/* In both kinds of file, the containers' arguments override the listen addresses with [::]. */}}
{{- define "dledger.namesrvSettings" -}}
listen = "0.0.0.0:9876"
data_dir = "/data/namesrv"
metrics.listen = "0.0.0.0:5558"
{{- include "dledger.securitySettings" . }}
{{ include "dledger.toml" (dict "table" .Values.namesrv.settings "prefix" "") }}
{{- end }}

{{/* Renders the settings file of one group. The argument is a dict with the keys root and group. */}}
{{- define "dledger.brokerSettings" -}}
{{- $site := include "dledger.site" .root | fromJson }}
{{- $join := or .group.join (not $site.isMain) }}
{{- $values := .root.Values -}}
cluster_name = {{ toRawJson $values.clusterName }}
broker_name = "{{ .group.name }}"
listen = "0.0.0.0:10911"
data_dir = "/data/broker"
namesrv = {{ include "dledger.allNameServers" .root }}
ledger.listen = "0.0.0.0:10912"
metrics.listen = "0.0.0.0:5557"
{{- include "dledger.securitySettings" .root }}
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
