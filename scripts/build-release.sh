#!/usr/bin/env bash
# Builds the broker of another version in the development profile, and prints its path.
#
#   build-release.sh REVISION   a Git tag or commit
#
# All versions share one source and build directory in the cache, so dependencies are compiled once.
set -euo pipefail
cd "$(dirname "$0")/.."
cache=${XDG_CACHE_HOME:-$HOME/.cache}/leveret/releases
mkdir -p "$cache/source"
exec 9>"$cache/lock"
flock 9
command -v rsync >/dev/null || scripts/apt-install.sh rsync >&2
tree=$(mktemp -d)
trap 'rm -rf "$tree"' EXIT

name=$(git rev-parse --quiet --verify "$1^{commit}") ||
  { echo "cannot find release $1; run 'git fetch --tags', or pass OLD_BIN" >&2; exit 1; }
[ ! -x "$cache/$name/leveret" ] || { echo "$cache/$name/leveret" && exit; }
git archive "$name" | tar -x -C "$tree"

echo "building version $1" >&2
# Cargo compares modification times, so exactly the files that differ must get a new one.
rsync --recursive --links --perms --checksum --delete "$tree/" "$cache/source"
(
  cd "$cache/source"
  make build-deps
  cargo build --locked --workspace --bin leveret --target-dir "$cache/target"
) >&2 9>&-
install -D "$cache/target/debug/leveret" "$cache/$name/leveret"
echo "$cache/$name/leveret"
