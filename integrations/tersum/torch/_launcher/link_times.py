"""Estimates how long a step's gradient exchange takes, for the launcher's start line.

The link between hosts is measured through Tersum's own communicator, with CPU tensors. The
program's backend is never called, because its ranks may be in the middle of their own collectives.
"""

from __future__ import annotations

import functools
import json
import math
import os
import subprocess
import tempfile
import time
import weakref
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from ..._paths import environment_for, program
from .. import _groups, _marks
from .._attach import Attachment
from .._counters import _own_host
from .._gradients.rules import Choice
from .._gradients.tap import all_parameters
from .._private_fsdp import sharded_units
from .._wrappers import is_deepspeed, is_fsdp1, is_sharded

RDMA_DEVICES = Path("/sys/class/infiniband")

_SMALLEST_PROBE, _LARGEST_PROBE = 32 << 10, 32 << 20
_LONG_ENOUGH = 0.08  # a probe that takes this many seconds beyond the latency has filled the link
_PROBING_SECONDS = 0.25  # no further probe starts after this time
_PLANNER_SECONDS = 10
_FAST_RDMA = 100e9 / 8
_LEAST_GAIN = 1.1


class Link(NamedTuple):
    """The bandwidth of a host's network link, as one process group has measured it."""

    bytes_per_second: float
    is_lower_bound: bool  # the probes were too short to fill it
    probed_bytes: float  # the bytes that the host has sent for the measurement
    hosts: int
    ranks: int


class GradientSizes(NamedTuple):
    """The size of a whole model's gradients, and how they are reduced."""

    elements: int
    size: int  # bytes
    is_scattered: bool  # each rank gets only its shard of the sum
    on_gpus: bool
    owners_in_flight: float = 1  # the fraction of the ranks that own the gradients in flight


# The models of one set of process groups share one measurement.
_links: weakref.WeakKeyDictionary[Any, dict[tuple[int, ...], Link | None]]
_links = weakref.WeakKeyDictionary()


