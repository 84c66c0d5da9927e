"""All-gathers and messages whose tensors travel compressed.

`backend` is what `_groups.backend_of()` gives. A spec names a method without state, such as
"qint:bits=8", for float32, bfloat16 or float16. With "none" any tensor travels as it is. All ranks
of a call give the same spec.

The works are like those of the backend's other calls. GPU tensors are ordered by streams, and
`wait()` makes the current stream wait. They pass through pinned host memory, where the CPU encodes
and decodes them.
"""

from __future__ import annotations

import ctypes

import torch
import torch.distributed as dist

from ..._library import DTYPES, InvalidArgument, call, get
from .._groups import Backend

COMPRESSIBLE = (torch.float32, torch.bfloat16, torch.float16)


def compressed_all_gather(
    backend: Backend, output: torch.Tensor, input: torch.Tensor, spec: str
) -> dist.Work:
    """Collects the inputs of all ranks in `output`, which has ranks times their elements.

    All ranks get the same bits: this rank's own part is decoded, too. `input` may be that part.
    """
    from .. import _extension

    work: dist.Work = _extension.compressed_all_gather(backend, output, input, spec)
    return work


def compressed_send(backend: Backend, tensor: torch.Tensor, peer: int, spec: str) -> dist.Work:
    """Sends `tensor` to `peer`, a rank of the backend's group."""
    from .. import _extension

    work: dist.Work = _extension.compressed_send(backend, tensor, peer, spec)
    return work


def compressed_receive(backend: Backend, tensor: torch.Tensor, peer: int, spec: str) -> dist.Work:
    """Receives into `tensor` the next message of `peer`."""
    from .. import _extension

    work: dist.Work = _extension.compressed_receive(backend, tensor, peer, spec)
    return work


def compressed_bytes(spec: str, tensor: torch.Tensor) -> int:
    """The bytes in which `tensor` travels to one rank; an all-gather has ranks - 1 times as many.

    For methods whose size depends on the values, like "+lossless", it is the upper bound, and
    `sent_bytes()` has what was sent. Raises InvalidArgument for what the calls would refuse.
    """
    if spec == "none":
        return tensor.nbytes
    if tensor.dtype not in COMPRESSIBLE:
        raise InvalidArgument(
            f'compressor "{spec}" takes float32, bfloat16 and float16, not {tensor.dtype}: '
            'use "none"'
        )
    dtype = DTYPES[str(tensor.dtype).removeprefix("torch.")]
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
    """What all calls on `backend` have sent to other ranks so far, without headers."""
    from .. import _extension

    communicator = ctypes.c_void_p(_extension.communicator_of(backend))
    return int(get("comm_sent_bytes", communicator, ctypes.c_uint64))
