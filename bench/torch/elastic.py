"""What failures cost a training, with elastic() and with torchft; and what elastic() costs without.

    python3 bench/torch/elastic.py [--ranks 4] [--every 15] [--steps 450] [--rounds 3]

A small transformer learns a fixed number of samples, dense, over TCP on this machine. Each rank
also sleeps in each step, which stands for a GPU's work. At each failure the oldest rank gets
SIGKILL, and its replacement starts at once, with PyTorch loaded. torchft runs on Gloo, if it is
installed. All ways take turns, and the table has the medians over the rounds.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import importlib.util
import multiprocessing
import os
import secrets
import tempfile
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection, wait
from statistics import median
from typing import Any, NamedTuple

import tersum.torch
import torch
import torch._dynamo  # optimizers import it, which takes seconds: once for all ranks
import torch.distributed as dist
from tersum.compare.text import Model, read_text
from torch import nn

BATCH, CONTEXT, RATE = 2, 32, 4e-3
TEXT, LETTERS = read_text()
LINES = TEXT.unfold(0, CONTEXT + 1, 16)
LINES = LINES[torch.randperm(len(LINES), generator=torch.Generator().manual_seed(0))]
FORK = multiprocessing.get_context("fork")


class Place(NamedTuple):
    """What a rank is started with."""

    options: argparse.Namespace
    number: int
    meeting: str  # addresses of members, that of a lighthouse, or a store's file
    report: Connection  # gets the address, None for each batch that has counted, and the last loss


class Trainer:
    """The same for all ways."""

    def __init__(self, place: Place) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(0)
        self.place, self.batches = place, place.options.steps * place.options.ranks
        self.model = Model(LETTERS, CONTEXT, width=32, layers=1)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), RATE, fused=True)
        self.lines = LINES[1024 : 1024 + self.batches * BATCH]

    def backward(self, model: Any, lines: torch.Tensor) -> None:
        time.sleep(self.place.options.sleep)
        loss_of(model, lines).backward()

    def end(self) -> None:
        with torch.no_grad():
            self.place.report.send(loss_of(self.model, LINES[:1024]).item())


def loss_of(model: Any, lines: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(lines[:, :-1]).flatten(0, 1), lines[:, 1:].flatten())


def fixed(place: Place) -> None:
    own, ranks = Trainer(place), place.options.ranks
    place.report.send("")
    store = dist.FileStore(place.meeting, ranks)
    dist.init_process_group("tersum", store=store, rank=place.number, world_size=ranks)
    model = nn.parallel.DistributedDataParallel(own.model, broadcast_buffers=False)
    for lines in own.lines.split(BATCH)[place.number :: ranks]:
        own.optimizer.zero_grad()
        own.backward(model, lines)
        own.optimizer.step()
        place.report.send(None)
    own.end()
    dist.destroy_process_group()


def elastic(place: Place) -> None:
    own = Trainer(place)
    job = tersum.torch.elastic(own.model, own.optimizer, join=place.meeting, min_ranks=2)
    place.report.send(job.address)
    for lines in job.batches(own.lines, BATCH, shuffle=False):
        own.optimizer.zero_grad()
        own.backward(own.model, lines)
        own.optimizer.step()
        place.report.send(None)
    own.end()
    job.close()


def with_torchft(place: Place) -> None:
    torchft: Any = importlib.import_module("torchft")
    own = Trainer(place)
    place.report.send("")

    def load(state: dict[str, Any]) -> None:
        own.model.load_state_dict(state["model"])
        own.optimizer.load_state_dict(state["optimizer"])

    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=datetime.timedelta(seconds=5)),
        min_replica_size=2,
        load_state_dict=load,
        state_dict=lambda: {
            "model": own.model.state_dict(),
            "optimizer": own.optimizer.state_dict(),
        },
        replica_id=f"replica_{place.number}",
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        hostname="127.0.0.1",
        lighthouse_addr=place.meeting,
    )
    optimizer = torchft.Optimizer(manager, own.optimizer)
    while (done := manager.batches_committed()) < own.batches:
        optimizer.zero_grad()
        index = (done + (manager.participating_rank() or 0)) % own.batches
        own.backward(own.model, own.lines[index * BATCH :][:BATCH])
        # One bucket. The hook of torchft's own DDP raises when a step has failed.
        gradients: Any = [parameter.grad for parameter in own.model.parameters()]
        manager.allreduce(bucket := nn.utils.parameters_to_vector(gradients)).wait()
        nn.utils.vector_to_parameters(bucket, gradients)
        optimizer.step()
        if manager.batches_committed() > done and manager.is_participating():
            place.report.send(None)
    own.end()
    manager.shutdown()


def lighthouse(report: Connection, heartbeat_ms: int) -> None:
    server = importlib.import_module("torchft.coordination").LighthouseServer(
        bind="127.0.0.1:0",
        min_replicas=2,
        join_timeout_ms=60_000,
        heartbeat_timeout_ms=heartbeat_ms,
    )
    report.send("http://127.0.0.1:" + server.address().rsplit(":", 1)[1])
    time.sleep(24 * 3600)


@contextlib.contextmanager
def meeting_place(train: Callable[[Place], None], options: argparse.Namespace) -> Iterator[str]:
    """Empty where ranks meet at each other's addresses."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        if train is not with_torchft:
            yield f"{folder}/store" if train is fixed else ""
            return
        reader, writer = multiprocessing.Pipe(duplex=False)
        server = FORK.Process(target=lighthouse, args=(writer, options.torchft_heartbeat_ms))
        server.start()
        stack.callback(server.kill)
        yield reader.recv()


