{{- $auth := .Values.auth -}}
{{- if or $auth.roles $auth.users }}
{{- if not $auth.enabled }}{{ fail "auth.roles and auth.users require auth.enabled" }}{{ end }}
{{- $hasTls := ne .Values.tls.source "none" -}}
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
      securityContext: {{ include "metcd.podSecurity" . }}
      {{- range $key, $value := dict "imagePullSecrets" .Values.image.pullSecrets "nodeSelector" .Values.nodeSelector "tolerations" .Values.tolerations }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      containers:
        - name: users
          image: {{ include "metcd.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: {{ include "metcd.containerSecurity" . }}
          command:
            - bash
            - -ec
            - |
              until metcd health; do sleep 1; done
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
            {{- if $hasTls }}
            - {name: METCD_CACERT, value: /run/metcd/tls/ca.crt}
          volumeMounts:
            - {name: tls, mountPath: /run/metcd/tls, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: {{ include "metcd.tlsSecret" . }}
            items: [{key: ca.crt, path: ca.crt}]
            {{- end }}
{{- end }}
