#!/usr/bin/env bash
# Runs the three local nodes of config/three-node in the foreground until Ctrl-C.
# Usage: crates/xtask/scripts/cluster.sh LEVERET_BINARY [ARGUMENTS FOR ALL NODES]
# DATA_DIR replaces ./data.
set -euo pipefail
leveret=$1
shift
cd "$(dirname "$0")/../../.."

pids=()
stop() {
    # A second signal must not end the wait for the nodes.
    trap '' INT TERM
    trap - EXIT
    for pid in "${pids[@]}"; do kill -TERM "$pid" 2>/dev/null || true; done
    wait || true
}
trap stop INT TERM EXIT

for node in a b c; do
    "$leveret" --config "config/three-node/$node.toml" --set "data_dir=${DATA_DIR:-data}/$node" "$@" \
        2> >(sed -u "s/^/$node | /" >&2) &
    pids+=("$!")
done
echo "AMQP: 127.0.0.1:5672, 5673, 5674; HTTP: 127.0.0.1:15672, 15673, 15674 (guest, guest)"
# Stop all nodes as soon as any node exits.
wait -n || true
