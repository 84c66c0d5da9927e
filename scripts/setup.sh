#!/usr/bin/env bash
# Installs what building Tersum needs, on Debian 12, Ubuntu 24.04 and newer ones. It names the packages first. On any Linux
# it does nothing if the compiler and the libraries are there, from whatever source. It does not replace a g++ older than 16
# or a CMake older than 4.4, and says where to get them.
# `scripts/setup.sh tests` installs the launchers that the tests start, too: some 200 MB; `scripts/setup.sh compare`
# what bench/compare.py measures beside Tersum; `scripts/setup.sh rdma` what scripts/test_soft_roce.sh needs.
# Those for the tests include sshd, which the distribution may start as a service; the tests start their own.
# Where the machine has a UCX of its own, as NVIDIA's containers have, it installs nothing that brings the distribution's:
# that has the same names, and would break `import torch`.
set -euo pipefail

packages=(g++ cmake ninja-build ccache pkg-config python3-dev python3-venv
          libboost-dev libssl-dev libhwy-dev libzstd-dev
          libspdlog-dev libfmt-dev nlohmann-json3-dev libcli11-dev libeigen3-dev zlib1g-dev
          libgtest-dev libgmock-dev libbenchmark-dev libboost-context-dev iproute2)
other_ucx=$(sh "$(dirname "$0")/../cmake/other_ucx.sh")
[ -n "$other_ucx" ] || packages+=(libucx-dev)
[ "${1:-}" != tests ] ||
  packages+=(python3-torch openmpi-bin libopenmpi-dev python3-mpi4py mpich slurm-client slurmctld slurmd munge nftables
             openssh-client openssh-server)
[ "${1:-}" != compare ] ||
  packages+=(python3-torch openmpi-bin libopenmpi-dev mpich libmpich-dev)
[ "${1:-}" != docs ] || packages=(doxygen python3-venv)  # all that scripts/docs.sh --site needs
[ "${1:-}" != rdma ] || packages+=(qemu-system-x86 busybox-static ibverbs-providers kmod)
[ "${1:-}" != plots ] || packages=(python3-matplotlib)  # scripts/demo.sh asks for it if pip cannot get it
# The same from conda-forge, for users without root or apt.
conda_forge="gxx=16 cmake=4.4 ninja ccache pkg-config python=3.12 libboost-devel openssl libhwy zstd spdlog=1.17"
conda_forge+=" fmt nlohmann_json cli11 eigen zlib gtest gmock benchmark ucx"

# suggest_conda_forge <what is wrong>
suggest_conda_forge() {
  printf '%s\n' "$1" "setup.sh: conda-forge has the compiler and all libraries, and needs no root:" \
    "  micromamba create -n tersum -c conda-forge $conda_forge" "  micromamba activate tersum" \
    '  export CMAKE_PREFIX_PATH=$CONDA_PREFIX' >&2
}

# An older distribution has packages of the same names, which cannot build Tersum.
check_releases() {
  local cmake compiler
  [[ $wanted =~ ^(tests)?$ ]] || return 0
  cmake=$(cmake --version 2> /dev/null | sed -n 's/^cmake version //p') || true
  compiler=$("${CXX:-c++}" -dumpversion 2> /dev/null) || true
  printf '%s\n' 4.4 "${cmake:-4.4}" | sort -VC && printf '%s\n' 16 "${compiler:-16}" | sort -VC && return 0
  echo "setup.sh: Tersum needs CMake 4.4 and g++ 16, and this system has ${cmake:-no CMake} and ${compiler:-no g++}" >&2
  suggest_conda_forge "setup.sh: if you have newer ones, put them first in PATH, or name the compiler in CXX"
  exit 1
}

wanted=${1:-} missing=()
for package in "${packages[@]}"; do
  status=$(dpkg-query -W -f='${db:Status-Status}' "$package" 2> /dev/null || true)
  [ "$status" = installed ] || missing+=("$package")
done
check_releases
[ ${#missing[@]} -gt 0 ] || exit 0

# Whether CMake finds all that it needs, and Python can make an environment. If not, it prints the reason.
can_build() {
  local folder status=0
  folder=$(mktemp -d)
  { cmake -G Ninja -S "$(dirname "$0")/.." -B "$folder" -DTERSUM_CUDA=OFF && python3 -c 'import ensurepip'; } \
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
check_releases
