#!/usr/bin/env bash
# Builds and runs the tests:
#
#   scripts/test.sh                       the everyday tier: every module, DDP, FSDP2 and TERSUM_AUTO
#   scripts/test.sh --ci                  the CI tier on CPUs; it installs the frameworks, Slurm and two MPIs
#   scripts/test.sh --long                the long tier on CPUs
#   scripts/test.sh --all                 all three tiers on CPUs
#   scripts/test.sh --changed [COMMIT]    CI's tests of what differs from COMMIT (HEAD), and the everyday tests of the layers above
#   scripts/test.sh simgpu                the CI tier on simulated GPUs; scripts/test_simgpu.sh adds the long tier
#   scripts/test.sh asan-ubsan tsan       the C++ tests under sanitizers
#   scripts/test.sh cuda                  compiles the GPU code with nvcc for 7.5 and 9.0, and runs what needs no GPU
#   scripts/test.sh gcc13                 the tests of C++, and the everyday ones of Python; scripts/test_gcc13.sh prepares it
#   scripts/test.sh --build [PRESET...]   only builds and installs what the CI tier needs, or with --long what all tiers need
#
# The options that choose a tier apply to the presets dev (the default), release and debug. tests/README.md explains the tiers.
#
# The everyday tests need a compiler, the libraries and PyTorch. scripts/setup.sh installs the first two if they are
# missing. Python's packages go into build/torch, unless TERSUM_TORCH_PYTHON names a Python that has them.
#
# The last line counts: "N passed, N failed", with ", N skipped" if there are any. Exit status 0 only
# if everything was built and nothing failed.
set -uo pipefail
cd "$(dirname "$0")/.."
only_build='' chosen=(-L everyday) run=everyday presets=() since=''
unset CHOSEN_TESTS
while [ $# -gt 0 ]; do
  argument=$1 && shift
  case $argument in
    --changed) since=HEAD && [[ ${1:--} != -* ]] && since=$1 && shift ;;
    --build) only_build=1 ;;
    --ci) chosen=(-LE 'everyday|long') run=ci ;;
    --long) chosen=(-L long) run=long ;;
    --all) chosen=() run=all ;;
    release | dev | debug | asan-ubsan | tsan | simgpu | cuda | gcc13) presets+=("$argument") ;;
    -h | --help) sed -n '2,/^set/{/^#/s/^# \?//p}' "scripts/${0##*/}" && exit ;;
    -*) echo "test.sh: unknown option $argument; there are --ci, --long, --all, --changed, --build" >&2 && exit 2 ;;
    *) echo "test.sh: unknown preset $argument; there are release, dev, debug, asan-ubsan, tsan, simgpu, cuda, gcc13" >&2 && exit 2 ;;
  esac
done

# planned <key>: a list in the plan of --changed, with an entry in each line.
planned() { python3 -c 'import json, sys; print(*json.loads(sys.argv[1])[sys.argv[2]], sep="\n")' "$CHOSEN_TESTS" "$1"; }

if [ -n "$since" ]; then
  if [[ -n $only_build || $run != everyday || ${#presets[@]} -gt 0 ]]; then
    echo "test.sh: --changed chooses the tests and presets itself, so give it no other argument than a commit" >&2 && exit 2
  fi
  run=changed
  CHOSEN_TESTS=$(python3 -B scripts/common/changed.py plan "$since") || exit 2
  export CHOSEN_TESTS
  [ -n "$(planned presets)" ] || { echo "0 passed, 0 failed" && exit; }
  mapfile -t presets < <(planned presets)
fi
[ ${#presets[@]} -gt 0 ] || presets=(dev)
[[ -z $only_build || $run != everyday ]] || run=ci
packages=(tests) requirements=tests/frameworks/requirements.txt
if [[ ! ${presets[*]} =~ release|dev|debug ]]; then
  requirements=tests/requirements.txt
elif [[ $run == everyday && ! ${presets[*]} =~ san|simgpu|cuda|gcc13 ]]; then
  packages=() requirements=tests/everyday-requirements.txt
fi
passed=0 failed=0 skipped=0

finish() {
  local line="$passed passed, $failed failed"
  [ "$skipped" -gt 0 ] && line+=", $skipped skipped"
  echo "$line"
  [ "$failed" -eq 0 ]
  exit
}

if ! scripts/setup.sh "${packages[@]}"; then
  failed=1
  finish
fi
. scripts/common/prepare.sh
{ # during the first build
  install_python "$requirements" torch pytest && { [[ ! ${presets[*]}:$run =~ simgpu.*:(long|all) ]] || install_keras; }
} &
installer=$!
[ "${presets[0]}" != simgpu ] || wait "$installer"  # that build needs PyTorch's headers

# name_of <preset>: of the tests that run there, and of their log.
name_of() {
  case $1 in
    release | dev | debug) echo "$run" ;;
    *) echo test ;;
  esac
}

# build_tests <preset>: builds only what the chosen tier needs.
build_tests() {
  case $(name_of "$1"):$1:$run in
    everyday:*) build "$1" everyday_tests ;;
    ci:* | changed:*) build "$1" ci_tests ;;
    *:simgpu:everyday | *:simgpu:ci | *:simgpu:changed) build simgpu simgpu_ci_tests ;;
    *) build "$1" ;;
  esac
}

