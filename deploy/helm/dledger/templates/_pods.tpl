{{/*
Renders the fields common to all pods, which satisfy the restricted Pod Security Standard. No pod
needs a token for the API server. A web identity token is a separate volume, which fsGroup makes readable.

OpenShift assigns the ids itself, and rejects other ones. An installation that already has fixed ids
there keeps them, because not every kind of volume can be handed to another user.
*/}}
{{- define "dledger.podFields" -}}
{{- $ids := .Values.userIds | default "auto" }}
{{- if and (eq $ids "auto") (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
  {{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace "namesrv" }}
  {{- $ids = dig "spec" "template" "spec" "securityContext" "runAsUser" 0 $installed | empty | ternary "assigned" "fixed" }}
{{- end -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- if ne $ids "assigned" }}
  runAsUser: 10001
  fsGroup: 10001
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Renders the fields common to all containers. */}}
{{- define "dledger.containerFields" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Renders a pod's scheduling constraints. The argument is .Values.broker or .Values.namesrv. */}}
{{- define "dledger.placement" -}}
{{- range $field, $value := pick . "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ dict $field $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* Renders the name of a server's service account, if any. The argument is as for dledger.placement. */}}
{{- define "dledger.serviceAccountName" -}}
{{- with .serviceAccount }}{{ .name | default (ternary "broker" "" (not (empty .create))) }}{{ end }}
{{- end }}

{{/*
Renders a StatefulSet of brokers or name servers, with its headless Service and its disruption budget.
The argument is a dict with the keys root, server ("broker" or "namesrv"), app, headless, replicas,
port, metricsPort, settings (the text of the settings file), container (additional container fields)
and optionally env (the chart's own variables).
*/}}
{{- define "dledger.servers" -}}
{{- $values := .root.Values }}
{{- $server := get $values .server }}
{{- $namespace := .root.Release.Namespace }}
{{- $secrets := (include "dledger.security" .root | fromJson).secrets }}
{{- if and $values.tls.members.enabled (eq .server "broker") }}{{ $_ := set $secrets "members" $values.tls.members.secretName }}{{ end -}}
---
apiVersion: v1
kind: Service
metadata: {name: {{ .headless }}, namespace: {{ quote $namespace }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Servers must find each other to become ready.
  selector: {app: {{ .app }}}
  ports: [{port: {{ .port }}}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ .app }}, namespace: {{ quote $namespace }}}
spec:
  maxUnavailable: 1
  {{- if (include "dledger.site" .root | fromJson).otherNamespace }}
  unhealthyPodEvictionPolicy: AlwaysAllow # No pod of a disconnected or superseded site is ready.
  {{- end }}
  selector:
    matchLabels: {app: {{ .app }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ .app }}, namespace: {{ quote $namespace }}}
spec:
  serviceName: {{ .headless }}
  replicas: {{ .replicas }} # The brokers' settings list each pod.
  podManagementPolicy: Parallel # The first pod cannot become ready without the others.
  minReadySeconds: {{ $values.rollout.minReadySeconds }}
  selector:
    matchLabels: {app: {{ .app }}}
  template:
    metadata:
      labels:
        app: {{ .app }}
        app.kubernetes.io/name: dledger
        app.kubernetes.io/component: {{ .server }}
      annotations:
        {{- $own := dict "checksum/settings" (sha256sum .settings) }}
        {{- /* A platform reads the account's annotations only when it admits a pod. */}}
        {{- with ($server.serviceAccount).annotations }}
          {{- $_ := set $own "checksum/service-account" (toJson . | sha256sum) }}
        {{- end }}
        {{- if not $values.monitoring.podMonitor.enabled }}
          {{- $own = merge $own (dict "prometheus.io/scrape" "true" "prometheus.io/port" (toString .metricsPort)) }}
        {{- end }}
        {{- mergeOverwrite $own $server.podAnnotations | toYaml | nindent 8 }}
    spec:
      terminationGracePeriodSeconds: 60
      {{- include "dledger.podFields" .root | nindent 6 }}
      {{- with include "dledger.serviceAccountName" $server }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- with include "dledger.placement" $server | trim }}{{ nindent 6 . }}{{ end }}
      {{- $spreadsLeaders := and (eq .server "broker") (ne (include "dledger.groupCount" .root) "1") }}
      {{- if or $server.onePerNode $spreadsLeaders }}
      affinity:
        podAntiAffinity:
          {{- if $server.onePerNode }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: {{ .app }}}
          {{- end }}
          {{- if $spreadsLeaders }}
          # A spread constraint for zones would disable the one for leaders on nodes without a zone.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {app: {{ .app }}}
          {{- end }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor # Otherwise a tainted control plane counts as an empty node.
          labelSelector:
            matchLabels: {app: {{ .app }}}
        {{- if $spreadsLeaders }}
        # This spreads the pods that have the same index, and therefore the preferred leaders.
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app.kubernetes.io/name: dledger, app.kubernetes.io/component: broker}
          matchLabelKeys: [apps.kubernetes.io/pod-index]
        {{- else }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app: {{ .app }}}
        {{- end }}
      containers:
        - name: {{ .server }}
          {{- include "dledger.containerFields" .root | nindent 10 }}
          {{- .container | nindent 10 }}
          {{- with concat (.env | default list) ($server.extraEnv | default list) }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with $server.extraEnvFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports: [{name: metrics, containerPort: {{ .metricsPort }}}]
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 2
            failureThreshold: 3 # Three failed probes take longer than an election.
          resources:
            {{- toYaml $server.resources | nindent 12 }}
          volumeMounts:
            - {name: settings, mountPath: /etc/dledger}
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            {{- range $name, $_ := $secrets }}
            - {name: {{ $name }}, mountPath: /run/dledger/{{ $name }}, readOnly: true}
            {{- end }}
            {{- with $server.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: settings
          configMap: {name: settings}
        - name: tmp
          emptyDir: {}
        {{- range $name, $secret := $secrets }}
        - name: {{ $name }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 288} # 0440 in octal
        {{- end }}
        {{- with $server.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $server.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $server.storage.size }}}
{{- end }}

{{/*
Renders a Service for clients. The argument is a dict with the keys root, name, selector, external
(null, or the external port and annotations) and ports (a map from port names to container ports, in
which the main port is named "main"). If external.port changes the main port, the other ports are
shifted by the same amount.
*/}}
{{- define "dledger.clientService" -}}
{{- $all := .root.Values.external }}
{{- $type := ternary $all.type "None" (not (empty .external)) }}
{{- $port := dig "port" 0 (.external | default dict) | int -}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  namespace: {{ quote .root.Release.Namespace }}
  {{- if ne $type "None" }}
  {{- with mergeOverwrite (deepCopy $all.annotations) .external.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- end }}
spec:
  {{- if ne $type "None" }}
  type: {{ $type }}
  externalTrafficPolicy: {{ $all.trafficPolicy }}
  {{- end }}
  {{- if and (eq $type "LoadBalancer") $all.sourceRanges }}
  loadBalancerSourceRanges: {{ toJson $all.sourceRanges }}
  {{- end }}
  selector:
    {{- toYaml .selector | nindent 4 }}
  ports:
    {{- range $name, $target := .ports }}
    {{- $moved := add $port (sub $target $.ports.main) }}
    - name: {{ $name }}
      port: {{ ternary $moved $target (and (eq $type "LoadBalancer") (gt $port 0)) }}
      targetPort: {{ $target }}
      {{- if and (eq $type "NodePort") (gt $port 0) }}
      nodePort: {{ $moved }}
      {{- end }}
    {{- end }}
{{- end }}
