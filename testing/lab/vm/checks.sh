# shellcheck shell=bash
# Assertions for the test scripts, which define SETTLE_TIMEOUT and save_diagnostics.

checks=0
failures=0

# usage: check DESCRIPTION COMMAND...
# A failure does not end the run, because a run takes many minutes.
check() {
    checks=$((checks + 1))
    if "${@:2}" >/run/output 2>&1; then
        echo "ok     $1"
    else
        echo "FAILED $1"
        tail -n 30 /run/output | sed 's/^/       /'
        failures=$((failures + 1))
        save_diagnostics || true
    fi
}

# Combinators for `check`. Each takes a command as its last arguments.
fails() { ! "$@"; }

prints() {
    local output
    output=$("${@:2}") && grep -qE -- "$1" <<<"$output" && return
    echo "expected success and /$1/, got: $output"
    return 1
}

eventually() { within "$SETTLE_TIMEOUT" "$@"; }

# usage: within SECONDS COMMAND...
within() {
    local deadline=$((SECONDS + $1))
    until "${@:2}"; do
        [ $SECONDS -lt $deadline ] || return 1
        sleep 2
    done
}
