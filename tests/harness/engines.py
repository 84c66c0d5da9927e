"""Small DeepSpeed engines, and jobs that run many cases: importing DeepSpeed is slow."""

import functools
import importlib
import importlib.metadata
import logging
import sys
import traceback

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from torch import nn
from torch.utils.checkpoint import checkpoint

ENVIRONMENT = {"DS_ACCELERATOR": "cpu", "LOCAL_RANK": "0", "TERSUM_SPIN_US": "0"}
RELEASE = "".join(one.version for one in importlib.metadata.distributions(name="deepspeed"))
IS_OLD = RELEASE.startswith("0.18.")  # It has faults of its own. The tests avoid them, and say so.
BF16 = {"bf16": {"enabled": True}}
FP16 = {
    "fp16": {"enabled": True, "initial_scale_power": 19, "loss_scale_window": 2, "hysteresis": 1}
}
WIDE_SUMS = {**BF16, "data_types": {"grad_accum_dtype": "fp32"}}
OFFLOAD = {"offload_optimizer": {"device": "cpu"}}
SIZE = 4096
SHARDED = {  # in ZeRO 3 only biases persist, and matrices are fetched twice, and ahead
    "stage3_param_persistence_threshold": 200,
    "stage3_max_reuse_distance": 0,
    "stage3_prefetch_bucket_size": 20_000,
}


def by_dtype(tensors):
    dtypes = dict.fromkeys(one.dtype for one in tensors)
    return [[one for one in tensors if one.dtype == dtype] for dtype in dtypes]


@functools.cache
def deepspeed():
    import deepspeed
    import deepspeed.runtime.zero.stage3

    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # no all-reduce of its own
    # These only print, but collect garbage first.
    for module in (
        "engine",
        "zero.stage_1_and_2",
        "zero.stage3",
        "zero.parameter_offload",
        "bf16_optimizer",
    ):
        sys.modules[f"deepspeed.runtime.{module}"].see_memory_usage = lambda *_, **__: None
    if IS_OLD:  # Without contiguous_gradients it reduces no tensor of a CPU.
        sys.modules["deepspeed.runtime.zero.stage_1_and_2"].split_half_float_double = by_dtype
    if dist.get_backend() == "simnccl":
        importlib.import_module("simgpu_torch.deepspeed_accelerator").install()
    deepspeed.get_accelerator().is_fp16_supported = lambda: True  # slowly, on any CPU
    deepspeed.utils.logger.setLevel(logging.ERROR)
    deepspeed.init_distributed(dist.get_backend(), auto_mpi_discovery=False)
    return deepspeed


def on_device(tensor):
    return tensor.to(deepspeed().get_accelerator().current_device_name())


class Net(nn.Module):
    """One layer is used in some steps only, and one is frozen."""

    def __init__(self, width=48, recomputes=False):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.rare, self.frozen, self.middle = (nn.Linear(width, width) for _ in "1234")
        self.last, self.recomputes = nn.Linear(width, 5), recomputes
        self.frozen.requires_grad_(False)

    def forward(self, step):
        generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
        x = torch.randn(8, self.first.in_features, generator=generator).to(self.first.weight.dtype)
        x = on_device(x)
        y = self.frozen(self.first(x).tanh())
        y = self.rare(y) if step % 3 else y
        y = checkpoint(self.middle, y, use_reentrant=True) if self.recomputes else self.middle(y)
        return (self.last(y.tanh()) - x[:, :5].sin()).float().square().mean()


class Vectors(nn.Module):
    """The gradient is what forward() gets."""

    def __init__(self):
        super().__init__()
        self.a, self.b = nn.Parameter(torch.zeros(3 * SIZE)), nn.Parameter(torch.zeros(SIZE))

    def forward(self, gradient):
        return (torch.cat([self.a, self.b]).float() * on_device(gradient)).sum()


def engine_of(net, stage, spec=None, zero=None, rules=None, weights="", given=None, **config):
    if given is not None:
        optimizer = given
    elif isinstance(net, Vectors):
        optimizer = torch.optim.SGD(net.parameters(), 1.0)
    else:
        groups = [[p for p in net.parameters() if (p.dim() == 2) == flag] for flag in (True, False)]
        optimizer = torch.optim.AdamW([{"params": group} for group in groups], 3e-3)
    zero = {**(SHARDED if stage == 3 else {}), **(zero or {})}
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_clipping": 0.0,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": {"stage": stage, "reduce_bucket_size": 100_000, **zero},
        **config,
    }
    if "optimizer" in config:
        optimizer = None
    engine, *_ = deepspeed().initialize(model=net, optimizer=optimizer, config=config)
    if spec is not None:
        tersum.torch.compress(engine, spec, rules, weights=weights)
    return engine


def whole(parameter):
    parts = [torch.empty_like(on_device(parameter.ds_tensor)) for _ in range(dist.get_world_size())]
    dist.all_gather(parts, on_device(parameter.ds_tensor.detach()))
    return torch.cat(parts)[: parameter.ds_numel]


def weights(engine):
    parameters = list(engine.module.parameters())
    if IS_OLD and hasattr(parameters[0], "ds_tensor"):
        # Its context waits only for the last of Gloo's calls, and fails inside a step.
        return torch.cat([whole(one).cpu().float() for one in parameters])
    with deepspeed().zero.GatheredParameters(parameters):
        return torch.cat([one.detach().cpu().float().flatten() for one in parameters])


def take_step(engine):
    """With overlap_comm, ZeRO 3 gathers on a stream that does not wait for the optimizer step.

    If the GPU lags, even plain DeepSpeed then computes with some old weights. So this waits."""
    engine.step()
    if engine.zero_optimization_stage() == 3 and torch.device(engine.device).type != "cpu":
        torch.accelerator.current_stream().synchronize()


def train(engine, inputs):
    for one in inputs:
        engine.backward(engine(one))
        take_step(engine)
    return weights(engine)


def noise(seed):
    return torch.randn(4 * SIZE, generator=torch.Generator().manual_seed(seed)) / 128  # length 1


def each(_, cases):
    """The tracebacks of those that fail."""
    failures = {}
    for name, (function, *arguments) in cases.items():
        try:
            function(*arguments)
        except (Exception, pytest.fail.Exception):
            failures[name] = traceback.format_exc()
    return failures


def failures_of(cases, device="cpu", environment=None, **options):
    """On the simulated GPU the backend is always "simnccl", which makes DeepSpeed use it."""
    if device == "simgpu":
        options.update(device=device, backend="simnccl")
    environment = {**ENVIRONMENT, **(environment or {})}
    ranks = run_ranks(each, cases, environment=environment, timeout=600, **options)
    return {name: text for failures in ranks for name, text in failures.items()}
