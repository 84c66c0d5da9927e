#!/usr/bin/env bash
# Builds the GPU room, runs all GPU tests and benchmarks, and leaves what they said in a directory, with a table and
# plots of it (summary.md and plots/, by plot_results.py):
#
#   scripts/gpu.sh [--no-build] [--only tests|benches|sanitizers] [directory]   (default: bench/results/gpu-<date>)
#   scripts/gpu.sh --quick [directory]
#
#   --quick      the most telling things in 20 minutes, the build included: the main job, the kernels, users' programs, times.
#                bench/gpu_quick.py does that, and --quick --help lists its options
#   --no-build   takes the programs in TERSUM_GPU_BUILD as they are: no compilers are needed, and of the sources only
#                the names in tests/src, which say what tests there are. But tersum.torch is tested where python3 has
#                a PyTorch that sees a GPU, and that compiles
#   --only       tests or benches alone; or sanitizers, which no other run includes: the tests under compute-sanitizer,
#                memcheck and racecheck, without those that measure times or kill ranks
#
# Environment: TERSUM_GPU_BUILD (build directory, default build/gpu), NCCL_LIBRARY (path of libnccl.so.2; found in
# Python's nvidia-nccl package if not set; without it nothing is compared with NCCL).
# The last line says how many steps passed and failed. Exit status 0 only if none failed.
set -uo pipefail
. "$(dirname "$0")/common/path.sh"
[ "${1:-}" != --quick ] || exec python3 -B "$(dirname "$0")/../bench/gpu_quick.py" "${@:2}"
results=$(dirname "$0")/../bench/results/gpu-$(date -u +%Y-%m-%d) only= build_it=yes
while [ $# -gt 0 ]; do
  case $1 in
    --no-build) build_it= ;;
    --only)
      only=${2:-}
      shift
      case $only in
        tests | benches | sanitizers) ;;
        *) echo "gpu.sh: --only tests, --only benches or --only sanitizers" >&2 && exit 2 ;;
      esac
      ;;
    -*) echo "gpu.sh: unknown option $1; there are --quick (as the first), --no-build and --only tests|benches|sanitizers" >&2 && exit 2 ;;
    *) results=$1 ;;
  esac
  shift
done
mkdir -p "$results" || exit 2
results=$(cd "$results" && pwd)
build=$(realpath -m "${TERSUM_GPU_BUILD:-$(dirname "$0")/../build/gpu}")
export -n TERSUM_GPU_BUILD  # programs refuse TERSUM_* names that are no settings
cd "$(dirname "$0")/.." || exit 2
export NCCL_NVLS_ENABLE=${NCCL_NVLS_ENABLE:-0}  # plain NVLink on both sides
passed=0 failed=0

count_step() {  # count_step <name> <status of its command> <seconds>
  if [ "$2" -eq 0 ]; then
    passed=$((passed + 1))
    echo "$1: passed ($3 s)"
  else
    failed=$((failed + 1))
    echo "$1: FAILED ($3 s), see $results/$1.log" >&2
  fi
}

step() {  # step <name> <seconds> <command...>
  local name=$1 limit=$2 start=$SECONDS
  shift 2
  timeout -k 5 "$limit" "$@" > "$results/$name.log" 2>&1
  count_step "$name" $? $((SECONDS - start))
}

finish() {
  echo "$passed passed, $failed failed"
  [ "$failed" -eq 0 ]
  exit
}

device_tests=(tests/src/device/*_test.cpp)
[ -e "${device_tests[0]}" ] || { echo "gpu.sh: $PWD/tests/src/device has no *_test.cpp, which name the tests" >&2 && exit 2; }

device_steps() {  # device_steps <prefix> <filter, begins with "-"> <command...>: the tests of each file in a process of their own
  local prefix=$1 without=$2 file name suites
  shift 2
  for file in "${device_tests[@]}"; do
    name=device_$(basename "$file" .cpp)
    suites=$(grep -hoE '^TEST(_F|_P)?\(\w+' "$file" | sed 's/.*(//' | sort -u | sed 's/.*/&.*:*\/&.*:/' | tr -d '\n')
    [[ $prefix = memcheck_* && $name = device_@(loss|queues|launch_order)_test ]] && continue  # the last has no kernels
    step "$prefix${name}s" 600 "$@" --gtest_filter="$suites$without" --gtest_output="json:$results/$prefix${name}s.json"
  done
}

