# shellcheck shell=bash disable=SC2154 # `run` defines `here`
# Each node runs containerd, the kubelet, kube-proxy and kubeadm's static pod of etcd. The router runs the rest of the control plane and CoreDNS.

# Each volume is used once.
volumes_per_node=30

# Prints a file of config/ with the values of the exported variables.
render() { perl -pe 's/\$\{(\w+)\}/$ENV{$1} \/\/ die "$1 is not set"/ge' "$here/config/$1"; }

run_node() { # NODE
    local other
    export NUMBER=${1#node}
    within 60 ip link set eth0 up
    ip address add "$NETWORK.$NUMBER/24" dev eth0
    ip route add "$SERVICES" via "$NETWORK.254"
    for other in $(seq "$NODES"); do
        [ "$other" = "$NUMBER" ] || ip route add "$PODS.$other.0/24" via "$NETWORK.$other"
    done
    mkdir /run/private/cni
    render pods.conflist >/run/private/cni/pods.conflist
    render containerd.toml >/run/private/containerd.toml
    render kubelet.yaml >/run/private/kubelet.yaml
    daemon containerd --config /run/private/containerd.toml
    within 600 test -e /etc/kubernetes/manifests/etcd.yaml
    daemon kubelet --config /run/private/kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "$NETWORK.$NUMBER"
    daemon kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr "$PODS.0.0/16" --conntrack-max-per-core 0 --oom-score-adj 0
}

kubeadm_phase() { enter "node$NUMBER" kubeadm init phase "$@" --config /etc/kubernetes/kubeadm.yaml &>>/var/log/kubeadm; }

install_node() {
    local file node=node$NUMBER
    create "$node"
    within 300 enter "$node" ctr version
    for file in "$TOOLS/pause.tar" "$STATE"/images/*; do enter "$node" ctr images import "$file" >/dev/null; done
    enter "$node" ctr images tag "$(enter "$node" ctr images list --quiet 'name~=metcd-etcd:' | sed -n 1p)" localhost/etcd:3.7.4-test >/dev/null
    render kubeadm.yaml >"$STATE/$node/kubernetes/kubeadm.yaml"
    if [ "$NUMBER" -gt 1 ]; then
        (cd "$STATE/node1/kubernetes" && cp --parents pki/ca.* pki/etcd/ca.* "$STATE/$node/kubernetes")
    fi
    kubeadm_phase certs all
    kubeadm_phase kubeconfig super-admin
    kubeadm_phase etcd local
}

start_control_plane() {
    local pki=$STATE/node1/kubernetes/pki
    daemon kube-apiserver --advertise-address "$NETWORK.254" --service-cluster-ip-range "$SERVICES" --authorization-mode RBAC \
        --etcd-servers "$(seq -s, -f "https://$NETWORK.%g:2379" "$NODES")" --etcd-cafile "$pki/etcd/ca.crt" \
        --etcd-certfile "$pki/apiserver-etcd-client.crt" --etcd-keyfile "$pki/apiserver-etcd-client.key" \
        --tls-cert-file "$pki/apiserver.crt" --tls-private-key-file "$pki/apiserver.key" --client-ca-file "$pki/ca.crt" \
        --kubelet-client-certificate "$pki/apiserver-kubelet-client.crt" --kubelet-client-key "$pki/apiserver-kubelet-client.key" \
        --kubelet-preferred-address-types InternalIP --service-account-issuer https://kubernetes.default.svc \
        --service-account-key-file "$pki/sa.pub" --service-account-signing-key-file "$pki/sa.key"
    within 600 kubectl get --raw /readyz
    daemon kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 --root-ca-file "$pki/ca.crt" \
        --service-account-private-key-file "$pki/sa.key" --flex-volume-plugin-dir /run/private/volumes
    daemon kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
    render Corefile >/run/private/Corefile
    daemon coredns -conf /run/private/Corefile
}

print_volumes() {
    render storage-class.yaml
    for NUMBER in $(seq "$NODES"); do
        for VOLUME in $(seq "$volumes_per_node"); do
            mkdir -p "$STATE/node$NUMBER/lib/volumes/$VOLUME/lost+found"
            render volume.yaml
        done
    done
}

start_kubernetes() {
    [ ! -e "$STATE/started" ] || return 0
    [ ! -d "$STATE/node1" ] || die "an earlier start of the nodes has failed. Run scripts/kubernetes nodes down"
    say "starting $NODES nodes"
    export MEMBERS='' NUMBER VOLUME VERSION
    VERSION=$(kubeadm version -o short)
    for NUMBER in $(seq "$NODES"); do MEMBERS+=${MEMBERS:+,}node$NUMBER=https://$NETWORK.$NUMBER:2380; done
    for NUMBER in $(seq "$NODES"); do install_node; done
    start_control_plane
    print_volumes | kubectl create --validate=false -f - >/dev/null
    for NUMBER in $(seq "$NODES"); do within 600 kubectl wait --for condition=Ready "node/node$NUMBER"; done
    within 600 kubectl get serviceaccount default
    touch "$STATE/started"
}
