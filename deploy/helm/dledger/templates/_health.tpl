{{- /*
`dledger health` runs as `helm test`, and before an upgrade. A StatefulSet whose pods start in
parallel stops a member even while another one is down, so the group could lose its majority.

`helm template` cannot look up what is installed, and Argo CD runs a pre-upgrade hook before every
sync, including the first. The pod therefore finds the installed groups itself, in the ConfigMap,
which still has the previous settings. It must start before any other object exists, so its volumes
are optional and it does not use the brokers' service account or extra values.

The groups are passed in an annotation, because `kubectl apply` creates hooks as ordinary pods, and
cannot change their arguments later.

With two sites, an upgrade depends only on the voters and name servers that it restarts.
*/}}
{{- define "dledger.healthScript" -}}
for group in $BROKER_GROUPS; do
  IFS=: read -r name app members join <<END
$group
END
  file=/etc/dledger/$app.toml
  [ -e "$file" ] || continue
  installed=$(grep -v '# other site$' "$file" | grep -c '^{{ (include "dledger.site" . | fromJson).prefix }}[0-9] *=')
  if [ "$installed" = 0 ]; then
    echo "site.name has changed, which would rename the members of $name. A site keeps its name after a switch or a promotion."
    exit 1
  fi
  if [ "$installed" != "$members" ] && [ "$join" != true ]; then
    printf {{ print (include "dledger.membersChanged" .) "\n" | quote }} "$name" "$installed" "$members"
    exit 1
  fi
  config=$file
  set -- "$@" "--brokerName=$name"
done
if [ -z "$config" ]; then
  echo "No broker group is installed yet."
elif [ "$REQUIRE_HEALTHY" = true ]; then
  if [ -n "$ONLY_SITE" ]; then
    own=$(grep -o 'namesrv-[0-9]*[.]namesrvs[.]{{ .Release.Namespace }}[.]svc:9876' "$config" | paste -s -d ';')
    set -- "$@" "--voters-at=$ONLY_SITE" "--namesrvAddr=$own"
  fi
  exec dledger health "--broker-config=$config" "$@"
fi
{{- end }}

{{/* Renders the pod of a hook. The argument is a dict with the keys root and hook. */}}
{{- define "dledger.healthPod" -}}
{{- $hook := .hook }}
{{- $values := .root.Values }}
{{- $site := include "dledger.site" .root | fromJson }}
{{- $groups := list }}
{{- range include "dledger.groups" .root | fromJsonArray }}
  {{- $groups = append $groups (printf "%s:%s:%d:%t" .name .app (int .members) .join) }}
{{- end }}
{{- $secrets := dict "access" (include "dledger.security" .root | fromJson).keySecret "tls" $values.tls.secretName "members" $values.tls.members.secretName -}}
apiVersion: v1
kind: Pod
metadata:
  name: health-{{ $hook }}
  namespace: {{ quote .root.Release.Namespace }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation
    dledger/groups: {{ join " " $groups | quote }}
spec:
  restartPolicy: Never
  {{- include "dledger.podFields" .root | nindent 2 }}
  {{- with include "dledger.placement" $values.broker | trim }}{{ nindent 2 . }}{{ end }}
  containers:
    - name: health
      {{- include "dledger.containerFields" .root | nindent 6 }}
      command:
        - sh
        - -c
        - |
          {{- include "dledger.healthScript" .root | nindent 10 }}
        - health
      args:
        - --wait={{ $values.rollout.healthWaitSeconds }}
        {{- if eq $hook "pre-upgrade" }}
        - --no-stable-address # The purpose of the upgrade may be to fix an unreachable external host.
        {{- end }}
      env:
        - name: BROKER_GROUPS
          valueFrom:
            fieldRef: {fieldPath: "metadata.annotations['dledger/groups']"}
        - {name: REQUIRE_HEALTHY, value: {{ or (eq $hook "test") $values.rollout.requireHealthy | quote }}}
        {{- if and $site.otherNamespace (eq $hook "pre-upgrade") }}
        - {name: ONLY_SITE, value: {{ quote $site.name }}}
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
      configMap: {name: settings, optional: {{ eq $hook "pre-upgrade" }}}
    - name: tmp
      emptyDir: {}
    {{- range $name, $secret := $secrets }}
    - name: {{ $name }}
      secret: {secretName: {{ quote $secret }}, defaultMode: 288, optional: true} # 0440 in octal
    {{- end }}
{{- end }}
