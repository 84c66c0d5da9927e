#!/usr/bin/env bash
# Builds tersum-bench, measures every component with it, and leaves JSON, a table (summary.md) and plots with machine
# and date in a folder:
#
#   scripts/bench.sh [--compare OLD.json] [directory]     (default: bench/results/components)
#
#   --compare    says what has become slower than in these results of an earlier run, after measuring it twice; exit
#                status 1 if anything has
set -euo pipefail
results= old=
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
while [ $# -gt 0 ]; do
  case $1 in
    --compare)
      [ -r "${2:-}" ] || { echo "bench.sh: --compare needs the JSON file of an earlier run" >&2 && exit 2; }
      old=$scratch/old.json
      cp "$2" "$old"  # the new results may replace it
      shift
      ;;
    -*) echo "bench.sh: unknown option $1; there is --compare OLD.json" >&2 && exit 2 ;;
    *) results=$(realpath -m "$1") ;;
  esac
  shift
done
cd "$(dirname "$0")/.."
. scripts/common/path.sh
results=${results:-bench/results/components}
mkdir -p "$results"

compare() {  # compare NEW.json
  python3 -B scripts/compare_benchmarks.py "$old" "$1"
}
[ -z "$old" ] || compare "$old" > /dev/null  # can it be read?

scripts/setup.sh
build=build/bench  # without the code for GPUs, which takes longer to build than all the rest; scripts/gpu.sh is for that
echo "Building (release)"
cmake --preset release -B $build -DTERSUM_CUDA=OFF -DTERSUM_BENCH=ON -DTERSUM_TESTS=OFF > /dev/null
cmake --build $build --target tersum-bench
bench=$build/bench/components/tersum-bench
date -u +%Y-%m-%d > "$results/machine.txt"
$bench --json "$results/components.json"
python3 -B scripts/plot_results.py "$results"
echo "Table and plots are in $results/summary.md"
if [ -n "$old" ] && ! compare "$results/components.json" | tee "$scratch/slower"; then
  echo "Measuring these again"
  names=$(sed -nE 's/^slower: (.*) takes .*/\1/p' "$scratch/slower" | sed 's/[+.]/\\&/g; s/.*/^&$/' | paste -sd '|')
  $bench "$names" --json "$scratch/again.json"
  compare "$scratch/again.json"
fi
