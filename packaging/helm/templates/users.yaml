{{- $auth := .Values.auth -}}
{{- if and (or $auth.roles $auth.users) (not $auth.enabled) }}{{ fail "auth.roles and auth.users require auth.enabled" }}{{ end }}
{{- if and (or $auth.roles $auth.users) (int .Values.replicas) }}
{{- $settings := include "metcd.settings" . | fromJson -}}
{{- $files := dict "METCD_CACERT" (get $settings "cluster.join_ca") "METCD_CLIENT_CERT" (get $settings "cluster.join_cert") "METCD_CLIENT_KEY" (get $settings "cluster.join_key") -}}
{{- /* The Job mounts only the volumes and keys that contain these files. */ -}}
{{- $items := list }}{{ $mounts := list }}{{ $volumes := list -}}
{{- range values $files | compact | uniq | sortAlpha -}}
{{- if eq (dir .) "/run/metcd/tls" }}{{ $items = append $items (dict "key" (base .) "path" (base .)) }}{{ end -}}
{{- $file := . -}}
{{- range $mount := $.Values.extraVolumeMounts -}}
{{- if hasPrefix (printf "%s/" (clean $mount.mountPath)) (printf "%s/" $file) -}}
{{- $mounts = append $mounts $mount -}}
{{- range $.Values.extraVolumes }}{{ if eq .name $mount.name }}{{ $volumes = append $volumes . }}{{ end }}{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if $items -}}
{{- $mounts = append $mounts (dict "name" "tls" "mountPath" "/run/metcd/tls" "readOnly" true) -}}
{{- $volumes = append $volumes (dict "name" "tls" "secret" (dict "secretName" (include "metcd.tlsSecret" .) "items" $items)) -}}
{{- end -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "metcd.name" . }}-users
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      {{- include "metcd.podFields" . | nindent 6 }}
      containers:
        - name: users
          image: {{ include "metcd.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: {{ include "metcd.containerSecurity" . }}
          command:
            - bash
            - -ec
            - |
              until METCD_TOKEN= metcd health; do sleep 1; done
              metcd user list >/dev/null || { echo "auth.roles and auth.users need a valid root token in the Secret {{ include "metcd.rootSecret" . }}" >&2; exit 1; }
              # Exit code 3: the role or the user exists.
              add() { metcd "$1" add "$2" || (($? == 3)); }
              # A password change revokes all login tokens, so an unchanged password is not set again.
              password() { METCD_TOKEN= metcd --timeout 30s login "$1" <<<"$2" >/dev/null 2>&1 || metcd --timeout 30s user password "$1" <<<"$2"; }
              {{- range $role := $auth.roles }}
              add role {{ include "metcd.word" $role.name }}
              {{- range $role.permissions }}
              metcd role grant {{ include "metcd.word" $role.name }} {{ .access }} --prefix={{ include "metcd.word" .prefix }}
              {{- end }}
              {{- end }}
              {{- range $index, $user := $auth.users }}
              add user {{ include "metcd.word" $user.name }}
              {{- range $user.roles }}
              metcd user grant {{ include "metcd.word" $user.name }} {{ include "metcd.word" . }}
              {{- end }}
              {{- if $user.passwordSecret }}
              password {{ include "metcd.word" $user.name }} "$PASSWORD_{{ $index }}"
              {{- end }}
              {{- end }}
          env:
            - {name: METCD_ENDPOINTS, value: {{ include "metcd.clientUrl" . | quote }} }
            - {name: METCD_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "metcd.rootSecret" . }}, key: token}}}
            {{- range $index, $user := $auth.users }}
            {{- with $user.passwordSecret }}
            - {name: PASSWORD_{{ $index }}, valueFrom: {secretKeyRef: {name: {{ . }}, key: password}}}
            {{- end }}
            {{- end }}
            {{- range $variable, $file := $files }}
            {{- if $file }}
            - {name: {{ $variable }}, value: {{ quote $file }} }
            {{- end }}
            {{- end }}
          volumeMounts: {{ uniq $mounts | toJson }}
      volumes: {{ uniq $volumes | toJson }}
{{- end }}
