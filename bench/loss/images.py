"""Measures the loss of a pretrained ResNet-18 that is fine-tuned through DDP and compress().

    tersum-run -n 2 -- python3 bench/loss/images.py FOLDER none preset:lean preset:tune

FOLDER has ten classes of 28 x 28 images in MNIST's format: train-images-idx3-ubyte.gz,
train-labels-idx1-ubyte.gz, and two such files that begin with "test". Each rank is a host, and a
seed chooses the order of the batches. It needs the package timm.
"""

from __future__ import annotations

import argparse
import copy
import gzip
import importlib
import os
import statistics
from pathlib import Path
from typing import Any

import tersum.torch
import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import functional as F

RATE, ROWS, HELD_OUT = 2e-3, 16, 2000


def read(folder: Path, part: str) -> tuple[Tensor, Tensor]:
    """Returns the normalised images of "train" or "test", and their labels."""

    def values(name: str, header: int) -> Tensor:
        data = gzip.decompress((folder / f"{part}-{name}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(data[header:]), dtype=torch.uint8)

    images = values("images-idx3", 16).view(-1, 1, 28, 28) / 255
    return (images - images.mean()) / images.std(), values("labels-idx1", 8).long()


def train(start: Any, data: tuple[Tensor, Tensor], spec: str, seed: int, steps: int) -> Any:
    """Returns a trained copy of `start`."""
    (images, labels), net = data, copy.deepcopy(start)
    model = torch.nn.parallel.DistributedDataParallel(net)
    reducer = tersum.torch.compress(model, spec)
    adam = torch.optim.AdamW(net.parameters(), fused=True)
    order = torch.randperm(len(images), generator=torch.Generator().manual_seed(seed))
    for step, rows in enumerate(
        order.split(ROWS)[dist.get_rank() :: dist.get_world_size()][:steps]
    ):
        adam.param_groups[0]["lr"] = RATE * min((step + 1) / 10, 1 - step / steps)
        adam.zero_grad()
        torch.autograd.backward(F.cross_entropy(model(images[rows]), labels[rows]))
        adam.step()
    reducer.close()
    return net.eval()


def main() -> None:
    """Prints a row of a Markdown table for each spec."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("specs", nargs="+", metavar="spec")
    parser.add_argument("--steps", type=int, default=120)
    parser.add_argument("--seeds", type=int, default=3, help="how many")
    options = parser.parse_args()
    os.environ["TERSUM_HOST_ID"] = os.environ["RANK"]
    dist.init_process_group("gloo")
    data, (images, labels) = read(options.folder, "train"), read(options.folder, "test")
    torch.manual_seed(0)
    create = importlib.import_module("timm").create_model
    start = create("resnet18.a1_in1k", pretrained=True, num_classes=10, in_chans=1)
    if dist.get_rank() == 0:
        print("| spec | held-out loss of each seed | mean |\n|---|---|---|")
    for spec in options.specs:
        nets = [train(start, data, spec, 1 + seed, options.steps) for seed in range(options.seeds)]
        if dist.get_rank() == 0:
            with torch.no_grad():
                outputs = [net(images[:HELD_OUT]) for net in nets]
            losses = [float(F.cross_entropy(one, labels[:HELD_OUT])) for one in outputs]
            each = ", ".join(f"{loss:.3f}" for loss in losses)
            print(f"| `{spec}` | {each} | {statistics.mean(losses):.3f} |", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
