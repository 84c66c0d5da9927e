"""What one rank does for sleeping_sharded.py: it trains a sharded model, and times its passes."""

from __future__ import annotations

import contextlib
import importlib
import itertools
import logging
import os
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, cast
from unittest import mock

import tersum.torch
import torch
import torch.distributed as dist
from tersum.torch._budget import USUAL, budgets
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

WIDTH, FORWARD_MS, LEARNING_RATE = 512, 10, 1.3e-6  # about 5 % of the weights change in a step
MLP_WIDTH = 224

# The seconds, Tersum's bytes to other hosts, and the bytes on the wire, of each phase of a step.
Step = dict[str, list[float]]


class Case(NamedTuple):
    """A job, and its network. The options of sleeping_sharded.py explain the fields."""

    entry: str = "fsdp2"
    device: str = "cpu"
    hosts: int = 2
    ranks: int = 1
    mbit: float = 24.0
    delay_ms: float = 0.1
    netlab: bool = False
    model: str = "sleep"
    layers: int = 16
    scale: int = 1
    frozen: bool = False
    accumulate: int = 1
    accumulation: str = "none"
    keep: bool = False
    overlap_comm: bool = False
    spec: str = "preset:lean"
    weights: str = "delta"
    window: float = -1.0
    backward_only: bool = False
    computing: bool = True
    steps: int = 3


def _sleep(milliseconds: int, device: torch.device) -> None:
    """Stands for a layer's kernels. On a GPU the stream sleeps, and the host runs ahead."""
    if device.type == "cpu":
        time.sleep(milliseconds / 1000)
    else:
        torch.get_device_module(device).sleep(milliseconds)


class Sleep(torch.autograd.Function):
    """Sleeps in both passes, and returns gradients that were drawn beforehand."""

    @staticmethod
    def forward(context: Any, x: Tensor, large: Tensor, small: Tensor, layer: Layer) -> Tensor:
        context.layer = layer
        _sleep(layer.forward_ms, x.device)
        return x.clone()

    @staticmethod
    def backward(context: Any, *outer: Tensor) -> tuple[Tensor | None, ...]:
        _sleep(2 * context.layer.forward_ms, outer[0].device)
        gradient = next(context.layer.gradients)
        large = gradient.clone() if context.needs_input_grad[1] else None
        return outer[0], large, gradient[:8].clone(), None


class Layer(nn.Module):
    """A square matrix, which may be frozen, and a small one that always learns."""

    def __init__(self, case: Case, gradients: Iterator[Tensor]) -> None:
        super().__init__()
        width = WIDTH * case.scale
        self.large = nn.Parameter(0.02 * torch.randn(width, width), requires_grad=not case.frozen)
        self.small = nn.Parameter(0.02 * torch.randn(8, width))
        self.forward_ms, self.gradients = FORWARD_MS * case.scale**2, gradients

    def forward(self, x: Tensor) -> Any:
        return Sleep.apply(x, self.large, self.small, self)


def _model(case: Case, device: torch.device) -> tuple[nn.Sequential, int]:
    """Returns the layers and their width. Ranks get the same weights, and other gradients."""
    width = (MLP_WIDTH if case.model == "mlp" else WIDTH) * case.scale
    torch.manual_seed(1 + dist.get_rank())
    gradients = itertools.cycle(torch.randn(7, width, width).bfloat16().to(device))
    torch.manual_seed(0)
    if case.model == "mlp":
        shapes = [(width, 3 * width), (3 * width, width)] * (case.layers // 2)
        return nn.Sequential(*(nn.Linear(*shape, bias=False) for shape in shapes)), width
    return nn.Sequential(*(Layer(case, gradients) for _ in range(case.layers))), width


def _sgd(model: nn.Module, case: Case) -> torch.optim.SGD:
    learning = [one for one in model.parameters() if one.requires_grad]
    return torch.optim.SGD(learning, lr=LEARNING_RATE / case.accumulate**0.5)


def _with_fsdp(net: nn.Sequential, case: Case, device: torch.device) -> nn.Module:
    if case.entry == "fsdp1":
        warnings.filterwarnings("ignore")  # of deprecation, frozen parameters, and a single rank
        return fsdp.FullyShardedDataParallel(
            net,
            sharding_strategy=fsdp.ShardingStrategy["SHARD_GRAD_OP" if case.keep else "FULL_SHARD"],
            auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy([type(net[0])]),
            mixed_precision=fsdp.MixedPrecision(torch.bfloat16),
            device_id=device,
            use_orig_params=True,
        )
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    policy = fsdp.MixedPrecisionPolicy(torch.bfloat16)
    for module in (*net, net):
        fsdp.fully_shard(module, mesh=mesh, reshard_after_forward=not case.keep, mp_policy=policy)
    return net


def import_deepspeed() -> None:
    """Imports DeepSpeed, and removes what makes its start slow."""
    os.environ["DS_ACCELERATOR"] = "cpu"
    importlib.import_module("deepspeed.runtime.zero.stage3")
    vars(sys.modules["deepspeed.comm.torch"])["build_shm_op"] = lambda: None  # it would compile
    for name, module in list(sys.modules.items()):  # this only prints, but collects garbage first
        if name.startswith("deepspeed.") and "see_memory_usage" in vars(module):
            vars(module)["see_memory_usage"] = lambda *_, **__: None
    sys.modules["deepspeed"].utils.logger.setLevel(logging.ERROR)


def _with_zero(net: nn.Module, case: Case, width: int) -> Any:
    """Returns an engine with the sizes that Hugging Face's Trainer sets for "auto"."""
    deepspeed = sys.modules["deepspeed"]
    if case.device == "simgpu":
        importlib.import_module("simgpu_torch.deepspeed_accelerator").install()
    zero = {
        "stage": int(case.entry[-1]),
        "reduce_bucket_size": width**2,
        "stage3_prefetch_bucket_size": int(0.9 * width**2),
        "stage3_param_persistence_threshold": 10 * width,
        # The default would keep all weights of so small a model for the backward pass.
        **({} if case.keep else {"stage3_max_reuse_distance": 0}),
        **({"overlap_comm": True} if case.overlap_comm else {}),
    }
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": case.accumulate,
        "gradient_clipping": 0,
        "bf16": {"enabled": True},
        "zero_allow_untested_optimizer": True,
        "zero_optimization": zero,
    }
    deepspeed.init_distributed(dist.get_backend(), auto_mpi_discovery=False)
    with mock.patch.object(deepspeed.comm, "broadcast"):  # the ranks have the same weights
        engine = deepspeed.initialize(model=net, optimizer=_sgd(net, case), config=config)[0]
    # The master weights begin as bf16 values, so for many steps none would round to another one.
    masters = getattr(engine.optimizer, "fp32_partitioned_groups_flat", None)  # of ZeRO 3
    for master in masters or engine.optimizer.single_partition_of_fp32_groups:
        bits = master.detach().view(torch.int32)
        bits += torch.randint_like(bits, -0x7FFF, 0x8000) * (master != 0)
    return engine


