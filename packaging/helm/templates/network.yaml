{{- $name := include "metcd.name" . -}}
# DNS names of the members, which must reach each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: {{ $name }}
  ports:
    - {name: client, port: 3379}
    - {name: peer, port: 3380}
    - {name: metrics, port: 3381}
---
# Selects a ready member for clients and for joining members.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-client
spec:
  selector:
    app: {{ $name }}
  ports:
    - {name: client, port: 3379}
{{- if .Values.networkPolicy }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
spec:
  podSelector:
    matchLabels:
      app: {{ $name }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 3379}, {port: 3381}]
      {{- if or .Values.ownNamespaceOnly (not (or .Values.auth.enabled .Values.openToAllNamespaces)) }}
      from:
        - podSelector: {}
      {{- end }}
    - ports: [{port: 3380}]
      from:
        - podSelector:
            matchLabels:
              app: {{ $name }}
{{- end }}
