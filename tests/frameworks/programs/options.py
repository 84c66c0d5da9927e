"""The command line of the programs here. Only with --adapter do they know of Tersum."""

import argparse
import json
import os
import sys


def take_cpus_for_gpus():
    """Accelerate shards nothing otherwise."""
    import accelerate
    import deepspeed  # noqa: F401
    import torch.distributed as dist

    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    state = accelerate.state.PartialState
    state._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_GPU)
    state.wait_for_everyone = lambda _: dist.barrier()
    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None


def parse(*switches):
    parser = argparse.ArgumentParser()
    parser.add_argument("folder")
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--save", action="store_true", help="after 4 steps")
    parser.add_argument("--resume", action="store_true", help="from there")
    parser.add_argument("--adapter", type=json.loads, help="the keywords of Tersum's adapter")
    for switch in switches:
        parser.add_argument(f"--{switch}", action="store_true")
    return parser.parse_args()
