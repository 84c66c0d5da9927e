"""DeepSpeed's accelerator for the simulated GPU. With it DeepSpeed takes its paths for CUDA.

Call install() in each rank, after it has chosen its GPU and before it makes an engine.
"""

import contextlib
import functools
import os

import torch
from deepspeed.accelerator import set_accelerator
from deepspeed.accelerator.abstract_accelerator import DeepSpeedAccelerator
from deepspeed.accelerator.cpu_accelerator import CPU_Accelerator


def _tensor_type(dtype):
    return property(lambda _: functools.partial(torch.tensor, dtype=dtype, device="simgpu"))


class SimulatedGpu(CPU_Accelerator):
    """Random numbers and compiled operators, such as the offloaded Adam, are those of the CPU."""

    Stream, Event = torch.Stream, torch.Event
    BFloat16Tensor, HalfTensor = _tensor_type(torch.bfloat16), _tensor_type(torch.float16)
    FloatTensor, DoubleTensor = _tensor_type(torch.float32), _tensor_type(torch.float64)
    ByteTensor, IntTensor = _tensor_type(torch.uint8), _tensor_type(torch.int32)
    LongTensor = _tensor_type(torch.int64)

    pin_memory = DeepSpeedAccelerator.pin_memory
    _torch_pin_memory = DeepSpeedAccelerator._torch_pin_memory
    _torch_empty_pinned = DeepSpeedAccelerator._torch_empty_pinned
    _torch_pins_host_memory = True

    def __init__(self):
        super().__init__()
        self._name, self._communication_backend_name = "simgpu", "simnccl"

    def is_synchronized_device(self):
        return False

    def is_fp16_supported(self):
        return True

    def create_op_builder(self, op_name):
        """DeepSpeed's all-reduce through shared memory is for CPU tensors."""
        return None if op_name == "ShareMemCommBuilder" else super().create_op_builder(op_name)

    # ---- devices ----

    def device_name(self, device_index=None):
        return "simgpu" if device_index is None else f"simgpu:{device_index}"

    def device(self, device_index=None):
        return torch.device("simgpu", device_index)

    def device_count(self):
        return torch.simgpu.device_count()

    def set_device(self, device_index):
        torch.simgpu.set_device(device_index)

    def current_device(self):
        return torch.simgpu.current_device()

    def current_device_name(self):
        return self.device_name(self.current_device())

    def on_accelerator(self, tensor):
        return tensor.device.type == "simgpu"

    def synchronize(self, device_index=None):
        torch.simgpu.synchronize(device_index)

    def set_rng_state(self, new_state, device_index=None):
        torch.simgpu.set_rng_state(new_state)

    # ---- streams ----

    def current_stream(self, device_index=None):
        return torch.simgpu.current_stream(device_index)

    def default_stream(self, device_index=None):
        current = self.current_stream(device_index)
        return torch.Stream(0, current.device_index, current.device_type)

    @contextlib.contextmanager
    def stream(self, stream):
        before = self.current_stream()
        torch.simgpu.set_stream(before if stream is None else stream)
        try:
            yield
        finally:
            torch.simgpu.set_stream(before)

    # ---- memory ----

    def empty_cache(self):
        torch.simgpu.empty_cache()

    def memory_stats(self, device_index=None):
        return torch.accelerator.memory_stats(device_index)

    def memory_allocated(self, device_index=None):
        return torch.accelerator.memory_allocated(device_index)

    def max_memory_allocated(self, device_index=None):
        return torch.accelerator.max_memory_allocated(device_index)

    def memory_reserved(self, device_index=None):
        return torch.accelerator.memory_reserved(device_index)

    def max_memory_reserved(self, device_index=None):
        return torch.accelerator.max_memory_reserved(device_index)

    def reset_peak_memory_stats(self, device_index=None):
        torch.accelerator.reset_peak_memory_stats(device_index)

    def available_memory(self, device_index=None):
        return torch.accelerator.get_memory_info(device_index)[0]

    def total_memory(self, device_index=None):
        return torch.accelerator.get_memory_info(device_index)[1]

    memory_cached, max_memory_cached = memory_reserved, max_memory_reserved
    reset_max_memory_allocated = reset_max_memory_cached = reset_peak_memory_stats


def install():
    """Makes DeepSpeed use this rank's current GPU, and the backend "simnccl"."""
    os.environ["LOCAL_RANK"] = str(torch.simgpu.current_device())  # an engine takes that GPU
    set_accelerator(SimulatedGpu())
