#!/usr/bin/env bash
# Runs all GPU tests of C++, PyTorch and Horovod on simulated GPUs (tests/simgpu/README.md):
#
#   scripts/test_simgpu.sh          all on 4 GPUs; those of C++ and of CI on 1, 2 and 8 too
#   scripts/test_simgpu.sh 2 4      all on each of these numbers
#
# Each number stands for another card and driver, unless SIMGPU_CAPABILITY and SIMGPU_DRIVER are set.
# The last line counts: "N passed, N failed, N skipped". Exit status 0 only if nothing failed.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
. scripts/common/path.sh
declare -A capabilities=([1]=75 [2]=90 [4]=80 [8]=120)
declare -A drivers=([2]=13000 [8]=12080)  # the others have 12040, which is driver 550
counts=("$@")
[ $# -gt 0 ] || counts=(1 2 4 8)
for count in "${counts[@]}"; do
  [[ $count =~ ^[1-8]$ ]] && continue
  echo "test_simgpu.sh: '$count' is no number of GPUs; use 1 to 8" >&2
  exit 2
done
scripts/test.sh --build --long simgpu || { echo "0 passed, 1 failed" && exit 1; }

passed=0 failed=0 skipped=0
for count in "${counts[@]}"; do
  capability=${SIMGPU_CAPABILITY:-${capabilities[$count]:-90}} begin=$SECONDS
  driver=${SIMGPU_DRIVER:-${drivers[$count]:-12040}}
  log=build/simgpu/on-$count.log report=$PWD/build/simgpu/on-$count.xml
  echo "== GPUs: $count, of compute capability ${capability%?}.${capability: -1}, with a driver for CUDA $driver"
  chosen=(-L gpu)
  if [ $# -eq 0 ] && [ "$count" -ne 4 ]; then chosen+=(-E '\.long$|^simgpu\.(chaos|planted_|turing)'); fi
  rm -f "$report"
  # An engine that spins would take the CPU from the simulated GPU that it waits for.
  SIMGPU_DEVICES=$count SIMGPU_CAPABILITY=$capability SIMGPU_DRIVER=$driver TERSUM_SPIN_US=0 scripts/common/progress.sh "$log" \
    ctest --test-dir build/simgpu "${chosen[@]}" -j "$(($(nproc) + 1))" --output-on-failure --no-tests=error \
    --test-output-truncation head --test-output-size-passed 65536 --output-junit "$report"
  read -r p f s < <(python3 scripts/common/count_tests.py "$report" $?)
  passed=$((passed + p)) failed=$((failed + f)) skipped=$((skipped + s))
  [ "$f" -eq 0 ] || grep -E '^(\[  FAILED  \]|FAILED)|\*\*\*' "$log" | sort -u | head -n 40
  echo "== GPUs: $count: $p passed, $f failed, $s skipped ($((SECONDS - begin)) s; all of it is in $log)"
done
echo "$passed passed, $failed failed, $skipped skipped"
[ "$failed" -eq 0 ]
