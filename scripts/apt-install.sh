#!/usr/bin/env bash
# Installs those of the given Debian packages that are missing, without starting or enabling their
# services.
#
# Debian starts servers such as prometheus and haproxy on all interfaces, but the tests need only
# their programs.
set -euo pipefail

new=()
for package in "$@"; do
  dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q ' installed$' || new+=("$package")
done
[ ${#new[@]} -gt 0 ] || exit 0
if ! command -v apt-get >/dev/null; then
  echo "install the equivalents of these Debian packages: ${new[*]}" >&2
  exit 1
fi
[ "$(id -u)" = 0 ] || exec sudo "$0" "${new[@]}"
exec >&2
echo "installing ${new[*]}"

policy=/usr/sbin/policy-rc.d
saved=$policy.before-leveret
disable_services() {
  for package in "${new[@]}"; do
    # update-rc.d also disables the systemd unit of the same name.
    if [ -e "/etc/init.d/$package" ]; then update-rc.d "$package" disable; fi
  done
}
restore_policy() {
  rm -f "$policy"
  if [ -e "$saved" ]; then mv "$saved" "$policy"; fi
}

if [ -e "$policy" ]; then mv "$policy" "$saved"; fi
trap 'restore_policy; disable_services' EXIT
# Status 101 forbids package scripts to start a service.
printf '#!/bin/sh\nexit 101\n' >"$policy"
chmod +x "$policy"

apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${new[@]}"
