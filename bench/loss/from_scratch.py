"""Measures what a compressor without state costs a small transformer that learns from scratch.

    cmake --build BUILD --target tersum_round_trip
    from_scratch.py BUILD [--hosts 4] [--steps 2000] [--seeds 1,2,3] SPEC...

The model, its text and its AdamW are those of tersum-compare's language task. One process plays
the hosts of a DDP job, and all methods see the same batches. It prints the held-out loss.
"""

from __future__ import annotations

import argparse
import functools
import runpy
import statistics
from pathlib import Path
from typing import Any

import torch
from hosts import Codec, Hosts
from tasks import rate_factor

TASK = Path(__file__).resolve().parents[2] / "integrations/tersum/compare/language/text.py"
RATE = 6e-3


def train(task: Any, options: argparse.Namespace, spec: str, seed: int) -> float:
    """Returns the held-out loss at the end of one training."""
    torch.manual_seed(seed)
    model, data = task.model(), torch.Generator().manual_seed(seed)
    weights = list(model.parameters())
    hosts = Hosts(weights, Codec(options.build, spec, seed), options.hosts, ddp=True)
    adam = torch.optim.AdamW(weights, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
    for step in range(options.steps):
        adam.param_groups[0]["lr"] = RATE * rate_factor(step, options.steps)
        batch = torch.cat([task.batch(data) for _ in range(options.hosts)])
        hosts.backward(functools.partial(task.loss, model), batch, step)
        adam.step()
    with torch.no_grad():
        batches = list(task.held_out("test"))
        total = sum(float(task.loss(model, batch)) * len(batch) for batch in batches)
    return total / sum(len(batch) for batch in batches)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("build", type=Path)
    add("specs", nargs="+", metavar="spec")
    add("--hosts", type=int, default=4)
    add("--steps", type=int, default=2000)
    add("--seeds", type=lambda text: [int(s) for s in text.split(",")], default=[1, 2, 3])
    add("--threads", type=int, default=1)
    options = parser.parse_intermixed_args()
    torch.set_num_threads(options.threads)
    task, dense = runpy.run_path(str(TASK))["Text"](), None
    for spec in ["none", *options.specs]:
        losses = [train(task, options, spec, seed) for seed in options.seeds]
        mean = statistics.mean(losses)
        dense = dense or mean
        each = " ".join(f"{loss:.4f}" for loss in losses)
        print(f"{spec:22} {each}  mean {mean:.4f}  {mean / dense - 1:+.2%}", flush=True)


if __name__ == "__main__":
    main()
