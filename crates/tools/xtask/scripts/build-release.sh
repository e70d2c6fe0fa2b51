#!/usr/bin/env bash
# Builds the broker of a Git tag or other revision, once per machine, and prints its path.
set -euo pipefail
cd "$(dirname "$0")/../../../.."
tag=${1:?name a release with FROM=TAG, or its binary with OLD_BIN=PATH}
commit=$(git rev-parse --quiet --verify "$tag^{commit}") ||
  { echo "cannot find release $tag; run 'git fetch --tags', or pass OLD_BIN" >&2; exit 1; }

cache=${XDG_CACHE_HOME:-$HOME/.cache}/leveret/releases/$commit
mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9 # a concurrent build waits here and then reuses the binary
if [ ! -x "$cache/leveret" ]; then
  echo "building release $tag from commit $commit" >&2
  mkdir -p "$cache/source"
  git archive "$commit" | tar -x -C "$cache/source"
  (
    cd "$cache/source"
    make build-deps
    cargo build --release --locked --bin leveret --target-dir target
  ) >&2 9>&-
  mv "$cache/source/target/release/leveret" "$cache/leveret"
  rm -rf "$cache/source"
fi
echo "$cache/leveret"
