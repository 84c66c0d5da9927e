"""The command line of the programs here. Only with --adapter do they know of Tersum."""

import argparse
import json
import sys
from pathlib import Path

SHARDED = "fsdp1", "fsdp2", "zero2", "zero3"


def take_cpus_for_gpus():
    """Accelerate shards nothing otherwise."""
    sys.path.append(str(Path(__file__).parents[3] / "bench/torch"))
    import as_on_gpus

    as_on_gpus.take_cpus_for_gpus()
    as_on_gpus.multiply_in_fp32()


def zero_config(shard):
    sizes = {"reduce_bucket_size": 10**5, "allgather_bucket_size": 10**5}
    return {
        "zero_optimization": {
            "stage": int(shard[-1]),
            "stage3_param_persistence_threshold": 1000,
            **sizes,
        },
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": 2,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": True},
    }


def parse(*switches):
    parser = argparse.ArgumentParser()
    parser.add_argument("folder")
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--save", action="store_true", help="after 4 steps")
    parser.add_argument("--resume", action="store_true", help="from there")
    parser.add_argument("--adapter", type=json.loads, help="the keywords of Tersum's adapter")
    parser.add_argument("--shard", choices=SHARDED)
    for switch in switches:
        parser.add_argument(f"--{switch}", action="store_true")
    return parser.parse_args()
