#!/usr/bin/env bash
# Builds the broker of a release from Git history, once per machine, and prints its path.
#
# A release is the last commit that changed the archives in tests/golden/VERSION. Unlike a tag or a
# commit hash, that survives forks and rewritten history.
set -euo pipefail
cd "$(dirname "$0")/../../.."
version=${1:?usage: build-release.sh VERSION}
fail() { echo "cannot find release $version: $1, or pass OLD_BIN" >&2; exit 1; }

commit=$(git log -1 --format=%H -- "tests/golden/$version/*.tar.gz") || fail "use a Git clone"
[ -n "$commit" ] || fail "commit tests/golden/$version"
# The first commit of a shallow clone appears to add every file.
if grep -qsx "$commit" "$(git rev-parse --git-path shallow)"; then fail "run 'git fetch --unshallow'"; fi
git grep -qF "version = \"$version\"" "$commit" -- Cargo.toml ||
  fail "commit $commit of another version changed its archives; drop that change"

cache=${XDG_CACHE_HOME:-$HOME/.cache}/leveret/releases/$version-$(git rev-parse "$commit^{tree}")
mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9 # a concurrent build waits here and then reuses the binary
if [ ! -x "$cache/leveret" ]; then
  echo "building release $version from commit $commit" >&2
  mkdir -p "$cache/source"
  git archive "$commit" | tar -x -C "$cache/source"
  (
    cd "$cache/source"
    crates/xtask/scripts/deps.sh build
    cargo build --release --locked --bin leveret --target-dir target
  ) >&2 9>&-
  mv "$cache/source/target/release/leveret" "$cache/leveret"
  rm -rf "$cache/source"
fi
echo "$cache/leveret"
