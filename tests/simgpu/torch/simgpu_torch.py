"""The module `torch.simgpu`: what `torch.cuda` is for cards.

`import torch` calls register() wherever the folder of this file is on Python's path.
"""

import contextlib
import ctypes
import gc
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


def check_contexts():
    """Raises AssertionError if the process has a context on a GPU that the program has not chosen.

    The main thread chooses a GPU by making it the current one, or by making a tensor there."""
    if fault := torch.ops.simgpu.stray_contexts():
        raise AssertionError(fault)


def fill_cache():
    """Until empty_cache(), PyTorch's cache holds all free memory of the current GPU.

    Tensors still get memory, and other libraries get none. So it is after a long sequence."""
    torch.ops.simgpu.fill_cache()


def is_current_stream_capturing():
    return torch.ops.simgpu.is_capturing()


class CUDAGraph:
    """What torch.cuda.CUDAGraph is for cards. Each graph has its own memory pool."""

    _MODES = ("global", "thread_local", "relaxed")  # in the order of CUDA's numbers
    _capture = 0

    def capture_begin(self, pool=None, capture_error_mode="global"):
        """From now on the work of the current stream is recorded, and does not run."""
        if self._capture:
            raise RuntimeError("this graph has been captured already: call reset() first")
        self._capture = torch.ops.simgpu.capture_begin(self._MODES.index(capture_error_mode))

    def capture_end(self):
        """Raises RuntimeError if a forbidden call has spoilt the capture."""
        torch.ops.simgpu.capture_end(self._capture)

    def replay(self):
        torch.ops.simgpu.replay(self._capture)

    def reset(self):
        if self._capture:
            torch.ops.simgpu.release_graph(self._capture)
            self._capture = 0

    def __del__(self):
        if not sys.is_finalizing():
            self.reset()


@contextlib.contextmanager
def graph(cuda_graph, pool=None, stream=None, capture_error_mode="global"):
    """Captures its body in a side stream, in the same steps as torch.cuda.graph()."""
    synchronize()
    gc.collect()
    empty_cache()
    with stream or Stream(current_device()):
        cuda_graph.capture_begin(pool, capture_error_mode=capture_error_mode)
        try:
            yield
        finally:
            cuda_graph.capture_end()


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
    launches: int  # of kernels, also those of PyTorch's operators
    copies: int  # by copy engines
    kernels_from_host: int  # that part of to_device which kernels have read
    narrow_stores_to_host: int  # the stores of kernels that had fewer than 16 bytes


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
