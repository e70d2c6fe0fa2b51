#!/usr/bin/env bash
# Runs the Rust tests of one crate, or of all crates if CRATE is empty.
# Usage: test.sh CRATE [NEXTEST-ARGUMENTS]
#
# Unit and integration tests are not optimised, so that they compile quickly. The end-to-end tests
# and the simulation use the optimised crates of `make run`, so that they run quickly.
set -euo pipefail
cd "$(dirname "$0")/../../../.."
crate=$1
shift
arguments=("$@")

# Killing a process does not test fdatasync, and a busy disk makes timings unpredictable.
if [ -z "${TMPDIR:-}" ] && [ "$(df --output=avail -BG /dev/shm 2>/dev/null | tr -dc 0-9)" -ge 4 ]; then
  TMPDIR=$(mktemp -d -p /dev/shm)
  export TMPDIR
  trap 'rm -rf "$TMPDIR"' EXIT
fi

# Tests of whole nodes mostly wait for timers, so several share a core.
run() {
  NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($1 * $(nproc)))} \
    cargo nextest run --locked --tests "${@:2}" "${arguments[@]}"
}
run_unit_tests() { run 3 "$@"; }
run_system_tests() {
  cargo build --locked --workspace --bin leveret --bin leveretctl
  LEVERET_BIN=$(realpath "${CARGO_TARGET_DIR:-target}")/debug/leveret \
    run 5 --cargo-profile dev -p features "$@"
}

case $crate in
e2e | sim) run_system_tests -p "$crate" ;;
'')
  # Nextest exits with 4 if a filter selects no test. That is an error only if both runs do.
  unit_status=0
  run_unit_tests --workspace --exclude e2e --exclude sim || unit_status=$?
  [ $unit_status = 0 ] || [ $unit_status = 4 ] || exit $unit_status
  run_system_tests -p e2e -p sim --no-tests="$([ $unit_status = 4 ] && echo fail || echo pass)"
  ;;
*) run_unit_tests -p features -p "$crate" ;;
esac
