"""Loss and bytes of a small transformer under fully_shard(), with compressed gradients and weights.

    torchrun --nproc_per_node 2 bench/torch/sharded.py
    torchrun --nproc_per_node 4 bench/torch/sharded.py --replicas 2 --specs none preset:small

A spec is GRADIENTS or GRADIENTS/WEIGHTS; the first one is the baseline. The loss is that of the
exact shards on held-out text, as a trained model is used.
"""

from __future__ import annotations

import argparse
from statistics import fmean
from typing import Any

import tersum.torch
import torch
import torch.distributed as dist
from tersum.compare.text import Model, batch_of, read_text
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

SPECS = ["none", "preset:small", "preset:small/qint:bits=8"]


def loss_of(model: nn.Module, text: torch.Tensor, size: int, seed: int) -> torch.Tensor:
    """On `size` pieces of the text."""
    pieces, following = batch_of(text, size, torch.Generator().manual_seed(seed))
    return nn.functional.cross_entropy(model(pieces).flatten(0, 1), following.flatten())


def train(
    spec: str, seed: int, mesh: DeviceMesh, options: argparse.Namespace
) -> tuple[float, float]:
    """The held-out loss, and the bytes that this rank has sent in a step."""
    text, letters = read_text()
    split = len(text) * 9 // 10
    torch.manual_seed(seed)
    model = Model(letters)
    for module in (*model.layers.layers, model):
        fully_shard(module, mesh=mesh)
    gradients, _, weights = spec.partition("/")
    tersum.torch.compress(model, gradients, weights=weights or "none")
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    schedule = torch.optim.lr_scheduler.OneCycleLR(
        optimizer, 3e-3, total_steps=options.steps, pct_start=0.1, cycle_momentum=False
    )
    for step in range(options.steps):
        optimizer.zero_grad()
        draw = (seed * options.steps + step) * dist.get_world_size() + dist.get_rank()
        torch.autograd.backward(loss_of(model, text[:split], options.batch, draw))
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
    whole = Model(letters)
    shards: Any = model.named_parameters()
    whole.load_state_dict({name: one.full_tensor() for name, one in shards}, strict=False)
    with torch.no_grad():
        loss = loss_of(whole, text[split:], 256, 0).item()
    return loss, tersum.torch.statistics(model)["sent_bytes"] / options.steps


def main() -> None:
    """Prints a table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--specs", nargs="+", default=SPECS)
    parser.add_argument("--replicas", type=int, default=1, help="more than 1: HSDP")
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--batch", type=int, default=8, help="pieces of text on each rank")
    parser.add_argument("--seeds", type=int, default=2)
    options = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("tersum")
    shape = (options.replicas, dist.get_world_size() // options.replicas)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    mesh = mesh if options.replicas > 1 else mesh["shard"]
    baseline = None
    for spec in options.specs:
        losses, sizes = zip(*(train(spec, seed, mesh, options) for seed in range(options.seeds)))
        loss, size = fmean(losses), fmean(sizes)
        baseline = baseline or (loss, size)
        if dist.get_rank() == 0:
            print(
                f"{spec:28} loss {loss:.4f} ({loss / baseline[0] - 1:+.2%})  "
                f"{size / 1e3:6.0f} kB a step ({size / baseline[1]:.1%})",
                flush=True,
            )
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
