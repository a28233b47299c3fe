# Precedes the commands of each page and defines the functions for hidden steps. shell.rs replaces the addresses.
set -eo pipefail
exec 3>&2

export DEFAULT_CLIENT=127.0.0.1:3379 DEFAULT_PEER=127.0.0.1:3380
local_members="127.0.0.1:3379 127.0.0.1:4379 127.0.0.1:5379"
export METCD_CLUSTER_DIR=$PWD/cluster METCD_CLUSTER_PORTS=${local_members//127.0.0.1:/}
export METCD__LIMITS__REQUEST_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s
clients=(unused 10.0.0.1:3379 10.0.0.2:3379 10.0.0.3:3379)
peers=(unused 10.0.0.1:3380 10.0.0.2:3380 10.0.0.3:3380)
printf 'silent\nshow-error\n' >.curlrc
mkdir -p /etc/metcd

finish() {
    local status=$? command=$BASH_COMMAND
    set +e
    if [ "$status" -ne 0 ]; then
        echo "$step failed: $command"
        tail -n 15 "$output" ./*.log machine?/var/service.log 2>/dev/null
    fi >&3
    kill_all
    kill -KILL $(cat machine?/var/service.pid 2>/dev/null) 2>/dev/null
    [ ! -d cluster ] || scripts/cluster clean
    exit "$status"
}
trap finish EXIT
trap 'exit 124' TERM

eventually() {
    local deadline=$((SECONDS + 90))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "timed out: $*" >&3 && return 1; }
        sleep 0.1
    done
}

# Whether a line in the output of the current step matches the shell pattern $1.
printed() {
    local line
    while read -r line; do
        [[ ${line%$'\r'} != $1 ]] || return 0
    done <<<"$(<"$output")"
    return 1
}

# curl exits with 0 after an HTTP error.
printed_no_error() { ! grep -aq '"type":"about:blank"' "$output"; }

ready() { for address; do eventually curl -f -o /dev/null "$address/readyz"; done; }

# Whether the cluster has exactly the voters $1, for example "1 2 4".
voters() { [ "$(metcd member list -o json | grep -oE '"id":[0-9]+[^{}]*"role":"voter"' | grep -oE '^"id":[0-9]+' | cut -d: -f2 | xargs)" = "$1" ]; }

# Stops process $1, by default the last background command, which must still be running.
stop() { kill "${1:-$!}" && { wait "${1:-$!}" || true; }; }

kill_all() {
    local pid
    for pid in $(jobs -p); do
        kill -KILL "$pid" || true
        wait "$pid" || true
    done 2>/dev/null
}

# Runs the commands $2 on each of the machines $1.
on() {
    local n
    for n in $1; do machine "$n" "$2" || return; done
}

# Copies to the home directory on a machine: scp [-r] FILE machineN:NAME
scp() {
    local target=${*: -1}
    cp "${@:1:$#-1}" "${target%%:*}/var/home/${target#*:}"
}

single_member() {
    metcd serve 2>single.log &
    ready "$DEFAULT_CLIENT"
}

# Starts member $1 with the configuration file $2.
start_member() {
    metcd serve --config "${2:-member$1.toml}" 2>>"member$1.log" &
    members[$1]=$!
}

# Starts three members with the data directories d1 to d3. `--local` refers to member 1.
three_members() {
    local n
    for n in 1 2 3; do
        cat >"member$n.toml" <<END
node = { id = $n, data_dir = "$PWD/d$n" }
listen = { client = "${clients[n]}", peer = "${peers[n]}" }
cluster.members = [$(printf '{ id = %s, peer_url = "http://%s" },' 1 "${peers[1]}" 2 "${peers[2]}" 3 "${peers[3]}")]
END
        start_member "$n"
    done
    cp member1.toml /etc/metcd/metcd.toml
    ready "${clients[@]:1}"
}
