{{/* The name must not depend on the alias of the chart, because existing volumes have it in their names. */}}
{{- define "metcd.releaseName" -}}
{{ ternary .release (printf "%s-%s" .release .base) (contains .base .release) }}
{{- end }}

{{- define "metcd.name" -}}
{{- $name := .Values.fullnameOverride | default (include "metcd.releaseName" (dict "release" .Release.Name "base" (.Values.nameOverride | default "metcd"))) -}}
{{- if gt (len $name) 52 }}{{ fail (printf "the name %s is too long for a StatefulSet: set fullnameOverride to at most 52 characters" $name) }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* Identifies this chart among the charts of all releases in the namespace. */}}
{{- define "metcd.instance" -}}
{{ .Release.Name }}/{{ dir .Template.BasePath }}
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
{{- /* Clients reject a wildcard with only one further label, so the pods have no name without the namespace. */ -}}
{{- $names := list $client (include "metcd.name" .) -}}
{{- range list (printf "*.%s" (include "metcd.name" .)) $client (include "metcd.name" .) -}}
{{- $short := printf "%s.%s" . $.Release.Namespace -}}
{{- $names = concat $names (list $short (printf "%s.svc" $short) (printf "%s.svc.cluster.local" $short)) -}}
{{- end -}}
{{- /* secrets.yaml finds the additional names after localhost. */ -}}
{{ concat $names (list "localhost") .Values.tls.extraNames | toJson }}
{{- end }}

{{/* Merges a list of labels or annotations into a JSON object. A later value replaces an earlier one, and `null` deletes it. */}}
{{- define "metcd.entries" -}}
{{- $merged := dict -}}
{{- range compact . -}}
{{- range $key, $value := . -}}
{{- if kindIs "invalid" $value }}{{ $_ := unset $merged $key }}{{ else }}{{ $_ := set $merged $key $value }}{{ end -}}
{{- end -}}
{{- end -}}
{{ toJson $merged }}
{{- end }}

{{/* The security context of the pods, as JSON. OpenShift assigns the IDs and rejects pods with other IDs. */}}
{{- define "metcd.podSecurity" -}}
{{- $values := deepCopy (pick .Values "podSecurityContext" "detectOpenShift") -}}
{{- /* `helm upgrade --reuse-values` from release 0.2.0 provides none of the newer defaults. */ -}}
{{- if not (hasKey .Values "fullnameOverride") -}}
{{- $released := "{runAsUser: 3379, runAsGroup: 3379, runAsNonRoot: true, fsGroup: 3379, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}" -}}
{{- $values = mergeOverwrite (dict "podSecurityContext" (fromYaml $released) "detectOpenShift" true) $values -}}
{{- end -}}
{{- $isOpenShift := and $values.detectOpenShift (.Capabilities.APIVersions.Has "security.openshift.io/v1") -}}
{{- $context := dict -}}
{{- range $key, $value := $values.podSecurityContext -}}
{{- $isAssigned := and $isOpenShift (has $key (list "runAsUser" "runAsGroup" "fsGroup")) (eq (toString $value) "3379") -}}
{{- if not (or $isAssigned (kindIs "invalid" $value)) }}{{ $_ := set $context $key $value }}{{ end -}}
{{- end -}}
{{ toJson $context }}
{{- end }}

{{/* 0440, or 0444 without fsGroup, because the files of a Secret then belong to the group root. */}}
{{- define "metcd.secretMode" -}}
{{ ternary 288 292 (hasKey (include "metcd.podSecurity" . | fromJson) "fsGroup") }}
{{- end }}

{{/* The fields that all pods share, as YAML. */}}
{{- define "metcd.podFields" -}}
securityContext: {{ include "metcd.podSecurity" . }}
{{- $secrets := list }}
{{- range .Values.image.pullSecrets }}
{{- $secrets = append $secrets (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end }}
{{- range $key, $value := dict "imagePullSecrets" $secrets "nodeSelector" .Values.nodeSelector "tolerations" .Values.tolerations "priorityClassName" .Values.priorityClassName }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "metcd.containerSecurity" -}}
{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/* Quotes a word for the shell. Kubernetes replaces $$ with $ in a command. */}}
{{- define "metcd.word" -}}
'{{ . | replace "'" "'\\''" | replace "$" "$$" }}'
{{- end }}
