#!/usr/bin/env bash
# Builds and runs the tests:
#
#   scripts/test.sh                    release
#   scripts/test.sh asan-ubsan tsan    the quick ones under sanitizers
#   scripts/test.sh simgpu             a choice of the GPU tests, on simulated GPUs
#   scripts/test.sh cuda               compiles the GPU code with nvcc for 7.5 and 9.0, and runs what needs no GPU
#   scripts/test.sh --build [PRESET]   only builds
#
# PyTorch and the other packages of tests/requirements.txt are installed into build/torch, unless
# TERSUM_TORCH_PYTHON names a Python that has them.
#
# The last line counts: "N passed, N failed", with ", N skipped" if there are any. Exit status 0 only
# if everything was built and nothing failed.
set -uo pipefail
cd "$(dirname "$0")/.."
only_build=
[ "${1:-}" != --build ] || { only_build=1 && shift; }
presets=("$@")
[ ${#presets[@]} -gt 0 ] || presets=(release)
jobs=$(nproc)
passed=0 failed=0 skipped=0

finish() {
  local line="$passed passed, $failed failed"
  [ "$skipped" -gt 0 ] && line+=", $skipped skipped"
  echo "$line"
  [ "$failed" -eq 0 ]
  exit
}

for preset in "${presets[@]}"; do
  case $preset in
    release | dev | debug | asan-ubsan | tsan | simgpu | cuda) ;;
    *)
      echo "test.sh: unknown preset $preset; there are release, dev, debug, asan-ubsan, tsan, simgpu, cuda" >&2
      exit 2
      ;;
  esac
done

if ! scripts/setup.sh; then
  failed=1
  finish
fi
python=${TERSUM_TORCH_PYTHON:-$PWD/build/torch/bin/python}
install_for_tests() {
  scripts/setup.sh tests || return
  if [ -z "${TERSUM_TORCH_PYTHON:-}" ]; then
    [ -x "$python" ] || python3 -m venv build/torch || return
    "$python" -m pip install -q --disable-pip-version-check -r tests/requirements.txt
  fi
  "$python" -c 'import pytest, torch' && return
  echo "test.sh: $python has no PyTorch or no pytest, and the tests need them: $python -m pip install -r tests/requirements.txt" >&2
  return 1
}
install_for_tests &  # what only the tests need arrives during the first build
installer=$!
[ "${presets[0]}" != simgpu ] || wait "$installer"  # that build needs PyTorch's headers

# build <preset>: its output in two files, what is wrong with it on the screen.
build() {
  local logs=("build/$1/configure.log" "build/$1/build.log")
  local options=(-DTERSUM_TESTS=ON "-DTERSUM_TORCH_PYTHON=$python")
  [ "$1" = cuda ] || nvidia-smi -L > /dev/null 2>&1 || options+=(-DTERSUM_CUDA=OFF)  # only what can run here
  mkdir -p "build/$1"
  rm -f "${logs[@]}"
  scripts/progress.sh "${logs[0]}" cmake --preset "$1" "${options[@]}" &&
    scripts/progress.sh "${logs[1]}" cmake --build --preset "$1" -j "$jobs" && return
  grep -shE 'error|FAILED|CMake Error' "${logs[@]}" | head -n 40
  echo "== $1: does not build; all of it is in ${logs[*]}"
  return 1
}

[ -z "$only_build" ] || { build "${presets[0]}" && wait "$installer"; exit; }

# Tests often wait: what they leave of the cores builds the next preset.
builder=
trap 'trap - TERM && kill 0' INT TERM
build_next() {
  [ $# -gt 0 ] || return
  (renice -n 19 "$BASHPID" > /dev/null; build "$1" | sed -u "s/^ \+/   $1: build, /"; exit "${PIPESTATUS[0]}") &
  builder=$!
}

for i in "${!presets[@]}"; do
  preset=${presets[i]} started=$SECONDS
  if [ -n "$builder" ]; then
    wait "$builder"
  else
    echo "== $preset: build"
    build "$preset"
  fi
  status=$?
  [ "$i" -gt 0 ] || wait "$installer" || status=1
  built=$SECONDS
  builder=
  build_next "${presets[@]:i+1:1}"
  if [ "$status" -ne 0 ]; then
    failed=$((failed + 1))
    continue
  fi

  select=() wrapper=() at_once=$((jobs + 1))  # tests often wait; not so under sanitizers
  case $preset in
    asan-ubsan | tsan) select=(-LE slow -E '^(architecture|install|scripts)\.') at_once=$jobs ;;
    simgpu) select=(-L choice) ;;
    cuda) select=(-R '^cuda_test\.') ;;
  esac
  # Thread sanitizer of older compilers cannot live with much randomised addresses.
  if [ "$preset" = tsan ] && setarch -R true 2> /dev/null; then wrapper=(setarch -R); fi

  echo "== $preset: test (waited $((built - started)) s for its build)"
  report=$PWD/build/$preset/tests.xml
  rm -f "$report"
  scripts/progress.sh "build/$preset/test.log" "${wrapper[@]}" ctest --test-dir "build/$preset" -j "$at_once" --output-on-failure --no-tests=error \
    --test-output-truncation head \
    --output-junit "$report" "${select[@]}"
  status=$?
  counts=$(python3 scripts/count_tests.py "$report" "$status")
  read -r p f s <<< "$counts"
  passed=$((passed + p)) failed=$((failed + f)) skipped=$((skipped + s))
  if [ "$f" -gt 0 ]; then
    grep -vE '^ *([0-9]+/[0-9]+ Test|Start) .*( Passed|: )' "build/$preset/test.log" | head -n 200
    echo "== $preset: all of it is in build/$preset/test.log"
  fi
  echo "== $preset: $p passed, $f failed, $s skipped ($((SECONDS - built)) s)"
done
finish