def _interface_bytes() -> int:
    """Returns what this host of netlab has sent so far, by the kernel's counter."""
    lines = Path("/proc/thread-self/net/dev").read_text(encoding="ascii").splitlines()
    return next(int(line.split()[9]) for line in lines if line.split()[0] == "eth0:")


class Training:
    """A sharded model whose steps are timed. If `is_alone`, Tersum does not take part."""

    def __init__(self, case: Case, device: torch.device, is_alone: bool) -> None:
        self._case, self._device = case, device
        net, self._width = _model(case, device)
        self._backward: Callable[[Tensor], object]
        if case.entry.startswith("zero"):
            self._model = _with_zero(net, case, self._width)
            self._backward, self._optimizer = self._model.backward, None
        else:
            self._model = _with_fsdp(net, case, device)
            self._backward, self._optimizer = Tensor.backward, _sgd(self._model, case)
        self.reducer = None
        if case.window >= 0:
            budgets[self._model] = USUAL._replace(window=case.window * 2 * self._width**2)
        if not is_alone:
            self.reducer = tersum.torch.compress(
                self._model, case.spec, weights=case.weights, accumulation=case.accumulation
            )

    def _signed(self, is_last: bool) -> contextlib.AbstractContextManager[Any]:
        """Returns the context of a micro-batch, in which FSDP knows whether it is the last."""
        if self.reducer is not None and self._case.accumulation != "none":
            if self._case.entry == "fsdp2":
                self._model.set_requires_gradient_sync(is_last)
            elif self._case.entry == "fsdp1" and not is_last:
                return cast(contextlib.AbstractContextManager[Any], self._model.no_sync())
        return contextlib.nullcontext()

    def _totals(self) -> tuple[float, float, float]:
        if self._device.type != "cpu":
            torch.accelerator.current_stream().synchronize()
        sent = self.reducer.statistics()["link_sent_bytes"] if self.reducer else 0
        on_wire = _interface_bytes() / self._case.ranks if self._case.netlab else sent
        return time.perf_counter(), sent, on_wire

    def step(self) -> Step:
        """Runs one step of the optimizer, with all its micro-batches."""
        phases = {name: [0.0, 0.0, 0.0] for name in ("forward", "backward", "update")}
        marks = [self._totals()]

        def end(phase: str) -> None:
            if self._case.backward_only:
                dist.barrier()
            marks.append(self._totals())
            for index, (before, now) in enumerate(zip(*marks[-2:])):
                phases[phase][index] += now - before

        for batch in range(1, self._case.accumulate + 1):
            x = torch.randn(1, self._width).bfloat16().to(self._device).requires_grad_()
            with self._signed(batch == self._case.accumulate):
                loss = self._model(x).sum()
                end("forward")
                self._backward(loss)
            end("backward")
            if self._optimizer is None:
                self._model.step()
            elif batch == self._case.accumulate:
                self._optimizer.step()
                self._optimizer.zero_grad()
            end("update")
        return phases


def train(case: Case, is_alone: bool) -> list[Step]:
    """Returns the timed steps of this rank, in the job or as a job of its own."""
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "barrier")  # that it uses the current device
    device, backend = torch.device("cpu"), "gloo"
    if case.device == "simgpu":
        device, backend = torch.device("simgpu", int(os.environ["LOCAL_RANK"])), "simnccl"
        torch.accelerator.set_device_index(device.index)
    if is_alone:
        os.environ.update(RANK="0", WORLD_SIZE="1")
        dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    else:
        dist.init_process_group(backend)
    training = Training(case, device, is_alone)
    warm_up = 1 if is_alone else 2  # the first step sends all weights
    steps = [training.step() for _ in range(warm_up + case.steps)]
    if training.reducer:
        training.reducer.close()
    dist.barrier()
    dist.destroy_process_group()
    return steps[warm_up:]
