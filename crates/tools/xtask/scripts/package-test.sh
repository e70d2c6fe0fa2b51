#!/usr/bin/env bash
# Runs a test of tests/packages in its own network and mount namespaces. Requires root.
# Usage: package-test.sh deb|chart BINARY_DIRECTORY
set -euo pipefail
LEVERET_BIN_DIR=$(realpath "$2")
cd "$(dirname "$0")/../../../.."
scripts=crates/tools/xtask/scripts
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

python=$($scripts/python.sh)
case $1 in
  deb) $scripts/apt-install.sh build-essential debhelper lintian systemd-container ;;
  chart)
    python=$($scripts/python.sh kubernetes-validate==1.37.0)
    PATH=$PATH:$cache/helm/bin
    if ! command -v helm >/dev/null; then
      if ! command -v micromamba >/dev/null; then
        echo "helm is missing: install it (https://helm.sh) or micromamba, then try again" >&2
        exit 1
      fi
      micromamba create -y -q -p "$cache/helm" -c conda-forge kubernetes-helm >&2
    fi
    ;;
esac
export DEBIAN_ROOT LEVERET_BIN_DIR
exec unshare --net --mount "$python" -uB "tests/packages/$1_test.py"
