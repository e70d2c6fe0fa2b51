#!/usr/bin/env bash
# Starts a node, times one case for each protocol and feature beside another broker, and writes a section
# of docs/benchmarks.md. A round takes about four minutes. All variables are optional. See
# bench-nodes.sh for more.
#   PEER_PID     a single node of the other broker on this host, with the user guest and no valuable data
#   PEER_PORTS   its ports for AMQP, HTTP, metrics, MQTT, STOMP and MQTT over WebSocket, separated by commas.
#                RabbitMQ also needs its plugins for shovels, federation and consistent hashing
#   ROUNDS       rounds (3)
#   ONLY         regular expression for the names of cases; prints the table instead of writing it
#   BENCH_OUT    directory of the page (docs)
set -euo pipefail
cd "$(dirname "$0")/.."
python=$(scripts/python.sh)
source scripts/bench-nodes.sh

ports=("$port") options=()
for listener in http metrics mqtt stomp web_mqtt; do
  ports+=($((ports[-1] + 1)))
  options+=(--set "listeners.$listener=127.0.0.1:${ports[-1]}")
done
start_node 0 "${options[@]}"
await_node 0
"$python" -B scripts/bench_features.py --rounds "${ROUNDS:-3}" --only "${ONLY:-}" \
  "${BENCH_OUT:-docs}/benchmarks.md" "${pids[0]},$(join "${ports[@]}")" ${PEER_PID:+"$PEER_PID,$PEER_PORTS"}
