# Paths and functions shared by the scripts.

root=$(cd "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/.." && pwd)

# CI runs share a target directory, because RocksDB takes minutes to compile.
if [ -z "${CARGO_TARGET_DIR:-}" ] && [ -n "${CI:-}${CI_CACHE:-}" ]; then
    export CARGO_TARGET_DIR="${CI_CACHE:-${HOME:-/var/tmp}/.cache}/metcd-target"
fi
target_dir=${CARGO_TARGET_DIR:-$root/target}

say() { printf '%s\n' "$*" >&2; }
die() {
    say "${0##*/}: $*"
    exit 1
}

as_root() {
    if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo -n "$@"; fi
}

metcd_version() { sed -n '/^version = /{s/.*"\(.*\)"/\1/p;q;}' "$root/Cargo.toml"; }

# Prints a process and its descendants, and kills them.
kill_tree() {
    local pids=("$1") index
    for ((index = 0; index < ${#pids[@]}; index++)); do
        # A stopped process cannot replace its children.
        kill -STOP "${pids[index]}" 2>/dev/null
        mapfile -t -O "${#pids[@]}" pids < <(pgrep -P "${pids[index]}")
    done
    ps -o pid,ppid,etime,args -p "${pids[*]}" | cut -c 1-200
    kill -KILL "${pids[@]}" 2>/dev/null
}

# Succeeds if libclang, which generates RocksDB's bindings, is installed.
has_libclang() {
    compgen -G '/usr/lib/llvm-*/lib/libclang*.so*' >/dev/null || compgen -G '/usr/lib/*/libclang*.so*' >/dev/null || [ -n "${LIBCLANG_PATH:-}" ]
}

# Prints the path of the binary: $METCD_BIN or the newest build. Builds a release binary if none exists.
metcd_binary() {
    if [ -n "${METCD_BIN:-}" ]; then
        [ -x "$METCD_BIN" ] || die "METCD_BIN=$METCD_BIN is not executable"
        printf '%s\n' "$METCD_BIN"
        return
    fi
    local newest='' binary
    for binary in "$target_dir"/{debug,release,dist}/metcd; do
        if [ -x "$binary" ] && [ "$binary" -nt "$newest" ]; then newest=$binary; fi
    done
    if [ -z "$newest" ]; then
        say "building metcd (the first build takes several minutes)"
        (cd "$root" && cargo build --release --bin metcd >&2) || die "the build failed"
    fi
    printf '%s\n' "${newest:-$target_dir/release/metcd}"
}

# Exports CHROMIUM, the browser, and TOOLS, the directory of the npm packages for browser tests. Installs missing packages.
browser_tools() {
    CHROMIUM=${CHROMIUM:-$(command -v chromium || command -v google-chrome || true)}
    export CHROMIUM TOOLS=$target_dir/ui-test
    [ -n "$CHROMIUM" ] || die "no browser found: apt-get install chromium"
    command -v npm >/dev/null || die "npm not found: apt-get install nodejs npm"
    [ ! -d "$TOOLS/node_modules/typescript" ] || return 0
    mkdir -p "$TOOLS"
    npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$TOOLS" playwright-core@1 axe-core@4 typescript@7 || die "npm install failed"
}

# The release from which this one is upgraded.
# shellcheck disable=SC2034 # read by the scripts that include this file
previous_release=4b00a72
