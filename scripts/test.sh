#!/usr/bin/env bash
# Runs the Rust tests of one crate, or of all crates if CRATE is empty.
# Usage: test.sh CRATE [NEXTEST-ARGUMENTS]
set -euo pipefail
cd "$(dirname "$0")/.."
crate=$1
shift

# Killing a process does not test fdatasync, and a busy disk makes timings unpredictable.
if [ -z "${TMPDIR:-}" ] && [ "$(df --output=avail -BG /dev/shm 2>/dev/null | tr -dc 0-9)" -ge 4 ]; then
  TMPDIR=$(mktemp -d -p /dev/shm)
  export TMPDIR
  trap 'rm -rf "$TMPDIR"' EXIT
fi

if [ -z "$crate" ] || [ "$crate" = e2e ]; then
  cargo build --locked --workspace --bin leveret --bin leveretctl
  LEVERET_BIN=$(realpath "${CARGO_TARGET_DIR:-target}")/debug/leveret
  export LEVERET_BIN
fi
packages=(--workspace)
[ -z "$crate" ] || packages=(-p features -p "$crate")
# Tests of whole nodes mostly wait for timers, so several share a core.
NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((5 * $(nproc)))} \
  cargo nextest run --locked --tests "${packages[@]}" "$@"
