"""Runs an unchanged script of Hugging Face's Trainer with FSDP or DeepSpeed, on CPUs.

    bench/netlab -r none -- python3 -m tersum.torch bench/torch/as_on_gpus.py SCRIPT ARGUMENTS

It prints what the host sends in each step, by the kernel's counter, and a hash of the weights.
"""

from __future__ import annotations

import functools
import hashlib
import importlib.util
import os
import runpy
import sys
import warnings
from pathlib import Path
from typing import Any

import accelerate  # type: ignore[import-untyped]
import torch
import torch.distributed as dist
import transformers
from torch import Tensor


def take_cpus_for_gpus(with_deepspeed: bool = True) -> None:
    """Accelerate shards nothing otherwise."""
    os.environ.update(ACCELERATE_TORCH_DEVICE="cpu", DS_ACCELERATOR="cpu")
    state: Any = accelerate.state.PartialState
    state._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_GPU)
    state.wait_for_everyone = lambda _: dist.barrier()
    vars(transformers.training_args)["is_torch_bf16_gpu_available"] = lambda: True
    if not with_deepspeed:
        return
    importlib.import_module("deepspeed.runtime.zero.stage3")
    vars(sys.modules["deepspeed.comm.torch"])["build_shm_op"] = lambda: None  # it would compile
    for name, module in list(sys.modules.items()):  # this only prints, but collects garbage first
        if name.startswith("deepspeed.") and "see_memory_usage" in vars(module):
            vars(module)["see_memory_usage"] = lambda *_, **__: None


@functools.cache  # the kernels stay while the result lives
def multiply_in_fp32() -> torch.library.Library:
    """As GPUs add up products of bf16. CPUs without bf16 instructions are very slow otherwise."""

    def widened(function: Any) -> Any:
        def product(*tensors: Tensor, **factors: Any) -> Tensor:
            wide = [one.float() for one in tensors]
            result: Tensor = function(*wide, **factors, out=torch.empty(0))
            return result.to(tensors[0].dtype)

        return product

    library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that kernels are replaced
        library.impl("mm", widened(torch.mm), "CPU")
        library.impl("addmm", widened(torch.addmm), "CPU")
    return library


def sent_bytes() -> int:
    """What this host has sent so far, over all interfaces but the loopback."""
    lines = Path("/proc/thread-self/net/dev").read_text(encoding="ascii").splitlines()
    return sum(int(line.split()[9]) for line in lines[2:] if line.split()[0] != "lo:")


def digest(model: torch.nn.Module) -> str:
    """Of this rank's part of the weights. It leaves the model as it is."""
    found = hashlib.sha256()
    for parameter in model.parameters():
        own = getattr(parameter, "ds_tensor", getattr(parameter, "_local_tensor", parameter))
        copy = own.detach().clone()  # After numpy(), FSDP and ZeRO could not free the storage.
        found.update(copy.reshape(-1).view(torch.uint8).numpy().data)
    return found.hexdigest()[:16]


class Report(transformers.TrainerCallback):
    """Prints the bytes of each step, and the hash at the end."""

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Reads the counter."""
        dist.barrier()
        self._before = sent_bytes()
        dist.barrier()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Reads it again."""
        dist.barrier()
        print(f"# step {state.global_step}: {(sent_bytes() - self._before) / 1e6:.2f} MB")
        dist.barrier()

    def on_train_end(self, args: Any, state: Any, control: Any, **named: Any) -> None:
        """A resumed run must print the same."""
        print(f"# weights: {digest(named['model'])}", flush=True)


def main() -> None:
    """Runs the script that the command line names."""
    take_cpus_for_gpus(with_deepspeed=importlib.util.find_spec("deepspeed") is not None)
    multiply_in_fp32()
    importlib.import_module("transformers.trainer").DEFAULT_CALLBACKS.append(Report)
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
