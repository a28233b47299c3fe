# shellcheck shell=bash disable=SC2154 # `run` defines `self`
# A machine has its own namespaces and control groups. All other machines are nested in `router`, and end with it.
# The groups are below those of the caller, whose limits therefore still apply. Only cgroup v1 is implemented.

controllers=(cpu cpuacct cpuset memory devices freezer blkio pids systemd unified)
# The kubelet sets these values, which no namespace separates. It gets private files instead.
global_settings=(vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys kernel/keys/root_maxbytes)
environment=(env -i "PATH=$TOOLS/bin:/usr/sbin:/usr/bin:/sbin:/bin" "HOME=$STATE" TMPDIR=/run "TOOLS=$TOOLS" "STATE=$STATE"
    "KUBECONFIG=$STATE/node1/kubernetes/super-admin.conf" CONTAINERD_ADDRESS=/run/private/containerd.sock CONTAINERD_NAMESPACE=k8s.io
    DOCKER_HOST=unix:///run/private/docker.sock)

check_groups() {
    local controller
    for controller in "${controllers[@]}"; do
        if ! grep -qE "^[0-9]+:(name=)?${controller#unified}:" /proc/self/cgroup || [ ! -w "/sys/fs/cgroup/$controller/cgroup.procs" ]; then
            die "/sys/fs/cgroup/$controller is not a writable hierarchy of its own. The nodes need cgroup v1 with one mount for each of: ${controllers[*]}." \
                "cgroup v2 alone is not supported, so use a virtual machine with these mounts"
        fi
    done
}

# Prints the directories of new groups below the groups of this process.
create_groups() { # NAME
    local controller parent
    for controller in "${controllers[@]}"; do
        parent=/sys/fs/cgroup/$controller$(sed -nE "s/^[0-9]+:(name=)?${controller#unified}://p" /proc/self/cgroup)
        mkdir "$parent/$1"
        echo "$parent/$1"
        [ "$controller" != cpuset ] || cp "$parent"/cpuset.{cpus,mems} "$parent/$1/"
    done
}

join_groups() { # MACHINE
    local group
    while read -r group; do echo "$BASHPID" >"$group/cgroup.procs"; done <"$STATE/$1/groups"
}

create() { # MACHINE
    local directory=$STATE/$1
    [ ! -e "$directory/pid" ] || die "$1 is running"
    mkdir -p "$directory"/{lib,log,kubernetes,etc,etc.work}
    rm -f "$directory/ready"
    create_groups "metcd-$1-$$" >"$directory/groups"
    (
        join_groups "$1"
        exec "${environment[@]}" setsid unshare --cgroup --net --mount --uts --ipc --pid --fork --kill-child --mount-proc "$self" --call init "$1"
    ) </dev/null &>>"$directory/log/init" &
    disown
    within 300 test -e "$directory/ready"
    pgrep -P $! >"$directory/pid"
    [[ $1 != node* ]] || connect_node "$1"
}

destroy() { # MACHINE
    local group groups pid
    mapfile -t groups <"$STATE/$1/groups"
    for group in "${groups[@]}"; do
        # The machine can have ended already, also by a restart of the host.
        [ -d "$group" ] || continue
        # The exit of a namespace's first process stops all others.
        for pid in $(<"$group/cgroup.procs"); do kill -KILL "$pid" 2>/dev/null || true; done
        within 300 find "$group" -depth -type d -delete
    done
    rm -f "$STATE/$1/pid"
}

enter() ( # MACHINE COMMAND...
    pid=$(<"$STATE/$1/pid")
    # After the end of a machine, another process can have its PID.
    grep -qsx "$pid" "$(head -n 1 "$STATE/$1/groups")/cgroup.procs" || die "$1 has stopped. Run scripts/kubernetes nodes down"
    join_groups "$1"
    exec "${environment[@]}" nsenter --target "$pid" --cgroup --net --mount --uts --ipc --pid --wdns="$PWD" -- "${@:2}"
)

# Restarts the program after its exit, as a service manager does. Its many threads must not starve the groups of the containers.
daemon() { # PROGRAM ARGUMENT...
    while :; do
        nice -n 5 "$@" || true
        sleep 2
    done </dev/null &>>"/var/log/$1" &
}

protect_kernel() {
    local controller setting
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs groups /sys/fs/cgroup
    for controller in "${controllers[@]}"; do
        case $controller in
        unified) mount --mkdir -t cgroup2 groups /sys/fs/cgroup/unified ;;
        *) mount --mkdir -t cgroup -o "${controller/systemd/none,name=systemd}" groups "/sys/fs/cgroup/$controller" ;;
        esac
    done
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    for setting in "${global_settings[@]}"; do
        cat "/proc/sys/$setting" >"/run/private/${setting##*/}"
        mount --bind "/run/private/${setting##*/}" "/proc/sys/$setting"
    done
    mount --bind /dev/null /dev/kmsg
}

# Only STATE stays writable. Devices also work on a read-only mount.
protect_files() {
    local target targets
    mapfile -t targets < <(findmnt --list --noheadings --output TARGET | grep -vE '^/(proc|sys|dev/shm|run)(/|$)')
    mount --bind "$STATE" "$STATE"
    for target in "${targets[@]}"; do
        # Another mount can hide this one.
        if [ "$target" != "$STATE" ] && mountpoint --quiet "$target"; then mount -o remount,bind,ro "$target"; fi
    done
}

init() { # MACHINE
    local directory=$STATE/$1
    [ $$ -eq 1 ] || die "init needs its own namespaces"
    hostname "$1"
    mount -t tmpfs run /run
    mount -t tmpfs shm /dev/shm
    mkdir /run/private
    umount --lazy /sys
    protect_kernel
    [ "$1" != router ] || protect_files
    mount -t overlay -o "lowerdir=/etc,upperdir=$directory/etc,workdir=$directory/etc.work" etc /etc
    rm -f /etc/resolv.conf /etc/hosts
    echo "nameserver $NETWORK.254" >/etc/resolv.conf
    echo "127.0.0.1 localhost $1" >/etc/hosts
    mount --bind "$directory/lib" /var/lib
    mount --bind "$directory/log" /var/log
    mount --mkdir --bind "$directory/kubernetes" /etc/kubernetes
    mount --make-rshared /
    ip link set lo up
    sysctl -q net.ipv4.ip_forward=1 net.ipv4.conf.{all,default}.send_redirects=0
    touch "$directory/ready"
    "run_${1%%[0-9]*}" "$1"
    # bash collects orphaned processes while it waits.
    sleep infinity &
    wait
}

run_router() {
    ip link add nodes address 02:00:00:00:00:fe type bridge
    ip address add "$NETWORK.254/24" dev nodes
    ip link set nodes up
}

connect_node() { # NODE
    ip link delete "$1" 2>/dev/null || true
    ip link add "$1" type veth peer name eth0 address "02:00:00:00:00:0${1#node}" netns "$(<"$STATE/$1/pid")"
    ip link set "$1" master nodes up
    ip route replace "$PODS.${1#node}.0/24" via "$NETWORK.${1#node}"
}
