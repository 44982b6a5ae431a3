{{- include "dledger.validate" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: settings
  namespace: {{ quote .Release.Namespace }}
  annotations: {dledger/group-count: {{ include "dledger.groupCount" . | quote }}}
data:
  namesrv.toml: |
    {{- include "dledger.namesrvSettings" . | trim | nindent 4 }}
  {{- range include "dledger.groups" . | fromJsonArray }}
  {{ .app }}.toml: |
    {{- include "dledger.brokerSettings" (dict "root" $ "group" .) | nindent 4 }}
  {{- end }}
