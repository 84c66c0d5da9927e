"""Reads the bytes that an Exchange has saved, and warns of residuals that cannot be loaded."""

from __future__ import annotations

import functools
from collections.abc import Collection

import torch
from torch import Tensor

from ..._arrays import Array
from ..._exchange import checkpoint as _checkpoint
from ..._output import Log, warn
from ..._tensors import array_of
from .._errors import translated


def bytes_of(saved: Tensor) -> Array:
    """Returns a saved exchange as an Array, a view of its CPU memory for the C library.

    It is copied unless it is contiguous and on the CPU. Raises ValueError unless it is dense uint8.
    """
    if saved.layout != torch.strided or saved.dtype != torch.uint8:
        raise ValueError("the saved state of an exchange must be a dense tensor of uint8")
    return array_of(saved.cpu().contiguous())


@translated()
def about(saved: Tensor) -> _checkpoint.About:
    """Returns the metadata in a result of Exchange.save(), such as its rank and step.

    It checks all bytes, and raises BackendError if they are damaged.
    """
    return _checkpoint.about(bytes_of(saved))


@translated()
def residuals_in(saved: Tensor) -> dict[str, Tensor]:
    """Returns the residuals in a result of Exchange.save(), as flat fp32 CPU tensors by name."""
    found = _checkpoint.residuals_in(bytes_of(saved))
    return {name: torch.frombuffer(one, dtype=torch.float32) for name, one in found.items()}


@functools.cache  # a sharded model has many exchanges
def warn_of_dropped_residuals() -> None:
    """Logs once per process that a stateless compressor ignores loaded residuals."""
    Log().warning(
        "tersum: this compressor keeps no residuals, so the run resumes without the saved "
        "residuals. They hold the compression error of the last steps' gradients"
    )


def warn_of_strays(names: Collection[str]) -> None:
    """Warns that the saved residuals of these parameters or modules find none in the model.

    It does nothing without names. Exchange.load() gets the same warning from the library.
    """
    if names:
        more = f" and of {len(names) - 1} more" if len(names) > 1 else ""
        warn(
            f"tersum: the saved residuals of {min(names) or 'the root module'}{more} are dropped, "
            "because no trained parameter has such a name. To keep them, resume with the model "
            "that was saved",
            stacklevel=1,
        )
