"""The parts of tersum-check that all ranks run together. Each yields its lines of the report."""

from __future__ import annotations

import argparse
import collections
import contextlib
import math
import os
import re
import socket
import time
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from .. import __version__, _devices
from .._library import Error
from .._tensors import digest_of
from ..compare.text import Model, batch_of, read_text
from ..torch import _groups, _link, _trial, compress, overlap, statistics
from ..torch._attach.estimates import choices
from ..torch._attach.estimates.choices import BACKEND, NONE, PLAIN, Choices, Facts
from ..torch._attach.sizes import GradientSizes
from ..torch._compressed import compressed_bytes
from ..torch._counters import _own_host
from ..torch._votes import Objection, Voters
from ..torch._weights import DELTA, DELTA_ON_GPU
from ._machine import CheckError
from ._verdict import Measured, verdict, widths

_CPU = torch.device("cpu")
_LOSS_TOLERANCE = 0.05
_CHECKED_BYTES = 1 << 20
_WIDTHS = (4, 2, 1)  # These bit widths of lean are compared whenever lean is checked.
# The link is timed in so many rounds, as far as they fit into these shares of the time limit.
_ROUND_LIMITS = (math.inf, 0.7, 0.5, 0.3, 0.3)


def _plain_spec(spec: str) -> str:
    """Returns "none" or "lean:bits=N" for each spelling of these, and other specs as they are."""
    words = "".join(spec.lower().split())
    if words == NONE:
        return NONE
    if not re.fullmatch(r"preset:(lean|tune)|lean(:[^+|]*)?", words):
        return spec
    sample = torch.empty(4096, dtype=torch.float32, device=_CPU)
    by_size = {compressed_bytes(f"lean:bits={n}", sample): f"lean:bits={n}" for n in range(1, 5)}
    try:
        return by_size[compressed_bytes(spec, sample)]
    except Error:  # The trial reports what is wrong with it.
        return spec


