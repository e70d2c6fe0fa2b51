#!/usr/bin/env bash
# Lints all Python and shell files, and checks the types of the Python files outside tests/.
# Installs the linters if they are missing.
#
#   lint.sh         report all findings
#   lint.sh --fix   only apply Ruff's fixes and format the Python files
set -euo pipefail
cd "$(dirname "$0")/.."
ruff_version=0.17.9
mypy_version=2.5.0
case $* in
"" | --fix) ;;
*) echo "usage: lint.sh [--fix]" >&2 && exit 2 ;;
esac

packages=()
command -v git >/dev/null || packages+=(git)
command -v shellcheck >/dev/null || packages+=(shellcheck)
python3 -c 'import ensurepip, venv' 2>/dev/null || packages+=(python3 python3-venv)
scripts/apt-install.sh "${packages[@]}"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# To an empty repository, every file that is not ignored is new. This finds uncommitted files, and
# works in the copy of .ci/run, which has no .git.
git init --quiet --bare "$work/git"
git --git-dir="$work/git" --work-tree=. ls-files -z --others --exclude-standard >"$work/files"

python=() typed=() shell=()
while IFS= read -r -d '' file; do
  [ -f "$file" ] || continue
  IFS= read -r -n 100 first_line <"$file" || true
  if [[ $file == *.py || $first_line =~ ^#!.*[/\ ]python ]]; then
    python+=("$file")
    [[ $file == tests/* ]] || typed+=("$file")
  elif [[ $file == *.sh || $file == *.bash || $first_line =~ ^#!.*[/\ ](ba|da)?sh($|\ ) ]]; then
    shell+=("$file")
  fi
done <"$work/files"

ruff=$(scripts/python.sh "ruff==$ruff_version")
export RUFF_NO_CACHE=true
if [ "$*" = --fix ]; then
  "$ruff" -m ruff check --fix-only "${python[@]}"
  "$ruff" -m ruff format "${python[@]}"
  exit
fi
mypy=$(scripts/python.sh "mypy==$mypy_version")

status=0
"$ruff" -m ruff check --quiet "${python[@]}" || status=1
"$ruff" -m ruff format --quiet --check "${python[@]}" || status=1
"$mypy" -m mypy --no-error-summary --cache-dir "$work/mypy" "${typed[@]}" || status=1
shellcheck "${shell[@]}" || status=1
[ $status != 0 ] || echo "no findings in ${#python[@]} Python and ${#shell[@]} shell files"
exit $status
