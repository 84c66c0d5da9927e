#!/usr/bin/env bash
# Installs a wheel into fresh environments, and trains with each way to start a job on two emulated
# hosts, with nothing but TERSUM_AUTO. It needs root. Only the installation uses the network.
#
#   tests/starters/run.sh [WHEEL] [-- ARGUMENTS OF PYTEST]
#
# Without a wheel it builds one for CPUs. The environments lie in build/starters, and borrow PyTorch
# and the frameworks from build/torch, which `scripts/test.sh --build` makes.
set -euo pipefail
cd "$(dirname "$0")/../.."
root=$PWD python=${TERSUM_TORCH_PYTHON:-$PWD/build/torch/bin/python} folder=$PWD/build/starters wheel=
if [ $# -gt 0 ] && [ "$1" != -- ]; then wheel=$1 && shift; fi
[ "${1:-}" != -- ] || shift
unset PYTHONPATH
"$python" -c 'import torch' || scripts/test.sh --build
mkdir -p "$folder"

if [ -z "$wheel" ]; then
  "$python" -m pip install -q --disable-pip-version-check --upgrade --target "$folder/tools" scikit-build-core
  rm -f "$folder"/tersum-*.whl
  CCACHE_BASEDIR=$root PYTHONPATH=$folder/tools scripts/progress.sh "$folder/wheel.log" "$python" -m pip wheel -v . \
    --no-deps --no-build-isolation -w "$folder" -C "build-dir=$folder/cmake" -C cmake.define.TERSUM_CUDA=OFF \
    -C cmake.define.TERSUM_QUICK=ON \
    -C "cmake.define.CMAKE_CXX_FLAGS_RELEASE=-O0 -DNDEBUG -march=native -DHWY_COMPILE_ONLY_STATIC" ||
    { tail -n 30 "$folder/wheel.log" && exit 1; }
  wheel=$(echo "$folder"/tersum-*.whl)
fi

torch=$("$python" -c 'import importlib.metadata as m; print(m.version("torch"))')
for requirements in tests/starters/requirements/*.txt; do  # They ask for different releases of one library.
  venv=$folder/$(basename "$requirements" .txt)
  [ -x "$venv/bin/python" ] || "$python" -m venv "$venv"
  "$python" -c 'import site; print("\n".join(site.getsitepackages()))' \
    > "$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/borrowed.pth"
  pip=("$venv/bin/python" -m pip install -q --disable-pip-version-check --no-warn-conflicts)
  "${pip[@]}" --no-compile -r "$requirements" "torch==$torch"
  "${pip[@]}" --no-deps --force-reinstall "$wheel"
  # The commands of borrowed packages must run with this environment's Python.
  for command in torchrun accelerate deepspeed; do
    [ -e "$venv/bin/$command" ] && continue
    sed "1s|.*|#!$venv/bin/python|" "$(dirname "$python")/$command" > "$venv/bin/$command"
    chmod +x "$venv/bin/$command"
  done
done

STARTERS=$folder exec "$python" -B -m pytest -q -s tests/starters "$@"
