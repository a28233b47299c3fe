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
