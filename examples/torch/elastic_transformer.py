"""A transformer trains while its ranks are killed and replaced, until none of the first is left.

    python3 examples/torch/elastic_transformer.py --compressor preset:lean
    python3 examples/torch/elastic_transformer.py --sync diloco:steps=10

train() is the program of each rank. The rest starts and kills ranks, and writes
elastic_transformer.svg: loss and members over time.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import secrets
import time
from multiprocessing.connection import Connection, wait
from statistics import fmean, median
from typing import Any, NamedTuple

import tersum.torch
import torch
import torch._dynamo  # optimizers import it, which takes seconds: once for all ranks
from tersum.compare.text import Model, read_text
from torch import nn


class Step(NamedTuple):
    """What a rank tells of each step."""

    time: float
    number: int
    loss: float
    members: int


def train(join: list[str], options: argparse.Namespace, report: Connection) -> None:
    """One rank. It goes on until it is killed."""
    torch.set_num_threads(1)
    text, letters = read_text()
    lines = text.unfold(0, 65, 16)
    model = Model(letters)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)

    job = tersum.torch.elastic(model, optimizer, min_ranks=2, join=join)
    if options.sync:
        tersum.torch.sync(model, optimizer, options.sync)
    else:
        tersum.torch.compress(model, options.compressor)
    report.send(job.address)
    for batch in job.batches(lines, options.batch, epochs=1000):
        loss = nn.functional.cross_entropy(
            model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten()
        )
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        report.send(Step(time.monotonic(), job.step, loss.item(), job.size))


class Ranks:
    """The processes that live, the oldest first, and the steps of all."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.living: dict[Connection, Any] = {}
        self.addresses: dict[Connection, str] = {}
        self.training: set[Connection] = set()
        self.steps: dict[int, list[Step]] = {}

    def start(self) -> None:
        """Another one, which joins the others."""
        reader, writer = multiprocessing.Pipe(duplex=False)
        arguments = list(self.addresses.values()), self.options, writer
        process = multiprocessing.get_context("fork").Process(target=train, args=arguments)
        process.start()
        writer.close()
        self.living[reader] = process
        self.addresses[reader] = reader.recv()

    def kill_oldest(self) -> None:
        """With SIGKILL."""
        reader = next(iter(self.living))
        del self.addresses[reader]
        self.living[reader].kill()
        self.living.pop(reader).join()

    def watch(self, until: float) -> None:
        """Collects steps until then, and until all ranks train."""
        while time.monotonic() < until or not self.training.issuperset(self.living):
            for reader in self.living.keys() & wait(list(self.living), 0.05):
                step = reader.recv()
                self.steps.setdefault(step.number, []).append(step)
                self.training.add(reader)


def plot(curve: list[Step], kills: list[float], options: argparse.Namespace) -> None:
    """Loss above, members below."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        print(f"{options.plot} is not drawn, because matplotlib is missing: pip install matplotlib")
        return
    figure = Figure(layout="constrained")
    above, below = figure.subplots(2, sharex=True, height_ratios=[3, 1])
    seconds = [step.time - curve[0].time for step in curve]
    above.plot(seconds, [step.loss for step in curve])
    below.step(seconds, [step.members for step in curve], where="pre")
    for kill in kills:
        for axes in above, below:
            axes.axvline(kill - curve[0].time, color="tab:red", linestyle=":")
    method = options.sync or options.compressor
    above.set(title=f"{method}: at each red line the oldest rank is killed", ylabel="loss")
    below.set(xlabel="seconds", ylabel="members", yticks=range(options.ranks + 1))
    figure.savefig(options.plot)
    print(f"wrote {options.plot}")


def main() -> None:
    """Runs the demonstration."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--compressor", default="preset:lean")
    parser.add_argument("--sync", default="", help="in place of a compressor, as diloco:steps=10")
    parser.add_argument("--ranks", type=int, default=3, choices=range(2, 65), metavar="2..64")
    parser.add_argument("--every", type=float, default=5, help="seconds between kills (5)")
    parser.add_argument("--batch", type=int, default=8, help="lines of text on each rank (8)")
    parser.add_argument("--plot", default="elastic_transformer.svg")
    options = parser.parse_args()
    os.environ.setdefault("TERSUM_SECRET", secrets.token_hex())
    os.environ.setdefault("TERSUM_INTERFACE", "lo")

    ranks, kills = Ranks(options), []
    try:
        for _ in range(options.ranks):
            ranks.start()
        ranks.watch(0)
        ranks.watch(time.monotonic() + options.every)
        for count in range(1, options.ranks + 1):
            kills.append(time.monotonic())
            ranks.kill_oldest()
            print(f"step {max(ranks.steps)}: killed {count} of the first {options.ranks} ranks")
            ranks.start()
            ranks.watch(kills[-1] + options.every)
    finally:
        while ranks.living:
            ranks.kill_oldest()
    curve = [
        Step(max(one.time for one in all_), number, fmean(one.loss for one in all_), len(all_))
        for number, all_ in sorted(ranks.steps.items())
    ][:-1]
    pace = median(later.time - step.time for step, later in zip(curve, curve[1:]))
    print(
        f"{len(curve)} steps of {1000 * pace:.0f} ms (median) in "
        f"{curve[-1].time - curve[0].time:.1f} s; loss {curve[0].loss:.2f} at first, "
        f"{fmean(step.loss for step in curve[-10:]):.2f} in the end"
    )
    plot(curve, kills, options)


if __name__ == "__main__":
    main()
