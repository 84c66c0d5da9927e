#!/usr/bin/env bash
# Installs what building Tersum needs, on Debian 12, Ubuntu 24.04 and newer ones. Does nothing, quickly, when everything
# is there. `scripts/setup.sh tests` installs the launchers that the tests start, too: some 200 MB; `scripts/setup.sh compare`
# what bench/compare.py measures beside Tersum; `scripts/setup.sh rdma` what scripts/test_soft_roce.sh needs.
# Where the machine has a UCX of its own, as NVIDIA's containers have, it installs nothing that brings the distribution's:
# that has the same names, and would break `import torch`.
set -euo pipefail

packages=(g++ cmake ninja-build ccache pkg-config python3-dev python3-venv
          libboost-dev libssl-dev libhwy-dev librandom123-dev libzstd-dev
          libspdlog-dev nlohmann-json3-dev libcli11-dev libeigen3-dev zlib1g-dev
          libgtest-dev libgmock-dev libbenchmark-dev libboost-context-dev iproute2)
other_ucx=$(sh "$(dirname "$0")/../cmake/other_ucx.sh")
[ -n "$other_ucx" ] || packages+=(libucx-dev)
[ "${1:-}" != tests ] ||
  packages+=(python3-torch openmpi-bin mpich slurm-client slurmctld slurmd munge nftables)
[ "${1:-}" != compare ] ||
  packages+=(python3-torch openmpi-bin libopenmpi-dev mpich libmpich-dev)
[ "${1:-}" != docs ] || packages=(doxygen python3-venv)  # all that scripts/docs.sh --site needs
[ "${1:-}" != rdma ] || packages+=(qemu-system-x86 busybox-static ibverbs-providers kmod)
[ "${1:-}" != plots ] || packages+=(python3-matplotlib)  # scripts/demo.sh asks for it if pip cannot get it

if ! command -v dpkg-query > /dev/null || ! command -v apt-get > /dev/null; then
  echo "setup.sh: this is no Debian or Ubuntu; install what these packages hold: ${packages[*]}" >&2
  exit 1
fi

missing=()
for package in "${packages[@]}"; do
  status=$(dpkg-query -W -f='${db:Status-Status}' "$package" 2> /dev/null || true)
  [ "$status" = installed ] || missing+=("$package")
done
[ ${#missing[@]} -eq 0 ] && exit 0

as_root=(env DEBIAN_FRONTEND=noninteractive)
if [ "$(id -u)" -ne 0 ]; then
  if ! command -v sudo > /dev/null; then
    echo "setup.sh: not root and no sudo; ask for: apt-get install ${missing[*]}" >&2
    exit 1
  fi
  as_root=(sudo "${as_root[@]}")
fi
echo "setup.sh: installing ${missing[*]}"
log=$(mktemp)
progress=$(dirname "$0")/progress.sh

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
