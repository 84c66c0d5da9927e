#!/usr/bin/env bash
# Trains a small network on MNIST on four hosts with a slow network between them, dense and compressed. The hosts are
# processes of this machine, and TERSUM_EMULATE slows their network down. Prints time, bytes and accuracy, and draws accuracy
# over time in build/demo/result.svg:
#
#   scripts/demo.sh                              dense, then the compressor to start with
#   scripts/demo.sh none fp16 topk:ratio=0.1+ef  these; the first is what the others are compared with
#
# Exit status 0 if accuracy holds, fewer bytes are sent, and all replicas stay identical.
set -euo pipefail
cd "$(dirname "$0")/.."
compressors=("$@")
[ $# -gt 0 ] || compressors=(none preset:lean)
export TERSUM_EMULATE=70mbit,50us
build=build/demo  # of its own: without tests and without the code for GPUs

scripts/setup.sh
mkdir -p $build
# A Python with matplotlib, for the picture: the user's, one of the demo's own, or the distribution's.
draws() { "$1" -c 'import matplotlib' 2> /dev/null; }
python=python3
draws $python || python=/usr/bin/python3
draws $python || python=$build/venv/bin/python
if ! draws $python; then
  echo "== Installing matplotlib"
  if ! { /usr/bin/python3 -m venv $build/venv && $python -m pip install --retries 1 matplotlib; } > $build/pip.log 2>&1; then
    scripts/setup.sh plots || true  # without it the demo ends with its table
    python=/usr/bin/python3
  fi
fi
echo "== Building"
# For this processor alone, and with -O1: that takes two thirds of the time, and steps are hardly slower.
flags="-O1 -DNDEBUG -march=native -DHWY_COMPILE_ONLY_STATIC"
if ! cmake -G Ninja -B $build -DCMAKE_CXX_FLAGS_RELEASE="$flags" -DTERSUM_CUDA=OFF -DTERSUM_TESTS=OFF \
  > $build/configure.log 2>&1; then
  tail -n 20 $build/configure.log >&2
  exit 1
fi
if ! scripts/progress.sh $build/build.log cmake --build $build -j "$(nproc)" --target tersum-run train_mnist; then
  grep -E 'error|FAILED' $build/build.log | head -n 40
  echo "demo.sh: does not build; all of it is in $build/build.log" >&2
  exit 1
fi

results=()
for compressor in "${compressors[@]}"; do
  echo "== Training a small network on MNIST with $compressor: 4 hosts with links of ${TERSUM_EMULATE%,*}"
  results+=("$build/result-${#results[@]}.json")
  $build/src/tools/tersum-run -n 4 -- $build/examples/train_mnist --compressor "$compressor" --train 3000 --epochs 2 --tests 4 \
    --json "${results[-1]}"
done
echo
$python scripts/compare_runs.py "$TERSUM_EMULATE" $build/result.svg "${results[@]}"