def _timed_all_reduce(backend: _groups.Backend, size: int) -> float:
    """Runs an all-reduce of `size` bytes, and returns the slowest rank's seconds. Collective."""
    values = torch.zeros(size // 4, dtype=torch.float32, device="cpu")
    seconds = torch.zeros(1, dtype=torch.float64, device="cpu")
    _groups.all_reduce(backend, seconds)  # all ranks start together
    begin = time.perf_counter()
    _groups.start(backend, "all_reduce", values, may_spoil=True).wait()
    seconds[0] = time.perf_counter() - begin
    _groups.all_reduce(backend, seconds, "max")
    return float(seconds)


def measure(backend: _groups.Backend, hosts: int, groups: float, largest: int) -> Link:
    """Measures and returns the bandwidth between hosts, by timing all-reduces. Collective.

    Their size doubles, which uses up any burst allowance, until one lasts long enough to saturate
    the link, or about a quarter of a second is spent. The last one gives the result.

    hosts: The number of hosts that the ranks of `backend` are on.
    groups: How many such process groups share a host's link, and measure at the same time.
    largest: The size in bytes beyond which the all-reduces stop growing.
    """
    latency = _timed_all_reduce(backend, 4)
    size, spent = _SMALLEST_PROBE, 3 * latency
    while True:
        seconds = _timed_all_reduce(backend, size)
        spent += seconds + 2 * latency
        is_full = seconds >= _LONG_ENOUGH + 8 * latency
        if is_full or spent >= _PROBING_SECONDS or 2 * size > min(largest, _LARGEST_PROBE):
            break
        size *= 2
    on_link = 2 * (hosts - 1) / hosts * groups
    is_lower_bound = not is_full and seconds < 8 * latency
    probed = on_link * (2 * size - _SMALLEST_PROBE)
    return Link(on_link * size / seconds, is_lower_bound, probed, hosts, backend.size())


def _link_of(backends: list[_groups.Backend], size: int) -> Link | None:
    """Measures the bandwidth of each group that spans several hosts. Collective.

    Returns the result of the group with the most hosts, or None if each is within one host.

    backends: Those of the process groups that together connect the model's ranks.
    size: The bytes of the model's gradients, which limit the size of the test messages.
    """
    own = _own_host()
    of_model = [own]
    for backend in backends:
        of_model = [one for some in _groups.all_gather_json(backend, of_model) for one in some]
    links = []
    for backend in backends:
        answers = _groups.all_gather_json(backend, [own, size])
        hosts, groups = [host for host, _ in answers], of_model.count(own)
        if len(set(hosts)) > 1:  # Together, the probes send at most one step's dense gradients.
            groups //= hosts.count(own)
            largest = min(its_size for _, its_size in answers) * len(hosts) // len(of_model) // 2
            links.append(measure(backend, len(set(hosts)), max(1, groups), largest))
    return max(links, key=lambda link: link.hosts, default=None)


def _reduced_dtype(model: Any) -> torch.dtype | None:
    """Returns the dtype in which the framework reduces gradients, or None for each parameter's own.

    For FSDP2 it is the dtype that most trainable parameters are reduced in.
    """
    dtype: torch.dtype | None = None
    if is_deepspeed(model):
        dtype = model.communication_data_type
    elif is_fsdp1(model):
        dtype = model.mixed_precision.reduce_dtype or model.mixed_precision.param_dtype
    else:
        units = [unit for one in filter(is_sharded, model.modules()) for unit in sharded_units(one)]
        found = [unit.dtype_of(index) for unit in units for index in unit.trainable()]
        dtype = max(set(found), key=found.count, default=None)
    return dtype


def _gradients_of(model: Any, groups: int) -> GradientSizes:
    """Returns the size of the whole, unsharded model's gradients, and how they are reduced.

    groups: The number of process groups that reduce them in turn, such as 2 for hybrid sharding.
    """
    trained = [one for one in all_parameters(model) if one.requires_grad]
    shards = model.world_size if is_fsdp1(model) and _is_split(model) else 1
    counts = [shards * getattr(one, "ds_numel", one.numel()) for one in trained]
    dtype = _reduced_dtype(model)
    size = sum(count * (dtype or one.dtype).itemsize for count, one in zip(counts, trained))
    owners = 1.0
    if is_deepspeed(model):
        is_scattered = model.zero_optimization_stage() > 0
        owners = _owners_in_flight(model, counts)
    elif is_fsdp1(model):
        is_scattered = _is_split(model) and groups == 1
    else:
        placements = [one.placements[0] for one in trained if hasattr(one, "placements")]
        is_scattered = bool(placements) and not any(one.is_replicate() for one in placements)
    on_gpus = any(one.device.type != "cpu" for one in trained) or _has_nccl()
    return GradientSizes(sum(counts), size, is_scattered, on_gpus, owners)


def _owners_in_flight(engine: Any, counts: list[int]) -> float:
    """Returns about which fraction of a DeepSpeed engine's ranks receive gradients at a time.

    ZeRO 2 has a bucket in flight, or two gradients. The other stages send to all ranks at once.

    counts: The number of elements of each trained parameter.
    """
    if engine.zero_optimization_stage() != 2 or not any(counts):
        return 1
    elements = max(int(engine.zero_reduce_bucket_size()), 2 * max(counts))
    if engine.zero_round_robin_gradients():
        return min(1, elements / max(counts) / int(engine.seq_dp_world_size))
    return min(1, elements / sum(counts))


def _is_split(fsdp1: Any) -> bool:
    """Returns whether a FullyShardedDataParallel shards its parameters at all."""
    return bool(fsdp1.sharding_strategy.name != "NO_SHARD")


def _has_nccl() -> bool:
    """Returns whether the default process group uses NCCL."""
    return dist.is_initialized() and "nccl" in str(dist.get_backend())


def rdma_bytes_per_second() -> float:
    """Returns the total nominal rate of this host's active InfiniBand and RoCE ports.

    It is 0 if NCCL_IB_DISABLE turns them off, or if the rates cannot be read.
    """
    if os.environ.get("NCCL_IB_DISABLE", "0") not in ("", "0"):
        return 0
    try:
        ports = RDMA_DEVICES.glob("*/ports/*")
        active = [port for port in ports if "ACTIVE" in (port / "state").read_text()]
        return sum(float((port / "rate").read_text().split()[0]) for port in active) * 1e9 / 8
    except (OSError, ValueError, IndexError):
        return 0


@functools.cache
def _seconds_per_element(spec: str, link: Link, on_gpus: bool) -> float | None:
    """Returns the estimated seconds per element of an all-reduce with the compressor `spec`.

    It runs the program tersum-plan, for at most 10 seconds, and caches the result. Returns None if
    that is not installed, fails, or has no estimate for this spec.
    """
    with tempfile.NamedTemporaryFile("w", suffix=".csv", encoding="utf-8") as table:
        table.write("name,numel,gap_us\nweight,1048576,1000\n")
        table.flush()
        words = [table.name, "--ranks", link.hosts, "--gbit", 8e-9 * link.bytes_per_second]
        words += ["-c", spec, "--sync", "none", "--json", *["--gpu"] * on_gpus]
        try:
            # The launcher's variables are left out, or the tool would wait for the other ranks.
            variables = environment_for("tersum-plan")
            answer = subprocess.run(
                [str(word) for word in (program("tersum-plan"), *words)],
                env={name: variables[name] for name in ("LD_LIBRARY_PATH",) if name in variables},
                capture_output=True,
                timeout=_PLANNER_SECONDS,
                check=True,
            )
            rows = json.loads(answer.stdout)["compressors"]
        except (OSError, ValueError, subprocess.SubprocessError):
            return None
    # The table has no shapes, so the tool treats compressors for matrices as dense.
    is_known = rows[-1]["sent_ratio"] != rows[0]["sent_ratio"]
    return 4e-9 * float(rows[-1]["ns_per_byte"]) if is_known else None


def _imbalance(hosts: int, owners_in_flight: float, spec: str) -> float:
    """Returns how many times longer gradients take than if all links were equally busy.

    The owners' links carry a payload from each other host. With a stateless quantiser the others
    send one sum instead, and only the owner's outgoing link is idle.
    """
    is_cast = spec.partition("+")[0].strip() in ("none", "bf16", "fp16")
    is_relayed = owners_in_flight < 1 and not (is_cast or Choice(spec, ";").can_keep_state)
    return min(1 / owners_in_flight, hosts / (hosts - 1) if is_relayed else hosts)


def _duration(seconds: float) -> str:
    """Formats a time in s or ms."""
    value, unit = (seconds, "s") if seconds >= 1 else (1e3 * seconds, "ms")
    return f"{value:.{0 if value >= 10 else 1}f} {unit}"


def _rate(bytes_per_second: float) -> str:
    """Formats a bandwidth in Gbit/s or Mbit/s."""
    megabits = 8e-6 * bytes_per_second
    return f"{megabits / 1e3:.3g} Gbit/s" if megabits >= 999.5 else f"{megabits:.3g} Mbit/s"


def forecast(link: Link, gradients: GradientSizes, spec: str, rdma: float) -> str:
    """Returns sentences with the link's bandwidth and the expected time for a step's gradients.

    They compare an uncompressed ring with Tersum, if there is an estimate for that, and warn if
    compression saves no time. For a compressor it runs the program tersum-plan.

    spec: The compressor spec, or "none".
    rdma: The bytes per second that the program's own backend can send over RDMA, or 0.
    """
    phases, rate = 1 if gradients.is_scattered else 2, link.bytes_per_second
    ring = phases * (link.ranks - 1) / link.ranks * gradients.size / max(rate, rdma)
    ours = phases * (link.hosts - 1) / link.hosts * gradients.size / rate
    if spec != "none":
        each = _seconds_per_element(spec, link, gradients.on_gpus)
        ours = math.nan if each is None else phases / 2 * gradients.elements * each
    ours *= _imbalance(link.hosts, gradients.owners_in_flight, spec)
    words = f"The link carries {'at least' if link.is_lower_bound else 'about'} {_rate(rate)} "
    words += f"(measured with {link.probed_bytes / 1e6:.3g} MB), so a step's gradients should take "
    words += f"{_duration(ring)} with a dense ring" + f" over {_rate(rdma)} of RDMA" * (rdma > rate)
    words += "" if math.isnan(ours) else f" and {_duration(ours)} with Tersum"
    words += ", not counting the weights" * gradients.is_scattered
    if spec != "none" and (rdma >= _FAST_RDMA or ring < _LEAST_GAIN * ours):
        words += ". Warning: compression saves no time on this link"
    return words


def describe(attachment: Attachment) -> str:
    """Returns text on the bandwidth and the expected times, for the launcher's line about a model.

    It is collective: the first call for a set of process groups measures the bandwidth. The text
    begins with ". ", and is a warning if the ranks share one host. It is "" on ranks other than 0,
    under sync(), with one rank, on one host without compression, and if a rank lacks the launcher.
    """
    options = attachment.options
    if options.sync or attachment.size == 1:
        return ""
    if _marks.without_launcher(attachment.groups or [None]):
        return ""
    backends = attachment._backends or [_groups.backend_of()]
    gradients = _gradients_of(attachment.model(), len(backends))
    known, key = _links.setdefault(backends[0], {}), tuple(map(id, backends))
    if key not in known:
        known[key] = _link_of(backends, gradients.size)
    link = known[key]
    if dist.get_rank() != 0 or (link is None and options.is_dense):
        return ""
    if link is None:
        way = "NVLink" if gradients.on_gpus else "shared memory"
        return f". Warning: its ranks share one host, and compression saves no time over {way}"
    spec = options.compressor or os.environ.get("TERSUM_COMPRESSOR", "").strip() or "none"
    has_rules = bool(options.rules or os.environ.get("TERSUM_COMPRESSOR_RULES"))
    words = forecast(link, gradients, spec, rdma_bytes_per_second() if _has_nccl() else 0)
    return f". {words}" + ". This estimate ignores compressor rules" * has_rules
