#!/usr/bin/env bash
# Builds the manual into build/site, checks its site and wording, and runs the guide's code. The last line counts the checks.
# That needs the dev build and its Python (see scripts/test.sh). Arguments are for the guide's pytest.
#
#   scripts/docs.sh --site    all but the guide's code, which needs Python 3.11 and Doxygen, and no build
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
. scripts/common/path.sh
python=${TERSUM_TORCH_PYTHON:-$PWD/build/torch/bin/python}
tools=$PWD/build/docs
log=$PWD/build/docs.log
export PYTHONDONTWRITEBYTECODE=1

fail() {
  echo "docs.sh: $1" >&2
  echo "0 passed, 1 failed"
  exit 1
}

mkdir -p build
command -v doxygen > /dev/null || scripts/setup.sh docs || fail "Doxygen is missing: install it"
if ! cmp -s docs/site/requirements.txt "$tools/requirements.txt"; then
  { python3 -m venv --clear "$tools" &&
    scripts/common/progress.sh "$log" "$tools/bin/pip" install --no-compile -r docs/site/requirements.txt; } ||
    fail "MkDocs was not installed; all that pip said is in $log"
  cp docs/site/requirements.txt "$tools"
fi
NO_MKDOCS_2_WARNING=1 "$tools/bin/mkdocs" build || fail "the site has warnings or errors"

manual=(docs/index.md docs/guide/*.md docs/reference/*.md)

diary='no longer|any ?more|used to|formerly|previously|(is|are|has|have) now|since (version |release )?[0-9]+\.[0-9]'
if grep -nowiE "($diary)" "${manual[@]}" README.md CHANGELOG.md; then
  fail "these lines tell a history: say what holds today"
fi
passed=2 failed=0

# check PYTHON ARGUMENT...: runs pytest, and adds its counts up.
check() {
  local pytest=("$1" -m pytest -q -rpfE --durations=3 "${@:2}")
  scripts/common/progress.sh "$log" "${pytest[@]}" || python3 -B .ci/rerun.py pytest "$log" "${pytest[@]}"
  local status=$? failures
  failures=$(grep -cE '^(FAILED|ERROR) ' "$log")
  ((status == 0 || failures > 0)) || failures=1
  ((failures == 0)) || tail -n 200 "$log"
  passed=$((passed + $(grep -c '^PASSED ' "$log"))) failed=$((failed + failures))
}

check "$tools/bin/python" --noconftest tests/manual/test_api.py
if [ "${1:-}" != --site ]; then
  [[ -x $python && -x build/dev/src/tools/tersum-plan ]] || fail "Tersum is not built: run scripts/test.sh --build"
  if ! "$python" -c 'import importlib.util as u, sys; sys.exit(not all(map(u.find_spec, sys.argv[1:])))' accelerate transformers; then
    { [ -z "${TERSUM_TORCH_PYTHON:-}" ] && scripts/common/progress.sh "$log" "$python" -m pip install -r tests/frameworks/requirements.txt; } ||
      fail "$python lacks the Trainer: $python -m pip install -r tests/frameworks/requirements.txt"
  fi
  PYTHONPATH=$PWD/build/dev/python:$PWD/tests/harness/startup check "$python" tests/manual/test_guide.py "$@"
fi
echo "The manual is in build/site/index.html"
echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
