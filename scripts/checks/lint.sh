#!/usr/bin/env bash
# Checks shell scripts with shellcheck, JavaScript with ESLint, and Python files with ruff (ruff.toml has the rules). Python files
# that are no tests must also pass `mypy --strict`.
#
#   scripts/checks/lint.sh
#
# It checks every such file that git tracks or could track, except those in scripts/checks/lint-exempt.txt.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

scripts/setup.sh lint
listed="$(git -c core.quotePath=false ls-files --cached --others --exclude-standard)"
shell=()
python=()
typed=()
scripts=()
while IFS= read -r file; do
    [[ -f "$file" ]] || continue
    # A program without an extension is known by its first line.
    first=
    if [[ -x "$file" ]]; then
        IFS= read -r -n 100 first <"$file" || true
    fi
    if [[ "$file" == *.sh || "$first" =~ ^#!.*[/\ ](ba)?sh($|\ ) ]]; then
        shell+=("$file")
    elif [[ "$file" == *.js || "$file" == *.mjs ]]; then
        scripts+=("$file")
    elif [[ "$file" == *.py || "$first" =~ ^#!.*python ]]; then
        python+=("$file")
        [[ "/$file" == */tests/* ]] || typed+=("$file")
    fi
done < <(grep --invert-match --line-regexp --fixed-strings --file scripts/checks/lint-exempt.txt <<<"$listed")

status=0
((${#shell[@]} == 0)) || shellcheck --external-sources -- "${shell[@]}" || status=1
((${#python[@]} == 0)) || "$HOME/.cache/minfs/ruff/bin/ruff" check --config scripts/checks/ruff.toml --no-cache -- "${python[@]}" || status=1
((${#typed[@]} == 0)) ||
    PYTHONPATH="$HOME/.cache/minfs/mypy" python3 -m mypy --strict --cache-dir /dev/null -- "${typed[@]}" || status=1
((${#scripts[@]} == 0)) ||
    scripts/checks/node_modules/.bin/eslint --config scripts/checks/eslint.config.mjs --max-warnings 0 -- "${scripts[@]}" || status=1
echo "lint.sh: checked ${#shell[@]} shell scripts, ${#python[@]} Python files and ${#scripts[@]} JavaScript files"
exit "$status"
