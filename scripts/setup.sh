#!/usr/bin/env bash
# Installs what building Tersum needs, on Debian 12, Ubuntu 24.04 and newer ones. It names the packages first. On any Linux
# it does nothing if the compiler and the libraries are there, from whatever source. It does not replace a g++ older than 13,
# and says where to get one. Unless PATH has CMake 4.4, it installs that from PyPI into build/, where all scripts look first.
# Without a network, a local wheel serves: PIP_NO_INDEX=1 PIP_FIND_LINKS=FOLDER scripts/setup.sh
# `scripts/setup.sh tools` sees only to the compiler and CMake.
# `scripts/setup.sh tests` installs the launchers that the tests start, too: some 200 MB; `scripts/setup.sh compare`
# what bench/compare.py measures beside Tersum; `scripts/setup.sh rdma` what scripts/test_soft_roce.sh needs.
# Those for the tests include sshd, which the distribution may start as a service; the tests start their own.
# Where the machine has a UCX of its own, as NVIDIA's containers have, it installs nothing that brings the distribution's:
# that has the same names, and would break `import torch`.
set -euo pipefail
. "$(dirname "$0")/common/path.sh"

packages=(g++ ninja-build ccache pkg-config python3-dev python3-venv
          libboost-dev libssl-dev libhwy-dev libzstd-dev
          libspdlog-dev libfmt-dev nlohmann-json3-dev libcli11-dev libeigen3-dev zlib1g-dev
          libgtest-dev libgmock-dev libbenchmark-dev libboost-context-dev iproute2)
other_ucx=$(sh "$(dirname "$0")/../cmake/other_ucx.sh")
[ -n "$other_ucx" ] || packages+=(libucx-dev)
[ "${1:-}" != tests ] ||
  packages+=(python3-torch openmpi-bin libopenmpi-dev python3-mpi4py mpich libmpich-dev slurm-client slurmctld slurmd munge
             nftables openssh-client openssh-server)
[ "${1:-}" != compare ] ||
  packages+=(python3-torch openmpi-bin libopenmpi-dev mpich libmpich-dev)
[ "${1:-}" != docs ] || packages=(doxygen python3-venv)  # all that scripts/docs.sh --site needs
[ "${1:-}" != rdma ] || packages+=(qemu-system-x86 busybox-static ibverbs-providers kmod)
[ "${1:-}" != plots ] || packages=(python3-matplotlib)  # scripts/demo.sh asks for it if pip cannot get it
# The same from conda-forge, for users without root or apt. The tests' frameworks all have wheels for this Python.
conda_forge="gxx=16 cmake=4.4 ninja ccache pkg-config python=3.12 libboost-devel openssl libhwy zstd spdlog=1.17"
conda_forge+=" fmt nlohmann_json cli11 eigen zlib gtest gmock benchmark ucx"

# suggest_conda_forge <what is wrong>
suggest_conda_forge() {
  printf '%s\n' "$1" "setup.sh: conda-forge has the compiler and all libraries, and needs no root:" \
    "  micromamba create -n tersum -c conda-forge $conda_forge" "  micromamba activate tersum" \
    '  export CMAKE_PREFIX_PATH=$CONDA_PREFIX' >&2
}

# An older distribution has a package of the same name, which cannot build Tersum.
check_compiler() {
  local release
  release=$("${CXX:-c++}" -dumpversion 2> /dev/null) || true
  ! printf '%s\n' 13 "${release:-13}" | sort -VC || return 0
  echo "setup.sh: Tersum needs g++ 13 or newer, and ${CXX:-c++} is $release" >&2
  suggest_conda_forge "setup.sh: if you have a newer one, put it first in PATH, or name it in CC and CXX"
  exit 1
}

has_cmake() { printf '%s\n' 4.4 "$(cmake --version 2> /dev/null | sed -n 's/^cmake version //p')" | sort -VC; }

