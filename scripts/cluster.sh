#!/usr/bin/env bash
# Runs the three local nodes of config/three-node in the foreground until Ctrl-C, and injects the
# failures that standard input requests.
# Usage: scripts/cluster.sh LEVERET_BINARY [ARGUMENTS FOR ALL NODES]
# DATA_DIR replaces ./data.
set -euo pipefail
leveret=$1
arguments=("${@:2}")
data=${DATA_DIR:-data}
cd "$(dirname "$0")/.."

# The process IDs of the running nodes, by name.
declare -A pids=()

print_help() {
    cat <<'END'

Node  AMQP            Web console (user guest, password guest)
a     127.0.0.1:5672  http://127.0.0.1:15672/
b     127.0.0.1:5673  http://127.0.0.1:15673/
c     127.0.0.1:5674  http://127.0.0.1:15674/

To try a failure, type a command here, and watch Nodes and Queues in another node's console:
  kill c    Kill node c. The queues that it led elect new leaders.
  start c   Start it again. It catches up with the other nodes.
  wipe c    Kill it, delete its data and start it. The other nodes restore its replicas.
  alarm c   Raise its disk alarm, which blocks publishes to the queues that only it stores.
  clear c   Reload its configuration, which ends that alarm.
Ctrl-C stops all nodes.

END
}

start_node() {
    if [ -z "${pids[$1]:-}" ]; then
        "$leveret" --config "config/three-node/$1.toml" --set "data_dir=$data/$1" "${arguments[@]}" \
            2> >(sed -u "s/^/$1 | /" >&2) &
        pids[$1]=$!
    fi
    echo "node $1 runs as process ${pids[$1]}"
}

kill_node() {
    if [ -n "${pids[$1]:-}" ]; then
        { kill -KILL "${pids[$1]}" && wait "${pids[$1]}"; } 2>/dev/null || true
        unset "pids[$1]"
    fi
}

report_exits() {
    local node status
    for node in "${!pids[@]}"; do
        if kill -0 "${pids[$node]}" 2>/dev/null; then continue; fi
        wait "${pids[$node]}" && status=0 || status=$?
        unset "pids[$node]"
        # An error that stops every node, such as an invalid setting, ends the script.
        if ((${#pids[@]} == 0 && status > 0 && status < 128)); then exit "$status"; fi
        echo "node $node exited with status $status; type 'start $node' to start it again"
    done
}

stop() {
    # A second signal must not end the wait for the nodes.
    trap '' INT TERM
    kill -TERM "${pids[@]}" 2>/dev/null || true
    wait
}
trap stop EXIT
trap 'exit 0' INT TERM
# Reading the terminal must not suspend the nodes if this is a background job.
trap '' TTIN

for node in a b c; do start_node $node; done
print_help
line=
while true; do
    if IFS= read -r -t 1 part 2>/dev/null; then
        read -r command node <<<"$line$part"
        line=
        case "$command $node" in
            "kill "[abc]) kill_node "$node"; echo "node $node is down; type 'start $node' or 'wipe $node'" ;;
            "start "[abc]) start_node "$node" ;;
            "wipe "[abc]) kill_node "$node"; rm -rf "${data:?}/$node"; start_node "$node" ;;
            "alarm "[abc]) "${leveret}ctl" --socket "$data/$node/control.sock" set_disk_free_limit 1000TiB || true ;;
            "clear "[abc]) kill -HUP "${pids[$node]:-}" || true ;;
            *) print_help ;;
        esac
    elif (($? <= 128)); then
        # The input is closed, so `read` did not wait.
        sleep 1
    else
        # The timeout can fall in the middle of a line.
        line+=$part
    fi
    report_exits
done
