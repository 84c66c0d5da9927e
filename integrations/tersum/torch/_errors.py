"""The library's errors as those of a backend of torch.distributed."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch.distributed as dist

from .._library import Error, InvalidArgument, PeerLost, Timeout
from . import _recorder


class BackendError(dist.DistBackendError):
    """It has the attributes of the tersum.Error behind it, such as `code`."""

    reason: str | None = None


class _InvalidError(ValueError, BackendError):
    """A wrong argument that the library has found."""


@contextlib.contextmanager
def translated() -> Iterator[None]:
    """Around calls of the library; also a decorator."""
    try:
        yield
    except Error as error:
        if isinstance(error, (PeerLost, Timeout)):
            _recorder.dump()  # before the program hears of it, and ends
        kind = _InvalidError if isinstance(error, InvalidArgument) else BackendError
        # Programs look for the words that Gloo and NCCL use.
        ours = kind("Timed out: " * isinstance(error, Timeout) + str(error))
        vars(ours).update(vars(error))
        raise ours from None
