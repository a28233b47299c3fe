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
{{- $data := (lookup "v1" "Secret" .Release.Namespace (include "metcd.tlsSecret" .)).data | default dict }}
{{- $authority := (lookup "v1" "Secret" .Release.Namespace (printf "%s-ca-key" $name)).data | default dict }}
{{- if and $data (ne (get $data "ca.crt") (get $authority "ca.crt")) }}{{ $authority = dict }}{{ end }}
{{- if not (or $data $authority) }}
{{- $ca := genCA (printf "%s CA" $name) 3650 }}
{{- $authority = dict "ca.crt" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) }}
{{- end }}
{{- /* The end of the certificate's names in DER: localhost, the additional names, and the tag of the first IP address. */}}
{{- $names := "" }}
{{- range prepend .Values.tls.extraNames "localhost" }}{{ $names = printf "%s\x82%c%s" $names (len .) . }}{{ end }}
{{- $der := regexReplaceAll "-----[^-]*-----|\\s" (get $data "tls.crt" | b64dec) "" | b64dec }}
{{- if not (contains (printf "%s\x87" $names) $der) }}
{{- if not $authority }}
{{- fail (printf "tls.extraNames differs from the names in the Secret %s, and the key of its CA is not stored. Restore the value, or see \"Replace the CA\" in docs/kubernetes.md" (include "metcd.tlsSecret" .)) }}
{{- end }}
{{- $ca := buildCustomCert (get $authority "ca.crt") (get $authority "ca.key") }}
{{- $cert := genSignedCert $name (list "127.0.0.1" "::1") (include "metcd.dnsNames" . | fromJsonArray) 3650 $ca }}
{{- $data = dict "ca.crt" (get $authority "ca.crt") "tls.crt" (b64enc $cert.Cert) "tls.key" (b64enc $cert.Key) }}
{{- end }}
{{- with $authority }}
---
# Signs a new certificate if tls.extraNames changes. No pod mounts this Secret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-ca-key
  annotations: {helm.sh/resource-policy: keep}
data: {{ toJson . }}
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
