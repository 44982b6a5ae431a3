{{- define "dledger.brokerContainer" -}}
args:
  - broker
  - --config=/etc/dledger/{{ .group.app }}.toml
  - --set=node={{ (include "dledger.site" .root | fromJson).prefix }}$(INDEX)
{{- end }}

{{- if (.Values.broker.serviceAccount).create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "dledger.serviceAccountName" .Values.broker | quote }}
  namespace: {{ quote .Release.Namespace }}
  annotations: {{ .Values.broker.serviceAccount.annotations | default dict | toJson }}
{{- end }}

{{- $index := dict "fieldRef" (dict "fieldPath" "metadata.labels['apps.kubernetes.io/pod-index']") }}
{{- $env := list (dict "name" "INDEX" "valueFrom" $index) }}
{{- /* This gives the commands of `kubectl exec` the name servers, the authority and the key. */}}
{{- if (include "dledger.security" . | fromJson).issue }}
  {{- $env = append $env (dict "name" "DLEDGER_KEY_FILE" "value" "/run/dledger/access/cluster.key") }}
{{- end }}
{{- $groups := include "dledger.groups" . | fromJsonArray }}
{{- $site := include "dledger.site" . | fromJson }}
{{- range $groups }}
{{- $context := dict "root" $ "group" . }}
{{ include "dledger.clientService" (dict
  "root" $
  "name" .name
  "selector" (dict "app" .app)
  "ports" (dict "main" 10911 "vip" 10909)
  "external" (pick . "port" "annotations")) }}
{{ include "dledger.servers" (dict
  "root" $
  "server" "broker"
  "app" .app
  "headless" .headless
  "replicas" .members
  "port" 10911
  "metricsPort" 5557
  "settings" (include "dledger.brokerSettings" $context)
  "env" $env
  "container" (include "dledger.brokerContainer" $context)) }}
{{- if $.Values.networkPolicy.enabled }}
---
# Without access control or certificates, members trust every peer that reaches port 10912.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: {{ .app }}, namespace: {{ quote $.Release.Namespace }}}
spec:
  podSelector:
    matchLabels: {app: {{ .app }}}
  ingress:
    - ports: [{port: 10911}, {port: 10909}, {port: 8081}, {port: 5557}]
    - ports: [{port: 10912}]
      from:
        - podSelector:
            matchLabels: {app: {{ .app }}}
        {{- range $site.otherNetworks }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
        {{- if and $site.otherNamespace (not $site.otherNetworks) }}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote $site.otherNamespace }}}
          podSelector:
            matchLabels: {app: {{ .app }}}
        {{- end }}
{{- end }}
{{- end }}

{{- /* Any broker serves gRPC for all groups. */}}
{{- $selector := dict "app.kubernetes.io/name" "dledger" "app.kubernetes.io/component" "broker" }}
{{- $external := .Values.external.grpc }}
{{ include "dledger.clientService" (dict
  "root" .
  "name" "grpc"
  "selector" $selector
  "ports" (dict "main" 8081)
  "external" (ternary $external nil $external.enabled)) }}
