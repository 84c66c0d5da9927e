"""Provides all-reduce, all-gather, send and receive for tensors that are compressed in transit.

`backend` is what `_groups.backend_of()` returns. A spec names a stateless compressor, such as
"qint:bits=8", for float32, bfloat16 or float16. With "none" any tensor is sent uncompressed. All
ranks of a call must pass the same spec.

An all-reduce is encoded on its GPU. In the other calls GPU tensors pass through host memory, where
the CPU encodes and decodes them. A call waits for the current stream, and its wait() blocks the
host: no stream ever waits for a peer.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ... import _devices
from ..._arrays import Array
from ..._communicator import Communicator
from ..._library import InvalidArgument, call
from ..._tensors import ELEMENT_TYPES, array_of
from .._errors import translated
from .._groups import Backend, Pending, compiled

COMPRESSIBLE = (torch.float32, torch.bfloat16, torch.float16)
_FLAG_TAG, _ANNOUNCED_TAG = 1, 2


def _on_host(tensor: Tensor, is_read: bool = True) -> Tensor:
    """Returns the tensor if it is contiguous on the CPU, and else a CPU buffer of its shape.

    The buffer gets the tensor's values only if `is_read`.
    """
    tensor = tensor.detach()
    if tensor.is_cpu and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg()):
        return tensor
    host = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=tensor.is_cuda)
    return host.copy_(tensor) if is_read else host


def _elements(host: Tensor, spec: str) -> Array:
    """Returns the library's Array over a contiguous CPU tensor, without a copy.

    For the spec "none" it is an array of bytes. For any other it keeps the dtype, and raises
    InvalidArgument unless that is float32, bfloat16 or float16.
    """
    if spec == "none":
        return array_of(host.as_strided((host.numel(),), (1,)).view(torch.uint8))
    _require_compressible(spec, host)
    return array_of(host)


def _require_compressible(spec: str, tensor: Tensor) -> None:
    """Raises InvalidArgument unless the tensor is float32, bfloat16 or float16."""
    if tensor.dtype not in COMPRESSIBLE:
        raise InvalidArgument(
            f'compressor "{spec}" takes float32, bfloat16 and float16, not {tensor.dtype}: '
            'use "none"'
        )


def _options(spec: str) -> dict[str, Any]:
    """Returns the keyword arguments for an asynchronous Communicator call with this spec."""
    return {"async_op": True, "may_spoil": True, "compressor": None if spec == "none" else spec}


def _copier(tensor: Tensor, host: Tensor) -> Callable[[], None]:
    """Returns a function that copies `host` into `tensor`.

    On a GPU the copy is queued on the stream that calls it, after the work of the current one.

    host: The CPU buffer that a call fills. Nothing is copied if it is the tensor's own memory.
    """
    streams = _devices.Streams()
    streams.add_current(tensor.device)

    def copy() -> None:
        if not tensor.is_cpu or tensor.data_ptr() != host.data_ptr():
            streams.join()
            with torch.inference_mode(tensor.is_inference()):
                tensor.data.copy_(host, non_blocking=tensor.is_cuda)
                _devices.keep_for_current_stream([tensor.data])

    return copy


@translated()
def compressed_all_reduce(group: Communicator, tensor: Tensor, op: str, spec: str) -> Pending:
    """Starts to replace `tensor` by its "sum" or "average", and returns a handle to wait on.

    It is collective, and the results are bitwise identical on all ranks.
    """
    packed = tensor.detach().resolve_neg().contiguous()
    stream = _devices.handle_of(_devices.current_stream(tensor.device))
    mark = not tensor.is_cpu and compiled() and compiled().mark_exchange()
    with _devices.on_device(tensor.device):
        work = group.all_reduce(
            array_of(packed), op=op, compressor=spec, stream=stream, async_op=True, detached=True
        )
    if mark:
        mark.keep_until(work._handle.value)

    def copy_back() -> None:
        with torch.inference_mode(tensor.is_inference()):
            tensor.detach().copy_(packed)
        if not tensor.is_cpu:  # `packed` is freed next, and may belong to another stream.
            _devices.current_stream(tensor.device).synchronize()

    return Pending(work, None if packed.data_ptr() == tensor.data_ptr() else copy_back)


@translated()
def compressed_all_gather(backend: Backend, output: Tensor, input: Tensor, spec: str) -> Pending:
    """Starts to gather the inputs of all ranks into `output`, and returns a handle to wait on.

    It is collective, and the inputs are compressed with `spec` in transit. The results are bitwise
    identical on all ranks, because a rank's own slice is decoded, too.

    `input` may be this rank's slice of `output`. Raises ValueError unless `output` has the same
    dtype, and world size times as many elements.
    """
    if (output.numel(), output.dtype) != (input.numel() * backend.size(), input.dtype):
        raise ValueError(
            f"all_gather: the output has {output.numel()} elements of {output.dtype}, but needs "
            f"{input.numel() * backend.size()} of {input.dtype}"
        )
    host = _on_host(output, is_read=False)
    arrays = _elements(_on_host(input), spec), _elements(host, spec)
    work = backend.communicator.all_gather(*arrays, **_options(spec))
    return Pending(work, _copier(output, host))


@translated()
def compressed_send(backend: Backend, tensor: Tensor, peer: int, spec: str) -> Pending:
    """Starts to send `tensor`, compressed with `spec`, and returns a handle to wait on.

    `peer` is a rank of the backend's group, and calls compressed_receive() with the same spec. Do
    not change `tensor` until wait() has returned. A GPU tensor is first copied to host memory,
    which blocks. Unless `spec` is "none", the dtype must be float32, bfloat16 or float16.
    """
    array = _elements(_on_host(tensor), spec)
    return Pending(backend.communicator.send(array, peer, **_options(spec)))


@translated()
def compressed_receive(backend: Backend, tensor: Tensor, peer: int, spec: str) -> Pending:
    """Starts to receive what `peer` passes to compressed_send() next, with the same spec.

    Returns a handle. When its wait() returns, `tensor` has the decoded values.
    """
    host = _on_host(tensor, is_read=False)
    work = backend.communicator.receive(_elements(host, spec), peer, **_options(spec))
    return Pending(work, _copier(tensor, host))


@translated()
def announced_send(backend: Backend, tensor: Tensor, peer: int, spec: str) -> Pending:
    """Works like compressed_send(), but tells `peer` whether `spec` is "none".

    `peer` receives the tensor with an AnnouncedReceive.
    """
    array, group = _elements(_on_host(tensor), spec), backend.communicator
    group.send(bytearray([spec != "none"]), peer, _FLAG_TAG, async_op=True)
    return Pending(group.send(array, peer, _ANNOUNCED_TAG, **_options(spec)))


class AnnouncedReceive(dist.Work):
    """Receives what announced_send() sends, compressed or not.

    The receive can start only when the sender's flag has come. A thread waits for that, so that
    the transfer overlaps with computing, and no order of the waits can block it.
    """

    def __init__(
        self,
        backend: Backend,
        tensor: Tensor,
        peer: int,
        spec: str,
        earlier: AnnouncedReceive | None,
        then: Callable[[bool], object],
    ) -> None:
        """Starts to receive into `tensor`.

        spec: The compressor that the sender uses, unless it sends the tensor exactly.
        earlier: The last such receive from `peer`, if it still exists.
        then: The first wait() that succeeds tells it whether the tensor was compressed.
        """
        super().__init__()
        host, group, flag = _on_host(tensor, is_read=False), backend.communicator, bytearray(1)
        copy, before = _copier(tensor, host), earlier._started if earlier else None
        with translated():
            flag_work = group.receive(flag, peer, _FLAG_TAG, async_op=True)

        def finish() -> None:
            copy()
            then(bool(flag[0]))

        def start() -> None:
            try:
                flag_work.block()
                if before is not None:
                    before.result()
                used = spec if flag[0] else "none"
                work = group.receive(_elements(host, used), peer, _ANNOUNCED_TAG, **_options(used))
                self._started.set_result(Pending(work, finish))
            except Exception as error:
                self._started.set_exception(error)

        self._started: Future[Pending] = Future()
        threading.Thread(target=start, name="tersum receive", daemon=True).start()

    def is_completed(self) -> bool:
        """Returns whether the receive has succeeded or failed."""
        started = self._started
        return started.done() and (bool(started.exception()) or started.result().is_completed())

    def wait(self, timeout: Any = None) -> bool:
        """Works like Pending.wait()."""
        with translated():
            pending = self._started.result(timeout.total_seconds() if timeout else None)
        return pending.wait(timeout)


def compressed_bytes(spec: str, tensor: Tensor) -> int:
    """Returns the compressed size of `tensor` in bytes; an all-gather sends it ranks - 1 times.

    For methods whose size depends on the values, like "+lossless", it is the upper bound, and
    `sent_bytes()` has what was sent. Raises InvalidArgument for a spec or dtype that the calls of
    this module would refuse.
    """
    if spec == "none":
        return tensor.nbytes
    _require_compressible(spec, tensor)
    dtype = ELEMENT_TYPES[tensor.dtype]
    size = ctypes.c_size_t()
    call(
        "compressed_bytes",
        spec.encode(),
        ctypes.c_size_t(tensor.numel()),
        dtype,
        ctypes.byref(size),
    )
    return size.value


def sent_bytes(backend: Backend) -> int:
    """Returns the bytes that all calls on `backend` have sent to other ranks, without headers."""
    return int(backend.communicator.sent_bytes)
