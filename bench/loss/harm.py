"""Measures the harm that compressors without state do to a training with AdamW or with Muon.

    cmake --build BUILD --target tersum_round_trip
    harm.py BUILD [--device cuda] [--tokens N N] [SPEC...]

A harm of 10 % means that dense training reaches the held-out loss of the compressed training with
10 % fewer steps. A shorter dense training, with a schedule of its own, shows what a step is
worth. Dense training with another order of the data is the noise floor.

A small transformer learns the characters of the installed Python sources from scratch, and sees no
text twice. Each optimizer gets the learning rate that is best for dense training. One process plays
the hosts, with the library's codec. A sharded job on 2 hosts encodes each host's gradient once, and
DDP on 4 hosts also encodes the sum. The default sizes take about an hour on 2 cores.
"""

from __future__ import annotations

import argparse
import math
import site
import statistics
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import torch
from hosts import OWNER, Codec
from stack import HEAD_WIDTH, Stack
from tasks import rate_factor, texts
from torch import Tensor

OPTIMIZERS = "AdamW", "Muon"
RATES = 0.001, 0.002, 0.004, 0.008, 0.016, 0.032
MOST_HOSTS = 4
HELD_OUT_TOKENS, HELD_OUT_STRIDE = 1 << 17, 32  # They are spread over some hundred files.


class Way(NamedTuple):
    """Says how a training differs from the dense one with the same seed."""

    name: str
    spec: str = "none"
    hosts: int = 1
    is_ddp: bool = False
    order: int = 0  # of the data
    length: float = 1  # the share of the steps that it takes


class Training(NamedTuple):
    """Describes one model of a stack."""

    optimizer: str
    rate: float
    seed: int
    way: Way


DENSE = Way("dense")
SHORT = Way("dense, 70 % of the steps", length=0.7)
FLOOR = Way("dense, another order of the data", order=1)


class Link:
    """Averages the gradients of one compressed training. The codec runs on the CPU."""

    def __init__(self, training: Training, build: Path, stack: Stack) -> None:
        like = stack.weights[0]
        way, self._codec = training.way, Codec(build, training.way.spec, training.seed)
        self._encodes_sums = way.is_ddp and self._codec.encodes_sums(way.hosts)
        self._parts = torch.empty(way.hosts, len(like), pin_memory=like.is_cuda)
        self.total = torch.empty(len(like), pin_memory=like.is_cuda)
        self._matrices = list(zip(stack.matrices(self._parts), stack.matrices(self.total[None])))

    def load(self, parts: Tensor) -> None:
        """Begins to copy the gradients of MOST_HOSTS hosts, summed to those of its own hosts."""
        self._parts.copy_(parts.unflatten(0, (len(self._parts), -1)).sum(1), non_blocking=True)

    def exchange(self, step: int) -> None:
        """Leaves what all hosts receive in `total`."""
        for key, (parts, (total,)) in enumerate(self._matrices):
            for rank, part in enumerate(parts):
                self._codec.send(part, total, step, key, rank)
            if self._encodes_sums:
                self._codec.send(total, total, step, key, OWNER)


def corpus(options: argparse.Namespace) -> tuple[Tensor, Tensor]:
    """Returns the sequences for the longest training, and held-out ones from other files."""
    wanted = options.steps * max(options.tokens) + (HELD_OUT_STRIDE + 1) * HELD_OUT_TOKENS
    files = texts(site.getsitepackages(), {".py"}, 2 * wanted)
    data = bytearray("".join(files).encode("ascii", "ignore"))
    if len(data) < wanted:
        sys.exit("the installed Python sources are too short: take fewer --steps or --tokens")
    text = torch.frombuffer(data, dtype=torch.uint8).to(options.device)
    rows = text.unfold(0, options.length + 1, options.length)
    first = HELD_OUT_STRIDE * HELD_OUT_TOKENS // options.length
    return rows[first:], rows[:first:HELD_OUT_STRIDE].long()


def orders_of(trainings: Sequence[Training], available: int, needed: int) -> Tensor:
    """Returns the sequences of each training. Those of a seed differ only in their order."""
    orders = {}
    for seed, order in {(one.seed, one.way.order) for one in trainings}:
        draws = torch.Generator().manual_seed(seed)
        orders[seed, order] = torch.randperm(available, generator=draws)[:needed]
        if order:
            orders[seed, order] = orders[seed, order][torch.randperm(needed, generator=draws)]
    return torch.stack([orders[one.seed, one.way.order] for one in trainings])