if [ -n "$build_it" ]; then
  step tools 300 scripts/setup.sh tools
  step configure 300 cmake -S . -B "$build" -G Ninja -DCMAKE_BUILD_TYPE=Release -DTERSUM_CUDA=ON -DTERSUM_BENCH=ON
  step build 3600 cmake --build "$build" --target tersum cuda_test transport_test src_device_test \
    src_device_specs_test compressors_cuda queues_cuda tersum-perf tersum-run
  [ "$failed" -eq 0 ] || finish
fi
{
  date -u +%Y-%m-%d
  nvidia-smi --query-gpu=name,driver_version --format=csv,noheader 2> /dev/null | sed 's/, /, driver /' || echo "no GPU"
} > "$results/machine.txt"
cards=$(nvidia-smi -L 2> /dev/null | wc -l)

# What one GPU is enough for.
single='All/DeviceCompressorBytes*:BufferPool*:Foundation*:Gather*:GpuError*:Layouts/*:DeviceTopK*:DeviceCompressorCalls*'
single+=':DeviceCompressorRegistry*:CollectivePlan*:CompressedPlan*:Random.DeviceCompressors*'

single_steps() {  # single_steps <name> <seconds> <command...>: those tests in parts side by side
  local name=$1 limit=$2 parts=6 part pids=() start=$SECONDS
  shift 2
  for ((part = 0; part < parts; ++part)); do
    CUDA_VISIBLE_DEVICES=$((part % (cards > 0 ? cards : 1))) GTEST_TOTAL_SHARDS=$parts GTEST_SHARD_INDEX=$part \
      timeout -k 5 "$limit" "$@" --gtest_filter="$single" --gtest_output="json:$results/${name}_$part.json" \
      > "$results/${name}_$part.log" 2>&1 &
    pids+=($!)
  done
  for ((part = 0; part < parts; ++part)); do
    wait "${pids[part]}"
    count_step "${name}_$part" $? $((SECONDS - start))
  done
}

has_torch() {
  python3 -c "import torch; assert torch.cuda.is_available()" 2> /dev/null
}

tests() {
  single_steps single_tests 300 "$build/tests/cuda/cuda_test"
  # What measures how fast failures are noticed, alone.
  step peer_tests 300 "$build/tests/cuda/cuda_test" --gtest_filter="-$single" --gtest_output="json:$results/peer_tests.json"
  step ucx_tests 60 "$build/tests/transport/transport_test" --gtest_filter='Ucx.*' --gtest_output="json:$results/ucx_tests.json"
  device_steps "" "" "$build/tests/src/src_device_test"
  step specs_tests 300 "$build/tests/src/src_device_specs_test" --gtest_output="json:$results/specs_tests.json"
  ! has_torch || torch_tests
}

torch_tests() {  # each rank as a host of its own, which may share a GPU; and in one host, where there are enough
  local paths=("$PWD" "$build/src" "$build/tests/torch")
  HOSTS=1 step torch_like_gloo_hosts 400 python3 tests/torch/backend/like_gloo.py "${paths[@]}" cuda
  HOSTS=1 step torch_train_hosts 300 python3 tests/torch/backend/train.py "${paths[@]}" test_ cuda
  [ "$cards" -lt 3 ] || step torch_like_gloo 300 python3 tests/torch/backend/like_gloo.py "${paths[@]}" cuda
  [ "$cards" -lt 2 ] || step torch_train 300 python3 tests/torch/backend/train.py "${paths[@]}" test_ cuda
  step torch_memory 120 python3 tests/torch/backend/memory.py "${paths[@]}"
  step torch_suite 900 python3 tests/torch/backend/torch_suite.py "${paths[@]}" --cuda --ranks "$cards"
}

