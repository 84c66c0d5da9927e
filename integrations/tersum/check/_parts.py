"""The parts of tersum-check that all ranks run together. Each yields its lines of the report."""

from __future__ import annotations

import argparse
import collections
import contextlib
import itertools
import math
import os
import re
import socket
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from .. import __version__, _devices
from ..compare.text import Model, batch_of, read_text
from ..torch import _groups, _link, compress, overlap, statistics
from ..torch._counters import _own_host
from ..torch._gradients.exchange import Declared, Exchange
from ..torch._gradients.rules import Choice
from ..torch._replicas import digest
from ._machine import CheckError
from ._verdict import verdict, widths

_CPU = torch.device("cpu")
_SHAPES = ((256, 384), (67, 1001), (70_001,))
_LOSS_TOLERANCE = 0.05
_LONG_ENOUGH = 0.2  # seconds; in a transfer this long, start-up time is negligible
_REPEATS = 3  # Each measurement is repeated this often.
_SHARE_OF_LIMIT = 0.5  # the fraction of --limit that timing at the model's size may take
_WIDTHS = (4, 2, 1)  # These bit widths of lean are compared whenever lean is checked.


def _gradients_of(rank: int, dtype: torch.dtype) -> list[Tensor]:
    """Returns three random CPU tensors as test gradients, which are always the same for a rank.

    They have few significant bits, so their sum over the ranks does not depend on the order.
    """
    generator = torch.Generator().manual_seed(rank)
    whole = [torch.randn(shape, generator=generator).mul(30).round() for shape in _SHAPES]
    return [one.mul(2.0 ** -(torch.arange(one.shape[-1]) % 5)).to(dtype) for one in whole]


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
        # The times to average the model: with the user's backend, and compressed.
        self._exchanges_ms = 0.0, 0.0
        self._widths_ms: dict[int, float] = {}  # the same for each width of lean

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

    def _exchange(self, spec: str, gradients: list[Tensor]) -> Callable[[], object]:
        """Returns a function that averages `gradients` over the ranks in place, and waits for that.

        `spec` names the compressor. Both this call and the function are collective.
        """
        exchange = Exchange(self._tersum, Choice(spec, ";"), gradients[0].device)
        exchange.plan([Declared(f"g{i}", g.shape, g.dtype, i) for i, g in enumerate(gradients)])
        flat = [gradient.view(-1) for gradient in gradients]
        return lambda: exchange.submit(range(len(flat)), flat).wait()

    def _average(self, spec: str, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Averages fixed test gradients over the ranks on `device`, with the compressor `spec`.

        It returns the averages as one flat CPU tensor. This is a collective call.
        """
        gradients = [one.to(device) for one in _gradients_of(self._tersum.rank(), dtype)]
        self._exchange(spec, gradients)()
        return torch.cat([gradient.cpu().flatten() for gradient in gradients])

    def bits(self) -> Iterator[str]:
        """Averages test gradients in fp32 and bf16, uncompressed and compressed, and checks them.

        It yields each result's relative error against the all-reduce of the user's backend. Then it
        raises CheckError on all ranks if a result is not finite, is not bitwise identical on all
        ranks or on GPU and CPU, or is uncompressed and off by 2 % or more.
        """
        problems = []
        for dtype, spec in itertools.product((torch.float32, torch.bfloat16), ("none", self._spec)):
            own = torch.cat([g.flatten() for g in _gradients_of(self._tersum.rank(), dtype)])
            exact = own.float().to(self._device)
            dist.all_reduce(exact)
            exact = exact.cpu() / self._tersum.size()
            found, case = self._average(spec, dtype, self._device), f"{spec} in {dtype}"
            error = float((found.float() - exact).norm() / exact.norm())
            line = f"{case}: {error:.1%} away from the average by {self._backend_name}"
            line += "" if spec == "none" else ", which is the compression error"
            if not error < (0.02 if spec == "none" else math.inf):
                problems.append(line)
            if len(set(self._all_gather(digest(found)))) > 1:
                problems.append(f"{case} is not bitwise identical on all ranks")
            if self._device != _CPU:
                expected = self._average(spec, dtype, _CPU)
                differing = int((found != expected).sum())
                line += f"; {differing} of {found.numel()} elements differ from the CPU's"
                problems += [f"{case} is not bitwise identical on GPU and CPU"] * bool(differing)
            yield line
        self._raise_if_any(problems)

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
        if len(set(self._all_gather(digest(weights)))) > 1:
            problems.append("the replicas have different weights")
        self._raise_if_any(problems)

    def _seconds(self, function: Callable[[], object]) -> float:
        """Times `function` three times on all ranks together. This is a collective call.

        It returns the slowest rank's seconds in the fastest repetition, including the GPU's work.
        """
        times = []
        for _ in range(_REPEATS):
            self._all_gather(None)
            begin = time.perf_counter()
            function()
            if self._device != _CPU:
                torch.accelerator.synchronize()
            times.append(max(self._all_gather(time.perf_counter() - begin)))
        return float(min(times))

    def _widths(self) -> tuple[int, ...]:
        """Returns the bits per element at which the compressor `lean` is also timed: 4, 2 and 1.

        The result is empty unless --compressor is preset:lean, preset:tune, lean or lean:bits=N.
        """
        is_lean = re.fullmatch(r"preset:(lean|tune)|lean(:bits=\d)?", self._spec.strip())
        return _WIDTHS if is_lean else ()

    def _time_all_reduces(self, count: int) -> list[float]:
        """Returns the seconds that an all-reduce of about `count` elements takes in several ways.

        These are, in order: the user's backend, Tersum without compression, Tersum with the chosen
        compressor, and `lean` with each of _widths(). This is a collective call.
        """
        dtype = getattr(torch, self._options.dtype)
        values = torch.randn(math.ceil(count / 1024), 1024, dtype=dtype, device=self._device)
        specs = "none", self._spec, *(f"lean:bits={bits}" for bits in self._widths())
        seconds = [self._seconds(self._exchange(one, [values])) for one in specs]
        return [self._seconds(lambda: dist.all_reduce(values)), *seconds]

    def _time_model(self, element: int) -> tuple[int, list[float]]:
        """Times all-reduces of growing size, up to the model's size as --parameters gives it.

        It stops earlier if --megabytes or the time in --limit requires that. It returns the last
        element count, and the seconds that _time_all_reduces() gave for it. `element` is the size
        of an element in bytes. This is a collective call.
        """
        options = self._options
        most = math.ceil(min(options.parameters, options.megabytes * 2**20 / element))
        count = min(2**18, most)
        while max(seconds := self._time_all_reduces(count)) < _LONG_ENOUGH and count < most:
            count = min(4 * count, most)
        affordable = int(count * _SHARE_OF_LIMIT * options.limit / (_REPEATS * sum(seconds)))
        if count < most and (affordable >= most or affordable >= 2 * count):
            count = min(affordable, most)
            seconds = self._time_all_reduces(count)
        return count, seconds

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
            one = 8e-9 * _link.measure(single, first_two).bytes_per_second
        whole = 8e-9 * _link.measure(self._tersum, self._hosts).bytes_per_second
        return f"one flow carries {one:.3g} Gbit/s, and the whole link {whole:.3g} Gbit/s"

    def link(self) -> Iterator[str]:
        """Times all-reduces of up to the model's size, with the user's backend and with Tersum.

        It yields the times, and keeps them for gain(), scaled to the whole model. With several
        hosts it first compares the bandwidth of one TCP connection with that of all together.
        """
        options, hosts = self._options, len(self._hosts)
        if hosts > 1:
            yield self._compare_flows()
        element = getattr(torch, options.dtype).itemsize
        count, seconds = self._time_model(element)
        links = hosts if hosts > 1 else self._tersum.size()
        # This is the least that an all-reduce must send over each link.
        gigabits = 8e-9 * count * element * 2 * (links - 1) / links
        between = "hosts" if hosts > 1 else "the ranks of one host"
        share = min(1, count / options.parameters)
        yield (
            f"all-reduce of {count * element / 2**20:.4g} MiB in {options.dtype}, "
            f"{100 * share:.3g} % of the model, between {between}:"
        )
        for way, time_ in zip((self._backend_name, "Tersum, dense"), seconds):
            yield f"  {1e3 * time_:.1f} ms with {way}: {gigabits / time_:.3g} Gbit/s"
        yield f"  {1e3 * seconds[2]:.1f} ms with Tersum, {self._spec}"
        self._exchanges_ms = 1e3 * seconds[0] / share, 1e3 * seconds[2] / share
        self._widths_ms = {bits: 1e3 * s / share for bits, s in zip(self._widths(), seconds[3:])}

    def gain(self) -> Iterator[str]:
        """Yields report lines that estimate whether compression would speed up a training step.

        It uses the times that link() has measured, and does not communicate.
        """
        model = self._options.parameters, self._options.compute_ms
        if self._widths_ms:
            yield widths(self._options.compute_ms, self._widths_ms)
        yield verdict(self._spec, self._backend_name, *model, self._exchanges_ms)

    def leave(self) -> Iterator[str]:
        """Waits for all ranks, and destroys the process groups. It yields no lines."""
        self._all_gather(None)
        dist.destroy_process_group()
        yield from ()
