"""The module `torch.simgpu`: what `torch.cuda` is for cards.

`import torch` calls register() wherever the folder of this file is on Python's path.
"""

import contextlib
import ctypes
import sys
from pathlib import Path
from typing import NamedTuple

import torch

Stream, Event = torch.Stream, torch.Event


def register():
    if hasattr(torch, "simgpu"):
        return
    torch.utils.rename_privateuse1_backend("simgpu")
    torch.ops.load_library(Path(__file__).absolute().with_name("libsimgpu_torch.so"))
    torch.ops.simgpu.register_operators()
    torch._register_device_module("simgpu", sys.modules[__name__])
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)


def sleep(milliseconds):
    """Keeps the current stream busy."""
    torch.ops.simgpu.sleep(milliseconds)


def has_context(index):
    """Whether this process has used that GPU."""
    return torch.ops.simgpu.has_context(index)


class Ledger(NamedTuple):
    """What the GPUs of this process have done so far. Amounts are in bytes."""

    to_device: int
    to_host: int
    between_devices: int
    pinned: int
    pinned_peak: int
    device: int
    device_peak: int
    contexts: int
    waits: int


def ledger(reset_peaks=False):
    """Returns the Ledger. It holds only work that has ended, so synchronize first."""
    values = (ctypes.c_int64 * len(Ledger._fields))()
    ctypes.CDLL("libsimgpu.so").simgpuReadLedger(values, reset_peaks)
    return Ledger(*values)


def _index_of(device):
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return current_device() if index is None else index


def is_available():
    return device_count() > 0


def is_initialized():
    return any(has_context(index) for index in range(device_count()))


def device_count():
    return torch.ops.simgpu.device_count()


def current_device():
    return torch.accelerator.current_device_index()


def set_device(device):
    torch.accelerator.set_device_index(_index_of(device))


def device(device):
    return torch.accelerator.device_index(_index_of(device))


def current_stream(device=None):
    return torch.accelerator.current_stream(_index_of(device))


def set_stream(stream):
    torch.accelerator.set_stream(stream)


def stream(stream):
    return contextlib.nullcontext() if stream is None else stream


def synchronize(device=None):
    torch.accelerator.synchronize(_index_of(device))


def empty_cache():
    torch.accelerator.empty_cache()


def get_amp_supported_dtype():
    return [torch.float16, torch.bfloat16]


def is_bf16_supported():
    return True


# Random numbers come from the CPU's generator, so that a model gets those of CPU training.


def get_rng_state(device=None):
    return torch.get_rng_state()


def set_rng_state(state, device=None):
    torch.set_rng_state(state)


def manual_seed_all(seed):
    torch.default_generator.manual_seed(seed)


def _is_in_bad_fork():
    return False
