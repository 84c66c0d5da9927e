"""What one rank measures for ledger.py: the counts of a training step on the simulated GPU.

The model is a stack of square bf16 layers, and the optimizer changes a chosen part of its weights.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import gc
import importlib
import logging
import sys
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import tersum.torch
import torch
import torch.distributed as dist
from tersum._work import Work
from tersum.torch._weights.delta import Deltas
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

ENTRIES = ("fsdp2", "fsdp1", "zero1", "zero2", "zero3")
# The argument weights= of each way that uses preset:lean. "plain" is the framework alone.
WEIGHTS = {"lean": "none", "delta": "delta", "delta-gpu": "delta:share=gpu"}
CHANGING = 0.05
_FLOWS = ("to_device", "to_host", "between_devices", "waits")
_THREADS = ("tersum-engine",)

Counts = dict[str, float]


class Setup(NamedTuple):
    """A model, and how it is trained."""

    entry: str
    way: str
    layers: int
    width: int
    lora: bool = False
    offload: bool = False
    micro_batches: int = 1  # FSDP's loop marks all but the last, and DeepSpeed counts them
    accumulation: str = "none"

    @property
    def model_bytes(self) -> int:
        """Returns the size of all weights."""
        return 2 * self.layers * self.width * (self.width + 2 * self.lora)


class Layer(nn.Module):
    """A square matrix. With `lora` it is frozen, and an adapter of rank 1 learns beside it."""

    def __init__(self, width: int, lora: bool) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(width, width) / width**0.5, requires_grad=not lora)
        self.adapter = nn.ParameterList(torch.randn(width) / width for _ in range(2 * lora))

    def forward(self, x: Tensor) -> Tensor:
        y = x @ self.weight
        return y + (x * self.adapter[0]).sum() * self.adapter[1] if self.adapter else y


@functools.cache
def _draws(count: int, device: torch.device) -> Tensor:
    return torch.rand(count + 1024, generator=torch.Generator().manual_seed(count)).to(device)


class Nudge(torch.optim.Optimizer):
    """Moves the part `changing` of the weights to a near bf16 value, as fine-tuning does."""

    def __init__(self, parameters: Any) -> None:
        super().__init__([one for one in parameters if one.requires_grad], {"lr": 0.0})
        self.changing, self._steps = 0.0, 0

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        self._steps += 1
        for parameter in (one for group in self.param_groups for one in group["params"]):
            own = getattr(parameter, "_local_tensor", parameter).view(-1)
            draws = _draws(len(own), own.device)[self._steps :][: len(own)]
            signs = (draws < self.changing).float() - 2 * (draws < self.changing / 2)
            own.mul_((1 + signs / 128).to(own.dtype))


@functools.cache
def _deepspeed() -> Any:
    deepspeed = importlib.import_module("deepspeed")
    importlib.import_module("deepspeed.runtime.zero.stage3")
    importlib.import_module("simgpu_torch.deepspeed_accelerator").install()
    for name, module in list(sys.modules.items()):  # this only prints, but collects garbage first
        if name.startswith("deepspeed.") and "see_memory_usage" in vars(module):
            vars(module)["see_memory_usage"] = lambda *_, **__: None
    deepspeed.utils.logger.setLevel(logging.ERROR)
    deepspeed.init_distributed(dist.get_backend(), auto_mpi_discovery=False)
    return deepspeed


def _with_zero(net: nn.Module, setup: Setup) -> tuple[Any, Nudge]:
    zero = {
        "stage": int(setup.entry[-1]),
        "reduce_bucket_size": 2 * setup.width**2,
        "stage3_param_persistence_threshold": setup.width,
        "stage3_prefetch_bucket_size": setup.width**2,
        "stage3_max_reuse_distance": 0,
        "offload_optimizer": {"device": "cpu" if setup.offload else "none"},
    }
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": setup.micro_batches,
        "bf16": {"enabled": True},
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": zero,
    }
    optimizer = Nudge(net.parameters())
    return _deepspeed().initialize(model=net, optimizer=optimizer, config=config)[0], optimizer


def _sharded(setup: Setup, device: torch.device) -> tuple[Any, Nudge]:
    torch.manual_seed(0)
    layers = [Layer(setup.width, setup.lora) for _ in range(setup.layers)]
    model: Any = nn.Sequential(*layers).bfloat16()
    if setup.entry.startswith("zero"):
        return _with_zero(model, setup)
    if setup.entry == "fsdp1":
        warnings.filterwarnings("ignore", module="torch")  # of deprecation and frozen parameters
        model = fsdp.FullyShardedDataParallel(
            model,
            auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy([Layer]),
            cpu_offload=fsdp.CPUOffload(setup.offload),
            device_id=device,
            use_orig_params=True,
        )
    else:
        mesh = init_device_mesh(device.type, (dist.get_world_size(),))
        policy = fsdp.CPUOffloadPolicy() if setup.offload else fsdp.OffloadPolicy()
        for module in (*layers, model):
            fsdp.fully_shard(module, mesh=mesh, offload_policy=policy)
    return model, Nudge(model.parameters())


def thread_seconds() -> dict[int, tuple[str, float]]:
    """Returns the name and the CPU time of Tersum's threads, by their numbers."""
    found = {}
    for thread in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # it has just ended
            name = (thread / "comm").read_text().strip()
            if name in _THREADS:
                found[int(thread.name)] = (
                    name,
                    int((thread / "schedstat").read_text().split()[0]) / 1e9,
                )
    return found


def busiest_since(before: dict[int, tuple[str, float]]) -> Counts:
    """Returns the CPU seconds of the busiest thread of each kind since thread_seconds()."""
    most = dict.fromkeys(_THREADS, 0.0)
    for thread, (name, seconds) in thread_seconds().items():
        most[name] = max(most[name], seconds - before.get(thread, (name, 0.0))[1])
    return most


