#!/usr/bin/env bash
# Checks that `cargo install --git` gives the whole product: the broker with its web console and the
# settings of its allocator, and leveretctl. It installs the current commit, not the work tree.
#
#   ROCKSDB_LIB_DIR   an existing RocksDB library; by default, Cargo compiles RocksDB
#   INSTALL_ROOT      keeps the binaries in INSTALL_ROOT/bin
#   LEVERET_BIN_DIR   checks the binaries in this directory instead of installing
set -euo pipefail
repository=$(realpath "$(dirname "$0")/..")
command -v curl >/dev/null || "$repository/scripts/apt-install.sh" curl

work=$(mktemp -d -t leveret-install.XXXXXX)
node=
stop() {
  if [ -n "$node" ]; then { kill -KILL "$node" && wait "$node"; } 2>/dev/null || true; fi
  rm -rf "$work"
}
trap stop EXIT
fail() {
  if [ -s "$work/node.log" ]; then tail -n 20 "$work/node.log" >&2; fi
  echo "$1" >&2
  exit 1
}

root=$(realpath -m "${INSTALL_ROOT:-$work/root}")
existing=${LEVERET_BIN_DIR:+$(realpath "$LEVERET_BIN_DIR")}
bin=${existing:-$root/bin}
# These variables would configure the allocator or the node, or direct leveretctl to another one.
unset JEMALLOC_SYS_WITH_MALLOC_CONF MALLOC_CONF _RJEM_MALLOC_CONF "${!LEVERET_@}" "${!RABBITMQ_@}"
# A user has no checkout, so .cargo/config.toml must not apply.
cd "$work"
[[ $(pwd -P)/ != "$repository"/* ]] || fail "set TMPDIR to a directory outside the repository"

if [ -z "$existing" ]; then
  # The build starts from nothing, and the two packages share their dependencies.
  CARGO_TARGET_DIR=$work/target \
    cargo install --locked --git "file://$repository" --root "$root" leveret leveretctl
fi

listeners=()
for name in amqp http metrics peer; do listeners+=(--set "listeners.$name=127.0.0.1:0"); done
"$bin/leveret" --set "data_dir=$work/data" "${listeners[@]}" >node.log 2>&1 &
node=$!

leveretctl() { "$bin/leveretctl" --socket "$work/data/control.sock" "$@"; }
deadline=$((SECONDS + 60))
until error=$(leveretctl check_running 2>&1); do
  kill -0 "$node" 2>/dev/null || fail "the node has exited"
  ((SECONDS < deadline)) || fail "leveretctl does not reach the node: $error"
  sleep 0.2
done
echo "leveretctl reaches $("$bin/leveret" --version)"

port=$(leveretctl listeners | awk -F '\t' '$1 == "http" { print $3 }')
[ -n "$port" ] || fail "the node has no HTTP listener"
# download PATH FILE: prints the content type.
download() {
  curl --silent --show-error --fail --noproxy '*' --max-time 30 --output "$2" \
    --write-out '%{content_type}' "http://127.0.0.1:$port/$1"
}
[[ $(download "" page) == text/html* ]] || fail "the node does not serve the page of the console"
script=$(sed -n 's/.*<script [^>]*src="\([^"]*\)".*/\1/p' page)
[ -n "$script" ] || fail "the page of the console names no script"
[[ $(download "$script" script) == text/javascript* && -s script ]] ||
  fail "the node does not serve $script, the script of the console"
echo "the node serves the console and $script"

# jemalloc starts no threads by default.
grep -qsx jemalloc_bg_thd /proc/"$node"/task/*/comm ||
  fail "the node has no thread jemalloc_bg_thd, so the settings of the allocator do not apply"
echo "the settings of the allocator apply"
