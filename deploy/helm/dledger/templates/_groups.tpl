{{/* Renders groupCount, with a default for `helm upgrade --reuse-values`. */}}
{{- define "dledger.groupCount" -}}
{{ .Values.groupCount | default 1 | int }}
{{- end }}

{{/* Renders the name that the setting group_count gives a further group. The argument is a dict with the keys root and number. */}}
{{- define "dledger.numberedGroup" -}}
{{ (first .root.Values.groups).name | trimSuffix "-a" }}-{{ substr .number (add1 .number | int) "abcdefghijklmnopqrstuvwxyz" }}
{{- end }}

{{/*
Renders the values under groups as a JSON array, followed by the groups that groupCount adds. These
do not inherit join, because a new group with that value would never be founded.
*/}}
{{- define "dledger.groupValues" -}}
{{- $groups := .Values.groups }}
{{- $first := first $groups }}
{{- $listed := list }}
{{- range $groups }}{{ $listed = append $listed .name }}{{ end }}
{{- range $number := untilStep 1 (include "dledger.groupCount" . | int) 1 }}
  {{- $group := dict "name" (include "dledger.numberedGroup" (dict "root" $ "number" $number)) "members" $first.members }}
  {{- if and (eq $.Values.external.type "NodePort") ($first.external).port }}
    {{- $_ := set $group "external" (merge (dict "port" (add $first.external.port (mul 100 $number))) $first.external) }}
  {{- end }}
  {{- if not (has $group.name $listed) }}{{ $groups = append $groups $group }}{{ end }}
{{- end }}
{{- toJson $groups }}
{{- end }}

{{/*
Renders the broker groups as a JSON array, with defaults and derived names filled in.

The objects of broker-a are named "broker" and "brokers". A StatefulSet's name is part of the names
of its volumes and members, and its selector is immutable, so these names must never change.
*/}}
{{- define "dledger.groups" -}}
{{- $groups := list }}
{{- range include "dledger.groupValues" . | fromJsonArray }}
  {{- $first := eq .name "broker-a" }}
  {{- $external := .external | default dict }}
  {{- $host := printf "%s.%s.svc" .name $.Release.Namespace }}
  {{- $port := 10911 }}
  {{- if ne $.Values.external.type "None" }}
    {{- $host = $external.host | default "" }}
    {{- $port = $external.port | default 10911 | int }}
  {{- end }}
  {{- $groups = append $groups (dict
    "name" .name
    "members" (.members | default 3)
    "join" (.join | default false)
    "app" (ternary "broker" .name $first)
    "headless" (ternary "brokers" (printf "%s-members" .name) $first)
    "host" $host
    "port" $port
    "address" (printf (ternary "[%s]:%d" "%s:%d" (contains ":" $host)) $host $port)
    "annotations" ($external.annotations | default dict)) }}
{{- end }}
{{- toJson $groups }}
{{- end }}

{{/* Renders this release's name server addresses as a JSON array. */}}
{{- define "dledger.nameServers" -}}
{{- $addresses := list }}
{{- range until (int .Values.namesrv.replicas) }}
  {{- $addresses = append $addresses (printf "namesrv-%d.namesrvs.%s.svc:9876" . $.Release.Namespace) }}
{{- end }}
{{- toJson $addresses }}
{{- end }}

{{/* Renders the hosts for which the server certificate must be valid, one per line. */}}
{{- define "dledger.certificateNames" -}}
{{- $domain := printf "%s.svc" .Release.Namespace }}
{{- $names := list (print "namesrv." $domain) (print "*.namesrvs." $domain) (print "grpc." $domain) }}
{{- range include "dledger.groups" . | fromJsonArray }}
  {{- $names = concat $names (list .host (printf "*.%s.%s" .headless $domain)) }}
{{- end }}
{{- $names | uniq | join "\n" }}
{{- end }}