class Job:
    """The tests ("parts") of tersum-check that all ranks run together, and their shared state.

    Each public method is one test: a generator that makes collective calls, and yields lines of the
    report. They must run in the order in which they are defined.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        """Stores `options`, the parsed command line of tersum-check. It does not connect yet."""
        self._options, self._spec = options, options.compressor
        self._device, self._backend_name = _CPU, ""
        self._hosts: list[list[int]] = []  # the ranks of each host
        self._tersum: Any = None  # Tersum's backend
        self._facts: Facts | None = None  # of the user's model
        self._seconds: dict[str, Measured] = {}  # for each byte of it, by plain spec or other way

    def _all_gather(self, value: Any) -> list[Any]:
        """Returns the `value` of every rank, in rank order. This is a collective call."""
        return _groups.all_gather_json(self._tersum, value)

    def _raise_if_any(self, problems: list[str]) -> None:
        """Raises CheckError on all ranks if any rank has a problem. This is a collective call.

        The message gives the first problem of the lowest such rank, and the number of problems.
        """
        found = [(r, one) for r, all_ in enumerate(self._all_gather(problems)) for one in all_]
        if found:
            raise CheckError(f"{found[0][1]}, on rank {found[0][0]} (problems: {len(found)})")

    def _take_device(self) -> Iterator[str]:
        """Selects this rank's device: the CPU, or a GPU by LOCAL_RANK, which becomes current.

        If the host has more ranks than GPUs, it yields a report line, and sets TERSUM_HOST_ID and
        NCCL_HOSTID, unless they are set, so that each rank counts as a separate host. Raises
        ValueError if there is no device of the kind that --device names.
        """
        gpu = torch.accelerator.current_accelerator(check_available=True)
        usual = gpu.type if gpu is not None and _devices.is_gpu(gpu) else "cpu"
        kind = self._options.device or usual
        if kind == "cpu":
            return
        if kind != usual:
            raise ValueError(f"PyTorch finds no {kind} device: use --device {usual}")
        count, local = torch.accelerator.device_count(), int(os.environ.get("LOCAL_RANK", 0))
        if int(os.environ.get("LOCAL_WORLD_SIZE", 1)) > count:
            os.environ.setdefault("TERSUM_HOST_ID", f"{socket.gethostname()}-{local}")
            yield "ranks share GPUs, so each counts as a host of its own"
        if "TERSUM_HOST_ID" in os.environ:  # NCCL refuses two ranks of a host on one GPU
            os.environ.setdefault("NCCL_HOSTID", os.environ["TERSUM_HOST_ID"])
        self._device = torch.device(kind, local % count)
        torch.accelerator.set_device_index(self._device.index)

    def join(self) -> Iterator[str]:
        """Selects the device, creates the default process group, and connects Tersum's backend.

        It yields report lines about the ranks, hosts, devices and versions. It is collective.
        """
        yield from self._take_device()
        self._backend_name = self._options.backend or ("gloo" if self._device == _CPU else "nccl")
        dist.init_process_group(self._backend_name)
        dist.all_reduce(torch.ones(1, device=self._device))
        self._tersum = _groups.backend_of()
        names = self._all_gather(_own_host())
        self._hosts = _link.members_of(names)
        yield f"{len(names)} ranks, hosts: {len(self._hosts)}, backend {self._backend_name}"
        name = torch.cuda.get_device_name() if self._device.type == "cuda" else self._device.type
        kinds = self._all_gather(f"{name}, Tersum {__version__}, PyTorch {torch.__version__}")
        for kind, count in collections.Counter(kinds).items():
            yield f"{count} x {kind}"

    def _try(self, shape: _trial.Shape) -> _trial.Result:
        """Runs the trial of TERSUM_AUTO, and raises CheckError on all ranks if it objects."""
        world: Any = dist.group.WORLD
        most = min(shape.most_bytes, int(self._options.megabytes * 2**20))
        try:
            return _trial.run(Voters([world]), world, shape._replace(most_bytes=most), self._device)
        except Objection as objection:
            raise CheckError(str(objection).partition(". Please")[0]) from None

    def bits(self) -> Iterator[str]:
        """Runs the trial for a replicated model in fp32, and for a sharded one in bf16.

        It yields each average's relative error against that of the user's backend.
        """
        specs = (self._spec,) if _plain_spec(self._spec) != NONE else ()
        replicated = _trial.Shape(torch.float32, _CHECKED_BYTES, specs)
        sharded = replicated._replace(dtype=torch.bfloat16, is_scattered=True, is_all_reduced=False)
        if len(self._hosts) > 1:
            deltas = (DELTA,) if self._device == _CPU else (DELTA, DELTA_ON_GPU)
            sharded = sharded._replace(weight_bytes=_CHECKED_BYTES, deltas=deltas)
        for name, shape in ("all-reduce", replicated), ("reduce-scatter", sharded):
            for spec, error in self._try(shape).errors.items():
                line = f"{name} with {spec} in {shape.dtype}: {error:.1%} away from the average by "
                yield (
                    line + self._backend_name + ", which is the compression error" * (spec != NONE)
                )
        if self._device != _CPU:
            yield "all these averages are bitwise identical on GPU and CPU"
        if sharded.deltas:
            yield f"the weights that delta gathers are bitwise identical to {self._backend_name}'s"

    def _train(self, is_compressed: bool) -> tuple[list[float], DistributedDataParallel]:
        """Trains a new small DDP transformer for --steps steps. This is a collective call.

        It returns each step's loss, averaged over the ranks, and the model. With `is_compressed` it
        uses compress() with the chosen compressor, and overlap().
        """
        text, letters = read_text()
        torch.manual_seed(0)
        model = DistributedDataParallel(Model(letters).to(self._device))
        optimizer: Any = torch.optim.AdamW(model.parameters(), lr=2e-3)
        steps = math.ceil(self._options.steps)
        if is_compressed:
            compress(model, self._spec)
            optimizer = overlap(optimizer, model)
        generator, losses = torch.Generator().manual_seed(self._tersum.rank()), []
        for _ in range(steps):
            pieces, following = (part.to(self._device) for part in batch_of(text, 4, generator))
            scores = model(pieces).flatten(0, 1)
            loss = torch.nn.functional.cross_entropy(scores, following.flatten())
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            # This collective runs while gradients are in flight.
            dist.all_reduce(total := loss.detach().clone())
            losses.append(total.item() / self._tersum.size())
        return losses, model

    def train(self) -> Iterator[str]:
        """Trains a small DDP transformer without and with compression, and yields the losses.

        Then it raises CheckError on all ranks if the last losses differ by more than 5 %, or if
        compression has left the ranks with different weights.
        """
        dense, _ = self._train(False)
        losses, model = self._train(True)
        weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
        counters = statistics(model)
        yield f"loss {dense[0]:.3f} at first; after {len(dense)} steps:"
        yield f"  {dense[-1]:.3f} with {self._backend_name} alone"
        link = "link_" * (len(self._hosts) > 1)
        sent = sum(self._all_gather(counters[f"{link}sent_bytes"]))
        share = sent / sum(self._all_gather(counters[f"{link}dense_bytes"]))
        which = "a ring's bytes between hosts" if link else "the bytes"
        yield f"  {losses[-1]:.3f} with {self._spec} and overlap(), on {share:.0%} of {which}"
        problems = []
        if not abs(losses[-1] - dense[-1]) <= _LOSS_TOLERANCE * dense[-1]:
            problems.append(f"the losses differ by more than {_LOSS_TOLERANCE:.0%}")
        if len(set(self._all_gather(digest_of(weights)))) > 1:
            problems.append("the replicas have different weights")
        self._raise_if_any(problems)

    def _widths(self) -> tuple[int, ...]:
        """Returns the bits per element at which the compressor `lean` is also timed: 4, 2 and 1.

        The result is empty unless --compressor is some spelling of lean:bits=N.
        """
        return _WIDTHS if re.fullmatch(r"lean:bits=\d", _plain_spec(self._spec)) else ()

    def _compare_flows(self) -> str:
        """Returns a report line with the bandwidth between hosts, as the launcher measures it.

        It measures one TCP connection ("flow") between the first two hosts, and then all ranks at
        once, with their usual connections. This is a collective call.
        """
        world: Any = dist.group.WORLD
        before = os.environ.get("TERSUM_CONNECTIONS", "")  # empty stands for the default
        os.environ["TERSUM_CONNECTIONS"] = "1"
        single = _groups.join(world, "one-flow")
        os.environ["TERSUM_CONNECTIONS"] = before
        with contextlib.closing(single.communicator):
            first_two = [ranks[:1] for ranks in self._hosts[:2]]
            one = 8e-9 * _link.measure(single, first_two).rate
        whole = 8e-9 * _link.measure(self._tersum, self._hosts).rate
        return f"one flow carries {one:.3g} Gbit/s, and the whole link {whole:.3g} Gbit/s"

    def _time_in_rounds(self, shape: _trial.Shape, begin: float) -> list[dict[str, float]]:
        """Returns the seconds of several trials, each of which times all ways. This is collective.

        begin: when the time limit has begun, by time.monotonic().
        """
        rounds: list[dict[str, float]] = []
        predicted = 0.0  # the seconds from `begin` to the end of another round
        for share in _ROUND_LIMITS:
            if predicted > share * self._options.limit:
                break
            before = time.monotonic()
            _trial.forget()
            rounds.append(self._try(shape).seconds)
            predicted = max(self._all_gather(2 * time.monotonic() - before - begin))
        return rounds

    def link(self) -> Iterator[str]:
        """Runs the trial for the user's model, and yields its times scaled to the whole model.

        With several hosts it first compares the bandwidth of one TCP connection with that of all.
        """
        options, hosts, ranks = self._options, len(self._hosts), self._tersum.size()
        begin, own = time.monotonic(), _plain_spec(self._spec)
        if hosts > 1:
            yield self._compare_flows()
        dtype, count = getattr(torch, options.dtype), math.ceil(options.parameters)
        size = count * dtype.itemsize
        specs = dict.fromkeys([own, *(f"lean:bits={bits}" for bits in self._widths())])
        specs.pop(NONE, None)
        rounds = self._time_in_rounds(_trial.Shape(dtype, size, tuple(specs)), begin)
        self._seconds = {way: Measured.of([one[way] for one in rounds]) for way in rounds[0]}
        gradients = GradientSizes(count, size, False, self._device != _CPU)
        self._facts = Facts(hosts, ranks, gradients, None, 1, ranks // hosts)
        links = hosts if hosts > 1 else ranks
        gigabits = 8e-9 * 2 * (links - 1) / links  # the least that each link carries for a byte
        between = "hosts" if hosts > 1 else "the ranks of one host"
        yield f"all-reduce of {size / 2**20:.4g} MiB in {options.dtype}, between {between}:"
        names = {own: f"Tersum, {self._spec}", NONE: "Tersum, dense"}
        for way in dict.fromkeys([_trial.REDUCE, NONE, own]):
            median, times = self._seconds[way].median, [1e3 * size * one[way] for one in rounds]
            rate = f": {gigabits / median:.3g} Gbit/s" if way in (_trial.REDUCE, NONE) else ""
            line = f"  {1e3 * size * median:.1f} ms with {names.get(way, self._backend_name)}{rate}"
            yield f"{line} (rounds: {min(times):.1f} to {max(times):.1f} ms)"
        if len(rounds) == 1:
            yield "there was time for only one round, so the noise is not known: raise --limit"
        else:
            yield f"these are medians of {len(rounds)} rounds, whose spread is the noise"

    def gain(self) -> Iterator[str]:
        """Yields report lines that estimate whether compression would speed up a training step.

        It uses the times that link() has measured, and does not communicate.
        """
        if (facts := self._facts) is None:
            raise CheckError("there is no estimate without the times of the link")
        own = _plain_spec(self._spec)
        medians, lows, highs = (dict(zip(self._seconds, x)) for x in zip(*self._seconds.values()))

        def milliseconds(spec: str) -> Measured:
            """Returns the time of a step's exchange with this compressor, or with the backend."""
            chosen = Choices(spec, NONE, NONE)
            cases = (facts._replace(seconds=one) for one in (medians, lows, highs))
            median, low, high = (1e3 * choices.step_seconds(one, chosen) for one in cases)
            return Measured(median, low, math.inf if math.isnan(high) else high)  # 0 times infinity

        def is_left_alone(ours: dict[str, float], theirs: dict[str, float]) -> bool:
            """Returns TERSUM_AUTO's choice for these times of Tersum and of the backend."""
            case = facts._replace(seconds={**ours, _trial.REDUCE: theirs[_trial.REDUCE]})
            return choices.best_of(case, choices.offers(case, own, Choices())) == PLAIN

        if self._widths():
            times = {bits: milliseconds(f"lean:bits={bits}") for bits in self._widths()}
            yield widths(self._options.compute_ms, times)
        action = "decide by chance, since its choice lies within the noise"
        if (is_left := is_left_alone(lows, highs)) == is_left_alone(highs, lows):
            action = "leave this model alone" if is_left else "compress this model"
        yield f"under DDP, TERSUM_AUTO={self._spec} would {action}"
        model = self._options.parameters, self._options.compute_ms
        exchanges = milliseconds(BACKEND), milliseconds(own)
        yield verdict(self._spec, self._backend_name, *model, exchanges)

    def leave(self) -> Iterator[str]:
        """Waits for all ranks, and destroys the process groups. It yields no lines."""
        self._all_gather(None)
        dist.destroy_process_group()
        yield from ()
