{{- $name := include "metcd.name" . -}}
# The members record their cluster ID here, so that no pod serves a second cluster. The record outlives the release, like the volumes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-state
  annotations: {helm.sh/resource-policy: keep}
---
# While authentication is enabled, the leader stores a token here with which empty pods join.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-join
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  {{- with .Values.serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get, patch]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-join], verbs: [get, patch]}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames: [{{ range untilStep 1 10 1 }}{{ if gt . 1 }}, {{ end }}data-{{ $name }}-{{ . }}{{ end }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - {kind: ServiceAccount, name: {{ $name }} }
