"""Converts the library's errors into those that a backend of torch.distributed raises."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
from collections.abc import Callable, Iterator
from typing import Any, TypeVar, cast

import torch.distributed as dist

from .. import _steps
from .._library import Error, InvalidArgument, PeerLost, Timeout
from . import _recorder, _timeouts

_Function = TypeVar("_Function", bound=Callable[..., Any])

RAISE_LIMIT = "Raise the limit of open files (ulimit -n)"


class BackendError(dist.DistBackendError):
    """A DistBackendError with the attributes of the original tersum.Error, such as `code`."""

    reason: str | None = None


class InvalidError(ValueError, BackendError):
    """A ValueError and DistBackendError, which says that Tersum has rejected an argument."""


def is_out_of_descriptors(error: BaseException) -> bool:
    """Returns whether an error, also one of the library, says that no file could be opened."""
    return any(os.strerror(number) in str(error) for number in (errno.EMFILE, errno.ENFILE))


@contextlib.contextmanager
def translated() -> Iterator[None]:
    """Re-raises a tersum.Error as a DistBackendError. Use it as a context manager or a decorator.

    For an invalid argument, the new error is a ValueError too. After a timeout or a lost peer, it
    first dumps PyTorch's flight recorder. The calls inside have the present timeouts of their
    process groups.
    """
    _timeouts.update()
    try:
        yield
    except Error as error:
        if isinstance(error, (PeerLost, Timeout)):
            _recorder.dump()  # before the program sees the error and exits
        kind = InvalidError if isinstance(error, InvalidArgument) else BackendError
        # Programs look for the words that Gloo and NCCL use.
        ours = kind("Timed out: " * isinstance(error, Timeout) + str(error))
        vars(ours).update(vars(error), code=error.code)  # That may be an attribute of the class.
        raise ours from None


def as_in_pytorch(function: _Function) -> _Function:
    """Decorates a function so that it raises a DistBackendError in place of a tersum.Error.

    The time spent in the function counts as a wait for communication.
    """

    @functools.wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        """Calls the function, converts its Tersum errors, and counts its time as waiting."""
        with translated(), _steps.waiting():
            return function(*arguments, **keywords)

    return cast(_Function, call)
