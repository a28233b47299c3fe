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