class Result(NamedTuple):
    """Of one training."""

    batches_a_second: float  # from when all ranks train
    step_ms: float
    pause_ms: float  # how much longer the step of a kill takes
    loss: float


def run(train: Callable[[Place], None], kills: bool, options: argparse.Namespace) -> Result:
    living: dict[Connection, tuple[Any, str]] = {}
    steps: dict[Connection, list[float]] = {}
    killed: list[float] = []
    with meeting_place(train, options) as meeting:

        def start() -> None:
            reader, writer = multiprocessing.Pipe(duplex=False)
            where = meeting or ",".join(address for _, address in living.values())
            process = FORK.Process(target=train, args=(Place(options, len(steps), where, writer),))
            process.start()
            writer.close()
            living[reader], steps[reader] = (process, reader.recv()), []

        loss, begin = None, 0.0
        try:
            for _ in range(options.ranks):
                start()
            while loss is None:
                for reader in living.keys() & wait(list(living), 0.02):
                    if loss is None and (loss := reader.recv()) is None:
                        steps[reader].append(time.monotonic())
                if not begin and all(steps.values()):
                    begin = time.monotonic()
                if (
                    kills
                    and begin
                    and time.monotonic() > begin + (len(killed) + 0.5) * options.every
                ):
                    living.pop(next(iter(living)))[0].kill()
                    killed.append(time.monotonic())
                    start()
        finally:
            for process, _ in living.values():
                process.kill()
    ends = sorted(end for own in steps.values() for end in own if end > begin)
    step = median(later - end for own in steps.values() for end, later in zip(own, own[1:]))
    # The step that was under way may have ended before anybody has missed the rank.
    after = [[end for end in ends if end > kill + step] for kill in killed]
    before = [[end for end in ends if end <= kill + step] for kill in killed]
    pauses = [max(0, new[0] - old[-1] - step) for old, new in zip(before, after) if new]
    return Result(len(ends) / (ends[-1] - begin), 1e3 * step, 1e3 * median(pauses or [0]), loss)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--ranks", type=int, default=4, choices=range(3, 9))
    parser.add_argument("--every", type=float, default=15, help="seconds between failures")
    parser.add_argument("--steps", type=int, default=450, help="if no rank fails")
    parser.add_argument("--sleep", type=float, default=0.1, help="seconds in each step")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--torchft-heartbeat-ms", type=int, default=1000, help="its default: 5000")
    options = parser.parse_args()
    os.environ.update(TERSUM_SECRET=secrets.token_hex(), TERSUM_INTERFACE="lo")
    os.environ.update(TERSUM_TRANSPORT="tcp", TERSUM_SPIN_US="0", GLOO_SOCKET_IFNAME="lo")

    ways = {"DDP on Tersum": fixed, "`elastic()`": elastic}
    if importlib.util.find_spec("torchft"):
        importlib.import_module("torchft")
        ways["torchft"] = with_torchft
    cases = [(way, kills) for way in ways for kills in [False, True][: 1 + (ways[way] != fixed)]]
    rounds = [
        [run(ways[way], kills, options) for way, kills in cases] for _ in range(options.rounds)
    ]
    results = [Result(*map(median, zip(*case))) for case in zip(*rounds)]
    print(
        "| | failures | a step | pace | pause after a kill | test loss |\n|---|---|---|---|---|---|"
    )
    for (way, kills), one in zip(cases, results):
        failures, pause = (
            (f"every {options.every:g} s", f"{one.pause_ms:.0f} ms") if kills else ("", "")
        )
        pace = 100 * one.batches_a_second / results[0].batches_a_second
        cells = way, failures, f"{one.step_ms:.1f} ms", f"{pace:.0f} %", pause, f"{one.loss:.3f}"
        print("|", " | ".join(cells), "|")


if __name__ == "__main__":
    main()
