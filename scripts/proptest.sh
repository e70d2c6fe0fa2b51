#!/usr/bin/env bash
# Runs the property tests SCALE times (default 3), with consecutive seeds from SEED (default: random).
# Repeating multiplies the cases of every test, whereas PROPTEST_CASES would replace the number that
# a test sets for itself.
set -euo pipefail
cd "$(dirname "$0")/.."

# Nextest cannot tell property tests from others, so their names come from the `proptest!` blocks.
# shellcheck disable=SC2016 # The variables are those of awk.
mapfile -t tests < <(grep -rl --include='*.rs' 'proptest! {' crates | xargs awk '
  /^ *proptest! \{/ { end = $0; sub(/proptest.*/, "}", end) }
  $0 == end { end = "" }
  end != "" && $1 == "fn" {
    split(FILENAME, path, "/"); name = $2; sub(/\(.*/, "", name)
    module = FILENAME; sub(/^crates\/[^\/]+\/[^\/]+\/(src|tests\/[^\/]+)\//, "", module)
    sub(/\.rs$/, "", module); gsub(/\//, "::", module)
    printf "(package(=%s) & test(/(^|::)%s::(tests::)?%s$/))\n", path[3], module, name
  }')
selection=(--locked --workspace --tests -E "$(IFS='|'; echo "${tests[*]}")")
found=$(cargo nextest list "${selection[@]}" --message-format oneline | wc -l)
if [ "$found" -ne "${#tests[@]}" ]; then
  echo "the sources have ${#tests[@]} property tests, but the filter selects $found; update $0" >&2
  exit 1
fi

first=${SEED:-$SRANDOM}
failed=()
for ((seed = first; seed < first + ${SCALE:-3}; seed++)); do
  echo "property tests with seed $seed"
  PROPTEST_RNG_SEED=$seed cargo nextest run "${selection[@]}" || failed+=("$seed")
done
for seed in "${failed[@]}"; do
  echo "failed; repeat with: make test-full SUITE=properties SEED=$seed SCALE=1" >&2
done
[ "${#failed[@]}" -eq 0 ]
