{{- $name := include "metcd.name" . -}}
{{- /* Generated Secrets outlive the release, like the volumes that need them. */ -}}
{{- if and .Values.auth.enabled (not .Values.auth.rootTokenSecret) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "metcd.rootSecret" . }}
  annotations: {helm.sh/resource-policy: keep}
{{- $kept := lookup "v1" "Secret" .Release.Namespace (include "metcd.rootSecret" .) }}
data: {{ $kept.data | default (dict "token" (randBytes 32 | sha256sum | printf "mct_1_%s" | b64enc)) | toJson }}
{{- end }}
{{- if eq .Values.tls.source "generated" }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace (include "metcd.tlsSecret" .)).data }}
{{- if not $data }}
{{- $ca := genCA (printf "%s CA" $name) 3650 }}
{{- $cert := genSignedCert $name (list "127.0.0.1" "::1") (include "metcd.dnsNames" . | fromJsonArray) 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $cert.Cert) "tls.key" (b64enc $cert.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "metcd.tlsSecret" . }}
  annotations: {helm.sh/resource-policy: keep}
type: kubernetes.io/tls
data: {{ toJson $data }}
---
# The CA certificate for clients, which must not read the key.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-ca
data:
  ca.crt: {{ get $data "ca.crt" | b64dec | toJson }}
{{- else if eq .Values.tls.source "cert-manager" }}
{{- $_ := required "tls.source=cert-manager requires tls.issuerRef.name" .Values.tls.issuerRef.name }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
spec:
  secretName: {{ include "metcd.tlsSecret" . }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  commonName: {{ $name }}
  dnsNames: {{ include "metcd.dnsNames" . }}
  ipAddresses: ["127.0.0.1", "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256}
{{- end }}
