apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "metcd.name" . }}
data:
  metcd.toml: |
    {{- include "metcd.toml" . | trim | nindent 4 }}
  # A pod does not start its member if its volume was used with another value.
  fixed: |
    {{- range $name, $value := include "metcd.newFixed" . | fromJson }}
    {{ $name }}={{ $value }}
    {{- end }}
  {{- range $path, $_ := .Files.Glob "files/*.sh" }}
  {{ base $path }}: |
    {{- $.Files.Get $path | trim | nindent 4 }}
  {{- end }}
