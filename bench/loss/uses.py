"""Compares the codecs of several builds in the uses of `lean` other than AdamW on two hosts.

    cmake --build BUILD --target tersum_round_trip
    uses.py BUILD... [--device cuda] [--jobs N] [--uses U,...]

Each use fine-tunes the transformer blocks of a pretrained model on the text of fine_tuning.py,
without compression and with each build. One process plays all hosts. The table has the held-out
loss of each seed, and by how much compression raises the norm of the averaged gradient, on average
over the steps.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import multiprocessing
import statistics
from concurrent.futures import Future, ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import torch
from hosts import OWNER, Codec
from tasks import FineTuning, rate_factor
from torch import Tensor

SEQUENCES = 8  # in a step, on all hosts together
VOCABULARY = 2048


class Use(NamedTuple):
    """A way to train. Each host's gradient is compressed in so many `shards` of rows."""

    spec: str
    optimizer: str = "adamw"
    hosts: int = 2
    shards: int = 1
    compresses_sum: bool = False
    has_feedback: bool = False
    is_pipeline: bool = False


USES = {
    "sgd": Use("preset:lean", "sgd"),
    "sgd-16-shards": Use("preset:lean", "sgd", shards=16),
    "muon": Use("preset:muon", "muon"),
    "small": Use("preset:lean", compresses_sum=True, has_feedback=True),
    "tune-ddp-4": Use("preset:tune", hosts=4, compresses_sum=True),
    "lean-ddp-4": Use("preset:lean", hosts=4, compresses_sum=True),
    "pipeline": Use("preset:lean", is_pipeline=True),
}


