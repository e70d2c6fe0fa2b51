#!/bin/sh
# Entry point of the image, also installed as rabbitmq-server. Selects the data directory and the
# configuration, gives up root, and runs leveret. Any other program is run unchanged.
set -eu

log() { echo "leveret: $*" >&2; }
is_root() { [ "$(id -u)" = 0 ]; }
has_data() { [ -e "$1/identity" ] || [ -e "$1/identity.copy" ] || [ -e "$1/journal" ]; }
has_rabbitmq_config() { [ -n "${RABBITMQ_CONFIG_FILE:-}${RABBITMQ_CONFIG_FILES:-}$(find /etc/rabbitmq/ ! -type d ! -name 10-defaults.conf)" ]; }
as_broker() { setpriv --reuid 999 --regid 999 --clear-groups --no-new-privs "$@"; }
is_volume() { [ -d "$1" ] && mountpoint -q "$1"; }

fail() { log "$*"; exit 78; }

# Prefers the configured directory $1, then one that has data, then a volume that was mounted for
# RabbitMQ.
select_data_dir() {
  # RabbitMQ's data is in a node directory below this base, and that may be the only volume.
  base=${RABBITMQ_MNESIA_BASE:-/var/lib/rabbitmq/mnesia}
  for volume in "${base%/}"/*@*; do
    if [ "$1" = "${base%/}/leveret" ] && ! has_data "$1" && is_volume "$volume"; then set -- "$volume/leveret"; fi
  done
  found=$1
  if [ -n "$found" ] && has_data "$found"; then echo "$found" && return; fi
  for directory in /var/lib/leveret/data /var/lib/rabbitmq/leveret /var/lib/rabbitmq/mnesia/leveret /var/lib/rabbitmq/mnesia/*@*/leveret; do
    has_data "$directory" || continue
    [ -z "$1" ] || fail "the data directory $1 is empty, but $directory contains data; move that data, or set LEVERET_DATA_DIR to the directory to use"
    [ -z "$found" ] || fail "both $found and $directory contain data; set LEVERET_DATA_DIR to the one to use"
    found=$directory
  done
  for volume in /var/lib/rabbitmq/mnesia/*@* /var/lib/rabbitmq/mnesia /var/lib/rabbitmq; do
    if [ -z "$found" ] && is_volume "$volume"; then found=$volume/leveret; fi
  done
  echo "${found:-/var/lib/leveret/data}"
}

prepare_data_dir() {
  if ! mkdir -p "$LEVERET_DATA_DIR" || [ ! -w "$LEVERET_DATA_DIR" ]; then
    existing=$LEVERET_DATA_DIR
    until [ -e "$existing" ]; do existing=$(dirname "$existing"); done
    fail "user $(id -u) cannot write to $LEVERET_DATA_DIR; $existing belongs to user $(stat -c %u "$existing"); change the owner of the volume, or start the container as root"
  fi
  has_data "$LEVERET_DATA_DIR" || touch "$marker"
  if is_root; then
    find "$LEVERET_DATA_DIR/" ! -user 999 -exec chown -h 999:999 {} +
    # As in RabbitMQ's image, for files that an entry script has written. They may be read-only.
    find /var/lib/rabbitmq/ -maxdepth 1 -type f ! -user 999 -exec chown -h 999:999 {} + 2>/dev/null || true
    parent=$(dirname "$LEVERET_DATA_DIR")
    as_broker test -x "$parent" || chown 999 "$parent"
  fi
}

default_config() {
  if [ -e /etc/leveret/leveret.toml ] || [ -e /etc/leveret/rabbitmq.conf ] || [ -d /etc/leveret/conf.d ]; then
    echo /etc/leveret
  else
    echo /etc/rabbitmq
  fi
}

# Prints data_dir unless it has its default value. Configuration errors are left for the node to report.
configured_data_dir() {
  LEVERET_CONFIG=${LEVERET_CONFIG:-$(default_config)} leveret config check "$@" 2>/dev/null |
    sed -n '/# default$/d; s/^data_dir = "\([^"]*\)".*/\1/p'
}

select_config() {
  [ -z "${LEVERET_CONFIG:-}" ] || return 0
  config=$(default_config)
  if [ "$config" = /etc/rabbitmq ] && has_data "$LEVERET_DATA_DIR" && [ ! -e "$marker" ] && ! has_rabbitmq_config; then
    # An upgrade must not expose the guest user of an existing node.
    log "skipping /etc/rabbitmq/conf.d/10-defaults.conf, because this image did not create $LEVERET_DATA_DIR"
  else
    export LEVERET_CONFIG="$config"
  fi
}

check_rabbitmq_environment_file() {
  file=${RABBITMQ_CONF_ENV_FILE:-/etc/rabbitmq/rabbitmq-env.conf}
  [ -f "$file" ] || return 0
  if grep -qE '^[^#]*MNESIA_(BASE|DIR)=' "$file"; then
    fail "$file selects a data directory, which is not safe to ignore; set it as a RABBITMQ_* variable of the container instead"
  fi
  # The node looks for the file only beside its configuration.
  export RABBITMQ_CONF_ENV_FILE="$file"
}

warn_about_rabbitmq_files() {
  for directory in /var/lib/rabbitmq/mnesia/*@*; do
    if [ ! -d "$directory" ] || [ "$(ls -A "$directory")" = leveret ]; then continue; fi
    log "warning: RabbitMQ's data in /var/lib/rabbitmq/mnesia is not read or changed; its users, queues and messages are not available until you migrate them (docs/migration.md)"
    break
  done
}

case ${1:-} in
  leveret | rabbitmq-server) shift ;;
  '' | -*) ;;
  *) if command -v "$1" >/dev/null; then exec "$@"; fi ;;
esac
if [ "${1:-}" = run ] || [ "${1:-}" = start ]; then shift; fi

if [ "${1:-}" = -detached ] || [ "${1:-}" = --detached ]; then
  shift
  log_file=${RABBITMQ_LOG_BASE:-/var/log/rabbitmq}/rabbit@$(uname -n).log
  # The caller could not see these errors otherwise.
  "$0" config check "$@" >/dev/null
  touch "$log_file" || fail "-detached needs a writable log file; set RABBITMQ_LOG_BASE to another directory"
  exec setsid --fork "$0" "$@" </dev/null >>"$log_file" 2>&1
fi

case ${1:-} in
  '' | --config* | --set*) starts_node=true configured=$(configured_data_dir "$@") ;;
  *) starts_node=false configured=$(configured_data_dir) ;;
esac
LEVERET_DATA_DIR=${LEVERET_DATA_DIR:-$(select_data_dir "$configured")}
export LEVERET_DATA_DIR
# With a cookie, this lets other containers run join_cluster against this one.
grep -qs '^[^#]*DIST_PORT=' "${RABBITMQ_CONF_ENV_FILE:-/etc/rabbitmq/rabbitmq-env.conf}" ||
  export RABBITMQ_DIST_PORT="${RABBITMQ_DIST_PORT:-25672}"
marker=$LEVERET_DATA_DIR/.image-defaults
select_config

if $starts_node; then
  check_rabbitmq_environment_file
  prepare_data_dir
  warn_about_rabbitmq_files
fi

if is_root; then exec setpriv --reuid 999 --regid 999 --clear-groups --no-new-privs leveret "$@"; fi
exec leveret "$@"