sanitizers() {
  local sanitizer
  if ! sanitizer=$(PATH=$PATH:/usr/local/cuda/bin command -v compute-sanitizer); then
    echo "gpu.sh: compute-sanitizer is neither in PATH nor in /usr/local/cuda/bin: it comes with CUDA" >&2
    failed=$((failed + 1))
    return
  fi
  local skipped='*Silent*:*Stopped*:*Killed*:*Late*:*Abort*:*NeverSubmitted*:Forms/*:PeerTest.AHundred*'
  # Nor ranks that share a GPU: a kernel that waits for another one there is not run beside it under a sanitizer.
  [ "$cards" -ge 5 ] || skipped+=':Random.Co*'
  [ "$cards" -ge 4 ] || skipped+=':Ranks/*/4:Hosts/BetweenHosts.*/3'
  [ "$cards" -ge 3 ] || skipped+=':Ranks/*/3:Hosts/BetweenHosts.*/1:Hosts/BetweenHosts.*/2'
  [ "$cards" -ge 2 ] || skipped+=':Ranks/*/2:CollectiveTest.*:CompressedTest.*'
  # Of all ranks; calls that fail because a test asks for too much are no finding.
  local run=("$sanitizer" --target-processes all --report-api-errors no --error-exitcode 99 --tool)
  single_steps memcheck_single_tests 300 "${run[@]}" memcheck "$build/tests/cuda/cuda_test"
  step memcheck_peer_tests 600 "${run[@]}" memcheck "$build/tests/cuda/cuda_test" --gtest_filter="-$single:$skipped"
  device_steps memcheck_ "-$skipped" "${run[@]}" memcheck "$build/tests/src/src_device_test"
  # Takes ten times as long as the tests alone: every kernel, but not so much of it.
  skipped+=':*AThousandTimes*:*MergesWhatIsSparse*:*Large*:*CopyEnginesGiveTheHostsBits*'
  single_steps racecheck_single_tests 600 "${run[@]}" racecheck "$build/tests/cuda/cuda_test"
  step racecheck_peer_tests 900 "${run[@]}" racecheck "$build/tests/cuda/cuda_test" --gtest_filter="-$single:$skipped"
}

benches() {
  local nccl ranks collective spec name count
  nccl=${NCCL_LIBRARY:-$(python3 -c "import nvidia.nccl, os
print(os.path.join(list(nvidia.nccl.__path__)[0], 'lib', 'libnccl.so.2'))" 2> /dev/null)}
  local compare=()
  [ -n "$nccl" ] && compare=(--compare nccl --nccl-library "$nccl")
  for ranks in 2 4 8; do
    [ "$cards" -ge "$ranks" ] || continue
    local perf=("$build/bench/perf/tersum-perf" -n "$ranks" --device cuda --min 1K --max 256M --factor 8)
    step "all_reduce_eager_x$ranks" 120 "${perf[@]}" allreduce "${compare[@]}" --iterations 100 \
      --json "$results/all_reduce_eager_x$ranks.json"
    step "all_reduce_bf16_x$ranks" 120 "${perf[@]}" allreduce "${compare[@]}" --graph --dtype bf16 \
      --json "$results/all_reduce_bf16_x$ranks.json"
    for collective in all_reduce reduce_scatter all_gather broadcast reduce all_to_all; do
      step "${collective}_x$ranks" 120 "${perf[@]}" "$collective" "${compare[@]}" --graph \
        --json "$results/${collective}_x$ranks.json"
    done
    for spec in fp16 qint:bits=4+ef topk:ratio=0.01+ef; do
      name=compressed_x${ranks}_${spec%%:*}
      step "$name" 120 "${perf[@]}" allreduce --compressor "$spec" --json "$results/$name.json"
    done
  done
  if [ "$(id -u)" -eq 0 ] && command -v ip > /dev/null && command -v tc > /dev/null && [ "$cards" -ge 1 ]; then
    for ranks in 1 2; do
      step "emulated_hosts_x$ranks" 120 bench/netlab -n "$ranks" -- "$build/bench/perf/tersum-perf" allreduce \
        --device cuda --min 256M --max 256M --iterations 2 --warmup 1 --in-place --no-check \
        --json "$results/emulated_hosts_x$ranks.json"
      for spec in none qint:bits=4 topk:ratio=0.01; do
        name=emulated_hosts_x${ranks}_${spec%%:*}
        step "$name" 120 bench/netlab -n "$ranks" -- "$build/bench/perf/tersum-perf" allreduce \
          --device cuda --min 256M --max 256M --iterations 5 --warmup 2 --compressor "$spec" --json "$results/$name.json"
      done
    done
  fi
  if [ "$cards" -ge 1 ]; then
    step queues 120 "$build/bench/queues_cuda"
    for count in 1 2 3 4 16 32; do
      step "queues_$count" 60 "$build/bench/queues_cuda" --connections "$count"
    done
    step compressors 600 "$build/bench/compressors_cuda" --json "$results/compressors.json"
    step compressors_shift 120 "$build/bench/compressors_cuda" --shift --count 268435456 --spec topk --spec topk+ef \
      --json "$results/compressors_shift.json"
  fi
  step plots 60 python3 -B scripts/plot_results.py "$results"
}

case $only in
  tests) tests ;;
  benches) benches ;;
  sanitizers) sanitizers ;;
  *)
    tests
    benches
    ;;
esac
finish
