"""Tensors on their way: from PyTorch's to the job's calls and back, and the handles that stand for them."""

import ctypes
import itertools
import warnings

import torch

import tersum
from tersum import _profiler, _steps
from tersum._library import DTYPES

from .. import _job, _timeline
from .._basics import guarded
from ..common.exceptions import HorovodInternalError
from ..._devices import (check_device, current_stream, handle_of, is_capturing, keep_for_current_stream, on_device,
                         release_cached_memory)

_DTYPES = {getattr(torch, name): number for name, number in DTYPES.items() if hasattr(torch, name)}

_handles = {}  # of calls whose result has not been taken
_next_handle = itertools.count()


class Call:
    """A call that is on its way. finish() gives its result."""

    def __init__(self, process_set, work, finish):
        self.process_set, self.work, self.finish = process_set, work, finish


def forget_handles():
    """Those of an earlier job."""
    _handles.clear()


def add_handle(call):
    handle = next(_next_handle)
    _handles[handle] = call
    return handle


def poll(handle):
    """True if synchronize(handle) would not block."""
    call = _handles.get(handle)
    if call is None:
        raise ValueError(f"there is no handle {handle}: its result has been taken already")
    return call.work.done


def synchronize(handle):
    """Waits for the call and returns its result. None if that has been taken already."""
    call = _handles.pop(handle, None)
    if call is None:
        return None
    try:
        with _steps.waiting():
            call.work.wait()
        return call.finish()
    except tersum.Error as error:
        raise HorovodInternalError(str(error)) from error


def name_of(process_set, operation, name):
    """What the call meets others by. Calls without a name are counted: all ranks must make them in the same order."""
    if name is not None:
        return f"{operation}.{name}"
    number = process_set.unnamed[operation]
    process_set.unnamed[operation] += 1
    return f"{operation}.noname.{number}"


def check(tensors):
    """ValueError unless all of them can be exchanged."""
    for tensor in tensors:
        check_device(tensor)
        if tensor.layout != torch.strided or tensor.dtype not in _DTYPES:
            raise ValueError(f"Tensor type {tensor.type()} is not supported.")
        if not tensor.is_contiguous():
            raise ValueError("Tensor is required to be contiguous.")
    if len({tensor.is_cpu for tensor in tensors}) > 1:
        raise HorovodInternalError("some tensors of the group are on a GPU, and others are not: use two groups")


def first(results):
    return results[0]


def without_rows(results):
    return tuple(result for result, _ in results)


def start(kind, operation, name, process_set, tensors, outputs=None, result=tuple, **options):
    """Starts a call and returns its handle. `outputs`: tensors for the results; None: they are made when it is known how
    many rows come, and each is a pair with the rows from each rank. `result`: what synchronize() makes of them."""
    members = _job.process_set(process_set)
    check(tensors)
    full_name = name_of(members, operation, name)
    call = members, kind, full_name, tensors, outputs, options
    if tensors[0].is_cpu:
        work, targets = guarded(_start_on, tensors[0].device, *call)
    else:
        work, targets = guarded(_start_for_gpu, tensors[0].device, *call)
    _timeline.record(full_name, operation, work)
    _profiler.show(work, operation, lambda: sum(tensor.nbytes for tensor in tensors))

    def finish():
        if outputs is None:
            return result([_take(members, work, i, tensor, kind) for i, tensor in enumerate(tensors)])
        for output, target in zip(outputs, targets):
            if output is not target:
                keep_for_current_stream([target])
                output.detach().copy_(target)
        return result(outputs)
    return add_handle(Call(members, work, finish))


def _start_for_gpu(device, members, *call):
    """A process set makes such calls on the GPU of its first one, or on the CPU if the library has no code for that."""
    if members.device is not None or is_capturing():
        return _start_on(members.device or device, members, *call)
    release_cached_memory(device)
    try:
        started = _start_on(device, members, *call)
    except tersum.Error as error:
        if error.code != "Unsupported":
            raise
        warnings.warn(f"tensors on GPUs go through host memory: {error}", stacklevel=2)
        device = torch.device("cpu")
        started = _start_on(device, members, *call)
    members.device = device
    return started


def _start_on(device, members, kind, name, tensors, outputs, options):
    """Returns the Work, and the tensors that get the results. Those that are not on `device` are copied there."""
    sources = [tensor if tensor.device == device else tensor.detach().to(device) for tensor in tensors]
    # A copy can take the result, too.
    targets = outputs and [output if output.device == device else source for output, source in zip(outputs, sources)]
    described = _job.Tensors([tensor.data_ptr() for tensor in sources],
                             [tensor.data_ptr() for tensor in targets] if targets else [None] * len(sources),
                             [_DTYPES[tensor.dtype] for tensor in sources], [tuple(tensor.shape) for tensor in sources])
    with on_device(device):
        stream = handle_of(current_stream(device))
        return members.start(kind, name, described, stream=stream, keep=(sources, targets), **options), targets


class _Memory:
    """Keeps the library's memory of a result."""

    def __init__(self, work):
        self.work = work


def _take(members, work, index, tensor, kind):
    """A new tensor with a result that the library has made memory for, and the rows in it from each rank."""
    address, rows = members.result(work, index)
    count = rows[members.communicator.rank] if kind == "reduce_scatter" else sum(rows)
    shape = (count, *tensor.shape[1:])
    size = tensor.element_size() * torch.Size(shape).numel()
    if not tensor.is_cpu and members.device.type != "cpu":
        with on_device(members.device):
            result = torch.empty(shape, dtype=tensor.dtype, device=members.device)
            members.take_result(work, index, result.data_ptr(), handle_of(current_stream(members.device)))
    elif size == 0:
        result = torch.empty(shape, dtype=tensor.dtype)
    else:
        memory = (ctypes.c_char * size).from_address(address)
        memory.owner = _Memory(work)
        result = torch.frombuffer(memory, dtype=tensor.dtype).view(shape)
    return result.to(tensor.device), rows
