#!/usr/bin/env bash
# What scripts/demo.sh does with compressors as arguments. It trains a small network on MNIST with each, on four hosts
# that are processes of this machine, and whose network TERSUM_EMULATE slows down. It prints time, bytes and accuracy,
# and draws accuracy over time.
#
# Exit status 0 if accuracy holds, fewer bytes are sent, and all replicas stay identical.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/common/prepare.sh
echo "== Building"
build dev tersum-run train_mnist
export TERSUM_EMULATE=70mbit,50us
folder=build/demo

# A Python with matplotlib, for the picture: the user's, one of the demo's own, or the distribution's.
draws() { "$1" -c 'import matplotlib' 2> /dev/null; }
python=python3
draws $python || python=build/torch/bin/python
draws $python || python=/usr/bin/python3
draws $python || python=$folder/venv/bin/python
if ! draws $python; then
  echo "== Installing matplotlib"
  if ! { /usr/bin/python3 -m venv $folder/venv && $python -m pip install --retries 1 matplotlib; } > $folder/pip.log 2>&1; then
    scripts/setup.sh plots || true  # without it the demo ends with its table
    python=/usr/bin/python3
  fi
fi

results=()
for compressor in "$@"; do
  echo "== Training a small network on MNIST with $compressor: 4 hosts with links of ${TERSUM_EMULATE%,*}"
  results+=("$folder/result-${#results[@]}.json")
  build/dev/src/tools/tersum-run -n 4 -- build/dev/examples/train_mnist --compressor "$compressor" --train 3000 --epochs 2 --tests 4 \
    --json "${results[-1]}"
done
echo
$python scripts/compare_runs.py "$TERSUM_EMULATE" $folder/result.svg "${results[@]}"
