{{- define "metcd.usersScript" -}}
{{- $auth := .Values.auth -}}
until METCD_TOKEN= metcd health; do sleep 1; done
metcd user list >/dev/null || { echo "auth.roles and auth.users need a valid root token in the Secret {{ include "metcd.rootSecret" . }}" >&2; exit 1; }
# Exit code 3: the role or the user exists.
add() { metcd "$1" add "$2" || (($? == 3)); }
# A password change revokes all login tokens, so an unchanged password is not set again.
password() { METCD_TOKEN= metcd --timeout 30s login "$1" <<<"$2" >/dev/null 2>&1 || metcd --timeout 30s user password "$1" <<<"$2"; }
{{- range $role := $auth.roles }}
add role {{ include "metcd.word" $role.name }}
{{- range $role.permissions }}
metcd role grant {{ include "metcd.word" $role.name }} {{ .access }} --prefix={{ include "metcd.word" .prefix }}{{ if not .prefix }} --yes{{ end }}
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
{{- end }}

{{- $auth := .Values.auth -}}
{{- if and (or $auth.roles $auth.users) (not $auth.enabled) }}{{ fail "auth.roles and auth.users require auth.enabled" }}{{ end }}
{{- if and (or $auth.roles $auth.users) (int .Values.replicas) }}
{{- $secrets := list (dict "variable" "METCD_TOKEN" "name" (include "metcd.rootSecret" .) "key" "token") -}}
{{- range $index, $user := $auth.users -}}
{{- with $user.passwordSecret }}{{ $secrets = append $secrets (dict "variable" (printf "PASSWORD_%d" $index) "name" . "key" "password") }}{{ end -}}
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
    metadata: {{ include "metcd.clientMetadata" . }}
    spec:
      restartPolicy: OnFailure
      {{- include "metcd.clientSpec" (dict "chart" . "name" "users" "script" (include "metcd.usersScript" .) "secrets" $secrets) | nindent 6 }}
{{- end }}
