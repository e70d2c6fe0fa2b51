#!/usr/bin/env bash
# Builds the base images of docker/Dockerfile without a container registry: a minimal Debian, and
# a variant with the host's Rust toolchain, crate cache and npm cache. Requires root. Keeps existing images.
# Usage: crates/xtask/scripts/docker-base.sh BASE BUILD
set -euo pipefail
base=${1:-debian:bookworm-slim}
build=${2:-rust:1.95-bookworm}
image_exists() { docker image inspect "$1" >/dev/null 2>&1; }

if image_exists "$base" && image_exists "$build"; then exit 0; fi
if [ "$(id -u)" != 0 ]; then echo "debootstrap requires root" >&2; exit 1; fi
command -v debootstrap >/dev/null || apt-get install -y -qq --no-install-recommends debootstrap >&2

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
debootstrap --variant=minbase bookworm "$work/system" >&2
rm -rf "$work"/system/var/cache/apt/archives/*.deb "$work"/system/var/lib/apt/lists/*
if ! image_exists "$base"; then
  tar -C "$work/system" -c . | docker import --change 'CMD ["bash"]' - "$base" >&2
fi
if ! image_exists "$build"; then
  rust=$work/system/usr/local/rust
  cargo=$work/system/usr/local/cargo
  mkdir -p "$rust" "$cargo/registry" "$work/system/etc/ssl/certs"
  sysroot=$(rustc --print sysroot)
  tar -C "$sysroot" -c --exclude=share/doc --exclude=share/man bin lib libexec | tar -C "$rust" -x
  # Reuse the host's CA certificates and downloaded packages.
  cp -L /etc/ssl/certs/ca-certificates.crt "$work/system/etc/ssl/certs/" 2>/dev/null || true
  for part in index cache; do
    cp -r "${CARGO_HOME:-$HOME/.cargo}/registry/$part" "$cargo/registry/" 2>/dev/null || true
  done
  mkdir -p "$work/system/usr/local/npm"
  cp -r "${npm_config_cache:-$HOME/.npm}/_cacache" "$work/system/usr/local/npm/" 2>/dev/null || true
  path=/usr/local/rust/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
  tar -C "$work/system" -c . | docker import --change "ENV PATH=$path" --change "ENV CARGO_HOME=/usr/local/cargo" \
    --change "ENV npm_config_cache=/usr/local/npm npm_config_prefer_offline=true" \
    --change "ENV NODE_EXTRA_CA_CERTS=/etc/ssl/certs/ca-certificates.crt" \
    --change 'CMD ["bash"]' - "$build" >&2
fi
