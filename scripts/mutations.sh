#!/bin/bash
# Checks that the tests detect each bug in tests/mutations.
#
#   mutations.sh [NAME]...           apply each patch in turn and run its tests
#   mutations.sh --check [NAME]...   only verify that the patches apply
#
# NAME selects the patch with that name or, if there is none, all whose names contain it.
#
# A patch starts with a description and one or more lines `Test: <nextest arguments>`. Each may be
# followed by a line `Env: NAME=value ...`, which applies to it alone. Every Test line must detect the
# bug: its tests pass without the patch, and with the patch they compile and at least one fails.
# `-p features` reuses the dependencies that `make test` has built, but rebuilds the whole broker, so
# the patches of crates with few dependencies omit it.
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

declare -A failed=()
fail() {
  echo "$(basename "$1" .patch): $2" >&2
  failed[$1]=true
}

# Sets `tests` to the Test lines of a patch, and `environments` to the Env line of each.
read_header() {
  local line previous=
  tests=() environments=()
  while IFS= read -r line; do
    case $line in
    'Test: '*) tests+=("${line#Test: }") environments+=("") ;;
    'Env: '*)
      if [[ $previous == 'Test: '* ]]; then
        environments[-1]=${line#Env: }
      else
        fail "$1" "has an Env: line that does not follow a Test: line"
      fi
      ;;
    esac
    previous=$line
  done < <(sed '/^--- /q' "$1")
}

for patch in "${patches[@]}"; do
  git apply --check "$patch" || fail "$patch" "does not apply; update the patch, or revert it if it is applied"
  read_header "$patch"
  [ ${#tests[@]} != 0 ] || fail "$patch" "has no Test: line"
done
[ ${#failed[@]} = 0 ] || exit 1
if $check_only; then
  echo "all ${#patches[@]} patches apply"
  exit
fi

# The same crates are rebuilt for each patch.
export CARGO_INCREMENTAL=1 SIM_FAIL_FAST=true
log=$(mktemp)
applied=
trap 'rm -f "$log"; [ -z "$applied" ] || git apply --reverse "$applied"' EXIT

# run_tests ARGUMENTS VARIABLES
# The `full` profile has a timeout that is long enough for hundreds of simulation seeds.
run_tests() {
  local variables arguments
  read -ra arguments <<<"$1"
  read -ra variables <<<"$2"
  env "${variables[@]}" cargo nextest run --locked --profile full --no-tests=fail --fail-fast \
    "${arguments[@]}" >"$log" 2>&1
}

# For each INDEX:PATCH of a Test line that detected its bug, the variables that repeat only the
# simulation seed that failed, if any.
declare -A detected=()
for patch in "${patches[@]}"; do
  read_header "$patch"
  git apply "$patch"
  applied=$patch
  for index in "${!tests[@]}"; do
    started=$SECONDS status=0
    run_tests "${tests[index]}" "${environments[index]}" || status=$?
    # nextest exits with 100 only if tests ran and failed.
    case $status in
    100)
      seed=$(sed -n '/^ *seed [0-9]* failed/ { s/^ *seed \([0-9]*\).*/\1/p; q }' "$log")
      detected[$index:$patch]=${seed:+SIM_FIRST=$seed SIM_SEEDS=1}
      echo "$(basename "$patch" .patch): detected in $((SECONDS - started)) s${seed:+ by seed $seed} (${tests[index]})"
      # Shows whether the test failed for the intended reason.
      grep -m1 -A1 -E '^ *seed [0-9]+ failed|panicked at' "$log" | cut -c-200 || true
      ;;
    0) fail "$patch" "NOT DETECTED (${tests[index]})" ;;
    *)
      tail -30 "$log" >&2
      fail "$patch" "failed to build or start the tests (${tests[index]})"
      ;;
    esac
  done
  git apply --reverse "$patch"
  applied=
done

for key in "${!detected[@]}"; do
  index=${key%%:*} patch=${key#*:}
  read_header "$patch"
  if ! run_tests "${tests[index]}" "${environments[index]} ${detected[$key]}"; then
    tail -30 "$log" >&2
    fail "$patch" "its tests also fail without the patch (${tests[index]})"
  fi
done
echo "$((${#patches[@]} - ${#failed[@]})) of ${#patches[@]} mutations detected"
[ ${#failed[@]} = 0 ]
