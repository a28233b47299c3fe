{{- $name := include "metcd.name" . -}}
{{- $settings := mergeOverwrite (include "metcd.settings" . | fromYaml) (deepCopy .Values.config) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
data:
  metcd.toml: |
    {{- include "metcd.toml" (dict "prefix" "" "values" $settings) | trim | nindent 4 }}
  member.sh: |
    {{- .Files.Get "files/member.sh" | trim | nindent 4 }}