if [ -n "$only_build" ]; then
  for preset in "${presets[@]}"; do build_tests "$preset" || failed=1; done
  wait "$installer" && [ "$failed" -eq 0 ]
  exit
fi

# Tests often wait: what they leave of the cores builds the further presets.
build_further() {
  renice -n 19 "$BASHPID" > /dev/null
  for preset in "${presets[@]:1}"; do build_tests "$preset"; done
}
trap 'trap - TERM && kill 0' INT TERM

for i in "${!presets[@]}"; do
  preset=${presets[i]} started=$SECONDS
  name=$(name_of "$preset")
  echo "== $preset: build"
  build_tests "$preset"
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
    dev) [ -z "$since" ] || select=(-I "$(python3 -B scripts/common/changed.py ctest build/dev)") ;;
    asan-ubsan | tsan) select=(-LE no_sanitizers -E '^(architecture|install|scripts)\.') at_once=$jobs ;;
    simgpu) select=(-L gpu -LE long) at_once=$((jobs + 1)) wrapper=(env -u CHOSEN_TESTS) ;;
    gcc13) select=(-LE long -R '^[A-Z]|_test\.|^python\.(everyday|package)$|^torch\.like_gloo$') ;;  # GoogleTest's names come first
    cuda) select=(-R '^cuda_test\.') ;;
  esac
  # Thread sanitizer of older compilers cannot live with much randomised addresses.
  if [ "$preset" = tsan ] && setarch -R true 2> /dev/null; then wrapper=(setarch -R); fi

  echo "== $preset: $name (waited $((built - started)) s for its build)"
  log=build/$preset/$name.log report=$PWD/build/$preset/$name.xml
  rm -f "$report"
  scripts/common/progress.sh "$log" "${wrapper[@]}" ctest --test-dir "build/$preset" -j "$at_once" --output-on-failure --no-tests=error \
    --test-output-truncation head --test-output-size-passed 65536 \
    --output-junit "$report" "${select[@]}" 9>&-
  status=$?
  if [ "$status" -ne 0 ]; then  # only in CI
    "${wrapper[@]}" python3 -B .ci/rerun.py ctest "$log" "$report" ctest --test-dir "build/$preset" 9>&- && status=0
  fi
  counts=$(python3 scripts/common/count_tests.py "$report" "$status")
  read -r p f s <<< "$counts"
  passed=$((passed + p)) failed=$((failed + f)) skipped=$((skipped + s))
  if [ "$f" -gt 0 ]; then
    grep -vE '^ *([0-9]+/[0-9]+ Test|Start) .*( Passed|: )' "$log" | head -n 200
    grep -E '^(FAILED|ERROR) |^\[  FAILED  \] .* ms\)$|Test +#[0-9]+: .*\*\*\*[^S]' "$log" | sed 's/^ */== failed: /' | cut -c 1-300 | head -n 20
    echo "== $preset: all of it is in $log"
  fi
  echo "== $preset: $p passed, $f failed, $s skipped ($((SECONDS - built)) s)"
done
exec 9>&-
wait
if [ -n "$since" ] && grep -qx manual <<< "$(planned whole)"; then
  scripts/docs.sh 2>&1 | tee build/changed-docs.log | sed -uE 's/^[0-9]+ passed, /== the manual: &/'
  [[ $(tail -n 1 build/changed-docs.log) =~ ^([0-9]+)\ passed,\ ([0-9]+)\ failed$ ]]
  passed=$((passed + ${BASH_REMATCH[1]:-0})) failed=$((failed + ${BASH_REMATCH[2]:-1}))
fi
finish
