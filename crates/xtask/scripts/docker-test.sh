#!/usr/bin/env bash
# Starts docker/cluster.yaml and checks that a quorum queue survives the loss of its leader and a
# restart of all nodes. Prints a transcript of the commands.
# Needs a Docker daemon; uses ports 5672-5674, 15672-15674 and 15692-15694.
# SKIP_BUILD=1 uses the existing images leveret:latest and leveret:perf.
set -euo pipefail
cd "$(dirname "$0")/../../.."
project=leveret-test
export LEVERET_PASSWORD=${LEVERET_PASSWORD:-only-for-this-test} LEVERET_SECRET=${LEVERET_SECRET:-known-to-these-three-nodes}
# An unprivileged daemon cannot give a container more open files than its own hard limit.
limit=$(ulimit -Hn)
if [ "$limit" != unlimited ] && [ "$limit" -lt 65536 ]; then export LEVERET_FILES=${LEVERET_FILES:-$limit}; fi
if docker compose version >/dev/null 2>&1; then compose=(docker compose); else compose=(docker-compose); fi
compose+=(-f docker/cluster.yaml -p "$project")
if [ -z "${SKIP_BUILD:-}" ]; then make image; make image STAGE=perf; fi

compose_quiet() { "${compose[@]}" "$@" >/dev/null 2>&1; }
cleanup() {
  code=$?
  if [ $code != 0 ]; then "${compose[@]}" logs --tail 40 >&2 || true; fi
  compose_quiet down -v -t 5 || true
  exit $code
}
trap cleanup EXIT
print_command() { printf '\n$ %s\n' "$*"; }
compose_logged() { print_command "docker compose $*"; "${compose[@]}" "$@" 2>/dev/null || { echo "failed: $*" >&2; return 1; }; }
exec_in() { local node=$1; shift; "${compose[@]}" exec -T "$node" "$@"; }
ctl() { local node=$1; shift; exec_in "$node" leveretctl "$@"; }
ctl_logged() { print_command "docker compose exec $1 leveretctl ${*:2}"; ctl "$@"; }
# Retries a command for up to 60 seconds.
wait_until() {
  local condition=$1 deadline=$((SECONDS + 60)); shift
  until "$@" >/dev/null 2>&1; do
    if [ $SECONDS -ge $deadline ]; then echo "timed out waiting until: $condition" >&2; return 1; fi
    sleep 0.2
  done
}
has_running_nodes() { [ "$(ctl "$1" cluster_status 2>/dev/null | cut -f2 | grep -c "true")" = "$2" ]; }
is_ready() { ctl "$1" check_running; }
has_messages() { [ "$(ctl "$1" list_queues name messages 2>/dev/null | awk '$1 == "orders" { print $2 }')" = "$2" ]; }
run_load() {
  local node=$1; shift
  print_command "docker run --network container:$node leveret:perf --queue orders $*"
  docker run --rm --network "container:$("${compose[@]}" ps -q "$node")" leveret:perf \
    --uri "amqp://admin:$LEVERET_PASSWORD@127.0.0.1:5672/%2f" --quiet --queue orders \
    --queue-args '{"x-queue-type":"quorum"}' --persistent --confirms 1000 --keep "$@" | grep -E '^(published|confirmed|consumed|lost|dup|order|verif)'
}

compose_quiet down -v -t 5 || true
compose_logged up -d --no-build
wait_until "three nodes are running" has_running_nodes a 3
for node in a b c; do wait_until "$node is ready" is_ready $node; done
compose_logged ps
ctl_logged a cluster_status

run_load a --messages 20000 --consumers 0
wait_until "all messages are in the queue" has_messages b 20000
ctl_logged b quorum_status orders

leader=$(ctl b quorum_status orders | awk '$2 == "leader" { sub("leveret@", "", $1); print $1 }')
survivor=$([ "$leader" = b ] && echo c || echo b)
compose_logged kill "$leader"
wait_until "two nodes are running" has_running_nodes "$survivor" 2
run_load "$survivor" --messages 10000 --consumers 0
wait_until "nothing is lost" has_messages "$survivor" 30000
ctl_logged "$survivor" quorum_status orders

compose_logged start "$leader"
wait_until "three nodes are running" has_running_nodes "$survivor" 3
wait_until "$leader is ready" is_ready "$leader"
compose_logged stop
compose_logged start
for node in a b c; do wait_until "$node is ready" is_ready $node; done
wait_until "nothing is lost" has_messages a 30000
ctl_logged c list_queues name type messages
run_load c --publishers 0 --messages 30000 --ack-every 10
wait_until "the queue is empty" has_messages a 0
printf '\nall checks passed\n'
