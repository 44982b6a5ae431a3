{{- define "dledger.namesrvContainer" -}}
args:
  - namesrv
  - --config=/etc/dledger/namesrv.toml
lifecycle:
  preStop: # Keep serving until the pod has been removed from the Service.
    exec: {command: [sleep, "{{ .Values.rollout.drainSeconds }}"]}
{{- end }}

{{- $external := .Values.external.namesrv }}
{{ include "dledger.clientService" (dict
  "root" .
  "name" "namesrv"
  "selector" (dict "app" "namesrv")
  "ports" (dict "main" 9876)
  "external" (ternary $external nil $external.enabled)) }}
{{ include "dledger.servers" (dict
  "root" .
  "server" "namesrv"
  "app" "namesrv"
  "headless" "namesrvs"
  "replicas" .Values.namesrv.replicas
  "port" 9876
  "metricsPort" 5558
  "settings" (include "dledger.namesrvSettings" .)
  "container" (include "dledger.namesrvContainer" .)) }}
