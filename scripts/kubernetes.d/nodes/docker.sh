# shellcheck shell=bash disable=SC2154 # lib.sh defines `root`, and `run` defines `self`
# The commands of "Containers" in docs/deployment.md, on the machine `docker`. Each act starts without containers and volumes.

docker_acts=(container-replaced listener-changed compose-recreated compose-volume-lost)
endpoints=(localhost:3379 localhost:4379 localhost:5379)

run_docker() {
    daemon dockerd --host "$DOCKER_HOST" --exec-opt native.cgroupdriver=cgroupfs --oom-score-adjust 0
}

test_docker() { # ACT...
    local act
    for act; do [[ " ${docker_acts[*]} " == *" $act "* ]] || die "$act is not one of: ${docker_acts[*]}"; done
    [ $# -gt 0 ] || set -- "${docker_acts[@]}"
    trap 'destroy docker' EXIT
    rm -rf --one-file-system "$STATE/docker"
    create docker
    enter docker "$self" --call perform_docker_acts "$@"
}

perform_docker_acts() { # ACT...
    local act container start
    image=metcd:$(metcd_version)
    export COMPOSE_FILE=$root/packaging/compose.yaml COMPOSE_PROGRESS=quiet DOCKER_CONFIG=/run/private/docker
    mkdir -p "$DOCKER_CONFIG/cli-plugins"
    ln -s "$TOOLS/bin/docker-compose" "$DOCKER_CONFIG/cli-plugins/"
    within 300 docker info
    docker load --quiet --input "$STATE"/images/metcd-[0-9]* >/dev/null
    # The client on the host is the program of the image.
    container=$(docker create "$image")
    docker cp "$container:/usr/bin/metcd" /run/private/metcd
    trap 'docker ps --all --format "{{.Names}}" | xargs -rtn 1 docker logs --tail 12' EXIT
    for act; do
        docker ps --all --quiet | xargs -r docker rm --force >/dev/null
        docker volume prune --force >/dev/null
        start=$SECONDS
        "${act//-/_}"
        echo "docker: $act passed in $((SECONDS - start)) s"
    done
    trap - EXIT
}

metcd() { /run/private/metcd --timeout 60s "$@"; }

prints() { # TEXT COMMAND...
    local output
    output=$("${@:2}") || return
    [ "$output" = "$1" ] || { say "${*:2} printed \"$output\" instead of \"$1\"" && return 1; }
}

wait_until_healthy() { within 300 prints healthy docker inspect --format '{{.State.Health.Status}}' "$1"; }

# Prints the IDs of the voters.
voters() { # ENDPOINT
    metcd --endpoints "$1" -o json member list | /usr/bin/python3 -c '
import json, sys
print(*sorted(member["id"] for member in json.load(sys.stdin)["members"] if member["role"] == "voter"))'
}

# Each member must have the value, and must accept a write.
verify_members() { # VALUE
    local endpoint
    for endpoint in "${endpoints[@]}"; do
        within 300 prints "$1" metcd --endpoints "$endpoint" get kept
        within 300 metcd --endpoints "$endpoint" put probe "$endpoint"
    done
}

start_compose() {
    docker compose up -d --wait
    within 300 metcd --endpoints "$(IFS=, && echo "${endpoints[*]}")" put kept "$1"
}

# ---- acts

container_replaced() {
    local run=(docker run -d --name metcd -p 127.0.0.1:3379:3379 -v metcd-data:/data)
    "${run[@]}" "$image" >/dev/null
    wait_until_healthy metcd
    metcd put kept 1 >/dev/null
    docker stop -t 60 metcd >/dev/null
    prints 0 docker inspect --format '{{.State.ExitCode}}' metcd
    docker rm metcd >/dev/null
    "${run[@]}" --read-only --cap-drop ALL "$image" >/dev/null
    within 300 prints 1 metcd get kept
}

# The health check must follow the flags.
listener_changed() {
    docker run -d --name metcd "$image" serve --listen-client 0.0.0.0:2379 >/dev/null
    wait_until_healthy metcd
}

compose_recreated() {
    start_compose 1
    docker compose kill metcd1
    within 300 metcd --endpoints "${endpoints[1]}" put kept 2
    docker compose down
    docker compose up -d --wait
    verify_members 2
}

# The first replacement must also survive a restart, and vote in the second replacement.
compose_volume_lost() {
    local number before
    start_compose 1
    for number in 1 3; do
        before=$(voters "${endpoints[1]}")
        docker compose rm --stop --force "metcd$number" >/dev/null
        docker volume rm "metcd_data$number" >/dev/null
        docker compose up -d --wait
        within 300 is_replaced "$number" "$before"
        verify_members 1
        # A manual restart resets the count.
        has_no_crashes
        docker compose restart "metcd$number"
        verify_members 1
        has_no_crashes
    done
}

has_no_crashes() { prints $'0\n0\n0' docker inspect --format '{{.RestartCount}}' metcd-metcd{1,2,3}-1; }

is_replaced() { # ID PREVIOUS_VOTERS
    local after
    read -ra after < <(voters "${endpoints[1]}")
    say "the voters were $2, and are ${after[*]}"
    [[ ${#after[@]} -eq 3 && " ${after[*]} " != *" $1 "* ]]
}
