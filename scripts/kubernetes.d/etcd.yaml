# etcd with default settings, for `scripts/kubernetes acts --etcd DIR`. The scripts run the commands of an operator without delay:
# remove the lost member, add a learner, and promote it. One pod creates the cluster, as in the chart.
apiVersion: v1
kind: ConfigMap
metadata: {name: metcd-state}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: metcd}
data:
  member.sh: |
    set -o pipefail
    ordinal=${HOSTNAME##*-} peer=http://$HOSTNAME.metcd:2380
    account=/var/run/secrets/kubernetes.io/serviceaccount
    kube() {
        curl -fsS -m 5 --cacert $account/ca.crt -H "Authorization: Bearer $(<$account/token)" "${@:3}" \
            "https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/$1/namespaces/$(<$account/namespace)/$2" | tr -d ' \n'
    }
    read_replicas() { [[ $(kube apis/apps/v1 statefulsets/metcd/scale) =~ \"spec\":\{(\"replicas\":([0-9]+))? ]] && replicas=${BASH_REMATCH[2]:-0}; }
    ctl() { etcdctl --endpoints http://metcd-client:3379 --dial-timeout 1s --command-timeout 2s "$@"; }
    read_members() { members=$(ctl member list) && own=$(sed -n "\\|$peer|s/,.*//p" <<<"$members"); }
    # Removes one surplus member, unreachable members first. Succeeds if there was none.
    prune() {
        local id url rank best=-1 target
        while IFS=, read -r id _ _ url _; do
            [[ $url =~ metcd-([0-9]+) ]] && rank=${BASH_REMATCH[1]} && ((replicas > 0 && rank >= replicas)) || continue
            curl -fs -m 1 -o /dev/null "http://metcd-$rank.metcd:3381/livez" || ((rank += 1000))
            ((rank < best)) || best=$rank target=$id
        done <<<"$members"
        ((best < 0)) || { ctl member remove "$target"; false; }
    }
    if [[ $1 == pre-stop ]]; then
        until ((SECONDS > 50)) || { read_replicas && ((replicas == 0 || ordinal < replicas)); } || { read_members && prune; }; do sleep 0.2; done
        exit
    fi
    trap exit TERM
    # The first start was interrupted.
    [[ -d /data/etcd/member/wal ]] || rm -rf /data/etcd
    # The volume of a removed member.
    if [[ -d /data/etcd ]] && read_members && [[ $own != "$(</data/id)" ]]; then rm -rf /data/etcd; fi
    until state=$(kube api/v1 configmaps/metcd-state); do sleep 0.5; done
    if [[ -d /data/etcd ]]; then
        :
    elif ((ordinal == 0)) && [[ $state != *created* ]]; then
        until kube api/v1 configmaps/metcd-state -X PATCH -d '{"data":{"created":"yes"}}'; do sleep 0.5; done
        export ETCD_INITIAL_CLUSTER=$HOSTNAME=$peer
    else
        until read_replicas && ((ordinal < replicas)) && read_members && { [[ -z $own ]] || ctl member remove "$own"; } &&
            added=$(ctl member add "$HOSTNAME" --learner --peer-urls "$peer"); do sleep 0.5; done
        read -r _ id _ <<<"$added" && echo "$id" >/data/id
        eval "export $(grep ^ETCD_INITIAL_CLUSTER <<<"$added" | tr '\n' ' ')"
    fi
    while sleep 1; do
        read_members && read_replicas || continue
        [[ -s /data/id ]] || echo "$own" >/data/id
        if grep -q "^$own,.*true$" <<<"$members"; then ctl member promote "$own"; elif prune; then sleep 10; fi
    done &
    exec etcd --name "$HOSTNAME" --data-dir /data/etcd --listen-metrics-urls http://0.0.0.0:3381 \
        --listen-client-urls http://0.0.0.0:3379 --advertise-client-urls "http://$HOSTNAME.metcd:3379" \
        --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls "$peer"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: metcd}
rules:
  - {resources: [statefulsets/scale], resourceNames: [metcd], verbs: [get]}
  - {resources: [configmaps], resourceNames: [metcd-state], verbs: [get, patch]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: metcd}
spec:
  serviceName: metcd
  replicas: 3
  minReadySeconds: 2
  template:
    metadata: {annotations: {}}
    spec:
      serviceAccountName: metcd
      terminationGracePeriodSeconds: 90
      containers:
        - command: [bash, /etc/metcd/member.sh, start]
          lifecycle: {preStop: {exec: {command: [bash, /etc/metcd/member.sh, pre-stop]}}}
          ports: [{name: metrics, containerPort: 3381}]
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 2}
          volumeMounts: [{name: data, mountPath: /data}, {name: config, mountPath: /etc/metcd}]
      volumes: [{name: config, configMap: {name: metcd}}]
  volumeClaimTemplates: [{metadata: {name: data}}]
