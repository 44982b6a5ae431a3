{{/*
Renders the broker groups as a JSON array, with defaults and derived names filled in.

The objects of broker-a are named "broker" and "brokers". A StatefulSet's name is part of the names
of its volumes and members, and its selector is immutable, so these names must never change.
*/}}
{{- define "dledger.groups" -}}
{{- $groups := list }}
{{- range .Values.groups }}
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
