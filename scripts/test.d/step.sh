# shellcheck shell=bash
# Runs the steps of scripts/test. The caller includes lib.sh, and sets `work` to a directory for the files `summary` and `not-tested`.
: "${work:?}"

# Runs a command with a time limit, and adds its result to the summary. Arguments: the name and the command.
step() {
    local name=$1 start=$SECONDS limit=${METCD_STEP_LIMIT:-3000} TIMEFORMAT='%0U + %0S' times=$work/times-$BASHPID
    local end="end of step $BASHPID, status " status='' output errors pid line
    shift
    printf '\n==> %s: %s\n' "$name" "$*"
    exec {output}>&1
    # A last line ends the step, because a process that the command leaves behind keeps the pipe open.
    exec {errors}< <({ time { ("$@") 2>&1 >&"$output"; }; } 2>"$times"; echo "$end$?")
    pid=$!
    while [ -z "$status" ] && ((SECONDS - start <= limit)) && IFS= read -r -t $((start + limit + 1 - SECONDS)) -u "$errors" line; do
        [[ $line != *"$end"* ]] || status=${line##*"$end"} line=${line%"$end"*}
        [ -n "$status" ] && [ -z "$line" ] || printf '%s\n' "$line" >&2
        [[ $line != *'NOT TESTED'* ]] || printf '%s\n' "$line" >>"$work/not-tested"
    done
    if [ -z "$status" ]; then
        { echo "the step $name exceeded its time limit of $limit s (METCD_STEP_LIMIT)" && kill_tree "$pid"; } | tee -a "${METCD_TEST_FAILURES:-/dev/null}" >&2
    fi
    exec {output}>&- {errors}<&-
    local result=ok command=''
    [ "$status" = 0 ] || result=FAILED command=": $*"
    printf '  %-6s  %4ds  %4ds  %s\n' "$result" $((SECONDS - start)) $(($(tail -n 1 "$times"))) "$name$command" >>"$work/summary"
}
