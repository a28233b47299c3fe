{{- /* The checks need no credentials, because the root token can be revoked. */ -}}
{{- define "metcd.testScript" -}}
# The Service and the DNS names follow a new pod with a delay.
check() { until metcd --timeout 30s "$@" health; do ((SECONDS < 90)) || exit 1; sleep 2; done; }
check
{{- range until (int .Values.replicas) }}
check --endpoints {{ include "metcd.scheme" $ }}://{{ include "metcd.name" $ }}-{{ . }}.{{ include "metcd.domain" $ }}:3379
{{- end }}
{{- end }}

{{- $metadata := include "metcd.clientMetadata" . | fromJson -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "metcd.name" . }}-test
  labels: {{ toJson $metadata.labels }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
    {{- with $metadata.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  restartPolicy: Never
  {{- include "metcd.clientSpec" (dict "chart" . "name" "test" "script" (include "metcd.testScript" .) "secrets" list) | nindent 2 }}
