#!/usr/bin/env bash
# Runs the cargo-fuzz targets in tests/fuzz. Installs cargo-fuzz if it is missing.
#
#   TARGET         the name of a file in tests/fuzz/fuzz_targets, such as frames (default: all)
#   SECONDS_EACH   run time per target (default: 600)
#
# The corpus accumulates in tests/fuzz/corpus, and failing inputs are saved in tests/fuzz/artifacts.
# To replay an input:
#   cargo fuzz run --fuzz-dir tests/fuzz --sanitizer none --features TARGET TARGET FILE
set -euo pipefail
cd "$(dirname "$0")/.."
dir=$PWD/tests/fuzz

if ! cargo fuzz --version >/dev/null 2>&1; then
  echo "cargo-fuzz is missing; installing it" >&2
  cargo install --locked --quiet cargo-fuzz
fi

targets=${TARGET:-$(cargo fuzz list --fuzz-dir "$dir")}
for target in $targets; do
  corpus=$dir/corpus/$target
  mkdir -p "$corpus"
  # -timeout is in seconds per input.
  case $target in
    config)
      # Without comments, most mutations hit a key or a value.
      grep -v '^#' config/leveret.toml >"$corpus/defaults"
      cp config/three-node/a.toml "$corpus/clustered"
      options=(-timeout=1 -max_len=16384)
      ;;
    client | frames | tables)
      cp "$dir/seeds/$target"/* "$corpus"
      options=(-timeout=1 -max_len=100000)
      ;;
    erlang)
      cp "$dir/seeds/$target"/* "$corpus"
      options=(-timeout=5 -max_len=4096)
      ;;
    amqp10* | mqtt | stomp)
      cp "$dir/seeds/$target"/* "$corpus"
      options=(-timeout=2 -max_len=4096 -len_control=0 -rss_limit_mb=512)
      ;;
    recovery) options=(-timeout=10 -max_len=256) ;;
    # Inputs are small, so exceeding the memory limit indicates a leak.
    session) options=(-timeout=2 -max_len=4096 -len_control=0 -rss_limit_mb=256) ;;
    *) options=() ;;
  esac
  echo "== $target, ${SECONDS_EACH:-600} s"
  # Sanitizers need a nightly compiler, and the workspace forbids unsafe code.
  cargo fuzz run --fuzz-dir "$dir" --sanitizer none --features "$target" "$target" "$corpus" -- \
    -max_total_time="${SECONDS_EACH:-600}" "${options[@]}"
done
