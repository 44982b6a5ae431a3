{{- /*
The secret file is generated once, for a new cluster. Another key could not decrypt the users'
secrets, and another certificate authority would invalidate every client's URL.

The Secret is a hook, so Helm never changes it in an upgrade or a rollback, and never deletes it.
Without an API server, as in `helm template`, every lookup is empty and each run would produce a
new key. The second lookup for that test is needed only if Helm is about to create the namespace.
*/}}
{{- $security := include "dledger.security" . | fromJson }}
{{- $namespace := .Release.Namespace }}
{{- $name := $security.keySecret }}
{{- $machines := include "dledger.machinesLine" . }}
{{- $advice := printf "run `dledger access keygen cluster.key`, append the line `%s` to that file, and run `kubectl create secret generic %s --namespace %s --from-file=cluster.key`" $machines $name $namespace }}
{{- $existing := and $security.secrets.access (lookup "v1" "Secret" $namespace $name) }}
{{- if $existing }}
  {{- $text := dig "data" "cluster.key" "" $existing | b64dec }}
  {{- range $kind := list "authority" "machines" }}
    {{- if and $security.issue (not (regexMatch (printf "(?m)^\\s*%s\\s" $kind) $text)) }}
      {{- fail (printf "cluster.key in the Secret %s has no line that starts with `%s`. See \"Secure a running cluster\" in docs/guide/operations/kubernetes.md." $name $kind) }}
    {{- end }}
  {{- end }}
{{- else if and $security.issue (not .Values.access.secretName) }}
  {{- if not (or (lookup "v1" "ServiceAccount" $namespace "default") (lookup "v1" "Namespace" "" "kube-system")) }}
    {{- fail (printf "Without access to the API server, as with `helm template` or Argo CD, every run would generate another cluster key. Set access.secretName=%s. For a new cluster, also %s." $name $advice) }}
  {{- end }}
  {{- if not (include "dledger.site" . | fromJson).isMain }}
    {{- fail (printf "A standby site needs the other site's cluster key. Copy the Secret %s from there." $name) }}
  {{- end }}
  {{- $hasData := .Release.IsUpgrade }}
  {{- range include "dledger.groups" . | fromJsonArray }}
    {{- $hasData = or $hasData .join (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" .app)) }}
  {{- end }}
  {{- if $hasData }}
    {{- fail (printf "The cluster already exists, but the Secret %s does not. Restore it from your copy. If the cluster has never had a key, see \"Secure a running cluster\" in docs/guide/operations/kubernetes.md." $name) }}
  {{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ quote $namespace }}
  annotations: {helm.sh/hook: pre-install}
stringData:
  cluster.key: |
    # This file gives full access to a dledger cluster. Keep it secret, and keep a copy.
    {{ $machines }}
    {{ randAlphaNum 43 }}
    authority {{ randAlphaNum 43 }}
{{- end }}
