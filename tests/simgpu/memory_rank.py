"""Measures how much more a GPU holds with Tersum than in the same job without it.

A real job may have its peak anywhere, so the peaks of the two are compared layer by layer.
"""

import functools
import importlib
import warnings
from typing import Any, NamedTuple

import tersum.torch
import torch
import torch.distributed as dist
from tersum.torch._budget import budgets
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh


class Setup(NamedTuple):
    entry: str  # ddp, fsdp1, fsdp2, hsdp, or zero0 to zero3
    compressor: str = "preset:lean"
    weights: str = "none"
    accumulation: str = "none"
    width: int = 256
    layers: int = 3
    bucket: int = 0  # ZeRO's reduce_bucket_size; 0: the width squared, as the Trainer sets it
    is_wide: bool = False  # the gradients of the bf16 model are reduced in fp32
    words: int = 8  # times the width. With more, FSDP shards the embedding and the head apart.
    is_fp32: bool = False  # ZeRO also computes in fp32
    sums_in_fp32: bool = False  # ZeRO's grad_accum_dtype


class Layer(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm, self.mix = nn.RMSNorm(width), nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 3 * width, bias=False)
        self.down = nn.Linear(3 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(self.up(self.mix(self.norm(x))).tanh())


class Net(nn.Module):
    """As in a language model, the first and the last matrix are the largest."""

    def __init__(self, width: int, layers: int, words: int) -> None:
        super().__init__()
        self.embed = nn.Embedding(words * width, width)
        self.layers = nn.ModuleList(Layer(width) for _ in range(layers))
        self.head = nn.Linear(width, words * width, bias=False)
        self.peaks: list[int] = []

    def note_peak(self, *_: Any) -> None:
        self.peaks.append(torch.accelerator.max_memory_allocated())
        torch.accelerator.reset_peak_memory_stats()

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embed(tokens)
        for layer in (*self.layers, self.head):
            self.note_peak()
            x = x.clone()
            x.register_hook(self.note_peak)
            x = layer(x)
        return x.float().square().mean()


def _engine(net: Net, setup: Setup) -> Any:
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": 1 + 2 * (setup.accumulation != "none"),
        "bf16": {"enabled": not setup.is_fp32},
        "communication_data_type": "fp32" if setup.is_wide or setup.is_fp32 else "bf16",
        "data_types": {"grad_accum_dtype": "fp32" if setup.sums_in_fp32 else None},
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {
            "stage": int(setup.entry[-1]),
            "reduce_bucket_size": setup.bucket or setup.width**2,
            "stage3_param_persistence_threshold": setup.width,
            "stage3_prefetch_bucket_size": setup.width**2,
        },
    }
    deepspeed = importlib.import_module("engines").deepspeed()
    optimizer = torch.optim.SGD(net.parameters(), 1e-3)
    return deepspeed.initialize(model=net, optimizer=optimizer, config=config)[0]


def _wrapped(net: Net, setup: Setup, device: torch.device) -> Any:
    dtypes = torch.bfloat16, torch.float32 if setup.is_wide else torch.bfloat16
    if setup.entry.startswith("zero"):
        return _engine(net, setup)
    if setup.entry == "ddp":
        return nn.parallel.DistributedDataParallel(net.to(device, dtypes[1]))
    units = [net.embed, *net.layers, net.head] if setup.words > 8 else list(net.layers)
    if setup.entry == "fsdp1":
        warnings.filterwarnings("ignore", module="torch")  # of its deprecation
        return fsdp.FullyShardedDataParallel(
            net,
            auto_wrap_policy=fsdp.wrap.CustomPolicy(units.__contains__),
            mixed_precision=fsdp.MixedPrecision(*dtypes),
            device_id=device,
        )
    size = dist.get_world_size()
    shape = (2, size // 2) if setup.entry == "hsdp" else (size,)
    mesh = init_device_mesh(device.type, shape, mesh_dim_names=("copy", "shard")[-len(shape) :])
    for module in (*units, net):
        fsdp.fully_shard(module, mesh=mesh, mp_policy=fsdp.MixedPrecisionPolicy(*dtypes))
    return net


def _peaks_of_a_step(model: Any, net: Net, device: torch.device, is_local: bool) -> list[int]:
    net.note_peak()
    net.peaks, tokens = [], torch.tensor([dist.get_rank()], device=device)
    if hasattr(model, "gradient_accumulation_steps"):
        for _ in range(model.gradient_accumulation_steps()):
            model.backward(model(tokens))
            net.note_peak()
            model.step()
    else:
        for is_last in (False, True) if is_local else (True,):
            if hasattr(model, "set_requires_gradient_sync"):
                model.set_requires_gradient_sync(is_last)
            model(tokens).backward()
            net.note_peak()
        model.zero_grad()
    net.note_peak()
    return net.peaks


def _outside_of_pytorch() -> int:
    """Tersum's pools never shrink, so this is their peak."""
    torch.simgpu.synchronize()
    return torch.simgpu.ledger().device - torch.accelerator.memory_reserved()


def measure(rank: Any, setup: Setup, budget: Any = None) -> tuple[Any, int, int]:
    """Returns the model, and the extra bytes in the library and in PyTorch's allocator."""
    torch.manual_seed(0)
    net = Net(setup.width, setup.layers, setup.words)
    model = _wrapped(net, setup, rank.device)
    is_local = setup.accumulation != "none"
    step = functools.partial(_peaks_of_a_step, model, net, rank.device, is_local)
    plain = [step() for _ in range(2)][-1]
    before = _outside_of_pytorch()
    choices = {name: getattr(setup, name) for name in ("weights", "accumulation")}
    choices = {name: value for name, value in choices.items() if value != "none"}
    if "momentum" in setup.compressor:
        choices["optimizer"] = torch.optim.SGD(model.parameters(), 1e-3, momentum=0.9)
    if budget is not None:
        budgets[model] = budget
    tersum.torch.compress(model, setup.compressor, **choices)
    steps = [step() for _ in range(2)]
    if budget is not None:
        # A layer's forward pass may gather early what its backward pass holds anyway.
        last = 2 * setup.layers + 2
        for layer in range(1, setup.layers + 1):
            plain[layer] = max(plain[layer], plain[last - layer])
    if is_local and setup.entry == "fsdp2":
        # FSDP alone makes a module's flat gradient only in the last micro-batch, at the same point.
        count = 2 * setup.layers + 3
        plain[:count] = map(max, plain[:count], plain[count : 2 * count])
    tensors = max(ours - theirs for peaks in steps for ours, theirs in zip(peaks, plain))
    return model, _outside_of_pytorch() - before, tensors
