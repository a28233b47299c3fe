{{/* The settings of the chart, which `config` overrides. */}}
{{- define "metcd.defaults" -}}
node: {data_dir: /data/metcd}
listen: {client: "0.0.0.0:3379", peer: "0.0.0.0:3380", metrics_urls: ["http://0.0.0.0:3381"]}
cluster:
  replace_lost_members: true
  {{- if .Values.auth.enabled }}
  join_token_file: /run/metcd/root/token
  {{- end }}
  {{- if ne .Values.tls.source "none" }}
  join_ca: /run/metcd/tls/ca.crt
tls:
  client: {cert: /run/metcd/tls/tls.crt, key: /run/metcd/tls/tls.key}
  peer:
    cert: /run/metcd/tls/tls.crt
    key: /run/metcd/tls/tls.key
    ca: /run/metcd/tls/ca.crt
    allowed_names: ["*.{{ include "metcd.domain" . }}"]
  {{- end }}
{{- if .Values.auth.enabled }}
auth: {root_token_file: /run/metcd/root/token}
{{- end }}
{{- end }}

{{/* Copies nested `values` to the dotted keys of `into`. */}}
{{- define "metcd.flatten" -}}
{{- range $key, $value := .values }}
{{- if kindIs "map" $value }}
{{- include "metcd.flatten" (dict "into" $.into "prefix" (printf "%s%s." $.prefix $key) "values" $value) }}
{{- else if not (kindIs "invalid" $value) }}
{{- $_ := set $.into (print $.prefix $key) $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The configuration file. toToml would print integers as floats. */}}
{{- define "metcd.toml" -}}
{{- $keys := dict }}
{{- range list (include "metcd.defaults" . | fromYaml) .Values.config }}
{{- include "metcd.flatten" (dict "into" $keys "prefix" "" "values" .) }}
{{- end }}
{{- /* If the chart's CA verifies clients, its certificate also serves the commands of the pods. */}}
{{- if and (get $keys "tls.client.require_cert") (eq (get $keys "tls.client.ca") "/run/metcd/tls/ca.crt") (not (get $keys "cluster.join_cert")) }}
{{- $_ := merge $keys (dict "cluster.join_cert" "/run/metcd/tls/tls.crt" "cluster.join_key" "/run/metcd/tls/tls.key") }}
{{- end }}
{{- range $key, $value := $keys }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{/* The keys of a configuration file (`toml`) and of variables (`env`), as a JSON object of strings without quotes. */}}
{{- define "metcd.parse" -}}
{{- $keys := dict }}
{{- range regexFindAll "(?m)^\\S+ = .*$" .toml -1 }}
{{- $pair := regexSplit " = " . 2 }}
{{- $_ := set $keys (first $pair) (last $pair | replace "\"" "") }}
{{- end }}
{{- range .env }}
{{- if hasPrefix "METCD__" .name }}
{{- $_ := set $keys (trimPrefix "METCD__" .name | lower | replace "__" ".") (.value | default "(valueFrom)" | toString) }}
{{- end }}
{{- end }}
{{- toJson $keys }}
{{- end }}

{{/* The effective settings, in the format of "metcd.parse". */}}
{{- define "metcd.settings" -}}
{{ include "metcd.parse" (dict "toml" (include "metcd.toml" .) "env" .Values.extraEnv) }}
{{- end }}

{{/*
The values that a cluster keeps from its creation, as a JSON object. Arguments: `settings`, the `scheme` of the URLs, and `manual`, the permitted changes.
A value that is missing before or after an upgrade is not compared.
*/}}
{{- define "metcd.fixed" -}}
{{- $fixed := dict "tls.source" (ternary "none" "a source of certificates" (eq .scheme "http")) }}
{{- $defaults := dict "node.data_dir" "" "cluster.name" "metcd" }}
{{- if not (has "engines" .manual) }}
{{- $_ := merge $defaults (dict "wal.engine" "sled" "store.backend" "memory") }}
{{- end }}
{{- range $key, $default := $defaults }}
{{- $_ := set $fixed (print "config." $key) (get $.settings $key | default $default) }}
{{- end }}
{{- if not (has "authentication" .manual) }}
{{- $_ := set $fixed "auth.enabled" (hasKey .settings "auth.root_token_file" | toString) }}
{{- with get .settings "auth.root_token_file" }}{{ $_ := set $fixed "config.auth.root_token_file" . }}{{ end }}
{{- end }}
{{- toJson $fixed }}
{{- end }}

{{- define "metcd.newFixed" -}}
{{ include "metcd.fixed" (dict "settings" (include "metcd.settings" . | fromJson) "scheme" (include "metcd.scheme" .) "manual" .Values.manualChanges) }}
{{- end }}

{{/* What the Job of users.yaml creates, as a JSON array. */}}
{{- define "metcd.grants" -}}
{{- $grants := list }}
{{- range $role := .Values.auth.roles }}
{{- $grants = append $grants (printf "auth.roles: role %s" .name) }}
{{- range .permissions }}{{ $grants = append $grants (printf "auth.roles: prefix '%s' of role %s" .prefix $role.name) }}{{ end }}
{{- end }}
{{- range $user := .Values.auth.users }}
{{- $grants = append $grants (printf "auth.users: user %s" .name) }}
{{- range .roles }}{{ $grants = append $grants (printf "auth.users: role %s of user %s" . $user.name) }}{{ end }}
{{- if .passwordSecret }}{{ $grants = append $grants (printf "auth.users: password of user %s" .name) }}{{ end }}
{{- end }}
{{- toJson $grants }}
{{- end }}

{{/* The sum of the quantities in `text`, each with a suffix in `units`. */}}
{{- define "metcd.amount" -}}
{{- $sum := 0.0 }}
{{- range regexFindAll "[0-9.]+(e[0-9]+)?[a-zA-Z]*" (toString .text) -1 }}
{{- $unit := regexFind "[a-zA-Z]*$" . }}
{{- $sum = addf $sum (mulf (trimSuffix $unit .) (get $.units $unit | default 1)) }}
{{- end }}
{{- printf "%.0f" $sum }}
{{- end }}

{{- define "metcd.bytes" -}}
{{ include "metcd.amount" (dict "text" . "units" (dict "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x400 "Mi" 0x100000 "Gi" 0x40000000 "Ti" 0x10000000000 "Pi" 0x4000000000000)) }}
{{- end }}

{{- define "metcd.seconds" -}}
{{ include "metcd.amount" (dict "text" . "units" (dict "ms" 1e-3 "m" 60 "h" 3600 "d" 86400)) }}
{{- end }}
