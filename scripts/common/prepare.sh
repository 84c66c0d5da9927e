# shellcheck shell=bash
# The build and the Python environment that scripts/test.sh and scripts/demo.sh share. They source this file in the
# root of the checkout.
. scripts/common/path.sh
jobs=$(nproc)
python=${TERSUM_TORCH_PYTHON:-$PWD/build/torch/bin/python}
export CCACHE_BASEDIR=$PWD  # presets and clones share the backend's module, which PyTorch compiles
# Otherwise ccache keeps nothing that uses a precompiled header, and all C++ tests use one.
export CCACHE_SLOPPINESS=pch_defines,time_macros,include_file_mtime,include_file_ctime
mkdir -p build

# Prints the Python from which build/torch is made. One that was compiled without optimisations, as pyenv's are, takes a
# seventh longer for the tests. So the distribution's stands in for it, if that is of the same release and is complete.
base_python() {
  local release check='import ensurepip, os, sys, sysconfig
sys.exit(sysconfig.get_python_version() != sys.argv[1] or not os.path.exists(sysconfig.get_config_h_filename()))'
  release=$(python3 -c 'import sysconfig as s
if "--enable-optimizations" not in (s.get_config_var("CONFIG_ARGS") or ""): print(s.get_python_version())')
  if /usr/bin/python3 -c "$check" "$release" 2> /dev/null; then echo /usr/bin/python3; else echo python3; fi
}

# install_python REQUIREMENTS MODULE...: fills build/torch, unless TERSUM_TORCH_PYTHON names another Python. Either must
# have these modules afterwards. Most of PyTorch is never imported, so pip need not compile it to bytecode.
install_python() {
  if [ -z "${TERSUM_TORCH_PYTHON:-}" ]; then
    exec 8> build/pip.lock
    until flock --wait 20 8; do echo "== Waiting for another command that installs into build/torch"; done
    if [ ! -x build/torch/bin/pip ]; then
      if ! python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))'; then
        echo "${0##*/}: PyTorch 2.16 needs Python 3.11 or newer, and python3 is $(python3 --version)." \
          "Put a newer one into PATH: docs/reference/building.md names one of conda-forge" >&2
        return 1
      fi
      local base
      base=$(base_python)
      echo "== Installing PyTorch and the rest of $1 with $base into build/torch, which takes 6 GB"
      "$base" -m venv build/torch || return
    fi
    scripts/common/progress.sh build/pip.log "$python" -m pip install --disable-pip-version-check --no-compile -r "$1" |
      sed -u 's/^ \+/   pip, /' || {
      tail -n 20 build/pip.log
      echo "${0##*/}: pip cannot install $1; all that it said is in build/pip.log" >&2
      return 1
    }
    exec 8>&-
  fi
  "$python" -c 'import importlib.util as u, sys; sys.exit(not all(map(u.find_spec, sys.argv[1:])))' "${@:2}" && return
  echo "${0##*/}: $python must have ${*:2}. Run: $python -m pip install -r $1" >&2
  return 1
}

# install_keras: makes build/keras, which has the packages of build/torch and Keras, so that no other test imports Keras.
install_keras() {
  local packages='import sysconfig; print(sysconfig.get_path("purelib"))'
  [ -x build/keras/bin/pip ] || "$python" -m venv build/keras || return
  "$python" -c "$packages" > "$(build/keras/bin/python -c "$packages")/frameworks.pth"
  build/keras/bin/pip install -q --disable-pip-version-check --no-compile \
    "$(grep '^keras=' tests/horovod/keras_jobs/requirements.txt)"
}

# lock PRESET: waits until nobody else builds or tests it. That lasts until the next lock.
lock() {
  mkdir -p "build/$1" && exec 9> "build/$1/lock" || return
  until flock --wait 20 9; do echo "== $1: waiting for another command that uses build/$1"; done
}

# configure PRESET: its output goes into build/PRESET/configure.log. The caller holds the lock.
configure() {
  local is_strict=OFF
  # Warnings are errors with the compiler of CI. Another one may warn of more, which must not keep a user from testing.
  [[ ! $("${CXX:-c++}" -dumpfullversion 2> /dev/null) =~ ^16\.2\. ]] || is_strict=ON
  local options=(-DTERSUM_TESTS=ON "-DTERSUM_TORCH_PYTHON=$python" "-DCMAKE_COMPILE_WARNING_AS_ERROR=$is_strict")
  [[ $1 =~ ^(cuda|gcc13)$ ]] || nvidia-smi -L > /dev/null 2>&1 || options+=(-DTERSUM_CUDA=OFF)  # only what can run here
  scripts/common/progress.sh "build/$1/configure.log" cmake --preset "$1" "${options[@]}"
}

# build PRESET [TARGET...]: its output goes into two files, and what is wrong with it onto the screen.
build() {
  local logs=("build/$1/configure.log" "build/$1/build.log") targets=()
  [ $# -eq 1 ] || targets=(--target "${@:2}")
  lock "$1"
  rm -f "${logs[@]}"
  {
    configure "$1" && scripts/common/progress.sh "${logs[1]}" cmake --build --preset "$1" -j "$jobs" "${targets[@]}"
  } 9>&- | sed -u "s/^ \+/   $1: build, /" && return
  grep -shE -A2 'error|FAILED|CMake Error' "${logs[@]}" | head -n 40
  echo "== $1: does not build; all of it is in ${logs[*]}"
  return 1
}
