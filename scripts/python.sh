#!/usr/bin/env bash
# Prints the path of a Python interpreter with pika. Creates a cached virtualenv on first use.
# Usage: python.sh [PACKAGE==VERSION]... The additional packages get a virtualenv named after the first.
set -euo pipefail
pika=1.5.2
# By default, the other clients of `make test`. `make deps` installs them, so that no test times out doing so.
[ $# -gt 0 ] || set -- rabbitmq-amqp-python-client==1.0.1 python-qpid-proton==0.40.0 celery==5.7.0 kombu==5.7.0 \
  paho-mqtt==2.2.0 stomp.py==9.0.0 websocket-client==1.9.2
cache=${XDG_CACHE_HOME:-$HOME/.cache}/leveret/python/pika-$pika-${1/==/-}
if [ ! -x "$cache/ready" ]; then
  mkdir -p "$cache"
  exec 9>"$cache/lock"
  flock 9 # test processes may run this script concurrently
  if [ ! -x "$cache/ready" ]; then
    python3 -m venv "$cache/venv" >&2
    "$cache/venv/bin/pip" install --quiet --disable-pip-version-check "pika==$pika" "$@" >&2
    ln -sf venv/bin/python "$cache/ready"
  fi
fi
echo "$cache/venv/bin/python"
