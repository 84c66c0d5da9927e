#!/usr/bin/env bash
# Tests Tersum under Trainer, Accelerate, Lightning, DeepSpeed, JAX and torchft: the part of
# `scripts/test.sh --all` that needs them. Then under TRL and QLoRA, which only this script runs,
# and all of scripts/test_tensorflow.sh.
# Further arguments are for pytest. The last line counts the tests.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
. scripts/common/path.sh
python=${TERSUM_TORCH_PYTHON:-$PWD/build/torch/bin/python}
build=$PWD/build/release

fail() {
  echo "test_frameworks.sh: $1" >&2
  echo "0 passed, 1 failed"
  exit 1
}

scripts/test.sh --build release || fail "Tersum does not build"

export PYTHONPATH=$build/python:$PWD/tests/harness/startup TORCH_EXTENSIONS_DIR=$build/tests/torch/extensions
"$python" -c 'import tersum.torch._backend' || fail "tersum.torch or its backend cannot be imported"
if [ -z "${TERSUM_TORCH_PYTHON:-}" ]; then
  "$python" -m pip install -q --disable-pip-version-check -r tests/finetuning/requirements.txt ||
    fail "pip cannot install tests/finetuning/requirements.txt"
fi
"$python" -c 'import bitsandbytes, datasets, trl' ||
  fail "$python lacks packages of tests/finetuning/requirements.txt"

# suite NAME PATHS...: in a pytest of its own, because importing TRL patches the other frameworks.
status=0 arguments=("$@")
suite() {
  PYTHONDONTWRITEBYTECODE='' scripts/common/progress.sh "$build/$1.log" "$python" -m pytest -q -rpfEs --durations=5 "${@:2}" "${arguments[@]}"
  case $? in
    0 | 5) ;;  # 5: the arguments choose none of its tests
    *) status=1 ;;
  esac
}
suite frameworks tests/frameworks tests/compatibility/test_old_frameworks.py
suite finetuning tests/finetuning
: > "$build/tensorflow.log"
scripts/test_tensorflow.sh "$@" || status=1
cat "$build/finetuning.log" "$build/tensorflow.log" >> "$build/frameworks.log"
count() { grep -cE "^($1) " "$build/frameworks.log"; }
passed=$(count PASSED) failed=$(count 'FAILED|ERROR') skipped=$(count SKIPPED)
(((status == 0 && passed + skipped > 0) || failed > 0)) || failed=1
[ "$failed" -eq 0 ] || tail -n 200 "$build/frameworks.log"
echo "$passed passed, $failed failed, $skipped skipped"
[ "$failed" -eq 0 ]
