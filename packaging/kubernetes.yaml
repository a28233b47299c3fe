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
# The members record their cluster ID here, so that pods with empty volumes do not create a second cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: metcd-state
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
  member.sh: |
    #!/bin/bash
    # Runs in the container of a member: `start` is its command, and `pre-stop` is its hook.
    #
    # - Only the first pod creates a cluster, and only if no cluster is recorded in the ConfigMap and all other pods are empty.
    # - Every other empty pod joins. If its name is registered, it replaces that member (cluster.replace_lost_members).
    # - Members whose ordinal exceeds the replicas are removed, one at a time. Scaling to 0 removes no member.
    set -u
    data=/data/metcd
    ordinal=${POD_NAME##*-}
    account=/var/run/secrets/kubernetes.io/serviceaccount
    state=configmaps/$SET_NAME-state

    log() { echo "member.sh: $*" >&2; }

    # Logs the reason unless it is unchanged, and waits. SIGTERM interrupts the wait.
    pause() {
        [[ $1 == "${reason:-}" ]] || log "$1"
        reason=$1
        sleep 0.5 &
        wait $!
    }

    # Calls the Kubernetes API and prints the response without white space. Arguments: API group, resource, options of curl.
    kube() {
        local host=$KUBERNETES_SERVICE_HOST body
        [[ $host != *:* ]] || host=[$host]
        body=$(curl -fsS -m 5 --noproxy '*' --cacert $account/ca.crt -H @- "${@:3}" \
            "https://$host:$KUBERNETES_SERVICE_PORT/$1/namespaces/$(<$account/namespace)/$2" <<<"Authorization: Bearer $(<$account/token)") &&
            echo "${body//[[:space:]]/}"
    }

    # Sets `replicas`. The API omits the value 0.
    read_replicas() {
        [[ $(kube apis/apps/v1 "statefulsets/$SET_NAME/scale") =~ \"spec\":\{(\"replicas\":([0-9]+))?\} ]] && replicas=${BASH_REMATCH[2]:-0}
    }

    # Sets `recorded` to the cluster ID or the claim in the ConfigMap. It can be empty.
    read_record() {
        local map
        map=$(kube api/v1 "$state") || return
        recorded=
        [[ ! $map =~ \"cluster-id\":\"([^\"]+)\" ]] || recorded=${BASH_REMATCH[1]}
    }

    write_record() { kube api/v1 "$state" -X PATCH -H 'Content-Type: application/merge-patch+json' -d "{\"data\":{\"cluster-id\":\"$1\"}}" >/dev/null; }

    # Sets `claim` to the ID of this volume. The claim is recorded before the cluster is created, so no other volume can create a second cluster.
    read_claim() {
        [[ -s /data/claim ]] || { echo "claimed-by-$(</proc/sys/kernel/random/uuid)" >/data/claim && sync /data/claim /data; } || exit
        claim=$(</data/claim)
    }

    # Sets `members` to the member list. Needs a quorum.
    read_members() {
        members=$(metcd --local --timeout 3s -o json member list 2>/dev/null) && members=${members//[[:space:]]/}
    }

    has_data() { grep -qs '^cluster_id' $data/identity.toml; }

    record_cluster() {
        [[ $members =~ \"cluster_id\":\"([0-9a-f]+)\" ]] || return
        local id=${BASH_REMATCH[1]}
        read_record || return
        [[ $recorded == "$id" ]] || write_record "$id"
    }

    # Removes one surplus member, and succeeds only if there was none. All pods select the same member, so removals do not overlap.
    # Unreachable members are selected first, because the quorum could otherwise be lost.
    prune() {
        local member rank id highest=-1
        ((replicas > 0)) || return 0
        while read -r -d '}' member; do
            [[ $member =~ \"peer_url\":\"https?://$SET_NAME-([0-9]+)\.$DOMAIN: ]] && rank=${BASH_REMATCH[1]} && ((rank >= replicas)) || continue
            [[ $member != *'"healthy":false'* ]] || ((rank += 1000000))
            if ((rank > highest)) && [[ $member =~ \"id\":([0-9]+) ]]; then highest=$rank id=${BASH_REMATCH[1]}; fi
        done <<<"$members"
        ((highest >= 0)) || return 0
        log "removing member $id, because the StatefulSet has $replicas replicas"
        metcd --local member remove "$id" >&2
        return 1
    }

    # Also removes members whose pods were deleted without their hook, for example on a failed node.
    maintain() {
        while sleep 1; do
            if read_members && record_cluster && read_replicas && prune; then sleep 10; fi
        done
    }

    # Sets `role` to "create" or "join". Fails if a cluster could exist on a pod that does not respond.
    choose_role() {
        local other headers claim silent=
        role=join
        read_claim
        read_record && read_replicas || { pause "waiting for the Kubernetes API"; return 1; }
        [[ $recorded != claimed-by-* || $recorded == "$claim" ]] ||
            log "a lost volume was creating the cluster. If no pod has data, delete the key cluster-id in $state, then delete this pod"
        [[ ${recorded:-$claim} == "$claim" ]] || { log "cluster $recorded exists, so this pod joins it. See docs/kubernetes.md if a majority has lost its volumes"; return 0; }
        for ((other = 1; other < replicas; other++)); do
            headers=$(curl -fsS -m 2 --noproxy '*' -D - -o /dev/null "http://$SET_NAME-$other.$DOMAIN:3381/livez" 2>/dev/null) || silent+=" $SET_NAME-$other"
            # Only a process with a member ID sends this header.
            [[ ${headers,,} != *metcd-member:* ]] || return 0
        done
        [[ -z $silent ]] || { pause "the cluster is created after all pods have started: waiting for$silent"; return 1; }
        write_record "$claim" || { pause "waiting for the Kubernetes API"; return 1; }
        role=create
    }

    start() {
        trap 'exit 0' TERM
        while [[ -e /data/hold ]]; do pause "the member is not started while /data/hold exists"; done
        if [[ -e $data/departed || -e $data/outdated ]]; then
            log "moving the unusable data directory to /data/removed"
            rm -rf /data/removed && mv $data /data/removed || exit
        fi
        role=join
        if ! has_data; then
            while read_replicas && ((ordinal >= replicas)); do pause "this pod does not join, because it is about to be deleted"; done
            ((ordinal > 0)) || until choose_role; do :; done
        elif ((ordinal == 0)); then
            # A single member that created its cluster rejects --join.
            role=restart
        fi
        maintain &
        [[ $role != join ]] || set -- --join "$CLIENT_URL"
        exec metcd serve --config /etc/metcd/metcd.toml "$@"
    }

    # The output of a hook is discarded, so it goes to the log of the container.
    pre_stop() {
        exec 2>>/proc/1/fd/2
        while ((SECONDS < 50)) && has_data; do
            read_replicas || read_replicas || return 0
            ((replicas > 0 && ordinal >= replicas)) || return 0
            read_members && prune && return 0
            sleep 0.2
        done
    }

    case ${1:-} in
    start) shift && start "$@" ;;
    pre-stop) pre_stop ;;
    *) log "usage: member.sh start|pre-stop" && exit 2 ;;
    esac
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: metcd
rules:
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [metcd], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [metcd-state], verbs: [get, patch]}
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
spec:
  serviceName: metcd
  replicas: 3
  # The first pod cannot become ready without a quorum.
  podManagementPolicy: Parallel
  # A member that replaces a lost member is ready shortly before it votes.
  minReadySeconds: 2
  selector:
    matchLabels:
      app: metcd
  template:
    metadata:
      labels:
        app: metcd
      annotations:
        checksum/config: 4a7e4f85b1990768d538c50fa00bd3f6f5f921b2a9286d26ef00fff4044736ee
    spec:
      serviceAccountName: metcd
      terminationGracePeriodSeconds: 90
      securityContext: {runAsUser: 3379, runAsGroup: 3379, runAsNonRoot: true, fsGroup: 3379, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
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
          image: "metcd:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [bash, /etc/metcd/member.sh, start]
          lifecycle:
            preStop:
              exec:
                command: [bash, /etc/metcd/member.sh, pre-stop]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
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
      volumes:
        - {name: config, configMap: {name: metcd }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
