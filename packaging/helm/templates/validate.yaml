{{- /* Rejects values that the pods would ignore, or that would break them. Renders nothing. */ -}}
{{- $name := include "metcd.name" . }}
{{- $settings := include "metcd.settings" . | fromJson }}
{{- $file := include "metcd.parse" (dict "toml" (include "metcd.toml" .)) | fromJson }}
{{- $tls := .Values.tls }}

{{- if eq (toString .Values.enabled) "false" }}
{{- fail (printf "enabled=false has no effect: add `condition: %s.enabled` to the dependency in the parent chart" .Chart.Name) }}
{{- end }}

{{- /* All charts of a release share the map .Release. */}}
{{- $key := printf "metcd/%s" $name }}
{{- if hasKey .Release $key }}
{{- fail (printf "%s and %s both have the name %s: set nameOverride or fullnameOverride for the new one" (get .Release $key) (dir .Template.BasePath) $name) }}
{{- end }}
{{- $_ := set .Release $key (dir .Template.BasePath) }}

{{- range list "node.id" "node.name" "advertise.peer_url" "cluster.members" "cluster.join" "cluster.join_peers" "cluster.future_peers" }}
{{- if not (has (get $settings .) (list "" "[]")) }}
{{- fail (printf "config.%s cannot be set, because the chart determines the identity and the cluster of each pod: remove it from config and extraEnv" .) }}
{{- end }}
{{- end }}
{{- if eq (get $settings "node.witness") "true" }}
{{- fail "config.node.witness would leave no member with data: remove it" }}
{{- end }}
{{- if hasKey $file "advertise.client_url" }}
{{- fail "config.advertise.client_url would be the same for all pods: set METCD__ADVERTISE__CLIENT_URL with $(POD_NAME) in extraEnv" }}
{{- end }}
{{- if not (regexMatch "^/data/[^/]" (get $settings "node.data_dir")) }}
{{- fail "config.node.data_dir must be a directory below /data, where the volume is mounted" }}
{{- end }}

{{- range $key, $port := dict "listen.client" 3379 "listen.peer" 3380 }}
{{- if or (not (hasSuffix (printf ":%d" $port) (get $settings $key))) (regexMatch "^(127\\.|\\[::1\\])" (get $settings $key)) }}
{{- fail (printf "config.%s must accept connections of other pods on port %d, which the Services use: remove it" $key $port) }}
{{- end }}
{{- end }}
{{- if not (regexMatch "http://(0\\.0\\.0\\.0|\\[::\\]|\\$\\(\\w+\\)):3381\\b" (get $settings "listen.metrics_urls")) }}
{{- fail "config.listen.metrics_urls must contain http://0.0.0.0:3381, which the probes use" }}
{{- end }}

{{- if and .Values.backup.url (hasKey $file "backup.url") (ne .Values.backup.url (get $file "backup.url")) }}
{{- fail "config.backup.url differs from backup.url: set only one of them" }}
{{- end }}
{{- if and .Values.backup.keySecret (hasKey $file "backup.key_file") (ne (get $file "backup.key_file") "/run/metcd/backup/key") }}
{{- fail "config.backup.key_file and backup.keySecret are alternatives: set only one of them" }}
{{- end }}

{{- if ne $tls.source "none" }}
{{- range $key, $sources := dict "secretName" (list "secret") "issuerRef" (list "cert-manager") "extraNames" (list "generated" "cert-manager") }}
{{- if and (get $tls $key) (not (has $tls.source $sources)) }}
{{- fail (printf "tls.%s has no effect with tls.source=%s: remove it, or set tls.source=%s" $key $tls.source (first $sources)) }}
{{- end }}
{{- end }}
{{- else if and (hasKey $settings "tls.client.cert") (ne (get $settings "tls.client.plain") "accept") }}
{{- fail "config.tls.client.cert rejects the plaintext requests of the pods with tls.source=none: use tls.source=secret, or set config.tls.client.plain=accept" }}
{{- end }}
{{- if and (eq (get $settings "tls.client.require_cert") "true") (not (and (hasKey $settings "cluster.join_cert") (hasKey $settings "cluster.join_key"))) }}
{{- fail "config.tls.client.require_cert needs a certificate for the pods: set config.tls.client.ca=/run/metcd/tls/ca.crt, or config.cluster.join_cert and config.cluster.join_key" }}
{{- end }}

{{- if gt (add (include "metcd.seconds" (get $settings "server.drain")) 10) (int .Values.terminationGracePeriodSeconds) }}
{{- fail "config.server.drain and 10 s for the shutdown exceed terminationGracePeriodSeconds: increase that value" }}
{{- end }}
