#!/usr/bin/env bash
# Runs three nodes with temporary data and sample traffic until Ctrl-C.
# Usage: scripts/demo.sh LEVERET_BINARY
set -euo pipefail
leveret=$(realpath "$1")
scripts=$(dirname "$(realpath "$0")")
python=$("$scripts/python.sh")

# The demo must not declare its objects on another broker.
for port in 5672 15672; do
    if (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then
        echo "port $port is in use: stop the broker that listens on it, then try again" >&2
        exit 1
    fi
done

data=$(mktemp -d -t leveret-demo.XXXXXX)
stop() {
    trap '' INT TERM
    # shellcheck disable=SC2046 # Each process ID is one argument.
    kill -TERM $(jobs -p) 2>/dev/null || true
    wait
    rm -rf "$data"
}
trap stop EXIT
trap 'exit 0' INT TERM

# Without the redirection, a background job does not inherit standard input. Warnings are
# shown only in the console.
DATA_DIR=$data "$scripts/cluster.sh" "$leveret" --set log.level=warn --set shutdown_timeout=2s <&0 \
    2> >(grep --line-buffered -v ' WARN ' >&2) &
"$python" "$scripts/demo.py" &
wait -n
