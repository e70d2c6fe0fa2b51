#!/usr/bin/env bash
# Prints the environment that makes librocksdb-sys link against an existing RocksDB library.
#
#   rocksdb.sh system   the system's shared library; fails if there is none, or if it is too old
#   rocksdb.sh source   a static library, compiled once per machine
#
# librocksdb-sys compiles over 300 C++ files separately in every target directory and profile,
# mostly to parse the same headers. This script does a unity build, which RocksDB supports, and
# caches the archive by crate version so that it survives `cargo clean`.
set -euo pipefail
cd "$(dirname "$0")/.."

if [ "$1" = system ]; then
  library=$("${CXX:-c++}" -print-file-name=librocksdb.so)
  [ -e "$library" ] || exit 1
  library=$(realpath "$library")
  # Version 7.8 has every function that the broker calls.
  printf '%s\n' 7.8 "${library##*.so.}" | sort --check=quiet --version-sort
  echo "ROCKSDB_LIB_DIR=$(dirname "$library")"
  exit
fi

version=$(awk '/^name = "librocksdb-sys"$/ {getline; gsub(/version = |"/, ""); print; exit}' Cargo.lock)
[ -n "$version" ] || { echo "librocksdb-sys not found in Cargo.lock" >&2; exit 1; }
cache=${XDG_CACHE_HOME:-$HOME/.cache}/leveret/rocksdb/${version//+/_}-1
finish() {
  printf "%s\n" "ROCKSDB_LIB_DIR=$cache" ROCKSDB_STATIC=1
  exit
}
if [ -f "$cache/librocksdb.a" ]; then finish; fi

mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9 # a concurrent build waits here and then reuses the archive
if [ -f "$cache/librocksdb.a" ]; then finish; fi

started=$(date +%s)
echo "compiling RocksDB ${version#*+}, once on this machine (a few minutes on two cores)" >&2
cargo fetch --quiet --locked
sources=("${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/librocksdb-sys-"$version")
source=${sources[0]}
[ -d "$source" ] || { echo "cannot find the sources of RocksDB: $source" >&2; exit 1; }
work=$cache/work
rm -rf "$work" && mkdir -p "$work"

: "${UNIT_FILES:=20}"
files=$(tr -d ' \r' <"$source/rocksdb_lib_sources.txt" | grep -v '^$' | grep -v '^util/build_version.cc$')
unit=0 count=0
while read -r file; do
  if [ $((count % UNIT_FILES)) = 0 ]; then unit=$((unit + 1)); fi
  count=$((count + 1))
  echo "#include \"$file\"" >>"$work/unit$(printf %02d $unit).cc"
done <<<"$files"
cp "$source/build_version.cc" "$work/build_version.cc"

flags=(-std=c++17 -include cstdint -O1 -g0 -w -fPIC -DNDEBUG -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX
  -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
  -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
  -I"$source/rocksdb/include" -I"$source/rocksdb" -I"$source")
case $(uname -m) in x86_64) flags+=(-msse2) ;; aarch64) flags+=(-march=armv8-a+crc+aes+crypto) ;; esac
export source work
# shellcheck disable=SC2016 # The inner shell expands the variables.
printf '%s\n' "$work"/*.cc | xargs -P "$(nproc)" -I{} sh -c '
  unit=$(basename {} .cc); shift
  "${CXX:-c++}" "$@" -c {} -o "$work/$unit.o" || { echo "cannot compile $unit" >&2; exit 255; }
' sh x "${flags[@]}" >&2
ar crs "$work/librocksdb.a" "$work"/*.o
mv "$work/librocksdb.a" "$cache/librocksdb.a"
rm -rf "$work"
echo "compiled RocksDB in $(($(date +%s) - started)) s" >&2
finish
