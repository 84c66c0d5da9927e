#!/usr/bin/env bash
# Makes a manylinux_2_28 wheel in dist/, for every Python and PyTorch, and the small wheel tersum-horovod.
# It needs micromamba, and no root:
#
#   scripts/wheel.sh                              the backend "tersum" is compiled where it is first used
#   scripts/wheel.sh --torch ~/venv/bin/python    ready for this Python and its PyTorch, too; repeatable
#   scripts/wheel.sh -- -DTERSUM_CUDA=OFF         options for CMake
#
# Its GPU code serves all cards from 7.5 to 12.0, unless CUDAARCHS names fewer. Compilers and libraries come from
# conda-forge into build/wheel, and a later run compiles only what has changed.
set -euo pipefail
cd "$(dirname "$0")/.."
torches=() options=()
while [ $# -gt 0 ]; do
  case $1 in
    --torch)
      python=${2:?wheel.sh: --torch needs a Python that has PyTorch}
      torches+=("$(command -v "$python" || echo "$python")")  # before PATH changes
      shift 2
      ;;
    -h | --help)
      sed -n '2,/^set/{/^#/s/^# \?//p}' "scripts/${0##*/}"
      exit
      ;;
    --)
      shift
      for option; do options+=("-D${option#-D}"); done
      break
      ;;
    *)
      echo "wheel.sh: unknown argument $1; see the top of $0" >&2
      exit 2
      ;;
  esac
done

fail() {
  echo "wheel.sh: $*" >&2
  exit 1
}

machine=$(uname -m)
case $machine in
  x86_64) platform=linux-64 cuda_target=x86_64-linux ;;
  aarch64) platform=linux-aarch64 cuda_target=sbsa-linux ;;
  *) fail "there is no CUDA for $machine. Build for this machine alone: pip install ." ;;
esac
for python in "${torches[@]}"; do
  "$python" -c 'import torch' || fail "--torch needs a Python that has PyTorch, and $python has none"
done

# The Python of conda-forge holds OpenSSL at 3.
packages=("gxx_impl_$platform=16" "sysroot_$platform=2.28"
  libboost-devel=1.91 libhwy=1.4 zstd spdlog=1.17 fmt nlohmann_json cli11 openssl=3
  cmake=4.4 ninja ccache python=3.15 pip scikit-build-core auditwheel patchelf wheel)
# CUDA 12 runs on drivers from 550 on, beside any build of PyTorch. CUDA 13 would need 580. Its nvcc takes g++ up to 14.
cuda_packages=("gxx_impl_$platform=14" "sysroot_$platform=2.28"
  cuda-version=12.9 cuda-nvcc-impl cuda-cudart-static cuda-nvtx-dev cuda-driver-dev)
# The wheel is linked against the oldest that it may meet, and so runs with all newer ones.
oldest_libstdcxx=libstdcxx-ng=7.5 oldest_ucx=ucx=1.13.1

work=$PWD/build/wheel
tools=$work/tools cuda=$work/cuda oldest=$work/oldest
compiler=$tools/bin/$machine-conda-linux-gnu
mkdir -p "$work" dist

# is_new NAME TEXT: whether TEXT differs from what the last run has written into the file NAME.
is_new() { [ "$(cat "$work/$1" 2> /dev/null)" != "$2" ]; }

wanted="${packages[*]} ${cuda_packages[*]} $oldest_libstdcxx $oldest_ucx"
if is_new packages.txt "$wanted"; then
  command -v micromamba > /dev/null ||
    fail "micromamba is not in PATH; it is one file, and needs no root. Or build for this machine alone: pip install ."
  echo "== Fetching compilers and libraries"
  rm -rf "$tools" "$cuda" "$oldest" "$work/cmake" "$work/packages.txt"
  fetch() {
    scripts/common/progress.sh "$work/fetch.log" micromamba "$1" --yes --override-channels --channel conda-forge "${@:2}" ||
      fail "micromamba has failed: $(tail -n 10 "$work/fetch.log")"
  }
  fetch create --prefix "$tools" "${packages[@]}"
  fetch create --prefix "$cuda" "${cuda_packages[@]}"
  fetch create --prefix "$oldest" "$oldest_libstdcxx"
  fetch install --prefix "$oldest" --no-deps "$oldest_ucx"  # without its CUDA 11
  echo "$wanted" > "$work/packages.txt"
fi

# What the old libstdc++ has, comes from the user's system, so a process has one runtime for exceptions and locales.
# Only what is newer is copied in.
mkdir -p "$work/link"
echo "GROUP(\"$oldest/lib/libstdc++.so.6\" \"$("$compiler-g++" -print-file-name=libstdc++.a)\" -lgcc)" \
  > "$work/link/libstdc++.so"

unset CFLAGS CXXFLAGS CUDAFLAGS CPATH LIBRARY_PATH PKG_CONFIG_PATH CUDA_PATH
export CC=$compiler-gcc CXX=$compiler-g++ CUDAHOSTCXX=$cuda/bin/${compiler##*/}-g++ CUDAARCHS=${CUDAARCHS:-all}
export LDFLAGS="-L$work/link -Wl,--as-needed,--allow-shlib-undefined"
options=(-DTERSUM_CUDA=ON -DTERSUM_SPDLOG_HEADER_ONLY=ON
  "-DCMAKE_PREFIX_PATH=$tools" -DCMAKE_FIND_USE_CMAKE_SYSTEM_PATH=OFF "-Ducx_ROOT=$oldest"
  "-DCUDAToolkit_ROOT=$cuda/targets/$cuda_target" "-DCMAKE_CUDA_COMPILER=$cuda/bin/nvcc" -DCUDAToolkit_rt_LIBRARY=rt
  "-DCMAKE_CUDA_FLAGS=-Xfatbin=-compress-all --compress-mode=size" "${options[@]}")
if is_new options.txt "$CUDAARCHS ${options[*]}"; then  # CMake would remember the old ones
  rm -rf "$work/cmake"
  echo "$CUDAARCHS ${options[*]}" > "$work/options.txt"
fi

echo "== Building"
rm -rf "$work/built" "$work/modules"
if ! PATH=$tools/bin:$PATH scripts/common/progress.sh "$work/build.log" pip wheel -v --no-deps --no-build-isolation \
  -w "$work/built" -C "build-dir=$work/cmake" "${options[@]/#/-Ccmake.args=}" .; then
  tail -n 30 "$work/build.log" >&2
  fail "the build has failed; all that it said is in $work/build.log"
fi
grep -E "Tersum(: GPU code for| is built without GPU code)" "$work/build.log" || true

echo "== Packing"
PATH=$tools/bin:$PATH "$tools/bin/python" -B scripts/wheel/pack.py "$work" dist "${torches[@]}"
"$tools/bin/python" -m pip wheel --quiet --no-deps --no-build-isolation -w dist integrations/tersum_horovod
ls dist/tersum_horovod-*.whl
