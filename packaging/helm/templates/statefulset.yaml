{{- $name := include "metcd.name" . -}}
{{- $hasTls := ne .Values.tls.source "none" -}}
{{- $backup := .Values.backup -}}
{{- $settings := include "metcd.settings" . | fromJson -}}
{{- $mode := include "metcd.secretMode" . -}}
{{- $needsTmp := true -}}
{{- range .Values.extraVolumeMounts }}{{ if eq (clean .mountPath) "/tmp" }}{{ $needsTmp = false }}{{ end }}{{ end -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: {{ $name }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  annotations:
    metcd/instance: {{ include "metcd.instance" . | quote }}
    metcd/grants: {{ include "metcd.grants" . | quote }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  # The first pod cannot become ready without a quorum.
  podManagementPolicy: Parallel
  # A member of release 0.2.0 is ready shortly before it votes.
  minReadySeconds: 2
  selector:
    matchLabels:
      app: {{ $name }}
  template:
    metadata:
      labels:
        app: {{ $name }}
        {{- with include "metcd.entries" (list .Values.podLabels) | fromJson }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        {{- /* Webhooks for workload identity read the annotations of the ServiceAccount only when a pod is created. */}}
        checksum/config: {{ print (include (print .Template.BasePath "/config.yaml") .) (toJson .Values.serviceAccountAnnotations) | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- include "metcd.podFields" . | nindent 6 }}
      {{- if eq .Values.spread.nodes "required" }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: {{ $name }}
      {{- end }}
      topologySpreadConstraints:
        {{- range $key, $rule := dict "kubernetes.io/hostname" "preferred" "topology.kubernetes.io/zone" .Values.spread.zones }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq $rule "required") }}
          labelSelector:
            matchLabels:
              app: {{ $name }}
        {{- end }}
      containers:
        - name: metcd
          image: {{ include "metcd.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [bash, /etc/metcd/member.sh, start]
          lifecycle:
            preStop:
              exec:
                command: [bash, /etc/metcd/member.sh, pre-stop]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
            - {name: GRACE_SECONDS, value: {{ .Values.terminationGracePeriodSeconds | int | quote }} }
            - {name: SET_NAME, value: {{ quote $name }} }
            - {name: DOMAIN, value: {{ include "metcd.domain" . | quote }} }
            - {name: CLIENT_URL, value: {{ include "metcd.clientUrl" . | quote }} }
            - {name: METCD__NODE__NAME, value: "$(POD_NAME)"}
            - {name: METCD__ADVERTISE__CLIENT_URL, value: "{{ include "metcd.scheme" . }}://$(POD_NAME).$(DOMAIN):3379"}
            - {name: METCD__ADVERTISE__PEER_URL, value: "{{ include "metcd.scheme" . }}://$(POD_NAME).$(DOMAIN):3380"}
            {{- if $backup.url }}
            - {name: METCD__BACKUP__URL, value: {{ quote $backup.url }} }
            {{- end }}
            {{- if $backup.keySecret }}
            - {name: METCD__BACKUP__KEY_FILE, value: /run/metcd/backup/key}
            {{- end }}
            {{- with get $settings "cluster.join_cert" }}
            - {name: METCD_CLIENT_CERT, value: {{ quote . }} }
            - {name: METCD_CLIENT_KEY, value: {{ get $settings "cluster.join_key" | quote }} }
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- if $backup.credentialsSecret }}
          envFrom:
            - secretRef:
                name: {{ $backup.credentialsSecret }}
          {{- end }}
          ports:
            - {name: client, containerPort: 3379}
            - {name: peer, containerPort: 3380}
            - {name: metrics, containerPort: 3381}
          # member.sh can wait for other pods or for an operator. The limit is one day.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 1
            failureThreshold: 86400
          # Do not use /health here: it fails on all members during quorum loss.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          securityContext: {{ include "metcd.containerSecurity" . }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/metcd, readOnly: true}
            {{- if $needsTmp }}
            - {name: metcd-tmp, mountPath: /tmp}
            {{- end }}
            {{- if $hasTls }}
            - {name: tls, mountPath: /run/metcd/tls, readOnly: true}
            {{- end }}
            {{- if .Values.auth.enabled }}
            - {name: root, mountPath: /run/metcd/root, readOnly: true}
            {{- end }}
            {{- if $backup.keySecret }}
            - {name: backup-key, mountPath: /run/metcd/backup, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: config, configMap: {name: {{ $name }} }}
        {{- if $needsTmp }}
        - {name: metcd-tmp, emptyDir: {}}
        {{- end }}
        {{- if $hasTls }}
        - {name: tls, secret: {secretName: {{ include "metcd.tlsSecret" . }}, defaultMode: {{ $mode }} }}
        {{- end }}
        {{- if .Values.auth.enabled }}
        - {name: root, secret: {secretName: {{ include "metcd.rootSecret" . }}, defaultMode: {{ $mode }} }}
        {{- end }}
        {{- if $backup.keySecret }}
        - {name: backup-key, secret: {secretName: {{ $backup.keySecret }}, defaultMode: {{ $mode }} }}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
