{{- define "metcd.name" -}}
{{- $name := ternary .Release.Name (printf "%s-metcd" .Release.Name) (contains "metcd" .Release.Name) -}}
{{- if gt (len $name) 52 }}{{ fail "the release name is too long for a StatefulSet" }}{{ end -}}
{{- $name -}}
{{- end }}

{{- define "metcd.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "metcd.scheme" -}}
{{ ternary "http" "https" (eq .Values.tls.source "none") }}
{{- end }}

{{/* The suffix of Service names. A wildcard certificate needs it. Without TLS, the manifests work in any namespace. */}}
{{- define "metcd.suffix" -}}
{{ if ne .Values.tls.source "none" }}.{{ .Release.Namespace }}.svc{{ end }}
{{- end }}

{{- define "metcd.domain" -}}
{{ include "metcd.name" . }}{{ include "metcd.suffix" . }}
{{- end }}

{{- define "metcd.clientUrl" -}}
{{ include "metcd.scheme" . }}://{{ include "metcd.name" . }}-client{{ include "metcd.suffix" . }}:3379
{{- end }}

{{- define "metcd.tlsSecret" -}}
{{- if eq .Values.tls.source "secret" -}}
{{ required "tls.source=secret requires tls.secretName" .Values.tls.secretName }}
{{- else -}}
{{ include "metcd.name" . }}-tls
{{- end }}
{{- end }}

{{- define "metcd.rootSecret" -}}
{{ .Values.auth.rootTokenSecret | default (printf "%s-root" (include "metcd.name" .)) }}
{{- end }}

{{/* The DNS names of the certificate, as a JSON array. */}}
{{- define "metcd.dnsNames" -}}
{{- $client := printf "%s-client" (include "metcd.name" .) -}}
{{- $long := printf "%s%s" $client (include "metcd.suffix" .) -}}
{{- $names := list (printf "*.%s" (include "metcd.domain" .)) $client (trimSuffix ".svc" $long) $long (printf "%s.cluster.local" $long) "localhost" -}}
{{ concat $names .Values.tls.extraNames | toJson }}
{{- end }}

{{/* Prints nested values as dotted TOML keys. toToml would print integers as floats. */}}
{{- define "metcd.toml" -}}
{{- range $key, $value := .values }}
{{- if kindIs "map" $value }}
{{- include "metcd.toml" (dict "prefix" (printf "%s%s." $.prefix $key) "values" $value) }}
{{- else }}
{{ $.prefix }}{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "metcd.settings" -}}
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

{{- define "metcd.podSecurity" -}}
{runAsUser: 3379, runAsGroup: 3379, runAsNonRoot: true, fsGroup: 3379, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
{{- end }}

{{- define "metcd.containerSecurity" -}}
{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/* Quotes a word for the shell. Kubernetes replaces $$ with $ in a command. */}}
{{- define "metcd.word" -}}
'{{ . | replace "'" "'\\''" | replace "$" "$$" }}'
{{- end }}
