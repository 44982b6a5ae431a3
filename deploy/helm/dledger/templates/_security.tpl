{{/*
Renders the effective security values as a JSON object. The value `secure` stands for three others.
`secrets` maps the names of the volumes that both kinds of server need to their Secrets.
*/}}
{{- define "dledger.security" -}}
{{- $secure := .Values.secure | default false }}
{{- $access := .Values.access.mode | default (ternary "enforcing" "" $secure) }}
{{- $tls := .Values.tls.mode | default (ternary "enforcing" "disabled" $secure) }}
{{- $issue := or $secure .Values.tls.issue | default false }}
{{- $keySecret := .Values.access.secretName | default "dledger-cluster-key" }}
{{- $secrets := dict }}
{{- if or $issue (ne $access "disabled") }}{{ $_ := set $secrets "access" $keySecret }}{{ end }}
{{- if and (not $issue) (ne $tls "disabled") }}{{ $_ := set $secrets "tls" .Values.tls.secretName }}{{ end }}
{{- toJson (dict "access" $access "tls" $tls "issue" $issue "keySecret" $keySecret "secrets" $secrets) }}
{{- end }}

{{/* Renders the line of the secret file that gives the commands their name servers. */}}
{{- define "dledger.machinesLine" -}}
machines {{ include "dledger.nameServers" . | fromJsonArray | join " " | replace ":9876" "" }}
{{- end }}

{{- define "dledger.validateSecurity" -}}
{{- $security := include "dledger.security" . | fromJson }}
{{- if not $security.access }}
  {{- fail "Choose how the cluster is protected. Set secure=true for access control and TLS, or access.mode=disabled if every pod and network that can reach it is trusted. To upgrade a release that has no access control, set the latter." }}
{{- end }}
{{- range $name := list "access" "tls" }}
  {{- if and $.Values.secure (ne (get $security $name) "enforcing") }}
    {{- fail (printf "secure is true, but %s.mode is %s. Remove one of these values." $name (get $security $name)) }}
  {{- end }}
{{- end }}
{{- if and (eq .Values.external.type "LoadBalancer") (ne $security.access "enforcing") (not .Values.external.sourceRanges) }}
  {{- fail "external.type is LoadBalancer, so anyone could read, send and delete messages. Enforce access control, or list the trusted networks in external.sourceRanges." }}
{{- end }}
{{- if and (eq $security.tls "enforcing") (not .Values.tls.connect) }}
  {{- fail "tls.mode is enforcing and tls.connect is false, so the servers would refuse each other. Set tls.connect to true." }}
{{- end }}
{{- if and (eq $security.tls "disabled") (ne .Values.tls.clientCertificates "none") }}
  {{- fail (printf "tls.clientCertificates is %s, but tls.mode is disabled. Set tls.mode to permissive or enforcing." .Values.tls.clientCertificates) }}
{{- end }}
{{- if and $security.issue .Values.console.enabled (eq .Values.tls.clientCertificates "required") }}
  {{- fail "tls.clientCertificates is required, but the console has no certificate if the servers issue their own. Set it to optional, or bring your own certificates." }}
{{- end }}
{{- if and $security.issue (eq $security.tls "disabled") }}
  {{- fail "tls.issue is true, but tls.mode is disabled. Set tls.mode to permissive or enforcing." }}
{{- end }}
{{- if and .Values.tls.issueNames (not $security.issue) }}
  {{- fail "tls.issueNames applies only to certificates that the servers issue. Set secure or tls.issue to true." }}
{{- end }}
{{- end }}

{{/*
Renders the settings that brokers and name servers have in common. The argument is a dict with the
keys root, services (the names that reach the server, without the namespace) and hosts (other names).
*/}}
{{- define "dledger.securitySettings" -}}
{{- $values := .root.Values }}
{{- $security := include "dledger.security" .root | fromJson }}
{{- with $values.external.proxyProtocolFrom }}
proxy_protocol_from = {{ toJson . }}
{{- end }}
access.mode = "{{ $security.access }}"
{{- if $security.secrets.access }}
access.key_file = "/run/dledger/access/cluster.key"
{{- end }}
{{- if ne $security.tls "disabled" }}
tls.mode = "{{ $security.tls }}"
{{- if $security.issue }}
{{- $names := list }}
{{- range .services }}
  {{- $name := printf "%s.%s" . $.root.Release.Namespace }}
  {{- if not (hasPrefix "*" .) }}{{ $names = concat $names (list . $name) }}{{ end }}
  {{- $names = concat $names (list (print $name ".svc") (print $name ".svc.cluster.local")) }}
{{- end }}
tls.issue = true
tls.issue_names = {{ concat $names .hosts ($values.tls.issueNames | default list) | uniq | toJson }}
{{- else }}
tls.certificate = "/run/dledger/tls/tls.crt"
tls.key = "/run/dledger/tls/tls.key"
tls.ca = "/run/dledger/tls/ca.crt"
{{- end }}
tls.connect = {{ $values.tls.connect }}
tls.client_certificates = "{{ $values.tls.clientCertificates }}"
{{- with $values.tls.plainTextFrom }}
tls.plain_text_from = {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}
