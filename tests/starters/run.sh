#!/usr/bin/env bash
# Installs a wheel into fresh environments, and trains with each way to start a job on two emulated
# hosts, with nothing but TERSUM_AUTO. It needs root. Only the installation uses the network.
#
#   tests/starters/run.sh [WHEEL] [-- ARGUMENTS OF PYTEST]
#
# Without a wheel it builds one for CPUs. Each trainer gets an environment with its own pins in
# build/starters. Together they take some 25 GB.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/common/path.sh
root=$PWD python=${TERSUM_TORCH_PYTHON:-$PWD/build/torch/bin/python} folder=$PWD/build/starters wheel=
if [ $# -gt 0 ] && [ "$1" != -- ]; then wheel=$1 && shift; fi
[ "${1:-}" != -- ] || shift
unset PYTHONPATH
"$python" -c 'import torch' || scripts/test.sh --build
mkdir -p "$folder"
"$python" -m pip install -q --disable-pip-version-check --upgrade --target "$folder/tools" scikit-build-core uv

if [ -z "$wheel" ]; then
  rm -f "$folder"/tersum-*.whl
  CCACHE_BASEDIR=$root PYTHONPATH=$folder/tools scripts/common/progress.sh "$folder/wheel.log" "$python" -m pip wheel -v . \
    --no-deps --no-build-isolation -w "$folder" --config-settings "build-dir=$folder/cmake" \
    --config-settings cmake.define.TERSUM_CUDA=OFF ||
    { tail -n 30 "$folder/wheel.log" && exit 1; }
  wheel=$(echo "$folder"/tersum-*.whl)
fi

uv=("$folder/tools/bin/uv" --quiet)  # Its environments share the files of a package.
export UV_SYSTEM_CERTS=1
for requirements in tests/starters/requirements/*.txt; do
  venv=$folder/$(basename "$requirements" .txt)
  echo "== installing $requirements"
  [ -x "$venv/bin/python" ] || "${uv[@]}" venv --python "$python" "$venv"
  "${uv[@]}" pip install --python "$venv/bin/python" -r "$requirements"
  "${uv[@]}" pip install --python "$venv/bin/python" --no-deps --reinstall "$wheel"
done

STARTERS=$folder exec "$python" -B -m pytest -q -s tests/starters "$@"
