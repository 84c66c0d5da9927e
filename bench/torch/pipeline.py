"""Loss and bytes of a small transformer whose pipeline stages send compressed tensors.

    torchrun --nproc_per_node 2 bench/torch/pipeline.py
    torchrun --nproc_per_node 4 bench/torch/pipeline.py --specs none qint:bits=4/qint:bits=8

Each rank has one layer. A spec is ACTIVATIONS or ACTIVATIONS/GRADIENTS; the first one is the
baseline. The loss is that on held-out text, without compression, as a trained model is used.
"""

from __future__ import annotations

import argparse
from statistics import fmean

import torch
import torch.distributed as dist
from tersum.compare.text import Model, batch_of, read_text
from tersum.torch._compressed.pipeline import compress_pipeline
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

SPECS = ["none", "qint:bits=8", "qint:bits=4,block=64/qint:bits=8", "qint:bits=4,block=64"]


class Part(nn.Module):
    """One layer of the model. The first has the embeddings, too, and the last the output."""

    def __init__(self, model: Model, index: int, count: int) -> None:
        super().__init__()
        self.layer, self.future = model.layers.layers[index], model.future
        self.letters: nn.Embedding | None = model.letters if index == 0 else None
        self.places: nn.Embedding | None = model.places if index == 0 else None
        self.output = model.output if index == count - 1 else nn.Identity()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.letters is not None and self.places is not None:
            x = self.letters(x) + self.places.weight
        y: torch.Tensor = self.output(self.layer(x, src_mask=self.future, is_causal=True))
        return y


def loss_of(scores: torch.Tensor, following: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(scores.flatten(0, 1), following.flatten())


def train(spec: str, seed: int, options: argparse.Namespace) -> tuple[float, int, int]:
    """The final loss, and the bytes that all ranks have sent and would have sent dense."""
    rank, size = dist.get_rank(), dist.get_world_size()
    text, letters = read_text()
    training, held_out = text.tensor_split([len(text) * 9 // 10])
    torch.manual_seed(seed)
    part = Part(Model(letters, width=options.width, layers=size), rank, size)
    stage = PipelineStage(part, rank, size, torch.device("cpu"))
    schedule = Schedule1F1B(stage, 4, loss_fn=loss_of)
    activations, _, gradients = spec.partition("/")
    compressed = compress_pipeline(stage, activations, gradients or None)
    optimizer = torch.optim.AdamW(part.parameters(), lr=3e-3)
    decay = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)

    def step(source: torch.Tensor, generator: torch.Generator) -> list[torch.Tensor]:
        pieces, following = batch_of(source, options.batch, generator)
        losses: list[torch.Tensor] = []
        optimizer.zero_grad()
        schedule.step(*([pieces] if rank == 0 else []), target=following, losses=losses)
        return losses

    samples = torch.Generator().manual_seed(seed)
    for _ in range(options.steps):
        step(training, samples)
        optimizer.step()
        decay.step()
    counted = compressed.statistics()
    compressed.remove()
    samples.manual_seed(0)
    losses = [loss.item() for _ in range(20) for loss in step(held_out, samples)]
    own = [fmean(losses or [0]), counted["sent_bytes"], counted["dense_bytes"]]
    sums = torch.tensor(own, dtype=torch.float64)
    dist.all_reduce(sums)
    return float(sums[0]), int(sums[1]), int(sums[2])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--specs", nargs="+", default=SPECS)
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--batch", type=int, default=16)
    parser.add_argument("--width", type=int, default=64)
    options = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    baseline = None
    for spec in options.specs:
        runs = [train(spec, seed, options) for seed in range(options.seeds)]
        losses, (_, sent, dense) = [run[0] for run in runs], runs[0]
        baseline = baseline or fmean(losses)
        if dist.get_rank() == 0:
            print(
                f"{spec:36} loss {fmean(losses):.4f} ({fmean(losses) / baseline - 1:+.2%}; seeds "
                f"{' '.join(f'{loss:.4f}' for loss in losses)})  "
                f"{sent / options.steps / 1e3:.0f} kB a step, 1/{dense / sent:.1f} of dense",
                flush=True,
            )
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
