{{- /*
Compares the values with the objects in the cluster, and rejects changes that an upgrade cannot apply. Renders nothing.
It reads only fields that the chart of release 0.2.0 wrote too, unless a check says otherwise. `helm template` finds no objects.
*/ -}}
{{- $name := include "metcd.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $manual := .Values.manualChanges }}
{{- $storage := .Values.storage }}
{{- $set := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $problems := list }}

{{- if not $set }}

{{- /* With another name, the pods would start with empty volumes. */}}
{{- if not (has "name" $manual) }}
{{- $instance := include "metcd.instance" . }}
{{- $default := include "metcd.releaseName" (dict "release" .Release.Name "base" "metcd") }}
{{- $sets := list (lookup "apps/v1" "StatefulSet" $namespace $default) }}
{{- if .Release.IsUpgrade }}{{ $sets = concat $sets ((lookup "apps/v1" "StatefulSet" $namespace "").items | default list) }}{{ end }}
{{- range compact $sets }}
{{- $owner := dig "metadata" "annotations" "metcd/instance" "" . }}
{{- if or (eq $owner $instance) (and $.Release.IsUpgrade (not $owner) (eq .metadata.name $default)) }}
{{- $problems = append $problems (printf "nameOverride or fullnameOverride would replace the cluster %s with the empty cluster %s" .metadata.name $name) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A new StatefulSet does not change existing claims. */}}
{{- if not (has "storage" $manual) }}
{{- range until (int .Values.replicas) }}
{{- with lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name .) }}
{{- $size := dig "spec" "resources" "requests" "storage" $storage.size . }}
{{- if lt (include "metcd.bytes" $size | int64) (include "metcd.bytes" $storage.size | int64) }}
{{- $problems = append $problems (printf "storage.size exceeds the %v of the claim %s" $size .metadata.name) }}
{{- end }}
{{- if and $storage.className (ne $storage.className (dig "spec" "storageClassName" "" .)) }}
{{- $problems = append $problems (printf "storage.className differs from the class of the claim %s" .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- else }}
{{- $pod := $set.spec.template.spec }}
{{- $env := (first $pod.containers).env }}
{{- $secrets := dict }}
{{- range $pod.volumes }}{{ if .secret }}{{ $_ := set $secrets .name .secret.secretName }}{{ end }}{{ end }}

{{- $claim := (first $set.spec.volumeClaimTemplates).spec }}
{{- if ne (include "metcd.bytes" $claim.resources.requests.storage) (include "metcd.bytes" $storage.size) }}
{{- $problems = append $problems (printf "storage.size is %v in the StatefulSet, and immutable" $claim.resources.requests.storage) }}
{{- end }}
{{- if ne ($claim.storageClassName | default "") ($storage.className | default "") }}
{{- $problems = append $problems (printf "storage.className is %q in the StatefulSet, and immutable" ($claim.storageClassName | default "")) }}
{{- end }}

{{- /* The kubelet makes the files accessible for another user only if it applies fsGroup again. */}}
{{- $before := $pod.securityContext | default dict }}
{{- $after := include "metcd.podSecurity" . | fromJson }}
{{- if and $before.runAsUser $after.runAsUser (ne (int $before.runAsUser) (int $after.runAsUser)) }}
{{- if not (and $after.fsGroup (or (ne (int $before.fsGroup) (int $after.fsGroup)) (ne (toString $after.fsGroupChangePolicy) "OnRootMismatch"))) }}
{{- $problems = append $problems (printf "podSecurityContext.runAsUser cannot read the files of user %d unless podSecurityContext.fsGroup changes too" (int $before.runAsUser)) }}
{{- end }}
{{- end }}

{{- with dig "data" "metcd.toml" "" (lookup "v1" "ConfigMap" $namespace $name) }}
{{- $old := include "metcd.parse" (dict "toml" . "env" $env) | fromJson }}
{{- $new := include "metcd.settings" $ | fromJson }}
{{- $scheme := get $old "advertise.peer_url" | splitList ":" | first }}
{{- $fixed := include "metcd.newFixed" $ | fromJson }}
{{- range $key, $value := include "metcd.fixed" (dict "settings" $old "scheme" $scheme "manual" $manual) | fromJson }}
{{- if and (hasKey $fixed $key) (ne $value (get $fixed $key)) }}
{{- $problems = append $problems (printf "%s is %s in the running cluster" $key $value) }}
{{- end }}
{{- end }}

{{- /* During a rolling restart, old and new pods must accept each other's credential. */}}
{{- $sides := list }}
{{- range list $old $new }}
{{- $accepted := list }}
{{- if hasKey . "tls.peer.secret_file" }}{{ $accepted = append $accepted "secret" }}{{ end }}
{{- if hasKey . "tls.peer.cert" }}{{ $accepted = append $accepted "cert" }}{{ end }}
{{- if eq (get . "tls.peer.present") "cert" }}{{ $accepted = reverse $accepted }}{{ end }}
{{- $sides = append $sides (dict "presented" ($accepted | first) "accepted" $accepted "plain" (or (not $accepted) (eq (get . "tls.peer.plain") "accept"))) }}
{{- end }}
{{- $a := first $sides }}{{ $b := last $sides }}
{{- if and (eq $scheme (include "metcd.scheme" $)) (not (and $a.plain $b.plain)) (not (and (has $a.presented $b.accepted) (has $b.presented $a.accepted))) }}
{{- $problems = append $problems "config.tls.peer.secret_file, config.tls.peer.present or config.tls.peer.plain would make old and new pods reject each other: use the steps of docs/security.md" }}
{{- end }}
{{- end }}

{{- if and .Values.auth.enabled $secrets.root (not (has "authentication" $manual)) }}
{{- $old := dig "data" "token" "" (lookup "v1" "Secret" $namespace $secrets.root) | b64dec | trim }}
{{- $new := dig "data" "token" "" (lookup "v1" "Secret" $namespace (include "metcd.rootSecret" .)) | b64dec | trim }}
{{- if and $old (ne $old $new) }}
{{- $problems = append $problems (printf "auth.rootTokenSecret selects another token than that of the Secret %s, and the cluster would not accept it" $secrets.root) }}
{{- end }}
{{- end }}

{{- /* Release 0.2.0 did not write this annotation. */}}
{{- $granted := dig "metadata" "annotations" "metcd/grants" "" $set }}
{{- if and $granted (not (has "users" $manual)) }}
{{- $grants := include "metcd.grants" . | fromJsonArray }}
{{- if and (not (int .Values.replicas)) (ne $granted (toJson $grants)) }}
{{- $problems = append $problems "auth.roles and auth.users cannot change with replicas=0" }}
{{- end }}
{{- range fromJsonArray $granted }}
{{- if not (has . $grants) }}{{ $problems = append $problems (printf "%s is missing, but the chart revokes nothing" .) }}{{ end }}
{{- end }}
{{- end }}

{{- /* Old and new pods need a common CA. */}}
{{- if and $secrets.tls (ne .Values.tls.source "none") (not (has "ca" $manual)) }}
{{- $old := lookup "v1" "Secret" $namespace $secrets.tls }}
{{- $issuer := dig "metadata" "annotations" "cert-manager.io/issuer-name" "" $old }}
{{- $oldCa := dig "data" "ca.crt" "" $old | b64dec | default (dig "data" "ca.crt" "" (lookup "v1" "ConfigMap" $namespace (printf "%s-ca" $name))) }}
{{- $new := lookup "v1" "Secret" $namespace (include "metcd.tlsSecret" .) }}
{{- $isKept := false }}
{{- if eq .Values.tls.source "cert-manager" }}
{{- $kind := dig "metadata" "annotations" "cert-manager.io/issuer-kind" "" $old | default "Issuer" }}
{{- $isKept = and (eq $issuer (toString .Values.tls.issuerRef.name)) (eq $kind (.Values.tls.issuerRef.kind | default "Issuer")) }}
{{- else if not (and $issuer (eq .Values.tls.source "generated")) }}
{{- if and (not $new) (eq .Values.tls.source "generated") }}{{ $new = lookup "v1" "Secret" $namespace (printf "%s-ca-key" $name) }}{{ end }}
{{- $newCa := dig "data" "ca.crt" "" $new | b64dec | nospace }}
{{- range regexFindAll "-----BEGIN[^-]*-----[^-]+" (nospace $oldCa) -1 }}{{ if contains . $newCa }}{{ $isKept = true }}{{ end }}{{ end }}
{{- end }}
{{- if and $oldCa (not $isKept) }}
{{- $problems = append $problems (printf "tls.source, tls.secretName or tls.issuerRef selects another CA than that of the Secret %s, so old and new pods would reject each other" $secrets.tls) }}
{{- end }}
{{- end }}

{{- end }}

{{- with $problems }}
{{- fail (printf "cannot apply these values:\n- %s\nRestore them, or see \"Change values\" in docs/kubernetes.md" (uniq . | join "\n- ")) }}
{{- end }}