@contextlib.contextmanager
def _watching(counts: collections.Counter[str], seen: set[Deltas]) -> Iterator[None]:
    """Counts the waits of the host for other ranks, and the bytes that `delta` gathers."""
    wait, all_gather = Work.wait, Deltas.all_gather

    def counted_wait(work: Work, timeout: Any = None) -> Any:
        counts["peer_waits"] += 1
        return wait(work, timeout)

    def counted_gather(deltas: Deltas, key: str, output: Tensor, own: Tensor) -> dist.Work:
        counts["gathered"] += output.nbytes
        seen.add(deltas)
        return all_gather(deltas, key, output, own)

    with mock.patch.object(Work, "wait", counted_wait):
        with mock.patch.object(Deltas, "all_gather", counted_gather):
            yield


def _counted(step: Callable[[], None], reducer: Any, seen: set[Deltas]) -> Counts:
    simgpu = torch.get_device_module("simgpu")

    def totals() -> Counts:
        ledger = simgpu.ledger()._asdict()
        sent = reducer.statistics() if reducer is not None else collections.Counter()
        return {
            **{name: ledger[name] for name in _FLOWS},
            "link": sent["link_sent_bytes"],
            "ring": sent["link_dense_bytes"],
            "cpu_bytes": sum(deltas.statistics()["cpu_bytes"] for deltas in seen),
        }

    dist.barrier()
    simgpu.synchronize()
    simgpu.ledger(reset_peaks=True)
    torch.accelerator.reset_peak_memory_stats()
    before = totals()
    calls = collections.Counter(peer_waits=0, gathered=0)
    with _watching(calls, seen):
        step()
    simgpu.synchronize()
    counts = {name: value - before[name] for name, value in totals().items()}
    counts["waits"] -= 1  # the line above
    ledger = simgpu.ledger()
    # What PyTorch's allocator merely keeps would be given back if memory ran out.
    outside = ledger.device - torch.accelerator.memory_reserved()
    memory = {
        "pinned": ledger.pinned_peak,
        "gpu": outside + torch.accelerator.max_memory_allocated(),
        "tensors": torch.accelerator.max_memory_allocated(),
        "host_copy": sum(deltas.statistics()["remembered_bytes"] for deltas in seen),
        "contexts": ledger.contexts,
    }
    return {**counts, **calls, **memory}


def _memory() -> Counts:
    """Returns the bytes of pinned memory and of tensors, to find what compress() takes at once."""
    pinned = torch.get_device_module("simgpu").ledger().pinned
    return {"pinned_at_start": pinned, "tensors_at_start": torch.accelerator.memory_allocated()}


def measure(setup: Setup, device: torch.device, is_short: bool = False) -> dict[str, Counts]:
    """Trains `setup`, and returns the counts of a step that gathers "changed" weights.

    With `delta` it also counts a step with "unchanged" ones, unless `is_short`. It is collective.
    """
    while gc.collect():  # A model's reducer is freed with it, and frees the parameters in turn.
        pass
    torch.accelerator.empty_cache()
    model, optimizer = _sharded(setup, device)
    reducer, before = None, _memory()
    if setup.way != "plain":
        reducer = tersum.torch.compress(
            model, "preset:lean", weights=WEIGHTS[setup.way], accumulation=setup.accumulation
        )
    taken = {name: size - before[name] for name, size in _memory().items()}
    inputs = torch.ones(1, setup.width, dtype=torch.bfloat16, device=device)

    def step() -> None:
        for left in reversed(range(setup.micro_batches)):
            if setup.entry == "fsdp2":
                model.set_requires_gradient_sync(left == 0)
            with model.no_sync() if setup.entry == "fsdp1" and left else contextlib.nullcontext():
                loss = model(inputs).float().square().mean()
                if setup.entry.startswith("zero"):
                    model.backward(loss)
                    model.step()
                else:
                    loss.backward()
        if not setup.entry.startswith("zero"):
            optimizer.step()
            optimizer.zero_grad()

    seen: set[Deltas] = set()
    optimizer.changing = 1.0 if setup.lora else CHANGING
    _counted(step, reducer, seen)  # the first step sends all weights
    counts = {"changed": {**_counted(step, reducer, seen), **taken}}
    if seen and not is_short:
        optimizer.changing = 0.0
        if setup.entry not in ("zero1", "zero2"):  # the others gather the last step's changes
            step()
        counts["unchanged"] = _counted(step, reducer, seen)
    if reducer is not None:
        reducer.close()
    if setup.entry.startswith("zero"):
        model.destroy()
    _draws.cache_clear()
    return counts


def pcie(counts: Counts) -> float:
    """Returns the bytes between host and GPU, in both directions."""
    return counts["to_device"] + counts["to_host"]


def in_shares(
    delta: dict[str, Counts], dense: dict[str, Counts], setup: Setup, gpus: int
) -> Counts:
    """Returns what the weights cost a rank, in shares: a host has one copy on its `gpus` GPUs.

    delta, dense: the results of measure() for `setup`, and for the same with dense weights. Both
    send the same gradients, so their difference belongs to the weights.
    """
    share = setup.model_bytes / gpus
    gathers = delta["changed"]["gathered"] / setup.model_bytes
    still, moving = (
        pcie(delta[kind]) - pcie(dense["changed"]) for kind in ("unchanged", "changed")
    )
    unchanged = still / share / gathers
    return {
        "unchanged": unchanged,
        "changed": unchanged + (moving - still) / share / min(gathers, 1),
        "cpu": delta["changed"]["cpu_bytes"] / share,
    }
