#!/usr/bin/env bash
# Starts a single Leveret node and a cluster of three, and both again with slow disks. Compares them with
# another broker, and writes docs/benchmarks.md and its chart. A round takes about seven minutes.
# Needs openssl, jq and a C compiler. All variables are optional; lists are comma-separated. See
# bench-nodes.sh for more.
#   PEER_URI, PEER_TLS_URI, PEER_PID    a single node of the other broker
#   PEER_CLUSTER_URI, PEER_CLUSTER_PID  lists for its three nodes; the node that declares a quorum
#                                       queue must become its leader
#   PEER_SETUP                          its plugins and non-default settings, for the page
#   ROUNDS, SECONDS_EACH                rounds (3) and seconds of publishing per run (3)
#   ONLY                                regular expression for names such as quorum/steady-1000
#   BENCH_OUT                           directory of the page (docs)
# `make bench` also runs bench-features.sh and bench-work-queues.sh; with SUITE=compare, it keeps their
# sections of the page.
# To write the page again without measuring: leveret-perf render target/bench.json --out docs
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/bench-nodes.sh

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -days 30 \
  -keyout "$data/key.pem" -out "$data/certificate.pem" 2>"$data/openssl.log" || { cat "$data/openssl.log" >&2; exit 1; }
start_node 0 --set "listeners.amqps=127.0.0.1:$((port + 100))" \
  --set "tls.certificate=$data/certificate.pem" --set "tls.key=$data/key.pem"
start_cluster 3
cc -O2 -shared -fPIC -o "$data/slow-sync.so" scripts/slow-sync.c
LD_PRELOAD=$data/slow-sync.so start_node 4
LD_PRELOAD=$data/slow-sync.so start_cluster 3 5
await_node 0
await_node 4
# The library has no effect if the broker is linked statically or bypasses libc.
"$bin/leveret-perf" --uri "$(uri 4)" --json --quiet --persistent --confirms 1 --consumers 0 --messages 20 |
  jq -e '.confirms.latency.p50 >= 2' >/dev/null || { echo "slow-sync.so does not delay the confirms of node 4" >&2; exit 1; }

brokers=(--leveret "uri=$(uri 0) tls-uri=amqps://guest:guest@127.0.0.1:$((port + 100))/%2f pid=${pids[0]}
  cluster-uri=$(uri 1),$(uri 2) cluster-pid=$(join "${pids[@]:1:3}") slow-disk-uri=$(uri 4)
  slow-cluster-uri=$(uri 5)")
if [ -n "${PEER_URI:-}${PEER_CLUSTER_URI:-}" ]; then
  brokers+=(--peer "uri=${PEER_URI:-} tls-uri=${PEER_TLS_URI:-} pid=${PEER_PID:-}
    cluster-uri=${PEER_CLUSTER_URI:-} cluster-pid=${PEER_CLUSTER_PID:-}")
fi
status=0
"$bin/leveret-perf" compare "${brokers[@]}" --rounds "${ROUNDS:-3}" --seconds "${SECONDS_EACH:-3}" \
  --setup "Leveret: default settings, except log.level=error. Other broker: ${PEER_SETUP:-not recorded}." \
  --only "${ONLY:-}" --results "$data/bench.json" || status=$?
mkdir -p "$target"
mv "$data/bench.json" "$target/bench.json"
"$bin/leveret-perf" render "$target/bench.json" --out "${BENCH_OUT:-docs}"
exit "$status"
