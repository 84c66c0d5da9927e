#!/usr/bin/env bash
# Tests DDP, FSDP, ZeRO and TERSUM_AUTO with other releases of PyTorch and DeepSpeed than .ci/run has.
#
#   scripts/test_releases.sh oldest|middle|newest|nightly [ARGUMENT OF PYTEST...]
#
# Each pair gets an environment of some 7 GB in build/. The last line counts the tests.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
. scripts/common/path.sh

fail() {
  echo "test_releases.sh: $1" >&2
  echo "0 passed, 1 failed"
  exit 1
}

case ${1:-} in
  oldest) releases=("torch==2.8.*" "deepspeed==0.18.4") ;;
  middle) releases=("torch==2.10.*" "deepspeed==0.19.*") ;;
  newest) releases=(--upgrade torch deepspeed) ;;
  nightly) releases=(--upgrade --pre torch deepspeed --extra-index-url https://download.pytorch.org/whl/nightly/cpu) ;;
  *) fail "name the releases: oldest, middle, newest or nightly" ;;
esac
build=$PWD/build/release folder=$PWD/build/releases-$1

scripts/test.sh --build release || fail "Tersum does not build"
python3 -m venv "$folder" || fail "Python cannot make an environment"
"$folder/bin/python" -m pip install -q --disable-pip-version-check "${releases[@]}" \
  cloudpickle numpy ninja pytest pyyaml setuptools accelerate lightning peft transformers ||
  fail "pip cannot install ${releases[*]}"

export PATH=$folder/bin:$PATH PYTHONPATH=$build/python:$PWD/tests/harness/startup BUILD_UNDER_TEST=$build
export TORCH_EXTENSIONS_DIR=$folder/extensions
log=$folder/tests.log
scripts/common/progress.sh "$log" python -B -m pytest -q -rpfE -p no:cacheprovider \
  tests/frameworks/zero tests/frameworks/weights tests/frameworks/auto/test_muon_presets.py \
  tests/torch/gradients/test_{fsdp1,groups_and_counters,reducer,saved_residuals,sharded_gradients}.py \
  tests/torch/auto/test_{auto,auto_never_breaks}.py tests/torch/trial "${@:2}"
status=$?
passed=$(grep -c '^PASSED ' "$log") failed=$(grep -cE '^(FAILED|ERROR) ' "$log")
((status == 0 || failed > 0)) || failed=1
[ "$failed" -eq 0 ] || tail -n 200 "$log"

# The pipe waits for Python's resource tracker, whose warnings would follow the count.
if python -B tests/torch/differential --entry auto --programs 200 --seed 30000 2>&1 | cat; then
  passed=$((passed + 1))
else
  failed=$((failed + 1))
fi
echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
