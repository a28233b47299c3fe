{{/* The pods that are clients of the cluster: those of the Job and of `helm test`. */}}

{{/* Their labels and annotations, as JSON. They lack the label `app`, with which the Services select the members. */}}
{{- define "metcd.clientMetadata" -}}
{{- $own := .Values.jobs | default dict -}}
{{- $metadata := dict -}}
{{- range $field, $value := dict "labels" "podLabels" "annotations" "podAnnotations" -}}
{{- $_ := set $metadata $field (include "metcd.entries" (list (get $.Values $value) (get $own $value)) | fromJson) -}}
{{- end -}}
{{ toJson $metadata }}
{{- end }}

{{/* Their spec, as YAML. It takes `chart`, the `name` of the container, its `script`, and the `secrets` for its environment. */}}
{{- define "metcd.clientSpec" -}}
{{- $chart := .chart -}}
{{- /* `helm upgrade --reuse-values` from a release before 0.5.0 provides no default. */ -}}
{{- $resources := dict "requests" (dict "cpu" "100m" "memory" "128Mi") "limits" (dict "memory" "128Mi") -}}
{{- if hasKey $chart.Values "jobs" }}{{ $resources = $chart.Values.jobs.resources | default dict }}{{ end -}}
{{- $settings := include "metcd.settings" $chart | fromJson -}}
{{- $files := dict "METCD_CACERT" (get $settings "cluster.join_ca") "METCD_CLIENT_CERT" (get $settings "cluster.join_cert") "METCD_CLIENT_KEY" (get $settings "cluster.join_key") -}}
{{- /* The pod mounts only the volumes and keys that contain these files. */ -}}
{{- $items := list }}{{ $mounts := list }}{{ $volumes := list -}}
{{- range values $files | compact | uniq | sortAlpha -}}
{{- if eq (dir .) "/run/metcd/tls" }}{{ $items = append $items (dict "key" (base .) "path" (base .)) }}{{ end -}}
{{- $file := . -}}
{{- range $mount := $chart.Values.extraVolumeMounts -}}
{{- if hasPrefix (printf "%s/" (clean $mount.mountPath)) (printf "%s/" $file) -}}
{{- $mounts = append $mounts $mount -}}
{{- range $chart.Values.extraVolumes }}{{ if eq .name $mount.name }}{{ $volumes = append $volumes . }}{{ end }}{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if $items -}}
{{- $mounts = append $mounts (dict "name" "tls" "mountPath" "/run/metcd/tls" "readOnly" true) -}}
{{- $volumes = append $volumes (dict "name" "tls" "secret" (dict "secretName" (include "metcd.tlsSecret" $chart) "items" $items)) -}}
{{- end -}}
automountServiceAccountToken: false
{{ include "metcd.podFields" $chart }}
containers:
  - name: {{ .name }}
    image: {{ include "metcd.image" $chart | quote }}
    imagePullPolicy: {{ $chart.Values.image.pullPolicy }}
    securityContext: {{ include "metcd.containerSecurity" $chart }}
    resources: {{ toJson $resources }}
    command:
      - bash
      - -ec
      - |
        {{- .script | nindent 8 }}
    env:
      - {name: METCD_ENDPOINTS, value: {{ include "metcd.clientUrl" $chart | quote }} }
      {{- range .secrets }}
      - {name: {{ .variable }}, valueFrom: {secretKeyRef: {name: {{ .name }}, key: {{ .key }} }}}
      {{- end }}
      {{- range $variable, $file := $files }}
      {{- if $file }}
      - {name: {{ $variable }}, value: {{ quote $file }} }
      {{- end }}
      {{- end }}
    volumeMounts: {{ uniq $mounts | toJson }}
volumes: {{ uniq $volumes | toJson }}
{{- end }}
