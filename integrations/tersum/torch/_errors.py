"""Converts the library's errors into those that a backend of torch.distributed raises."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch.distributed as dist

from .._library import Error, InvalidArgument, PeerLost, Timeout
from . import _recorder


class BackendError(dist.DistBackendError):
    """A DistBackendError with the attributes of the original tersum.Error, such as `code`."""

    reason: str | None = None


class _InvalidError(ValueError, BackendError):
    """The library has rejected an argument."""


@contextlib.contextmanager
def translated() -> Iterator[None]:
    """Re-raises a tersum.Error as a BackendError. Use it as a context manager or a decorator.

    After a timeout or a lost peer, it first dumps the flight recorder.
    """
    try:
        yield
    except Error as error:
        if isinstance(error, (PeerLost, Timeout)):
            _recorder.dump()  # before the program sees the error and exits
        kind = _InvalidError if isinstance(error, InvalidArgument) else BackendError
        # Programs look for the words that Gloo and NCCL use.
        ours = kind("Timed out: " * isinstance(error, Timeout) + str(error))
        vars(ours).update(vars(error))
        raise ours from None
