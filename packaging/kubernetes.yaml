# Generated from packaging/helm by `scripts/kubernetes generate`, without TLS and authentication. See docs/kubernetes.md.
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: metcd
spec:
  podSelector:
    matchLabels:
      app: metcd
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 3379}, {port: 3381}]
      from:
        - podSelector: {}
    - ports: [{port: 3380}]
      from:
        - podSelector:
            matchLabels:
              app: metcd
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: metcd
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: metcd
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: metcd
---
# While authentication is enabled, the leader stores a token here with which empty pods join.
apiVersion: v1
kind: Secret
metadata:
  name: metcd-join
---
# The members record their cluster ID here, so that no pod serves a second cluster. The record outlives the release, like the volumes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: metcd-state
  annotations: {helm.sh/resource-policy: keep}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: metcd
data:
  metcd.toml: |
    cluster.replace_lost_members = true
    limits.max_store_bytes = "1GiB"
    listen.client = "0.0.0.0:3379"
    listen.metrics_urls = ["http://0.0.0.0:3381"]
    listen.peer = "0.0.0.0:3380"
    node.data_dir = "/data/metcd"
    server.drain = "10s"
  # A pod does not start its member if its volume was used with another value.
  fixed: |
    auth.enabled=false
    config.cluster.name=metcd
    config.node.data_dir=/data/metcd
    config.store.backend=memory
    config.wal.engine=sled
    tls.source=none
  kubernetes.sh: |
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
  maintain.sh: |
    # shellcheck shell=bash disable=SC2034,SC2154 # member.sh shares its variables with this file
    # Runs next to the member, and in its hook. Keeps the record, the join token and the member list up to date.
    #
    # Members whose ordinal exceeds the replicas are removed, one at a time. Scaling to 0 removes no member.

    # The user of the published join token.
    join_user=chart-join

    maintain() {
        local failures=0 waited=0
        while sleep 1; do
            if ! read_identity; then
                ((++waited % 5)) || check_awaited
            elif maintain_once; then
                failures=0
                sleep 10
            elif ((++failures == 30)); then
                log "cannot maintain the member list, the record and the join token: $error"
            fi
        done
    }

    # The container restarts, and `start` decides again.
    restart() {
        log "stopping the member: $1"
        kill -TERM $$
        exit
    }

    check_awaited() {
        if [[ -n $awaited ]] && read_others && [[ $others != "$awaited" ]] && ! read_identity; then restart "the pods or volumes have changed"; fi
    }

    maintain_once() {
        local has_record=true
        read_record || has_record=false
        if $has_record && [[ -n $recorded && $recorded != "$cluster_id" ]] && ! is_claim; then
            restart "it belongs to cluster $cluster_id, but $state records $recorded"
        fi
        read_members || return
        # Only values with which the member has worked are kept.
        [[ -e /data/fixed && $(</data/fixed) == "$fixed" ]] || { echo "$fixed" >/data/fixed.new && sync /data/fixed.new && mv /data/fixed{.new,}; }
        read_replicas || return
        # This also removes members whose pods were deleted without their hook, for example on a failed node.
        prune && $has_record && record_cluster && publish_join_token
    }

    record_cluster() {
        read_identity || return
        if [[ $recorded != "$cluster_id" || $recorded_by != "$installation" ]]; then
            error="$state records $recorded"
            [[ -z $recorded || $recorded == "$cluster_id" || $recorded == "$claim" ]] || is_asked || return
            write_record "$cluster_id" || return
        fi
        touch "$scratch.admitted"
    }

    is_rejected() { ! call_at "${CLIENT_URL%%:*}://$POD_NAME.$DOMAIN:3379" "$1" token list && [[ $error == *'(unauthenticated)'* ]]; }

    # The root token in the Secret is invalid after its revocation, and after the restore of another installation's backup. The leader therefore keeps a
    # valid token with the role `join` in the Secret NAME-join.
    publish_join_token() {
        [[ $members == *"\"leader\":$member_id,"* ]] || return 0
        call --local auth status || return
        [[ $output == *'"enabled":true'* ]] || return 0
        check_root_token /run/metcd/root/token
        read_join_token || return
        [[ -z $join_token ]] || is_rejected "$join_token" || return 0
        log "publishing a new token of the user $join_user in the Secret $SET_NAME-join"
        # Revokes the earlier tokens. Fails if the user does not exist.
        call --local user remove $join_user
        call --local user add $join_user --role join && call --local token new $join_user || return
        [[ $output =~ mct_[0-9a-f_]+ ]] && write_join_token "${BASH_REMATCH[0]}"
    }

    # Repeats the check until the member accepts or rejects the token, because the name of a new pod may not resolve yet.
    # It then ends, because each rejection is written to the audit log.
    check_root_token() {
        local file=$1 token error=''
        [[ -r $file && $(<"$file") != "${checked_token:-}" ]] || return 0
        token=$(<"$file")
        if is_rejected "$token"; then
            log "the cluster rejects the root token of the release (auth.rootTokenSecret): store the output of \`metcd --local token new root\` in that Secret"
        elif [[ -n $error && $error != *'(permission_denied)'* ]]; then
            return 0
        fi
        checked_token=$token
    }

    # Removes one surplus member, and succeeds only if there was none. All pods select the same member, so removals do not overlap.
    # Unreachable members are selected first, because the quorum could otherwise be lost.
    prune() {
        local member rank id highest=-1
        ((replicas > 0)) || return 0
        while read -r -d '}' member; do
            [[ $member =~ \"peer_url\":\"https?://$SET_NAME-([0-9]+)\.$DOMAIN: ]] || continue
            rank=${BASH_REMATCH[1]}
            ((rank >= replicas)) || continue
            [[ $member != *'"healthy":false'* ]] || ((rank += 1000000))
            if ((rank > highest)) && [[ $member =~ \"id\":([0-9]+) ]]; then highest=$rank id=${BASH_REMATCH[1]}; fi
        done <<<"$members"
        ((highest >= 0)) || return 0
        log "removing member $id, because the StatefulSet has $replicas replicas"
        error="the surplus members are being removed"
        metcd --local member remove "$id" >&2
        return 1
    }

    # Keeps the member running until the remaining pods need no surplus member for their quorum.
    pre_stop() {
        # The output of a hook is discarded, so it goes to the log of the container.
        exec 2>>/proc/1/fd/2
        local limit=$((${GRACE_SECONDS:-70} - 20)) denials=0
        # While `start` waits, no member runs.
        while read_identity && grep -qsx metcd /proc/[0-9]*/comm; do
            if read_replicas; then
                ((replicas > 0 && ordinal >= replicas)) || return 0
                read_members && prune && return 0
            # `helm uninstall` deletes the StatefulSet and the permissions. An API server that is starting can also deny a request.
            elif [[ $status == 404 ]] || { [[ $status == 40[13] ]] && ((++denials > 10)); }; then
                return 0
            fi
            ((SECONDS < limit)) || { log "stopping after $limit s, although surplus members can remain: $error" && return 0; }
            postpone "delaying the shutdown: $error"
        done
    }
  member.sh: |
    #!/bin/bash
    # Runs in the container of a member: `start` is its command, and `pre-stop` is its hook.
    #
    # After an upgrade of the chart, the pods of the previous chart run these files too, with their old variables and mounts.
    # shellcheck source-path=SCRIPTDIR
    set -u
    here=${BASH_SOURCE[0]%/*}
    ordinal=${POD_NAME##*-}
    # Outlives the container, but not the pod.
    scratch=/tmp/$POD_NAME
    [[ -w /tmp ]] || scratch=/data/$POD_NAME

    log() { echo "member.sh: $*" >&2; }

    # Logs the reason unless it is unchanged, waits, and fails. SIGTERM interrupts the wait.
    postpone() {
        [[ $1 == "${reason:-}" ]] || log "$1"
        reason=$1
        sleep 1 &
        wait $!
        return 1
    }

    # Prints the value of a configuration key, without quotes.
    setting() {
        local variable=METCD__${1//./__}
        variable=${variable^^}
        if [[ -v $variable ]]; then echo "${!variable}"; else sed -n "s/^$1 = //p" "$here/metcd.toml" | tr -d '"'; fi
    }

    data=$(setting node.data_dir)
    METCD_CLIENT_CERT=$(setting cluster.join_cert) METCD_CLIENT_KEY=$(setting cluster.join_key)
    export METCD_CLIENT_CERT METCD_CLIENT_KEY

    # Sets `cluster_id` and `member_id`. Fails if the data directory belongs to no cluster.
    read_identity() {
        local identity
        identity=$(tr -d '\0 ' 2>/dev/null <"$data/identity.toml")
        cluster_id='' member_id=''
        # The server treats such a directory as empty.
        [[ ! -e $data/discarded ]] || return
        [[ ! $identity =~ node_id=([0-9]+) ]] || member_id=${BASH_REMATCH[1]}
        [[ $identity =~ cluster_id=\"([0-9a-f]{16})\" ]] && cluster_id=${BASH_REMATCH[1]}
    }

    # Runs a command of metcd, and sets `output` or `error`.
    call() {
        output=$(metcd --timeout 3s -o json "$@" 2>&1) && output=${output//[[:space:]]/} && return
        error=$output
        return 1
    }

    # Like `call`. Arguments: a client URL, a token, which can be empty, and the command.
    call_at() { METCD_TOKEN=$2 METCD_CACERT=$(setting cluster.join_ca) call --endpoints "$1" "${@:3}"; }

    # Sets `members` to the member list. Needs a quorum.
    read_members() { call --local member list && members=$output; }

    . "$here/kubernetes.sh"
    . "$here/maintain.sh"
    . "$here/start.sh"

    case ${1:-} in
    start) shift && start "$@" ;;
    pre-stop) pre_stop ;;
    *) log "usage: member.sh start|pre-stop" && exit 2 ;;
    esac
  start.sh: |
    # shellcheck shell=bash disable=SC2034,SC2154 # member.sh shares its variables with this file
    # Selects the flags of the member, and starts it.
    #
    # - A volume with data starts only if the record permits its cluster, and the fixed values are unchanged.
    # - If no cluster is recorded, the empty first pod gets cluster.future_peers. The server then creates a cluster or joins one.
    # - Every other empty pod joins. If its name is registered, it replaces that member (cluster.replace_lost_members).

    start() {
        trap 'exit 0' TERM
        fixed=$(<"$here/fixed")
        until prepare; do :; done
        set_listeners
        set_credentials
        maintain &
        # A core file would contain all values, tokens and private keys.
        ulimit -c 0
        exec metcd serve --config "$here/metcd.toml" "${flags[@]}" "$@"
    }

    # Sets `flags`. Fails after a short wait if the member must not start yet.
    prepare() {
        flags=() awaited=
        [[ ! -e /data/hold ]] || postpone "the member is not started while /data/hold exists" || return
        read_claim
        read_token
        if [[ -e $data/departed || -e $data/outdated ]] || is_removed; then
            log "moving the unusable data directory to /data/removed"
            rm -rf /data/removed /data/fixed && mv "$data" /data/removed || exit
        fi
        check_fixed_values || return
        if read_identity; then
            # A single member that created its cluster rejects --join.
            if ((ordinal > 0)) || grep -qsF "$CLIENT_URL" "$data/origin.toml"; then flags=(--join "$CLIENT_URL"); fi
            admit
        else
            choose_role
        fi
    }

    # Sets `claim` to the ID of this volume. The claim is recorded before a cluster is created, so no other volume can create a second cluster.
    read_claim() {
        [[ -s /data/claim ]] || { echo "claimed-by-$(</proc/sys/kernel/random/uuid)" >/data/claim && sync /data/claim /data; } || exit
        claim=$(</data/claim)
    }

    # Sets `token` to the token that the leader has published, or to the configured token.
    read_token() {
        local file
        read_join_token
        token=$join_token file=$(setting cluster.join_token_file)
        [[ -n $token || ! -r $file ]] || token=$(<"$file")
    }

    # Asks the other pods, because a member that cannot start never learns of its removal.
    is_removed() {
        read_identity || [[ -e $data/wal ]] || return
        call_at "$CLIENT_URL" "$token" member list || return
        if [[ -n $cluster_id && -n $member_id ]]; then
            [[ $output == *"\"cluster_id\":\"$cluster_id\""* && $output != *"\"id\":$member_id,"* ]]
        else
            [[ $output != *"\"name\":\"$POD_NAME\""* ]]
        fi
    }

    # Repeats the check of upgrade.yaml, which needs the previous objects: `helm template`, a rollback and a reinstallation do not run it.
    check_fixed_values() {
        local name old
        [[ -e /data/fixed ]] || return 0
        while IFS='=' read -r name old; do
            [[ $'\n'$fixed != *$'\n'"$name="* || $'\n'$fixed$'\n' == *$'\n'"$name=$old"$'\n'* ]] ||
                postpone "$name was $old for the data of this volume: restore that value, or see \"Change values\" in docs/kubernetes.md" || return
        done </data/fixed
    }

    # Succeeds if the cluster of this volume is the recorded cluster, or can become it.
    admit() {
        local is_new=false
        if ! read_record; then
            # A restarted container does not depend on the API.
            [[ $status == 404 || -e $scratch.admitted ]] || postpone "cannot read the record of the cluster: $error"
            return
        fi
        [[ $recorded != "$cluster_id" && $recorded != "$claim" ]] || return 0
        # Each start writes admin-token, so this directory is the result of a restore or recovery.
        if [[ ! -e $data/admin-token ]] && compgen -G "$data/snapshots/*.snap" >/dev/null; then is_new=true; fi
        if $is_new && ! grep -qs '^recovered_from' "$data/origin.toml"; then
            ((ordinal == 0)) || postpone "only $SET_NAME-0 starts a restored cluster: delete $data, and restore the backup there" || return
            supersede
        elif $is_new && { [[ -z $recorded ]] || grep -qsF "\"$recorded\"" "$data"/before-recovery-*/identity.toml "$data/origin.toml"; }; then
            supersede
        elif [[ -z $recorded ]]; then
            { read_replicas && write_record "$cluster_id"; } || postpone "cannot record the cluster: $error"
        else
            is_asked || postpone "this volume belongs to cluster $cluster_id, but $state records $recorded. Delete this volume and this pod, or see \
    \"Volumes of another cluster\" in docs/kubernetes.md"
        fi
    }

    # Replaces the recorded cluster with the restored or recovered cluster of this volume.
    supersede() {
        ! call_at "$CLIENT_URL" '' health ||
            postpone "this volume has a restored or recovered cluster, but other pods still serve the old cluster: delete their volumes and these pods" ||
            return
        { read_replicas && write_record "$claim"; } || postpone "cannot record the cluster: $error"
    }

    # Selects --join or cluster.future_peers for an empty data directory.
    choose_role() {
        local other urls=
        flags=(--join "$CLIENT_URL")
        if read_replicas && ((ordinal >= replicas)); then postpone "this pod does not join, because it is about to be deleted" || return; fi
        ((ordinal == 0)) || return 0
        { read_replicas && read_record; } || postpone "cannot read the record of the cluster: $error" || return
        # The record outlives `helm uninstall`. After a reinstallation, the remaining volumes decide.
        [[ -z $recorded_by || -z $installation || $recorded_by == "$installation" ]] || recorded=
        if [[ -n $recorded && $recorded != "$claim" ]]; then
            log "$state records $recorded, so this pod joins. If a majority has lost its volumes, see \"Recover\" in docs/kubernetes.md"
            return 0
        fi
        { read_others && write_record "$claim" "$others"; } || postpone "cannot claim the creation of the cluster: $error" || return
        flags=() awaited=$others
        [[ -n $awaited ]] || return 0
        log "the cluster is created after the pods with the ordinals $awaited have started without data. If one of them is only a volume, scale up or delete it"
        for other in ${awaited//,/ }; do urls+=${urls:+,}${CLIENT_URL%%:*}://$SET_NAME-$other.$DOMAIN:3380; done
        flags=(--set "cluster.future_peers=$urls")
    }

    # A socket on [::] also accepts IPv4, but a kernel without IPv6 cannot create it.
    set_listeners() {
        local key value
        [[ ${POD_IPS:-} == *:* ]] || return 0
        for key in listen.client listen.peer listen.metrics_urls; do
            value=$(setting $key)
            value=${value//0.0.0.0:/[::]:}
            [[ $key != *_urls || $value != \[*\] ]] || value=${value:1:-1}
            flags+=(--set "$key=$value")
        done
    }

    set_credentials() {
        local file
        if [[ -n $join_token ]]; then
            (umask 077 && echo "$join_token" >"$scratch.join") || exit
            flags+=(--set "cluster.join_token_file=$scratch.join")
        fi
        # The server accepts only the ID 1 in this file, but the Secret can have a later token of root.
        file=$(setting auth.root_token_file)
        if [[ -r $file && $(<"$file") =~ ^mct_([2-9]|[0-9][0-9]+)_([0-9a-f]+) ]]; then
            (umask 077 && echo "mct_1_${BASH_REMATCH[2]}" >"$scratch.root") || exit
            flags+=(--set "auth.root_token_file=$scratch.root")
        fi
    }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: metcd
rules:
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [metcd], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [metcd-state], verbs: [get, patch]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [metcd-join], verbs: [get, patch]}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames: [data-metcd-1, data-metcd-2, data-metcd-3, data-metcd-4, data-metcd-5, data-metcd-6, data-metcd-7, data-metcd-8, data-metcd-9]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: metcd
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: metcd }
subjects:
  - {kind: ServiceAccount, name: metcd }
---
# DNS names of the members, which must reach each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: metcd
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: metcd
  ports:
    - {name: client, port: 3379}
    - {name: peer, port: 3380}
    - {name: metrics, port: 3381}
---
# Selects a ready member for clients and for joining members.
apiVersion: v1
kind: Service
metadata:
  name: metcd-client
spec:
  selector:
    app: metcd
  ports:
    - {name: client, port: 3379}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metcd
  annotations:
    metcd/instance: "metcd/metcd"
    metcd/grants: "[]"
spec:
  serviceName: metcd
  replicas: 3
  # The first pod cannot become ready without a quorum.
  podManagementPolicy: Parallel
  # A member of release 0.2.0 is ready shortly before it votes.
  minReadySeconds: 2
  selector:
    matchLabels:
      app: metcd
  template:
    metadata:
      labels:
        app: metcd
      annotations:
        checksum/config: 8ea0549f1f0cd3f03ddd43ed542bced988818b5515c04e83b6b54d76fe4a8cad
    spec:
      serviceAccountName: metcd
      terminationGracePeriodSeconds: 90
      securityContext: {"fsGroup":3379,"fsGroupChangePolicy":"OnRootMismatch","runAsGroup":3379,"runAsNonRoot":true,"runAsUser":3379,"seccompProfile":{"type":"RuntimeDefault"}}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: metcd
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: metcd
      containers:
        - name: metcd
          image: "metcd:0.10.0"
          imagePullPolicy: IfNotPresent
          command: [bash, /etc/metcd/member.sh, start]
          lifecycle:
            preStop:
              exec:
                command: [bash, /etc/metcd/member.sh, pre-stop]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
            - {name: GRACE_SECONDS, value: "90" }
            - {name: SET_NAME, value: "metcd" }
            - {name: DOMAIN, value: "metcd" }
            - {name: CLIENT_URL, value: "http://metcd-client:3379" }
            - {name: METCD__NODE__NAME, value: "$(POD_NAME)"}
            - {name: METCD__ADVERTISE__CLIENT_URL, value: "http://$(POD_NAME).$(DOMAIN):3379"}
            - {name: METCD__ADVERTISE__PEER_URL, value: "http://$(POD_NAME).$(DOMAIN):3380"}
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
          resources: {"limits":{"memory":"2560Mi"},"requests":{"cpu":"500m","memory":"2560Mi"}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/metcd, readOnly: true}
            - {name: metcd-tmp, mountPath: /tmp}
      volumes:
        - {name: config, configMap: {name: metcd }}
        - {name: metcd-tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
