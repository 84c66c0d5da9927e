#!/usr/bin/env bash
# Runs scripts/test.sh as on a machine that has no CUDA toolkit. The arguments are for that script.
#
# A private mount namespace hides the toolkit, and puts build/no-cuda in the place of build/dev, so that no path of
# the toolkit comes from CMake's cache. That needs root, or unprivileged user namespaces.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1

fail() {
  echo "test_without_cuda.sh: $1" >&2
  echo "0 passed, 1 failed"
  exit 1
}

if [ "${1:-}" != --inside ]; then
  unshare=(unshare --mount)
  [ "$(id -u)" -eq 0 ] || unshare+=(--map-root-user)
  "${unshare[@]}" true || fail "cannot create a mount namespace: run this script as root"
  exec "${unshare[@]}" scripts/test_without_cuda.sh --inside "$@"
fi

for toolkit in /usr/local/cuda* /opt/cuda "${CUDA_HOME:-}" "${CUDA_PATH:-}"; do
  [ ! -d "$toolkit" ] || mount -t tmpfs none "$toolkit" || fail "cannot hide $toolkit"
done
if command -v nvcc || "${CXX:-c++}" -E -xc++ -include cuda_runtime_api.h /dev/null > /dev/null 2>&1; then
  fail "CUDA is installed among the system's files, where this script cannot hide it"
fi
mkdir -p build/dev build/no-cuda
mount --bind build/no-cuda build/dev || fail "cannot mount build/no-cuda"
exec scripts/test.sh "${@:2}"
