# shellcheck shell=bash
# Sourced by the benchmark scripts: starts and stops Leveret nodes on the loopback interface.
#   LEVERET_BIN_DIR  directory with leveret and leveret-perf (default: target/release)
#   BENCH_PORT       first of 200 ports to use (default: 26720, below the ephemeral range)
#   BENCH_DATA       parent of the data directories; not on tmpfs, where fsync is free
target=${CARGO_TARGET_DIR:-target}
bin=${LEVERET_BIN_DIR:-$target/release}
port=${BENCH_PORT:-26720}
mkdir -p "${BENCH_DATA:-$target}"
data=$(mktemp -d "${BENCH_DATA:-$target}/bench-data.XXXXXX")
pids=() # indexed by node number

join() { local IFS=,; echo "$*"; }
uri() { echo "amqp://guest:guest@127.0.0.1:$((port + $1))/%2f"; }

# start_node NUMBER [OPTION...]
start_node() {
  "$bin/leveret" --set "data_dir=$data/nodes/$1" --set "listeners.amqp=127.0.0.1:$((port + $1))" \
    --set listeners.http=127.0.0.1:0 --set listeners.metrics=127.0.0.1:0 --set log.level=error "${@:2}" >&2 &
  pids[$1]=$!
}

# await_node NUMBER: waits until a message passes through a new queue on the node.
await_node() {
  local deadline=$((SECONDS + 60))
  until "$bin/leveret-perf" --uri "$(uri "$1")" --quiet --queue "probe-$1" --messages 1 >/dev/null 2>"$data/probe.log"; do
    if ! kill -0 "${pids[$1]}" || ((SECONDS > deadline)); then
      echo "node $1 did not become ready: $(cat "$data/probe.log")" >&2
      return 1
    fi
    sleep 0.1
  done
}

# start_cluster SIZE [FIRST]: starts SIZE nodes from number FIRST (1). Quorum queues get a member on each.
start_cluster() {
  local i numbers peers=()
  numbers=$(seq "${2:-1}" $((${2:-1} + $1 - 1)))
  for i in $numbers; do peers+=("\"n$i@127.0.0.1:$((port + 100 + i))\""); done
  for i in $numbers; do
    start_node "$i" --set "node.name=n$i" --set "listeners.peer=127.0.0.1:$((port + 100 + i))" \
      --set cluster.secret=only-for-this-benchmark --set "cluster.peers=[$(join "${peers[@]}")]" \
      --set "quorum_queue.initial_group_size=$1"
  done
  for i in $numbers; do await_node "$i" || return; done
}

# Sends SIGKILL to all nodes and keeps their data.
kill_nodes() {
  if ((${#pids[@]})); then { kill -KILL "${pids[@]}" || true; wait "${pids[@]}" || true; } 2>/dev/null; fi
  pids=()
}

remove_nodes() { kill_nodes; rm -rf "$data/nodes"; }
trap 'kill_nodes; rm -rf "$data"' EXIT
