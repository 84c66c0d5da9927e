"""Defines the values of Horovod's argument `compression`, for all frameworks."""

from __future__ import annotations

import functools
import logging
import sys
from typing import Any

from tersum._unused import is_lossy, warn_of_auto

from . import _job
from ._basics import Average, Sum


class Compressor:
    """Changes tensors before they are summed, and changes the result back.

    So the sum of compressed tensors must be the compressed sum. For all other methods, see
    Compression.spec().
    """

    @staticmethod
    def compress(tensor: Any) -> tuple[Any, Any]:
        """Returns the compressed tensor, and what decompress() needs to know."""
        raise NotImplementedError

    @staticmethod
    def decompress(tensor: Any, ctx: Any) -> Any:
        raise NotImplementedError


class NoneCompressor(Compressor):
    """Leaves tensors as they are."""

    @staticmethod
    def compress(tensor: Any) -> tuple[Any, Any]:
        return tensor, None

    @staticmethod
    def decompress(tensor: Any, ctx: Any) -> Any:
        return tensor


class Spec(NoneCompressor):
    """One of Tersum's compressors, with error feedback if it says so. It is only for gradients."""

    def __init__(self, text: str) -> None:
        self.text = text

    def compress(self, tensor: Any) -> tuple[Any, Any]:  # type: ignore[override]
        raise ValueError(
            f'Compression.spec("{self.text}") is for DistributedOptimizer: single operations take '
            "Compression.none or Compression.fp16, and stay exact inside tersum.exact_sums()"
        )


def _cast(tensor: Any, dtype: Any) -> Any:
    """Returns a tensor of PyTorch, NumPy or TensorFlow with another dtype, or its name."""
    if hasattr(tensor, "half"):
        return tensor.half() if dtype == "float16" else tensor.to(dtype)
    if hasattr(tensor, "astype"):
        return tensor.astype(dtype)
    return sys.modules["tensorflow"].cast(tensor, dtype)


class FP16Compressor(Compressor):
    """Sends floats with 16 bits."""

    @staticmethod
    def compress(tensor: Any) -> tuple[Any, Any]:
        return _cast(tensor, "float16") if "float" in str(tensor.dtype) else tensor, tensor.dtype

    @staticmethod
    def decompress(tensor: Any, ctx: Any) -> Any:
        return _cast(tensor, ctx)


class Compression:
    """The values of the argument `compression`: `none`, `fp16`, or the result of spec()."""

    none = NoneCompressor
    fp16 = FP16Compressor

    @staticmethod
    def spec(text: str) -> Spec:
        """Returns one of Tersum's compressors, such as "preset:lean", for an optimizer or tape."""
        return Spec(text)


def is_overruled(compression: Any, op: int) -> bool:
    """Returns whether TERSUM_COMPRESSOR takes the place of an optimizer's Compression.fp16."""
    if compression is not FP16Compressor or op not in (Average, Sum):
        return False
    if not is_lossy("TERSUM_COMPRESSOR"):
        if _job.is_initialized():
            _tell_of_the_variable_for_sums()
        return False
    if not _job.is_initialized() or _job.rank() == 0:
        _tell_of_overruling()
    return True


@functools.cache
def _tell_of_the_variable_for_sums() -> None:
    if is_lossy("TERSUM_SUM_COMPRESSOR"):
        warn_of_auto(_job.job().sets[0].communicator)


@functools.cache
def _tell_of_overruling() -> None:
    logging.getLogger("tersum").warning(
        "tersum: TERSUM_COMPRESSOR overrides the program's Compression.fp16. To keep "
        "fp16, unset that variable."
    )
