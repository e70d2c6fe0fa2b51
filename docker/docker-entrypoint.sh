#!/bin/sh
# Entry point of the image, also installed as rabbitmq-server. Selects the data directory and the
# configuration, gives up root, and runs leveret. Any other program is run unchanged.
set -eu

log() { echo "leveret: $*" >&2; }
is_root() { [ "$(id -u)" = 0 ]; }
has_data() { [ -e "$1/identity" ] || [ -e "$1/identity.copy" ] || [ -e "$1/journal" ]; }
has_rabbitmq_config() { [ -n "${RABBITMQ_CONFIG_FILE:-}${RABBITMQ_CONFIG_FILES:-}$(find /etc/rabbitmq/ ! -type d ! -name 10-defaults.conf)" ]; }
as_broker() { setpriv --reuid 999 --regid 999 --clear-groups --no-new-privs "$@"; }

# Prefers a directory that has data, then a volume that was mounted for RabbitMQ.
select_data_dir() {
  found=
  for directory in /var/lib/leveret/data /var/lib/rabbitmq/leveret /var/lib/rabbitmq/mnesia/leveret; do
    has_data "$directory" || continue
    if [ -n "$found" ]; then
      log "both $found and $directory contain data; set LEVERET_DATA_DIR to the one to use"
      exit 78
    fi
    found=$directory
  done
  for volume in /var/lib/rabbitmq/mnesia /var/lib/rabbitmq; do
    if [ -z "$found" ] && mountpoint -q "$volume"; then found=$volume/leveret; fi
  done
  echo "${found:-/var/lib/leveret/data}"
}

prepare_data_dir() {
  if ! mkdir -p "$LEVERET_DATA_DIR" || [ ! -w "$LEVERET_DATA_DIR" ]; then
    log "user $(id -u) cannot write to $LEVERET_DATA_DIR; change the owner of the volume, or start the container as root"
    exit 78
  fi
  has_data "$LEVERET_DATA_DIR" || touch "$marker"
  if is_root; then
    find "$LEVERET_DATA_DIR/" ! -user 999 -exec chown -h 999:999 {} +
    parent=$(dirname "$LEVERET_DATA_DIR")
    as_broker test -x "$parent" || chown 999 "$parent"
  fi
}

select_config() {
  if [ -n "${LEVERET_CONFIG:-}" ]; then
    return
  elif [ -e /etc/leveret/leveret.toml ] || [ -e /etc/leveret/rabbitmq.conf ] || [ -d /etc/leveret/conf.d ]; then
    export LEVERET_CONFIG=/etc/leveret
  elif has_data "$LEVERET_DATA_DIR" && [ ! -e "$marker" ] && ! has_rabbitmq_config; then
    # An upgrade must not expose the guest user of an existing node.
    log "skipping /etc/rabbitmq/conf.d/10-defaults.conf, because this image did not create $LEVERET_DATA_DIR"
  else
    export LEVERET_CONFIG=/etc/rabbitmq
  fi
}

warn_about_rabbitmq_files() {
  for directory in /var/lib/rabbitmq/mnesia/*@*; do
    [ -d "$directory" ] || continue
    log "warning: RabbitMQ's data in /var/lib/rabbitmq/mnesia is not read or changed; its users, queues and messages are not available until you migrate them (docs/migration.md)"
    break
  done
  file=/etc/rabbitmq/rabbitmq-env.conf
  if [ -f $file ]; then log "warning: $file is not read; move its settings to rabbitmq.conf"; fi
  plugins=${RABBITMQ_ENABLED_PLUGINS_FILE:-/etc/rabbitmq/enabled_plugins}
  [ -f "$plugins" ] || return 0
  sed 's/%.*//' "$plugins" | grep -oE '[a-z][a-z0-9_]*' | while read -r plugin; do
    case ${plugin#rabbitmq_} in
      management | management_agent | web_dispatch | prometheus) ;;
      consistent_hash_exchange | delayed_message_exchange | random_exchange) ;;
      shovel | shovel_management | shovel_prometheus) ;;
      auth_backend_http | auth_backend_oauth2 | auth_backend_cache | auth_mechanism_ssl) ;;
      *) log "warning: $plugins enables $plugin, which Leveret does not provide" ;;
    esac
  done
}

# Configuration errors are left for the node to report.
warn_about_guest() {
  settings=$(leveret config check "$@" 2>/dev/null) || return 0
  if echo "$settings" | grep -q '^default_user = "guest"' && ! echo "$settings" | grep -q '^loopback_users = .*"guest"'; then
    log "warning: the default user guest may log in from any host; set RABBITMQ_DEFAULT_USER and RABBITMQ_DEFAULT_PASS before the first start, or LEVERET_LOOPBACK_USERS=guest"
  fi
}

case ${1:-} in
  leveret | rabbitmq-server) shift ;;
  '' | -*) ;;
  *) if command -v "$1" >/dev/null; then exec "$@"; fi ;;
esac
if [ "${1:-}" = run ]; then shift; fi

LEVERET_DATA_DIR=${LEVERET_DATA_DIR:-$(select_data_dir)}
export LEVERET_DATA_DIR
marker=$LEVERET_DATA_DIR/.image-defaults
select_config

case ${1:-} in
  '' | --config* | --set*)
    prepare_data_dir
    warn_about_rabbitmq_files
    warn_about_guest "$@"
    ;;
esac

if is_root; then exec setpriv --reuid 999 --regid 999 --clear-groups --no-new-privs leveret "$@"; fi
exec leveret "$@"
