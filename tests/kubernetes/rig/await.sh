# await SECONDS COMMAND...: repeats the command until it succeeds.
await() {
    local ends_at=$((SECONDS + $1))
    shift
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < ends_at)) || { echo "timed out: $*" >&2; return 1; }
        sleep 0.5
    done
}