# Installs CMake, unless PATH has one that is new enough. It fails if Python has no pip yet, and ends the script if pip fails.
provide_cmake() {
  local python=python3
  ! has_cmake || return 0
  if ! python3 -m pip --version > /dev/null 2>&1; then
    python=$cmake_folder/venv/bin/python
    python3 -m venv "$cmake_folder/venv" > /dev/null 2>&1 || return 1
  fi
  echo "setup.sh: installing CMake from PyPI into $cmake_folder. For your own commands: . scripts/common/path.sh"
  PIP_ROOT_USER_ACTION=ignore "$python" -m pip install -q --disable-pip-version-check --only-binary :all: --upgrade \
    --target "$cmake_folder" 'cmake==4.4.*' && hash -r && has_cmake && return
  echo "setup.sh: Tersum needs CMake 4.4, and pip cannot install it. Without a network, run \`pip download 'cmake==4.4.*'\` elsewhere," \
    "and name the wheel's folder here: PIP_NO_INDEX=1 PIP_FIND_LINKS=FOLDER scripts/setup.sh" >&2
  exit 1
}

check_tools() { [[ ! $wanted =~ ^(tests|tools)?$ ]] || { check_compiler && provide_cmake; }; }
require_tools() {
  check_tools || { suggest_conda_forge "setup.sh: Tersum needs CMake 4.4, and python3 has no pip to install it with" && exit 1; }
}

wanted=${1:-} missing=()
for package in "${packages[@]}"; do
  status=$(dpkg-query -W -f='${db:Status-Status}' "$package" 2> /dev/null || true)
  [ "$status" = installed ] || missing+=("$package")
done
[ "$wanted" != tools ] || { require_tools && exit; }
if check_tools && [ ${#missing[@]} -eq 0 ]; then exit 0; fi

# Whether CMake finds all that it needs, and Python can make an environment if it must. If not, it prints the reason.
can_build() {
  local folder status=0
  folder=$(mktemp -d)
  { cmake -G Ninja -S "$(dirname "$0")/.." -B "$folder" -DTERSUM_CUDA=OFF &&
    { [ -n "${TERSUM_TORCH_PYTHON:-}" ] || python3 -c 'import ensurepip'; }; } \
    > /dev/null 2> "$folder/errors" || status=1
  [ "$status" -eq 0 ] || grep -v '^ *$' "$folder/errors" | head -n 4 | sed 's/^/setup.sh:   /'
  rm -rf "$folder"
  return "$status"
}

lack=''
if [ $# -eq 0 ] && lack=$(can_build); then exit 0; fi

# cannot_install <reason>: says what the user can do in place of this script, and ends it.
cannot_install() {
  echo "setup.sh: $1. It would install these packages of Debian: ${missing[*]}" >&2
  if [ "$wanted" = tests ] && lack=$(can_build); then
    echo "setup.sh: Tersum builds without them, and tests that lack a launcher are skipped" >&2
    exit 0
  fi
  [ -z "$lack" ] || suggest_conda_forge "$lack"
  exit 1
}

if ! command -v dpkg-query > /dev/null || ! command -v apt-get > /dev/null; then cannot_install "this system has no apt"; fi
as_root=(env DEBIAN_FRONTEND=noninteractive)
if [ "$(id -u)" -eq 0 ]; then
  echo "setup.sh: installing with apt-get: ${missing[*]}"
else
  command -v sudo > /dev/null || cannot_install "you are not root, and have no sudo"
  echo "setup.sh: installing with sudo apt-get: ${missing[*]}"
  sudo apt-get --version > /dev/null || cannot_install "sudo was refused"
  as_root=(sudo "${as_root[@]}")
fi
log=$(mktemp)
progress=$(dirname "$0")/common/progress.sh

# Takes those out of `missing` that depend on the distribution's UCX, as the MPIs do.
spare_other_ucx() {
  local package harmless=()
  [ -n "$other_ucx" ] || return 0
  for package in "${missing[@]}"; do
    if [[ $(apt-get install --simulate --no-install-recommends "$package" 2>&1) == *"Inst libucx"* ]]; then
      echo "setup.sh: leaving out $package: its UCX would hide the one in $other_ucx"
    else
      harmless+=("$package")
    fi
  done
  missing=("${harmless[@]}")
}

if ! { "$progress" "$log" "${as_root[@]}" apt-get update -q && spare_other_ucx &&
  "$progress" "$log" "${as_root[@]}" apt-get install -y -q --no-install-recommends "${missing[@]}"; }; then
  tail -n 20 "$log" >&2
  echo "setup.sh: packages are missing; apt-get's last words are above, all of them in $log" >&2
  exit 1
fi
rm "$log"
require_tools
