#!/usr/bin/env bash
# Measures how Leveret scales, and prints Markdown tables. Needs jq. See bench-nodes.sh for more
# variables.
#   ONLY                     regular expression for nodes, queues, backlog-classic, backlog-quorum
#   ROUNDS, SECONDS_EACH     rows per setting (1) and seconds per run (3), except for backlogs
#   NODES, QUEUES, BACKLOGS  the sizes to measure, ascending and separated by spaces
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/bench-nodes.sh
seconds=${SECONDS_EACH:-3}
status=0

selected() { [[ $1 =~ ${ONLY:-.} ]]; }
fail() { echo "| $1 | **failed** |"; status=1; }

# run TYPE [OPTION...]: prints the JSON report of a run against node 1. Nacks count as failure.
run() {
  timeout 300 "$bin/leveret-perf" --uri "$(uri 1)" --broker-pid "$(join "${pids[@]}")" --json --quiet \
    --persistent --queue-args "{\"x-queue-type\":\"$1\"}" "${@:2}" | jq -e 'select((.confirms.nacked // 0) == 0)'
}

load_header() {
  printf '\n## %s\n\n| %s | rate, 1/s | CPU per message, µs | latency p50, p99, ms | confirm p50, p99, ms | memory, MiB |\n' "$1" "$2"
  echo '|---|--:|--:|--:|--:|--:|'
}

# load_rows LABEL [OPTION...]: prints one row per round.
load_rows() {
  local report
  for _ in $(seq "${ROUNDS:-1}"); do
    report=$(run quorum --size 1024 --confirms 1000 --drain "${@:2}") || { fail "$1"; continue; }
    jq -r --arg name "$1" 'def short: . * 100 | round / 100; def span: "\(.p50 | short), \(.p99 | short)";
      "| \($name) | \(.consume_rate | round) | \(.broker.cpu_us_per_message | short) | \(.latency | span) | "
      + "\(.confirms.latency | span) | \(.broker.rss_peak / 1048576 | round) |"' <<<"$report"
  done
}

# backlog_row TYPE SIZE: tops the queue up to SIZE messages, restarts the node and consumes up to a
# million. Reusing the backlog for the next size saves minutes. Updates `depth`.
backlog_row() {
  local fill probe drain disk killed_at serving_ms deadline=$((SECONDS + 300))
  local consume=(--publishers 0 --no-declare)
  fill=$(run "$1" --size 16 --consumers 0 --confirms 10000 --messages $(($2 - depth))) || return
  disk=$(du -sm "$data/nodes" | cut -f1)
  killed_at=$(date +%s%3N)
  kill_nodes
  start_node 1
  until probe=$(run "$1" "${consume[@]}" --messages 1 --ack-every 1 --prefetch 1 2>/dev/null); do
    kill -0 "${pids[1]}" && ((SECONDS < deadline)) || return
    sleep 0.02
  done
  serving_ms=$(($(date +%s%3N) - killed_at))
  depth=$(($2 - $(jq .consumed <<<"$probe")))
  drain=$(run "$1" "${consume[@]}" --messages $((depth < 1000000 ? depth : 1000000)) --ack-every 100 --prefetch 10000) || return
  depth=$((depth - $(jq .consumed <<<"$drain")))
  echo "| $2 | $(jq -r '"\(.publish_rate | round) | \(.broker.rss / 1048576 | round)"' <<<"$fill") | $disk |" \
    "$serving_ms | $(jq '.consume_rate | round' <<<"$drain") |"
}

if selected nodes; then
  load_header 'One quorum queue with a member on every node, 1 KiB messages' 'nodes, load'
  for nodes in ${NODES:-1 3 5 7}; do
    if start_cluster "$nodes"; then
      load_rows "$nodes, 1,000/s" --duration "$seconds" --ack-every 1 --rate 1000
      load_rows "$nodes, saturated" --duration "$seconds" --ack-every 10
    else
      fail "$nodes"
    fi
    remove_nodes
  done
fi

if selected queues; then
  load_header 'Quorum queues on three nodes, 1,000 messages of 1 KiB per second in total' queues
  if start_cluster 3; then
    for queues in ${QUEUES:-1 10 100 1000 10000}; do
      # Each step reuses the queues of the last, and runs until every queue has had a message.
      load_rows "$queues" --queues "$queues" --all-queues --keep --consumers $((queues < 10 ? queues : 10)) \
        --ack-every 1 --rate 1000 --duration "$(jq -n "[$seconds, $queues / 1000] | max")"
    done
  else
    fail cluster
  fi
  remove_nodes
fi

for type in classic quorum; do
  selected "backlog-$type" || continue
  printf '\n## Backlog of persistent 16-byte messages in a %s queue on one node\n\n' "$type"
  echo '| messages | fill, 1/s | memory, MiB | disk, MiB | SIGKILL to first delivery, ms | drain of the first million, 1/s |'
  echo '|--:|--:|--:|--:|--:|--:|'
  depth=0
  start_node 1
  if await_node 1; then
    for size in ${BACKLOGS:-1000000 10000000 50000000}; do
      backlog_row "$type" "$size" || { fail "$size"; break; }
    done
  else
    fail node
  fi
  remove_nodes
done
exit "$status"
