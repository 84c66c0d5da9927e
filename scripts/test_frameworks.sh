#!/usr/bin/env bash
# Tests Tersum under Trainer, Accelerate, Lightning, DeepSpeed, JAX and torchft, which it installs
# beside PyTorch (see scripts/test.sh). Further arguments are for pytest. The last line counts the tests.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
python=${TERSUM_TORCH_PYTHON:-$PWD/build/torch/bin/python}
build=$PWD/build/release

fail() {
  echo "test_frameworks.sh: $1" >&2
  echo "0 passed, 1 failed"
  exit 1
}

scripts/test.sh --build release || fail "Tersum does not build"
if [ -z "${TERSUM_TORCH_PYTHON:-}" ]; then
  scripts/progress.sh "$build/frameworks-install.log" "$python" -m pip install -r tests/frameworks/requirements.txt ||
    fail "pip has failed; all that it said is in $build/frameworks-install.log"
fi
"$python" -c 'import importlib.util as u, sys; sys.exit(not all(map(u.find_spec, sys.argv[1:])))' \
  accelerate deepspeed jax lightning optax peft transformers ||
  fail "$python lacks a framework: $python -m pip install -r tests/frameworks/requirements.txt"

export PYTHONPATH=$build/python TORCH_EXTENSIONS_DIR=$build/tests/torch/extensions
"$python" -c 'import tersum.torch' || fail "tersum.torch cannot be imported"
scripts/progress.sh "$build/frameworks.log" "$python" -B -m pytest -q -rpfEs --durations=5 tests/frameworks "$@"
status=$?
count() { grep -cE "^($1) " "$build/frameworks.log"; }
passed=$(count PASSED) failed=$(count 'FAILED|ERROR') skipped=$(count SKIPPED)
((status == 0 || failed > 0)) || failed=1
[ "$failed" -eq 0 ] || tail -n 200 "$build/frameworks.log"
echo "$passed passed, $failed failed, $skipped skipped"
[ "$failed" -eq 0 ]
