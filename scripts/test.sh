#!/usr/bin/env bash
# Builds and runs the tests:
#
#   scripts/test.sh                       release: tests of every module
#   scripts/test.sh --all                 also the soak tests and the exhaustive variants
#   scripts/test.sh --soak                only what --all adds
#   scripts/test.sh --choice              those of the soak tests that CI takes
#   scripts/test.sh asan-ubsan tsan       the quick ones under sanitizers
#   scripts/test.sh simgpu                a choice of the GPU tests, on simulated GPUs
#   scripts/test.sh cuda                  compiles the GPU code with nvcc for 7.5 and 9.0, and runs what needs no GPU
#   scripts/test.sh --build [PRESET...]   only builds
#
# --all, --soak and --choice matter to the presets release, dev and debug.
#
# PyTorch and the other packages of tests/requirements.txt are installed into build/torch, for those three presets with
# tests/frameworks/requirements.txt, unless TERSUM_TORCH_PYTHON names a Python that has them.
#
# The last line counts: "N passed, N failed", with ", N skipped" if there are any. Exit status 0 only
# if everything was built and nothing failed.
set -uo pipefail
cd "$(dirname "$0")/.."
only_build='' chosen=(-LE soak) run=test presets=() requirements=tests/requirements.txt
for argument in "$@"; do
  case $argument in
    --build) only_build=1 ;;
    --all) chosen=() ;;
    --soak) chosen=(-L soak) run=soak ;;
    --choice) chosen=(-L soak -L choice) run=soak ;;
    release | dev | debug | asan-ubsan | tsan | simgpu | cuda) presets+=("$argument") ;;
    -*) echo "test.sh: unknown option $argument; there are --all, --soak, --choice, --build" >&2 && exit 2 ;;
    *) echo "test.sh: unknown preset $argument; there are release, dev, debug, asan-ubsan, tsan, simgpu, cuda" >&2 && exit 2 ;;
  esac
done
[ ${#presets[@]} -gt 0 ] || presets=(release)
[[ ! ${presets[*]} =~ release|dev|debug ]] || requirements=tests/frameworks/requirements.txt
jobs=$(nproc)
export CCACHE_BASEDIR=$PWD  # presets and clones share the backend's module, which PyTorch compiles
# Otherwise ccache keeps nothing that uses a precompiled header, and all C++ tests use one.
export CCACHE_SLOPPINESS=pch_defines,time_macros,include_file_mtime,include_file_ctime
passed=0 failed=0 skipped=0

finish() {
  local line="$passed passed, $failed failed"
  [ "$skipped" -gt 0 ] && line+=", $skipped skipped"
  echo "$line"
  [ "$failed" -eq 0 ]
  exit
}

if ! scripts/setup.sh; then
  failed=1
  finish
fi
mkdir -p build
python=${TERSUM_TORCH_PYTHON:-$PWD/build/torch/bin/python}
install_for_tests() {
  scripts/setup.sh tests || return
  if [ -z "${TERSUM_TORCH_PYTHON:-}" ]; then
    [ -x "$python" ] || python3 -m venv build/torch || return
    scripts/progress.sh build/pip.log "$python" -m pip install --disable-pip-version-check -r "$requirements" |
      sed -u 's/^ \+/   pip, /' || {
      tail -n 20 build/pip.log
      echo "test.sh: pip cannot install $requirements; all that it said is in build/pip.log" >&2
      return 1
    }
  fi
  "$python" -c 'import pytest, torch' && return
  echo "test.sh: $python has no PyTorch or no pytest, and the tests need them: $python -m pip install -r $requirements" >&2
  return 1
}
install_for_tests &  # what only the tests need arrives during the first build
installer=$!
[ "${presets[0]}" != simgpu ] || wait "$installer"  # that build needs PyTorch's headers

# lock <preset>: waits until nobody else builds or tests it. That lasts until the next lock.
lock() { mkdir -p "build/$1" && exec 9> "build/$1/lock" && flock 9; }

# build <preset>: its output in two files, what is wrong with it on the screen.
build() {
  local logs=("build/$1/configure.log" "build/$1/build.log")
  local options=(-DTERSUM_TESTS=ON "-DTERSUM_TORCH_PYTHON=$python")
  [ "$1" = cuda ] || nvidia-smi -L > /dev/null 2>&1 || options+=(-DTERSUM_CUDA=OFF)  # only what can run here
  lock "$1"
  rm -f "${logs[@]}"
  {
    scripts/progress.sh "${logs[0]}" cmake --preset "$1" "${options[@]}" &&
      scripts/progress.sh "${logs[1]}" cmake --build --preset "$1" -j "$jobs"
  } 9>&- | sed -u "s/^ \+/   $1: build, /" && return
  grep -shE 'error|FAILED|CMake Error' "${logs[@]}" | head -n 40
  echo "== $1: does not build; all of it is in ${logs[*]}"
  return 1
}

if [ -n "$only_build" ]; then
  for preset in "${presets[@]}"; do build "$preset" || failed=1; done
  wait "$installer" && [ "$failed" -eq 0 ]
  exit
fi

# Tests often wait: what they leave of the cores builds the further presets.
build_further() {
  renice -n 19 "$BASHPID" > /dev/null
  for preset in "${presets[@]:1}"; do build "$preset"; done
}
trap 'trap - TERM && kill 0' INT TERM

for i in "${!presets[@]}"; do
  preset=${presets[i]} started=$SECONDS
  echo "== $preset: build"
  build "$preset"
  status=$?
  if [ "$i" -eq 0 ]; then
    wait "$installer" || status=1
    build_further 9>&- &
  fi
  if [ "$status" -ne 0 ]; then
    failed=$((failed + 1))
    continue
  fi
  built=$SECONDS

  # Tests often wait; not so under sanitizers. A job in Python counts as two.
  select=("${chosen[@]}") wrapper=() at_once=$((jobs + 2))
  case $preset in
    asan-ubsan | tsan) select=(-LE slow -E '^(architecture|install|scripts)\.') at_once=$jobs ;;
    simgpu) select=(-L choice -LE soak) at_once=$((jobs + 1)) ;;
    cuda) select=(-R '^cuda_test\.') ;;
  esac
  # Thread sanitizer of older compilers cannot live with much randomised addresses.
  if [ "$preset" = tsan ] && setarch -R true 2> /dev/null; then wrapper=(setarch -R); fi

  echo "== $preset: $run (waited $((built - started)) s for its build)"
  log=build/$preset/$run.log report=$PWD/build/$preset/${run}s.xml
  rm -f "$report"
  scripts/progress.sh "$log" "${wrapper[@]}" ctest --test-dir "build/$preset" -j "$at_once" --output-on-failure --no-tests=error \
    --test-output-truncation head \
    --output-junit "$report" "${select[@]}" 9>&-
  status=$?
  if [ "$status" -ne 0 ]; then  # only in CI
    "${wrapper[@]}" python3 -B .ci/rerun.py ctest "$log" "$report" ctest --test-dir "build/$preset" 9>&- && status=0
  fi
  counts=$(python3 scripts/count_tests.py "$report" "$status")
  read -r p f s <<< "$counts"
  passed=$((passed + p)) failed=$((failed + f)) skipped=$((skipped + s))
  if [ "$f" -gt 0 ]; then
    grep -vE '^ *([0-9]+/[0-9]+ Test|Start) .*( Passed|: )' "$log" | head -n 200
    echo "== $preset: all of it is in $log"
  fi
  echo "== $preset: $p passed, $f failed, $s skipped ($((SECONDS - built)) s)"
done
exec 9>&-
wait
finish
