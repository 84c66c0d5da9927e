"""Measures the noise and the bias of a compressor without state, on a pretrained model's gradients.

    cmake --build BUILD --target tersum_round_trip
    noise.py BUILD [--model M] SPEC...

It takes the first 512 rows of each matrix, for 8 batches of 64 tokens.

error    is the squared error of one encoding, divided by the gradient's squared norm.
noise    is the same for single elements, over the batches. Sampling alone makes it about 1.
starved  are the elements that are not zero in at least 7 batches, and arrive as zero in at least 7.
bias     is the squared error of the mean of 256 draws for one gradient, divided by what chance
         explains. So 1 means no bias. Each block of 64 elements weighs the same.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from hosts import LEAST_ELEMENTS, Codec
from tasks import FineTuning

BATCHES, DRAWS, ROWS = 8, 256, 512
ROWS_FOR_BIAS = 64  # of each matrix


def gradients_of(name: str) -> list[torch.Tensor]:
    """Returns a tensor for each matrix of the model, with its gradient for each batch."""
    task = FineTuning(name, 64)
    model = task.model()
    matrices = [weight for weight in model.parameters() if weight.dim() == 2]
    samples = [
        [one[:ROWS].clone() for one in torch.autograd.grad(loss, matrices)]
        for loss in (task.loss(model, batch) for batch in task.batches(1, BATCHES, 1))
    ]
    return [torch.stack(same) for same in zip(*samples) if same[0].numel() >= LEAST_ELEMENTS]


def arrivals(codec: Codec, sent: torch.Tensor, key: int) -> torch.Tensor:
    """Returns what arrives of each matrix in `sent`, each in another step."""
    got = torch.empty(sent.shape)
    for step, matrix in enumerate(sent):
        codec.send(matrix, got[step], step, key, 0)
    return got


def bias_of(codec: Codec, gradients: list[torch.Tensor]) -> float:
    ratios = []
    for key, sent in enumerate(gradients):
        x = sent[0, :ROWS_FOR_BIAS]
        errors = (arrivals(codec, x.expand(DRAWS, -1, -1), key) - x).flatten(1).unfold(1, 64, 64)
        errors = errors.double()
        squares = errors.square().sum((0, 2))
        ratios.append((errors.sum(0).square().sum(1) / squares)[squares > 0])
    return float(torch.cat(ratios).mean())


def row_of(codec: Codec, gradients: list[torch.Tensor]) -> str:
    """Returns the figures of one compressor, as the cells of a table's row."""
    noises, lost, energy, starved, live = [], 0.0, 0.0, 0, 0
    for key, sent in enumerate(gradients):
        got = arrivals(codec, sent, key)
        lost += float((got - sent).square().sum())
        energy += float(sent.square().sum())
        is_live = (sent != 0).sum(0, dtype=torch.int8) >= BATCHES - 1
        starved += int(((got == 0).sum(0, dtype=torch.int8) >= BATCHES - 1)[is_live].sum())
        live += int(is_live.sum())
        x, y = sent.flatten(1)[:, ::101].double(), got.flatten(1)[:, ::101].double()
        noises.append(((y - x).square().sum(0) / x.square().sum(0))[x.any(0)])
    median, high = torch.cat(noises).quantile(torch.tensor([0.5, 0.95]).double()).tolist()
    bias = bias_of(codec, gradients)
    return f"{lost / energy:.3f} | {median:.3f} | {high:.2f} | {starved / live:.3%} | {bias:.3f}"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("build", type=Path)
    parser.add_argument("specs", nargs="+", metavar="spec")
    parser.add_argument("--model", default="EleutherAI/pythia-14m", help="a name or a folder")
    options = parser.parse_intermixed_args()
    torch.set_num_threads(1)
    gradients = gradients_of(options.model)
    print("| compressor | error | median noise | 95th percentile | starved | bias |")
    print("|---|---|---|---|---|---|")
    for spec in options.specs:
        print(f"| `{spec}` | {row_of(Codec(options.build, spec, 1), gradients)} |", flush=True)


if __name__ == "__main__":
    main()
