"""Does AdamW learn as well through a quantiser without state? One process plays all ranks.

    stateless.py BUILD loss  [--model M] [--ranks 4] [--steps 2000] [--seeds 1,2,3] SPEC...
    stateless.py BUILD noise [--model M] SPEC...

BUILD is a build folder with the target tersum_round_trip, so the codec is the library's own. As in
an exchange, each rank's gradient is encoded, and their sum once more. Gradients below 4096 bytes
stay dense. M is "small", the model of tersum-compare's language task, or the name of a pretrained
one, which learns the text of examples/torch/fine_tune.py.

loss:  held-out loss at the end, against dense training on the same batches.
noise: of one encoding, over 8 batches and the first 4096 rows of each matrix. Noise is an element's
       squared error over its mean square; sampling alone makes that about 1. An element starves if
       it is not zero in at least 7 batches, and arrives as zero in at least 7.
"""

from __future__ import annotations

import argparse
import ctypes
import runpy
import statistics
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn

ROOT = Path(__file__).resolve().parents[2]
OWNER = 0xFFFFFFFF  # kReducerRank
LEAST_ELEMENTS = 1024  # TERSUM_COMPRESS_MIN_BYTES in fp32
WARM_UP = 0.05  # share of the steps


class Codec:
    """A compressor of the library."""

    def __init__(self, build: Path, spec: str, seed: int) -> None:
        library = build / "bench/loss/libtersum_round_trip.so"
        if not library.exists():
            sys.exit(f"{library} is missing: cmake --build {build} --target tersum_round_trip")
        self._call = ctypes.CDLL(str(library)).tersum_round_trip
        pointers: list[Any] = [ctypes.c_char_p, ctypes.c_void_p, ctypes.c_void_p]
        self._call.argtypes = [*pointers, *[ctypes.c_uint64] * 4, ctypes.c_uint32, ctypes.c_int]
        self._spec, self._seed = spec, seed

    def send(self, x: torch.Tensor, to: torch.Tensor, step: int, key: int, rank: int) -> None:
        """What arrives of x is added to `to`. The first rank and the owner overwrite it."""
        adds = rank not in (0, OWNER)
        x = x.contiguous()
        if self._spec != "none" and x.numel() >= LEAST_ELEMENTS:
            arrays = (x.data_ptr(), to.data_ptr(), x.numel())
            if self._call(self._spec.encode(), *arrays, self._seed, step, key, rank, adds):
                sys.exit(1)
        elif adds:
            to.add_(x)
        else:
            to.copy_(x)


class Pretrained:
    """A task like tersum.compare.language.text.Text. A rank reads 64 tokens in a step."""

    def __init__(self, name: str) -> None:
        samples = runpy.run_path(str(ROOT / "examples/torch/fine_tune.py"))["samples"](name)
        rows = torch.stack([sample["input_ids"] for sample in samples])
        self._name, self._held_out = name, rows[::32]
        self._training = rows[torch.arange(len(rows)) % 32 != 0]

    def model(self) -> Any:
        """Without dropout, so that methods differ by nothing but their gradients."""
        from transformers import AutoModelForCausalLM

        return AutoModelForCausalLM.from_pretrained(self._name, dtype=torch.float32)

    def batch(self, generator: torch.Generator) -> torch.Tensor:
        return self._training[torch.randint(len(self._training), (1,), generator=generator)]

    def held_out(self, _split: str) -> Iterator[torch.Tensor]:
        yield from self._held_out.split(4)

    def loss(self, model: nn.Module, batch: torch.Tensor) -> Any:
        return model(batch, labels=batch).loss


def held_out_loss(task: Any, model: nn.Module) -> float:
    """The mean over the sequences."""
    with torch.no_grad():
        batches = list(task.held_out("test"))
        total = sum(float(task.loss(model, batch)) * len(batch) for batch in batches)
    return total / sum(len(batch) for batch in batches)


