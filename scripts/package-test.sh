#!/usr/bin/env bash
# Runs a test of tests/packages in its own namespaces. Requires root.
# Usage: package-test.sh deb|chart BINARY_DIRECTORY [COMMAND...]
# For the chart, COMMAND is what runs against the private Kubernetes cluster.
set -euo pipefail
LEVERET_BIN_DIR=$(realpath "$2")
cd "$(dirname "$0")/.."
scripts=scripts
cache=${XDG_CACHE_HOME:-$HOME/.cache}/leveret
if [ "$(id -u)" != 0 ]; then echo "this test creates namespaces and requires root" >&2; exit 1; fi
$scripts/apt-install.sh binutils ca-certificates debootstrap iproute2 openssl procps python3-venv

DEBIAN_ROOT=$cache/debian-bookworm include=adduser
if [ "$1" = deb ]; then DEBIAN_ROOT+=-systemd include+=,systemd; fi
mkdir -p "$cache"
(
  flock 9
  if [ ! -d "$DEBIAN_ROOT" ]; then
    rm -rf "$DEBIAN_ROOT.partial"
    # The mount namespace keeps an interrupted run from leaving mounts behind.
    nice unshare --mount debootstrap --variant=minbase --include="$include" bookworm "$DEBIAN_ROOT.partial" >&2
    rm -rf "$DEBIAN_ROOT.partial"/var/cache/apt/archives/*.deb "$DEBIAN_ROOT.partial"/var/lib/apt/lists/*
    mv "$DEBIAN_ROOT.partial" "$DEBIAN_ROOT"
  fi
) 9>"$DEBIAN_ROOT.lock"

export DEBIAN_ROOT LEVERET_BIN_DIR
if [ "$1" = chart ]; then exec $scripts/kubernetes.sh "$LEVERET_BIN_DIR" "${@:3}"; fi
$scripts/apt-install.sh build-essential debhelper lintian systemd-container
python=$($scripts/python.sh)
exec unshare --net --mount "$python" -uB tests/packages/deb_test.py
