#!/usr/bin/env bash
# Installs Tersum with pip into a fresh environment, and tests the installed package from outside
# this tree. Then it does the same with `pip install -e`. The last line counts the tests.
#
#   scripts/test_package.sh [--python PYTHON] [--build FOLDER] [-- -DOPTION=VALUE...]
#
#   --python  one that has PyTorch; the environment borrows its packages (TERSUM_TORCH_PYTHON, python3)
#   --build   a folder for this script alone (build/package); a later run compiles only what has changed
#   --        options for CMake; without them the library is built for CPUs, and not optimised
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/common/path.sh
root=$PWD python=${TERSUM_TORCH_PYTHON:-python3} build=build/package
options=(-DTERSUM_CUDA=OFF -DTERSUM_QUICK=ON
  "-DCMAKE_CXX_FLAGS_RELEASE=-O0 -DNDEBUG -march=native -DHWY_COMPILE_ONLY_STATIC")
while [ $# -gt 0 ]; do
  case $1 in
    --python) python=${2:?test_package.sh: --python needs a Python that has PyTorch} && shift 2 ;;
    --build) build=${2:?test_package.sh: --build needs a folder} && shift 2 ;;
    --) shift && options=("$@") && break ;;
    *) echo "test_package.sh: unknown argument $1; see the top of $0" >&2 && exit 2 ;;
  esac
done
mkdir -p "$build"
build=$(cd "$build" && pwd)
venv=$build/venv outside=$(mktemp -d)
trap 'rm -rf "$outside"' EXIT
passed=0 failed=0

finish() {
  echo "$passed passed, $failed failed"
  exit $((failed > 0 || passed == 0))
}

# step NAME COMMAND...: ends the script if the command fails.
step() {
  local log=$build/$1.log
  shift
  "$root/scripts/common/progress.sh" "$log" "$@" && return
  tail -n 30 "$log"
  echo "test_package.sh: $* has failed; all that it said is in $log"
  failed=$((failed + 1))
  finish
}

# check KIND ARGUMENTS...: runs pytest, and adds up the lines of its summary.
check() {
  local log=$build/$1-tests.log status=0 bad
  echo "== Testing the $1 package"
  local pytest=(python -B -m pytest -q -rpfE -p no:cacheprovider -o pythonpath=. "${@:2}")
  (
    cd "$outside" || exit
    export PACKAGE_KIND=$1 PACKAGE_SOURCES=$root
    "${pytest[@]}" > "$log" 2>&1 || python -B "$root/.ci/rerun.py" pytest "$log" "${pytest[@]}"
  ) || status=$?
  bad=$(grep -cE '^(SUB)?(FAILED|ERROR)' "$log" || true)
  passed=$((passed + $(grep -c '^PASSED ' "$log" || true)))
  [ $status -eq 0 ] || { cat "$log" && failed=$((failed + (bad > 0 ? bad : 1))); }
}

unset PYTHONPATH
step torch "$python" -c 'import torch'
rm -rf "$build/extensions"  # an interrupted run leaves a lock there
step venv "$python" -m venv --clear "$venv"
borrowed=$("$python" -c 'import site; print("\n".join(site.getsitepackages()))')
PATH=$venv/bin:$PATH:$(dirname "$(command -v "$python")")
echo "$borrowed" > "$(python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/borrowed.pth"
[ ! -d /usr/lib/ccache ] || PATH=/usr/lib/ccache:$PATH  # for the module of tersum.torch, too
export PATH TORCH_EXTENSIONS_DIR=$build/extensions CCACHE_BASEDIR=$root

# An isolated build has its tools in another folder each time, so CMake would begin anew.
step tools python -m pip install scikit-build-core pytest numpy
install=(python -m pip install -v --no-build-isolation --config-settings "build-dir=$build/cmake")
for option in "${options[@]}"; do install+=(--config-settings "cmake.define.${option#-D}"); done
cp -R tests/python tests/install/test_{package,ucx}.py tests/harness/{rank_processes,ports}.py "$outside"

echo "== pip install ."
step installed "${install[@]}" ".[compare]"
step horovod python -m pip install --no-build-isolation integrations/tersum_horovod
check installed test_package.py test_ucx.py python

echo "== pip install -e ."
step editable "${install[@]}" -e ".[compare]"
check editable test_package.py -k "not torch and not draws"  # each would compile the module again
finish
