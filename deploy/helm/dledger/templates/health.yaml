{{- /*
`dledger health` runs as `helm test`, and before an upgrade. A StatefulSet whose pods start in
parallel stops a member even while another one is down, so the group could lose its majority.

Before an upgrade, the ConfigMap still has the previous settings. The pre-upgrade pod therefore mounts
every Secret that exists, and checks the groups that are installed.
*/}}
{{- $groups := include "dledger.groups" . | fromJsonArray }}
{{- $installed := list }}
{{- range $groups }}
  {{- if lookup "apps/v1" "StatefulSet" $.Release.Namespace .app }}{{ $installed = append $installed . }}{{ end }}
{{- end }}
{{- $hooks := dict "test" $groups }}
{{- if and .Values.rollout.requireHealthy $installed }}{{ $_ := set $hooks "pre-upgrade" $installed }}{{ end }}
{{- $secrets := dict "access" .Values.access.secretName "tls" .Values.tls.secretName "members" .Values.tls.members.secretName }}
{{- range $hook, $checked := $hooks }}
---
apiVersion: v1
kind: Pod
metadata:
  name: health-{{ $hook }}
  namespace: {{ quote $.Release.Namespace }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  {{- include "dledger.podFields" $ | nindent 2 }}
  {{- with include "dledger.placement" $.Values.broker | trim }}{{ nindent 2 . }}{{ end }}
  containers:
    - name: health
      {{- include "dledger.containerFields" $ | nindent 6 }}
      args:
        - health
        - --broker-config=/etc/dledger/{{ (first $checked).app }}.toml
        - --wait={{ $.Values.rollout.healthWaitSeconds }}
        {{- if eq $hook "pre-upgrade" }}
        - --no-stable-address # The purpose of the upgrade may be to fix an unreachable external host.
        {{- end }}
        {{- range $checked }}
        - --brokerName={{ .name }}
        {{- end }}
      resources:
        requests: {cpu: 50m, memory: 128Mi}
        limits: {memory: 256Mi}
      volumeMounts:
        - {name: settings, mountPath: /etc/dledger}
        - {name: tmp, mountPath: /tmp}
        {{- range $name, $_ := $secrets }}
        - {name: {{ $name }}, mountPath: /run/dledger/{{ $name }}, readOnly: true}
        {{- end }}
  volumes:
    - name: settings
      configMap: {name: settings}
    - name: tmp
      emptyDir: {}
    {{- range $name, $secret := $secrets }}
    - name: {{ $name }}
      secret: {secretName: {{ quote $secret }}, defaultMode: 288, optional: true} # 0440 in octal
    {{- end }}
{{- end }}
