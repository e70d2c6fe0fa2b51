#!/usr/bin/env bash
# Installs Debian packages without starting or enabling their services. Run it as root.
#
# Debian starts servers such as prometheus and haproxy on all interfaces, but the tests need only
# their programs. Services of packages that were already installed stay enabled.
set -euo pipefail

new=()
for package in "$@"; do
  dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q ' installed$' || new+=("$package")
done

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
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