def train(task: Any, options: argparse.Namespace, spec: str, seed: int) -> float:
    """With the optimizer of the language task, or with that of Hugging Face's Trainer."""
    torch.manual_seed(seed)
    model, data = task.model(), torch.Generator().manual_seed(seed)
    codec, weights = Codec(options.build, spec, seed), list(model.parameters())
    is_small = options.model == "small"
    rate, beta, decay = (6e-3, 0.95, 0.1) if is_small else (1e-4, 0.999, 0.0)
    adam = torch.optim.AdamW(weights, betas=(0.9, beta), weight_decay=decay, fused=True)
    sums = [torch.empty(weight.shape) for weight in weights]
    for weight, total in zip(weights, sums):
        weight.grad = total
    # Dense gradients add up, so one batch of all ranks does.
    senders = 1 if spec == "none" else options.ranks
    for step in range(options.steps):
        share = min(
            (step + 1) / (WARM_UP * options.steps), (1 - step / options.steps) / (1 - WARM_UP)
        )
        adam.param_groups[0]["lr"] = rate * min(share, 1)
        batches = torch.cat([task.batch(data) for _ in range(options.ranks)])
        for rank, batch in enumerate(batches.chunk(senders)):
            gradients = torch.autograd.grad(task.loss(model, batch) / senders, weights)
            for key, (gradient, total) in enumerate(zip(gradients, sums)):
                codec.send(gradient, total, step, key, rank)
        for key, total in enumerate(sums):
            codec.send(total, total, step, key, OWNER)
        if not is_small:
            nn.utils.clip_grad_norm_(weights, 1)
        adam.step()
    return held_out_loss(task, model)


def compare_losses(task: Any, options: argparse.Namespace) -> None:
    """Prints a line for each spec."""
    title = f"{options.model}, {options.ranks} ranks, {options.steps} steps"
    print(f"{title}: {held_out_loss(task, task.model()):.4f} before", flush=True)
    dense = None
    for spec in ["none", *options.specs]:
        losses = [train(task, options, spec, seed) for seed in options.seeds]
        mean = statistics.mean(losses)
        dense = dense or mean
        each = " ".join(f"{loss:.4f}" for loss in losses)
        print(f"  {spec:22} {each}  mean {mean:.4f}  {mean / dense - 1:+.2%}", flush=True)


def compare_noise(task: Any, options: argparse.Namespace) -> None:
    """Prints a line for each spec."""
    model, data = task.model(), torch.Generator().manual_seed(1)
    matrices = [weight for weight in model.parameters() if weight.dim() == 2]
    samples = []
    for _ in range(8):
        gradients = torch.autograd.grad(task.loss(model, task.batch(data)), matrices)
        samples.append([gradient[:4096].clone() for gradient in gradients])
    print(f"{options.model}: {sum(g.numel() for g in samples[0]):,} elements")
    for spec in options.specs:
        codec, noises, starved, live = Codec(options.build, spec, 1), [], 0, 0
        for key, same in enumerate(zip(*samples)):
            sent = torch.stack(same)
            got = torch.empty_like(sent)
            for step in range(len(sent)):
                codec.send(sent[step], got[step], step, key, 0)
            is_live = (sent != 0).sum(0, dtype=torch.int8) >= 7
            starved += int(((got == 0).sum(0, dtype=torch.int8) >= 7)[is_live].sum())
            live += int(is_live.sum())
            x, y = (both.flatten(1)[:, ::101].double() for both in (sent, got))
            noises.append(((y - x).square().sum(0) / x.square().sum(0))[x.any(0)])
        median, high = torch.cat(noises).quantile(torch.tensor([0.5, 0.95]).double()).tolist()
        noise = f"noise {median:.3f}, 95th percentile {high:.3f}"
        print(f"  {spec:42} {noise}; starved {starved / live:.3%}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("build", type=Path)
    parser.add_argument("what", choices=["loss", "noise"])
    parser.add_argument("specs", nargs="+")
    parser.add_argument("--model", default="small")
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument(
        "--seeds", type=lambda text: [int(s) for s in text.split(",")], default=[1, 2, 3]
    )
    parser.add_argument("--threads", type=int, default=1)
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    if options.model == "small":
        task = runpy.run_path(str(ROOT / "integrations/tersum/compare/language/text.py"))["Text"]()
    else:
        task = Pretrained(options.model)
    (compare_losses if options.what == "loss" else compare_noise)(task, options)


if __name__ == "__main__":
    main()
