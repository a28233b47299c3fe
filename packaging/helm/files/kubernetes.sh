# shellcheck shell=bash disable=SC2034,SC2154 # member.sh shares its variables with this file
# Reads and writes the objects of the Kubernetes API.
#
# The ConfigMap NAME-state is the record of the one cluster that the pods may serve:
#
#   cluster-id     the ID of the cluster, or the claim of the volume that is about to determine it
#   asked          with a claim: the ordinals of the pods that the claimant asks before it creates a cluster
#   installation   the UID of the StatefulSet that wrote the record
account=/var/run/secrets/kubernetes.io/serviceaccount
state=configmaps/$SET_NAME-state
# The Role in access.yaml permits reading the volume claims up to this ordinal.
last_volume=9

# Sets `status`, and `response` without white space. Arguments: API group, resource, options of curl.
kube() {
    local host=$KUBERNETES_SERVICE_HOST
    [[ $host != *:* ]] || host=[$host]
    response=$(curl -sSg -m 5 --noproxy '*' --cacert $account/ca.crt -w '%{http_code}' -H @- "${@:3}" 2>/dev/null \
        "https://$host:$KUBERNETES_SERVICE_PORT/$1/namespaces/$(<$account/namespace)/$2" <<<"Authorization: Bearer $(<$account/token)") ||
        response="(exit code $? of curl) 000"
    status=${response: -3}
    [[ $status == 200 ]] && response=${response//[[:space:]]/} && return
    error="the Kubernetes API returned $status for $2"
    [[ $status != 000 ]] || error="the Kubernetes API is unreachable ${response% 000}"
    return 1
}

patch() { kube api/v1 "$1" -X PATCH -H 'Content-Type: application/merge-patch+json' -d @<(echo "$2"); }

# Prints a string of the response, or the second argument if the field is missing.
field() { if [[ $response =~ \"$1\":\"([^\"]*)\" ]]; then echo "${BASH_REMATCH[1]}"; else echo "${2:-}"; fi; }

# Sets `replicas` and `installation`. The API omits the value 0.
read_replicas() {
    kube apis/apps/v1 "statefulsets/$SET_NAME/scale" || return
    installation=$(field uid)
    [[ $response =~ \"spec\":\{(\"replicas\":([0-9]+))?\} ]] && replicas=${BASH_REMATCH[2]:-0}
}

# Sets `recorded`, which can be empty, and the other fields of the record.
read_record() {
    kube api/v1 "$state" || return
    recorded=$(field cluster-id) recorded_by=$(field installation) version=$(field resourceVersion)
    # The chart of release 0.2.0 wrote claims without this field.
    asked=$(field asked "$ordinal")
}

# Fails if the record has changed since `read_record`. Arguments: an ID, or a claim and the asked ordinals.
write_record() {
    local fields="\"cluster-id\":\"$1\",\"asked\":\"${2:-}\",\"installation\":\"$installation\""
    patch "$state" "{${version:+\"metadata\":{\"resourceVersion\":\"$version\"\},}\"data\":{$fields}}"
}

is_claim() { [[ $recorded == claimed-by-* ]]; }

# Whether the claimant waits for this pod, so that it creates no cluster if this pod has one.
is_asked() { is_claim && [[ ,$asked, == *,$ordinal,* ]]; }

# Sets `others` to the ordinals that can have data, separated by commas: the other pods, and the volumes that have no pod.
read_others() {
    local other
    read_replicas || return
    others=
    for ((other = 1; other < replicas || other <= last_volume; other++)); do
        if ((other < replicas)) || kube api/v1 "persistentvolumeclaims/data-$SET_NAME-$other"; then
            others+=${others:+,}$other
        elif [[ $status != 404 ]]; then
            return 1
        fi
    done
}

# Sets `join_token`, which can be empty.
read_join_token() {
    join_token=
    kube api/v1 "secrets/$SET_NAME-join" && join_token=$(field token | base64 -d)
}

write_join_token() { patch "secrets/$SET_NAME-join" "{\"data\":{\"token\":\"$(printf %s "$1" | base64 -w0)\"}}"; }
