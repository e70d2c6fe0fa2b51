#!/usr/bin/env bash
# Starts Leveret and compares it with the broker at PEER_URI, whose process IDs are in PEER_PID
# (comma-separated). Writes docs/benchmarks.md.
# NODES=3 or QUORUM=1 compares quorum queues instead and writes docs/benchmarks-quorum-NODES.md.
# ONLY selects workloads; ROUNDS and SECONDS_EACH set the duration.
set -euo pipefail
cd "$(dirname "$0")/../../.."
bin=${CARGO_TARGET_DIR:-target}/release
port=${BENCH_PORT:-56720} # first port of the range
nodes=${NODES:-1}
data=${CARGO_TARGET_DIR:-target}/bench-data # not on tmpfs, where fsync is free
rm -rf "$data"

report=docs/benchmarks.md
quorum=()
if [ "$nodes" -gt 1 ] || [ -n "${QUORUM:-}" ]; then
  report=docs/benchmarks-quorum-$nodes.md
  quorum=(--quorum)
fi
cluster=()
if [ "$nodes" -gt 1 ]; then
  peers=$(for i in $(seq "$nodes"); do printf '"n%s@127.0.0.1:%s",' "$i" $((port + 100 + i)); done)
  cluster=(--set cluster.secret=only-for-this-benchmark --set "cluster.peers=[${peers%,}]")
fi

pids=()
trap 'kill "${pids[@]}" 2>/dev/null; wait "${pids[@]}" 2>/dev/null; rm -rf "$data"' EXIT
for i in $(seq "$nodes"); do
  node_args=()
  if [ "$nodes" -gt 1 ]; then node_args=(--set "node.name=n$i" --set "listeners.peer=127.0.0.1:$((port + 100 + i))"); fi
  "$bin/leveret" --set "data_dir=$data/$i" --set "listeners.amqp=127.0.0.1:$((port + i - 1))" \
    --set listeners.http=none --set listeners.metrics=none --set log.level=warn "${cluster[@]}" "${node_args[@]}" &
  pids+=("$!")
done
for i in $(seq "$nodes"); do
  for _ in $(seq 300); do
    if (exec 3<>"/dev/tcp/127.0.0.1/$((port + i - 1))") 2>/dev/null; then break; fi
    kill -0 "${pids[i - 1]}" # fail if the node has exited
    sleep 0.1
  done
done
peer=()
if [ -n "${PEER_URI:-}" ]; then
  peer=(--peer-uri "$PEER_URI" ${PEER_PID:+--peer-pid "$PEER_PID"})
fi
"$bin/leveret-perf" compare --uri "amqp://guest:guest@127.0.0.1:$port/%2f" --pid "$(IFS=,; echo "${pids[*]}")" \
  "${peer[@]}" "${quorum[@]}" --rounds "${ROUNDS:-3}" --seconds "${SECONDS_EACH:-5}" ${ONLY:+--only "$ONLY"} --out "$report"
