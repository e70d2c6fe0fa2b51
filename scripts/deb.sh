#!/usr/bin/env bash
# Builds the Debian package from config/debian and existing binaries, and prints its path.
# Usage: deb.sh BINARY_DIRECTORY OUTPUT_DIRECTORY
set -euo pipefail
binaries=$(realpath "$1")
output=$(realpath -m "$2")
cd "$(dirname "$0")/.."
scripts/apt-install.sh build-essential debhelper
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
source=$work/leveret
mkdir -p "$source/bin" "$output"
cp -r config/debian config/leveret.toml "$source"
cp "$binaries/leveret" "$binaries/leveretctl" "$source/bin"
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1 | tr - '~')
cat >"$source/debian/changelog" <<END
leveret ($version) unstable; urgency=medium

  * See CHANGELOG.md in the source repository.

 -- $(sed -n 's/^Maintainer: //p' config/debian/control)  $(date -R -d "@${SOURCE_DATE_EPOCH:-$(date +%s)}")
END
(cd "$source" && dpkg-buildpackage --build=binary --no-sign >&2)
package=$(basename "$work"/*.deb)
mv "$work/$package" "$output"
echo "$output/$package"
