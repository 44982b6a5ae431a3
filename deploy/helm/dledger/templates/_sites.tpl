{{/*
Renders the values under site as a JSON object, with defaults for `helm upgrade --reuse-values`.

A member's name is its site's prefix followed by the pod's index. A site has at most nine members,
so the names n0 to n8 and n10 to n18 never collide, and neither do the broker ids derived from them.
*/}}
{{- define "dledger.site" -}}
{{- $site := .Values.site | default dict }}
{{- $name := $site.name | default "main" }}
{{- $isMain := eq $name "main" }}
{{- toJson (dict
  "name" $name
  "isMain" $isMain
  "prefix" (ternary "n" "n1" $isMain)
  "otherPrefix" (ternary "n1" "n" $isMain)
  "otherNamespace" (dig "other" "namespace" "" $site)
  "otherNameServers" (dig "other" "nameServers" 2 $site)
  "otherNetworks" (dig "other" "networks" list $site)) }}
{{- end }}

{{/* Renders the name servers of both sites as a JSON array, starting with this release's own. */}}
{{- define "dledger.allNameServers" -}}
{{- $site := include "dledger.site" . | fromJson }}
{{- $addresses := include "dledger.nameServers" . | fromJsonArray }}
{{- if $site.otherNamespace }}
  {{- range until (int $site.otherNameServers) }}
    {{- $addresses = append $addresses (printf "namesrv-%d.namesrvs.%s.svc:9876" . $site.otherNamespace) }}
  {{- end }}
{{- end }}
{{- toJson $addresses }}
{{- end }}
