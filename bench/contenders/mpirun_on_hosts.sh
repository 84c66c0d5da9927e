#!/usr/bin/env bash
# Starts an MPI program on the hosts of bench/netlab, which runs this script on each of them:
#
#   bench/netlab -H 4 -- bench/contenders/mpirun_on_hosts.sh openmpi|mpich program [arguments]
#
# The first host's copy starts the job. It reaches the others as mpirun would by ssh, with this script in place of ssh.
set -euo pipefail
self=$(realpath "$0")
if [ -n "${MPIRUN_ON_HOSTS:-}" ]; then  # [options of ssh] address command...
  while [[ $1 == -* ]]; do shift; done
  host=$((${1##*.} - 1))
  shift
  exec ip netns exec "$MPIRUN_ON_HOSTS-$host" env -u MPIRUN_ON_HOSTS sh -c "$*"
fi
[ "$RANK" -eq 0 ] || exit 0
kind=$1
shift
space=$(ip netns identify $$)
export MPIRUN_ON_HOSTS=${space%-0}
addresses=() first=${MASTER_ADDR%.*}
for ((host = 1; host <= WORLD_SIZE; ++host)); do addresses+=("$first.$host"); done
list=$(IFS=, && echo "${addresses[*]}")
if [ "$kind" = openmpi ]; then
  exec mpirun.openmpi --allow-run-as-root --mca plm_rsh_agent "$self" --mca btl tcp,self --mca pml ob1 \
    --mca btl_tcp_if_include eth0 --mca oob_tcp_if_include eth0 -n "$WORLD_SIZE" --host "$list" "$@"
fi
# All hosts are one machine, and MPICH would use its memory.
export UCX_TLS=tcp,self FI_PROVIDER=tcp
exec mpirun.mpich -launcher ssh -launcher-exec "$self" -iface eth0 -n "$WORLD_SIZE" -ppn 1 -hosts "$list" "$@"
