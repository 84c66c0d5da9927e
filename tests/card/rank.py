"""Runs one rank of a program, and leaves its stages in the working directory: rank.py CASE SECONDS

After so many seconds it prints its stacks and ends. run.py starts it on each emulated host.
"""

import faulthandler
import os
import pickle
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from cases import CASES
from recording import record


def main(name, seconds):
    faulthandler.enable()
    faulthandler.register(signal.SIGALRM, chain=True)
    signal.alarm(int(seconds))
    # NCCL refuses two ranks of a host on one GPU, so it is told of the emulated hosts.
    host = os.environ["TERSUM_HOST_ID"]
    os.environ.update(NCCL_HOSTID=host, NCCL_SOCKET_IFNAME="eth0", NCCL_NET="Socket")
    if torch.cuda.is_available():
        torch.cuda.set_device(0)
        torch.backends.cuda.enable_cudnn_sdp(False)  # It takes a second for each new shape.
    CASES[name].run()
    Path(f"rank-{dist.get_rank()}.pickle").write_bytes(pickle.dumps(record.finished))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
