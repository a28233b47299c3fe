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
