"""Measures the noise of a compressor on a pretrained model's gradients, cut as FSDP2 cuts them.

    cmake --build BUILD --target tersum_round_trip
    shards.py BUILD [--ranks 2 16 64]

Each matrix is cut into one shard of rows for each rank, and each shard is compressed once. The
noise is 1 / m² - 1, where m is the mean over all elements of sqrt(v / (v + error²)), and v is an
element's mean square over all batches. Adam moves a weight by about that m.
"""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path

import torch
from hosts import Codec
from tasks import FineTuning
from torch import Tensor


def noise_of(signal: Tensor, error: Tensor) -> float:
    """Returns the noise of a matrix from the sums of its elements' squares and squared errors."""
    return float((signal / (signal + error))[signal > 0].sqrt().mean() ** -2 - 1)


def main() -> None:
    """Prints a row of a Markdown table for each number of ranks."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("build", type=Path)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
    parser.add_argument("--spec", default="preset:lean")
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 16, 64])
    parser.add_argument("--batches", type=int, default=12, help="of 192 tokens each")
    options = parser.parse_args()
    torch.set_num_threads(1)
    task, codec = FineTuning(options.model, 64), Codec(options.build, options.spec, 1)
    model = task.model()
    matrices = {name: param for name, param in model.named_parameters() if param.dim() == 2}
    signals = {name: torch.zeros(param.shape) for name, param in matrices.items()}
    errors = {
        (ranks, name): one.clone() for ranks in options.ranks for name, one in signals.items()
    }
    for step, batch in enumerate(task.batches(1, options.batches, 3)):
        gradients = torch.autograd.grad(task.loss(model, batch), list(matrices.values()))
        for key, (name, gradient) in enumerate(zip(matrices, gradients)):
            signals[name].addcmul_(gradient, gradient)
            arrived = torch.empty_like(gradient)
            for ranks in options.ranks:
                for rank, shards in enumerate(zip(gradient.chunk(ranks), arrived.chunk(ranks))):
                    codec.send(*shards, step, key * ranks + rank, 0)
                errors[ranks, name].addcmul_(arrived.sub_(gradient), arrived)

    embedding = model.get_input_embeddings().weight
    head = next(name for name, param in matrices.items() if param is embedding)
    print("| ranks | median matrix | worst matrix | embedding |\n|---|---|---|---|")
    for ranks in options.ranks:
        noises = {name: noise_of(signals[name], errors[ranks, name]) for name in matrices}
        of_head, worst = noises.pop(head), max(noises, key=noises.__getitem__)
        median = statistics.median(noises.values())
        print(f"| {ranks} | {median:.3f} | {noises[worst]:.3f}, `{worst}` | {of_head:.3f} |")


if __name__ == "__main__":
    main()