def train(
    trainings: Sequence[Training],
    tokens: int,
    data: tuple[Tensor, Tensor],
    options: argparse.Namespace,
) -> dict[Training, float]:
    """Runs the trainings side by side, and returns their held-out losses."""
    (rows, held_out), steps, device = data, options.steps, options.device
    size = options.width, options.blocks, options.length
    has_muon = [one.optimizer == "Muon" for one in trainings]
    stack = Stack([one.seed for one in trainings], has_muon, size, device)
    orders = orders_of(trainings, len(rows), steps * tokens // options.length).to(device)
    orders = orders.view(len(trainings), steps, MOST_HOSTS, -1)
    schedules = [
        [one.rate * max(0, rate_factor(step, round(one.way.length * steps))) for one in trainings]
        for step in range(steps)
    ]
    links = {
        index: Link(one, options.build, stack)
        for index, one in enumerate(trainings)
        if one.way.spec != "none"
    }
    begin = time.monotonic()
    with ThreadPoolExecutor(options.threads) as threads:
        for step, rates in enumerate(torch.tensor(schedules, device=device)):
            parts = stack.gradients(rows[orders[:, step]].long())
            gradients = parts.sum(1)
            for index, link in links.items():
                link.load(parts[index])
            if links and device == "cuda":
                torch.cuda.synchronize()
            list(threads.map(Link.exchange, links.values(), [step] * len(links)))
            for index, link in links.items():
                gradients[index].copy_(link.total, non_blocking=True)
            stack.step(gradients, rates)
            if (step + 1) % 100 == 0:
                words = f"{len(trainings)} trainings of {tokens} tokens: step {step + 1}"
                print(f"{words} after {time.monotonic() - begin:.0f} s", file=sys.stderr)
    return dict(zip(trainings, stack.held_out_losses(held_out)))


def harms(losses: Sequence[float], dense: Sequence[float], short: Sequence[float]) -> list[float]:
    """Returns the harm of each seed's loss. The loss is taken to fall with the steps' logarithm."""
    worth = statistics.mean(short) - statistics.mean(dense)
    if not worth > 0:
        return [math.nan] * len(losses)
    return [1 - math.pow(SHORT.length, (one - base) / worth) for one, base in zip(losses, dense)]


def best_rates(
    tokens: int, data: tuple[Tensor, Tensor], options: argparse.Namespace
) -> dict[str, float]:
    """Returns for each optimizer the learning rate with the lowest dense loss at the first seed."""
    trainings = [Training(name, rate, 1, DENSE) for name in OPTIMIZERS for rate in options.rates]
    losses = train(trainings, tokens, data, options)
    finite = [one for one in trainings if math.isfinite(losses[one])]
    return {one.optimizer: one.rate for one in sorted(finite, key=lambda one: -losses[one])}


def print_table(tokens: int, data: tuple[Tensor, Tensor], options: argparse.Namespace) -> None:
    """Trains in all ways with batches of so many tokens, and prints their losses and harms."""
    rates, seeds = best_rates(tokens, data, options), range(1, options.seeds + 1)
    ways = [DENSE, SHORT, FLOOR]
    for spec in options.specs:
        ways.append(Way(f"`{spec}`, sharded on 2 hosts", spec, 2))
        ways.append(Way(f"`{spec}`, DDP on {MOST_HOSTS} hosts", spec, MOST_HOSTS, is_ddp=True))
    groups = {
        (name, way): [Training(name, rates[name], seed, way) for seed in seeds]
        for name in OPTIMIZERS
        for way in ways
    }
    results = train([one for group in groups.values() for one in group], tokens, data, options)
    losses = {key: [results[one] for one in group] for key, group in groups.items()}
    chosen = " and ".join(f"{rates[name]:g} for {name}" for name in OPTIMIZERS)
    print(f"{tokens:,} tokens a step, with a learning rate of {chosen}:\n")
    titles = [f"{name}: losses | harms, % | mean harm, %" for name in OPTIMIZERS]
    print(f"| training | {' | '.join(titles)} |\n{'|---' * 7}|")
    for way in ways:
        cells = [way.name]
        for name in OPTIMIZERS:
            each = harms(losses[name, way], losses[name, DENSE], losses[name, SHORT])
            cells.append(", ".join(f"{one:.4f}" for one in losses[name, way]))
            if way in (DENSE, SHORT):
                cells += ["", ""]
            else:
                cells.append(", ".join(f"{100 * one:.1f}" for one in each))
                cells.append(f"{100 * statistics.mean(each):.1f}")
        print(f"| {' | '.join(cells)} |")
    print(flush=True)


def main() -> None:
    """Prints a Markdown table for each size of a batch."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, presets = parser.add_argument, ["lean:bits=4", "lean:bits=2", "preset:muon"]
    add("build", type=Path, help="a build folder with the target tersum_round_trip")
    add("specs", nargs="*", metavar="spec", default=presets, help=f"by default {' '.join(presets)}")
    add("--device", default="cpu", choices=("cpu", "cuda"))
    add("--tokens", type=int, nargs="+", default=(256, 2048), help="in a step (256 2048)")
    add("--steps", type=int, default=1500, help="of a training (1500)")
    add("--seeds", type=int, default=3, help="how many (3)")
    add("--rates", type=float, nargs="+", default=RATES, help="the learning rates to try")
    add("--width", type=int, default=64, help="of the model (64)")
    add("--blocks", type=int, default=1, help="of the model (1)")
    add("--length", type=int, default=32, help="characters in a sequence (32)")
    add("--threads", type=int, default=torch.get_num_threads(), help="of the codec")
    options = parser.parse_intermixed_args()
    if min(options.steps, options.seeds, options.length, options.width, *options.tokens) < 1:
        parser.error("--steps, --seeds, --length, --width and --tokens must be positive")
    if any(tokens % (MOST_HOSTS * options.length) for tokens in options.tokens):
        parser.error(f"--tokens must be multiples of {MOST_HOSTS} times --length")
    if options.width % HEAD_WIDTH:
        parser.error(f"--width must be a multiple of {HEAD_WIDTH}")
    for spec in options.specs:  # A wrong spec ends the program before it has trained.
        Codec(options.build, spec, 0).send(torch.zeros(4096), torch.empty(4096), 0, 0, 0)
    torch.set_flush_denormal(True)
    data = corpus(options)
    for tokens in options.tokens:
        print_table(tokens, data, options)


if __name__ == "__main__":
    main()
