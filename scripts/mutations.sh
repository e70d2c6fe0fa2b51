#!/bin/bash
# Checks that the tests detect each bug in tests/mutations.
#
#   mutations.sh [NAME]...           apply each patch in turn and run its tests
#   mutations.sh --check [NAME]...   only verify that the patches apply
#
# NAME selects the patch with that name or, if there is none, all whose names contain it.
#
# A patch starts with a description, a line `Test: <nextest arguments>` and optionally a line
# `Env: NAME=value ...`. Its tests must pass without the patch. With the patch they must compile,
# and at least one must fail. `-p features` reuses the dependencies that `make test` has built, but
# rebuilds the whole broker, so the patches of crates with few dependencies omit it.
#
# The patches are applied to the work tree, so that its build cache is used. Do not edit or build it
# meanwhile. If this script is killed with a patch applied, `make check` names that patch.
set -eu -o pipefail
shopt -s nullglob
root=$(cd "$(dirname "$0")/.." && pwd)
cd "$root"

check_only=false
if [ "${1:-}" = --check ]; then
  check_only=true
  shift
fi
patches=()
for name in "${@:-}"; do
  matches=("$root/tests/mutations/$name.patch")
  [ -f "${matches[0]}" ] || matches=("$root"/tests/mutations/*"$name"*.patch)
  if [ ${#matches[@]} = 0 ]; then
    echo "no patch in tests/mutations matches '$name'" >&2
    exit 1
  fi
  patches+=("${matches[@]}")
done

failures=0
fail() {
  echo "$(basename "$1" .patch): $2" >&2
  failures=$((failures + 1))
}
header() { sed -n "s/^$2: //p" "$1"; }

for patch in "${patches[@]}"; do
  git apply --check "$patch" || fail "$patch" "does not apply; update the patch, or revert it if it is applied"
  [ -n "$(header "$patch" Test)" ] || fail "$patch" "has no Test: line"
done
[ $failures = 0 ] || exit 1
if $check_only; then
  echo "all ${#patches[@]} patches apply"
  exit
fi

# The same crates are rebuilt for each patch.
export CARGO_INCREMENTAL=1 SIM_FAIL_FAST=true
log=$(mktemp)
applied=
trap 'rm -f "$log"; [ -z "$applied" ] || git apply --reverse "$applied"' EXIT

# The `full` profile has a timeout that is long enough for hundreds of simulation seeds.
run_tests() {
  local variables arguments
  read -ra variables <<<"$(header "$1" Env) ${2:-}"
  read -ra arguments <<<"$(header "$1" Test)"
  env "${variables[@]}" cargo nextest run --locked --profile full --no-tests=fail --fail-fast \
    "${arguments[@]}" >"$log" 2>&1
}

# For each detected patch, the variables that repeat only the simulation seed that failed, if any.
declare -A detected
for patch in "${patches[@]}"; do
  git apply "$patch"
  applied=$patch started=$SECONDS status=0
  run_tests "$patch" || status=$?
  # nextest exits with 100 only if tests ran and failed.
  case $status in
  100)
    seed=$(sed -n '/^ *seed [0-9]* failed/ { s/^ *seed \([0-9]*\).*/\1/p; q }' "$log")
    detected[$patch]=${seed:+SIM_FIRST=$seed SIM_SEEDS=1}
    echo "$(basename "$patch" .patch): detected in $((SECONDS - started)) s${seed:+ by seed $seed}"
    # Shows whether the test failed for the intended reason.
    grep -m1 -A1 -E '^ *seed [0-9]+ failed|panicked at' "$log" | cut -c-200 || true
    ;;
  0) fail "$patch" "NOT DETECTED" ;;
  *)
    tail -30 "$log" >&2
    fail "$patch" "failed to build or start the tests"
    ;;
  esac
  git apply --reverse "$patch"
  applied=
done

for patch in "${!detected[@]}"; do
  if ! run_tests "$patch" "${detected[$patch]}"; then
    tail -30 "$log" >&2
    fail "$patch" "its tests also fail without the patch"
  fi
done
echo "$((${#patches[@]} - failures)) of ${#patches[@]} mutations detected"
[ $failures = 0 ]
