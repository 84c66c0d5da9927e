"""Defines the values of Horovod's argument `compression` that need no framework."""

from __future__ import annotations

from typing import Any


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
            "Compression.none or Compression.fp16"
        )
