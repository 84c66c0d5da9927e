#!/usr/bin/env bash
# Tests Tersum under TRL and QLoRA, which it installs. Importing TRL patches the other frameworks, so no other suite
# shares this process. The arguments are for pytest, and the last line counts the tests.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
. scripts/common/prepare.sh
build=$PWD/build/release
log=$build/finetuning.log

fail() {
  echo "test_finetuning.sh: $1" >&2
  echo "0 passed, 1 failed"
  exit 1
}

scripts/test.sh --build release || fail "Tersum does not build"
install_python tests/finetuning/requirements.txt bitsandbytes datasets trl || fail "the test dependencies are missing"
export PYTHONPATH=$build/python:$PWD/tests/harness/startup TORCH_EXTENSIONS_DIR=$build/tests/torch/extensions
"$python" -c 'import tersum.torch._backend' || fail "tersum.torch or its backend cannot be imported"

PYTHONDONTWRITEBYTECODE='' scripts/common/progress.sh "$log" "$python" -m pytest -q -rpfEs --durations=5 tests/finetuning "$@"
status=$?
count() { grep -cE "^($1) " "$log"; }
passed=$(count PASSED) failed=$(count 'FAILED|ERROR') skipped=$(count SKIPPED)
((status == 0 || failed > 0)) || failed=1
[ "$failed" -eq 0 ] || tail -n 200 "$log"
echo "$passed passed, $failed failed, $skipped skipped"
[ "$failed" -eq 0 ]
