{{- if .Values.console.enabled }}
{{- $console := .Values.console }}
{{- $security := include "dledger.security" . | fromJson }}
{{- $tls := and (ne $security.tls "disabled") .Values.tls.connect }}
{{- $derivesCa := and $tls $security.issue }}
{{- $clientCertificate := and $tls (eq .Values.tls.clientCertificates "required") -}}
apiVersion: v1
kind: Service
metadata: {name: console, namespace: {{ quote .Release.Namespace }}}
spec:
  selector: {app: console}
  ports: [{name: main, port: 8180}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: console, namespace: {{ quote .Release.Namespace }}}
spec:
  replicas: 1 # The console keeps its sessions in memory.
  selector:
    matchLabels: {app: console}
  template:
    metadata:
      labels:
        app: console
        app.kubernetes.io/name: dledger
        app.kubernetes.io/component: console
    spec:
      {{- include "dledger.podFields" . | nindent 6 }}
      {{- with include "dledger.placement" .Values.namesrv | trim }}{{ nindent 6 . }}{{ end }}
      {{- if $derivesCa }}
      initContainers: # Only this container sees the secret file. The console gets the public part.
        - name: authority
          {{- include "dledger.containerFields" . | nindent 10 }}
          command: [sh, -c]
          args: [dledger access ca --key-file /run/dledger/access/cluster.key > /run/dledger/tls/ca.crt]
          resources:
            {{- toYaml $console.resources | nindent 12 }}
          volumeMounts:
            - {name: access, mountPath: /run/dledger/access, readOnly: true}
            - {name: tls, mountPath: /run/dledger/tls}
            - {name: tmp, mountPath: /tmp}
      {{- end }}
      containers:
        - name: console
          {{- include "dledger.containerFields" . | nindent 10 }}
          args:
            - console
            - --listen=[::]:8180
            - --namesrvAddr={{ include "dledger.allNameServers" . | fromJsonArray | join ";" }}
            {{- range prepend $console.hostNames (printf "console.%s.svc" .Release.Namespace) }}
            - --host-name={{ . }}
            {{- end }}
            {{- if $tls }}
            - --tls-ca=/run/dledger/tls/ca.crt
            {{- end }}
            {{- if $console.tlsSecretName }}
            - --certificate=/run/dledger/https/tls.crt
            - --key=/run/dledger/https/tls.key
            {{- end }}
          env:
            - {name: DLEDGER_ACCESS__MODE, value: {{ $security.access }}}
            {{- if $clientCertificate }}
            - {name: DLEDGER_TLS_CERTIFICATE, value: /run/dledger/tls/tls.crt}
            - {name: DLEDGER_TLS_KEY, value: /run/dledger/tls/tls.key}
            {{- end }}
          ports: [{name: http, containerPort: 8180}]
          readinessProbe:
            tcpSocket: {port: http}
            periodSeconds: 3
          resources:
            {{- toYaml $console.resources | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if $tls }}
            - {name: tls, mountPath: /run/dledger/tls, readOnly: true}
            {{- end }}
            {{- if $console.tlsSecretName }}
            - {name: https, mountPath: /run/dledger/https, readOnly: true}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if $derivesCa }}
        - name: access
          secret: {secretName: {{ quote $security.keySecret }}, defaultMode: 288} # 0440 in octal
        - name: tls
          emptyDir: {}
        {{- else if $tls }}
        - name: tls
          secret:
            secretName: {{ quote .Values.tls.secretName }}
            defaultMode: 288 # 0440 in octal
            {{- if not $clientCertificate }}
            items: [{key: ca.crt, path: ca.crt}] # The console does not need the servers' key.
            {{- end }}
        {{- end }}
        {{- with $console.tlsSecretName }}
        - name: https
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
{{- end }}
