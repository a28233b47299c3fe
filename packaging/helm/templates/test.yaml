{{- /* The checks need no credentials, because the root token can be revoked. */ -}}
{{- define "metcd.testScript" -}}
metcd --timeout 30s health
{{- range until (int .Values.replicas) }}
metcd --timeout 30s --endpoints {{ include "metcd.scheme" $ }}://{{ include "metcd.name" $ }}-{{ . }}.{{ include "metcd.domain" $ }}:3379 health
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