class Link:
    """Compresses the tensors of one training."""

    def __init__(self, use: Use, codec: Codec) -> None:
        self.use, self.step, self._codec = use, 0, codec
        self._residuals: dict[tuple[int, int], Tensor] = {}

    def round_trip(self, tensor: Tensor, key: int, rank: int) -> Tensor:
        """Returns what arrives of a tensor that `rank` sends."""
        sent = tensor.detach().cpu().contiguous()
        if (key, rank) in self._residuals:
            sent = sent + self._residuals[key, rank]
        arrived = torch.zeros_like(sent)
        shards = self.use.shards if sent.dim() > 1 else 1
        for index, (shard, to) in enumerate(zip(sent.chunk(shards), arrived.chunk(shards))):
            self._codec.send(shard, to, self.step, key * shards + index, rank)
        if self.use.has_feedback:
            self._residuals[key, rank] = sent - arrived
        return arrived.to(tensor.device)

    def average(self, terms: tuple[Tensor, ...], key: int) -> Tensor:
        """Returns the sum of the hosts' terms of an average."""
        total = torch.stack([self.round_trip(term, key, rank) for rank, term in enumerate(terms)])
        total = total.sum(0)
        return self.round_trip(total, key, OWNER) if self.use.compresses_sum else total

    def split_model_at(self, layer: torch.nn.Module) -> Any:
        """Compresses the input of a layer and its gradient, which have no shape in a pipeline."""
        keys = itertools.count()

        def send(tensor: Tensor) -> Tensor:
            return self.round_trip(tensor.flatten(), next(keys), 0).view_as(tensor)

        def compress_input(_: torch.nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
            arrived = inputs[0] + (send(inputs[0]) - inputs[0]).detach()
            arrived.register_hook(send)
            return arrived, *inputs[1:]

        return layer.register_forward_pre_hook(compress_input)


def make_optimizers(name: str, params: list[Any]) -> list[torch.optim.Optimizer]:
    """Returns the optimizers of a model. Muon leaves the vectors to AdamW."""
    if name == "sgd":
        return [torch.optim.SGD(params, 5e-3, momentum=0.9)]
    rest = [param for param in params if name != "muon" or param.dim() != 2]
    optimizers: list[torch.optim.Optimizer] = [torch.optim.AdamW(rest, 5e-5, weight_decay=0)]
    if name == "muon":
        matrices = [param for param in params if param.dim() == 2]
        optimizers.append(torch.optim.Muon(matrices, 5e-4, weight_decay=0))
    return optimizers


class CommonTokens(FineTuning):
    """Predicts only the most common tokens, since the full output layer would take most time."""

    @functools.cached_property
    def _common(self) -> Tensor:
        return self._training.flatten().bincount().topk(VOCABULARY).indices.sort().values

    def loss(self, model: Any, batch: Tensor) -> Tensor:
        hidden = model.base_model(input_ids=batch[:, :-1], use_cache=False).last_hidden_state
        is_common = torch.isin(batch[:, 1:], self._common)
        logits = hidden[is_common] @ model.get_output_embeddings().weight[self._common].T
        targets = torch.searchsorted(self._common, batch[:, 1:][is_common])
        return torch.nn.functional.cross_entropy(logits, targets)


@functools.cache
def task_of(model: str, device: str) -> FineTuning:
    """Tokenizes the text once in each process."""
    torch.set_num_threads(1)
    return CommonTokens(model, 32, device, 4096)


def train(options: argparse.Namespace, use: Use, build: Path | None, seed: int) -> list[float]:
    """Returns the held-out loss and the mean excess of the gradient norm."""
    task = task_of(options.model, options.device)
    model, link = (
        task.model(),
        Link(use, Codec(build or Path(), use.spec if build else "none", seed)),
    )
    model.requires_grad_(False)
    layers = next(module for module in model.modules() if isinstance(module, torch.nn.ModuleList))
    params = list(layers.requires_grad_().parameters())
    optimizers = make_optimizers(use.optimizer, params)
    factor = functools.partial(rate_factor, steps=options.steps)
    schedules = [torch.optim.lr_scheduler.LambdaLR(optimizer, factor) for optimizer in optimizers]
    hook = link.split_model_at(layers[len(layers) // 2]) if use.is_pipeline else None
    hosts, excess = use.hosts if build and not use.is_pipeline else 1, []
    for link.step, batch in enumerate(task.batches(seed, options.steps, SEQUENCES)):
        losses = (task.loss(model, part) / hosts for part in batch.chunk(hosts))
        terms = list(zip(*(torch.autograd.grad(loss, params) for loss in losses)))
        exact = torch.nn.utils.get_total_norm([torch.stack(term).sum(0) for term in terms])
        for key, (param, term) in enumerate(zip(params, terms)):
            param.grad = link.average(term, key) if hosts > 1 else term[0]
        excess.append(float(torch.nn.utils.clip_grad_norm_(params, 1) / exact) - 1)
        for optimizer, schedule in zip(optimizers, schedules):
            optimizer.step()
            schedule.step()
    if hook is not None:
        hook.remove()
    return [task.held_out_loss(model), statistics.mean(excess)]


def main() -> None:
    """Prints a Markdown table with a row for each use and build."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("builds", nargs="+", type=Path, metavar="build")
    parser.add_argument("--uses", default=",".join(USES), help="some of " + ",".join(USES))
    parser.add_argument("--model", default="EleutherAI/pythia-14m", help="a name or a folder")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--seeds", type=int, default=3, help="how many")
    parser.add_argument("--device", default="cpu", help="of the model; the codec runs on the CPU")
    parser.add_argument("--jobs", type=int, default=1, help="trainings that run at once")
    options = parser.parse_args()
    with ProcessPoolExecutor(options.jobs, multiprocessing.get_context("spawn")) as pool:

        @functools.cache
        def submit(use: Use, build: Path | None, seed: int) -> Future[list[float]]:
            return pool.submit(train, options, use, build, seed)

        rows = {
            (name, build): [
                submit(USES[name] if build else Use("none", USES[name].optimizer), build, seed + 1)
                for seed in range(options.seeds)
            ]
            for name in options.uses.split(",")
            for build in (None, *options.builds)
        }
        print("| use | codec | loss of each seed | mean | gradient norm |\n|---|---|---|---|---|")
        for (name, build), runs in rows.items():
            losses, excess = zip(*(run.result() for run in runs))
            each = ", ".join(f"{loss:.4f}" for loss in losses)
            means = f"{statistics.mean(losses):.4f} | {statistics.mean(excess):+.1%}"
            print(f"| {name} | {build or 'uncompressed'} | {each} | {means} |", flush=True)


if __name__ == "__main__":
    main()
