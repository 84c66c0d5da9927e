#!/usr/bin/env bash
# Tests Tersum with the tools that hosts with GPUs have: g++ 13, the nvcc in PATH, Python 3.12 and PyTorch 2.11.
# It builds everything, and runs the C++ tests, the everyday tests of Python, and those of JAX, whose newest
# release needs this Python. It needs no GPU.
#
# What the system lacks of g++ 13 and Python 3.12 comes from conda-forge, through micromamba. The last line counts the tests.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1

fail() {
  echo "test_gcc13.sh: $1" >&2
  echo "0 passed, 1 failed"
  exit 1
}

scripts/common/gcc13.sh || fail "there is no g++ 13"
environment=$PWD/build/gcc13-tool/python
python=$(scripts/common/python.sh 3.12) || fail "there is no Python 3.12"
[ -x "$environment/bin/pip" ] || "$python" -m venv "$environment" || fail "$python cannot make an environment"
mapfile -t packages < <(grep -v '^#\|^torch=' tests/everyday-requirements.txt)
"$environment/bin/pip" install -q --disable-pip-version-check --no-compile 'torch==2.11.*' 'jax==0.12.*' optax "${packages[@]}" ||
  fail "pip cannot install PyTorch 2.11 and JAX 0.12"

export PATH=$PWD/build/gcc13-tool/bin:$environment/bin:$PATH
build=$PWD/build/gcc13 log=$PWD/build/gcc13-tool/tests.log
TERSUM_TORCH_PYTHON=$environment/bin/python scripts/test.sh gcc13 | tee "$log"
[[ $(tail -n 1 "$log") =~ ^([1-9][0-9]*)\ passed,\ ([0-9]+)\ failed ]] || fail "no test has passed"
passed=${BASH_REMATCH[1]} failed=${BASH_REMATCH[2]}

echo "== JAX"
if PYTHONPATH=$build/python:$PWD/tests/harness/startup BUILD_UNDER_TEST=$build \
  scripts/common/progress.sh "$log" python -m pytest -q -rpfE --tier=ci tests/frameworks/jax; then
  passed=$((passed + $(grep -c '^PASSED ' "$log")))
else
  tail -n 200 "$log"
  failed=$((failed + 1))
fi
echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
