#!/usr/bin/env bash
# What each of the two virtual machines of scripts/test_soft_roce.sh does: guest.sh RANK BUILD OUT PYTHON
set -uo pipefail
rank=$1 build=$2 out=$3 python=$4
export PATH=$build/src/tools:$build/bench/perf:/usr/sbin:/usr/bin:/sbin:/bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
mkdir /dev/shm
mount -t tmpfs shm /dev/shm
ln -s /proc/self/fd /dev/fd
hostname "machine$rank"
ulimit -l unlimited
ip link set lo up
ip address add "10.0.0.$((rank + 1))/24" dev eth0
ip link set eth0 up
export TERSUM_RANK=$rank TERSUM_SIZE=2 TERSUM_ROOT=10.0.0.1:29500 TERSUM_SECRET=soft-roce
export TERSUM_LOG=info TERSUM_SPIN_US=0 TERSUM_HEARTBEAT_TIMEOUT_MS=60000 TERSUM_TIMEOUT_MS=60000

# check NAME COMMAND...
check() {
  local name=$1 verdict=passed
  log=$out/$name-$rank.log
  shift
  "$@" > "$log" 2>&1 || verdict=FAILED
  echo "$verdict $name, on machine $rank" >> "$out/results-$rank"
}

says() { grep -qE "$1" "$log"; }
info_says() { tersum-info && says "$1"; }

rdma_packets() { cat /sys/class/infiniband/rxe0/ports/1/hw_counters/sent_pkts 2> /dev/null || echo 0; }

# Whether the sums are right, and whether the kernel has counted RDMA packets for their megabytes.
sums_go_over() {
  local way=$1 before packets
  shift
  before=$(rdma_packets)
  TERSUM_JOB=$(basename "${log%-*}") tersum-perf allreduce -b 4 -e 4M -f 32 -i 2 -w 0 "$@" || return
  packets=$(($(rdma_packets) - before))
  echo "RDMA packets: $packets"
  if [ "$way" = rdma ]; then [ "$packets" -gt 1000 ]; else [ "$packets" -lt 1000 ]; fi
}

falls_back() { sums_go_over tcp && { [ "$rank" = 1 ] || says "do not reach each other"; }; }

peer_is_killed() {
  local job=(tersum-perf allreduce -b 1M -e 1M -i 1000000 -w 0) before
  export TERSUM_JOB=killed
  if [ "$rank" = 0 ]; then
    ! "${job[@]}" && says "PeerLost.*rank 1|rank 1.*PeerLost"
    return
  fi
  before=$(rdma_packets)
  "${job[@]}" &
  while kill -0 $! && [ $(($(rdma_packets) - before)) -lt 5000 ]; do sleep 0.2; done
  kill -KILL $!
}

# Whether TERSUM_AUTO runs its trial, and then names the unused port so many times.
names_port() {
  local line="tersum: Gloo sends over eth0, although the RDMA port rxe0:1 is active"
  env -u TERSUM_RANK -u TERSUM_SIZE -u TERSUM_ROOT -u TERSUM_LOG TERSUM_AUTO=preset:lean \
    RANK="$rank" WORLD_SIZE=2 MASTER_ADDR=10.0.0.1 MASTER_PORT=29400 GLOO_SOCKET_IFNAME=eth0 \
    TMPDIR=/dev/shm PYTHONPATH="$build/python" "$python" -B "${0%/*}/train.py" || return
  [ "$rank" = 1 ] || { says "^tersum:.* the trial" && [ "$(grep -c "^$line" "$log")" = "$1" ]; }
}

check info-without-a-port info_says "no active InfiniBand or RoCE port"
[ "$rank" = 1 ] || rdma link add rxe0 type rxe netdev eth0
check one-host-has-a-port sums_go_over tcp
check no-line-on-rdma names_port 0
[ "$rank" = 0 ] || rdma link add rxe0 type rxe netdev eth0
check info-with-a-port info_says "rxe0:1"
check line-on-rdma names_port 1
check auto sums_go_over rdma
check compressed sums_go_over rdma --compressor preset:safe
TERSUM_INTERFACE=eth0 check interface sums_go_over rdma
TERSUM_TRANSPORT=ucx check ucx sums_go_over rdma
TERSUM_TRANSPORT=tcp check tcp sums_go_over tcp
TERSUM_ENCRYPT=tls check tls sums_go_over tcp
check killed-peer peer_is_killed
# Both have a port, but one of these is on a card without a cable.
if [ "$rank" = 1 ]; then
  ip address add 10.0.1.2/24 dev eth1
  ip link set eth1 up
  rdma link delete rxe0
  rdma link add rxe0 type rxe netdev eth1
fi
check ports-that-do-not-meet falls_back
touch "$out/done-$rank"
