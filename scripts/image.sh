#!/usr/bin/env bash
# Builds docker/Dockerfile as leveret:latest, or one of its stages as leveret:STAGE.
# Usage: image.sh [STAGE]
# BUILD_IMAGE, NODE_IMAGE and BASE_IMAGE replace the base images. LEVERET_BIN_DIR replaces the compile
# stage with the binaries in that directory and this machine's CA certificates and BusyBox.
set -euo pipefail
stage=${1:-}
root=$(dirname "$0")/..
if ! docker version >/dev/null; then
  echo "cannot reach a container engine: install and start Docker, or set DOCKER_HOST" >&2
  exit 1
fi

options=(--build-arg BUILD_IMAGE --build-arg NODE_IMAGE --build-arg BASE_IMAGE ${stage:+--target "$stage"})
if [ -n "${LEVERET_BIN_DIR:-}" ]; then
  busybox=$(command -v busybox) || echo "the image will lack nc and wget: install busybox-static" >&2
  tar -c --dereference --owner 0 --group 0 --mode a+rX --transform 's,^,out/,' \
    -C "$LEVERET_BIN_DIR" leveret leveretctl leveret-perf -C /etc/ssl/certs ca-certificates.crt \
    ${busybox:+-C "${busybox%/*}" busybox} |
    docker import - leveret:binaries >/dev/null
  trap 'docker image rm leveret:binaries >/dev/null' EXIT
  options+=(--build-arg BINARIES=leveret:binaries)
fi
# The legacy builder would run the compile stage even if no other stage uses it.
DOCKER_BUILDKIT=1 docker build -f "$root/docker/Dockerfile" "${options[@]}" -t "leveret:${stage:-latest}" "$root"
if [ -n "${LEVERET_BIN_DIR:-}" ]; then
  echo "leveret:${stage:-latest} has the binaries of $LEVERET_BIN_DIR; the compile stage was not run"
fi
