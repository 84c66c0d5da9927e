"""Holds and checks the options of a distributed optimizer or tape."""

from __future__ import annotations

import dataclasses
import functools
import warnings
from typing import Any

from .._basics import OPERATORS, Adasum, Average, Sum
from .._compression import FP16Compressor, NoneCompressor, Spec, is_overruled


@dataclasses.dataclass(frozen=True)
class Options:
    """The arguments of DistributedOptimizer() or DistributedGradientTape() that have an effect."""

    compression: Any
    sparse_as_dense: bool
    op: int
    predivide: float
    process_set: Any
    scale_local_gradients: bool
    passes: int = 1
    averages_passes: bool = False
    momentum: float | None = None  # that of SGD without Nesterov; None for anything else
    has_muon: bool = False  # the optimizer updates matrices with Muon

    def __post_init__(self) -> None:
        if self.op != Adasum and self.op not in OPERATORS:
            raise ValueError(f"unknown op {self.op}: use hvd.Average or hvd.Sum")
        if self.predivide != 1 and self.op != Average:
            raise ValueError("gradient_predivide_factor is for op=hvd.Average")
        if not self.predivide > 0:
            raise ValueError(f"gradient_predivide_factor is {self.predivide}: it must be above 0")
        if self.passes < 1 or self.passes != int(self.passes):
            raise ValueError(f"backward_passes_per_step is {self.passes}: give a count from 1 on")
        if not hasattr(self.compression, "decompress"):
            raise ValueError(
                f"compression is {self.compression!r}: use hvd.Compression.none, .fp16 or "
                '.spec("preset:lean")'
            )
        if isinstance(self.compression, Spec) and self.op not in (Average, Sum):
            raise ValueError("Compression.spec() requires op=hvd.Average or op=hvd.Sum")

    @functools.cached_property
    def spec(self) -> str | None:
        """The exchange's compressor, "" if the settings choose it, or None if there is no exchange.

        Without an exchange, gradients take Horovod's allreduce().
        """
        if self.op not in (Average, Sum):
            return None
        if isinstance(self.compression, Spec):
            return self.compression.text
        if self.compression is FP16Compressor:
            return "" if is_overruled(self.compression, self.op) else "fp16"
        return "" if self.compression is NoneCompressor else None


def check_groups(num_groups: int, groups: Any) -> None:
    """Checks Horovod's arguments for fusion. They have no effect, since the exchange fuses."""
    if num_groups != 0:
        message = "the argument num_groups is deprecated: use groups"
        warnings.warn(message, DeprecationWarning, stacklevel=3)
    if not (groups is None or isinstance(groups, list) or groups > 0):
        raise ValueError("groups must be a positive number, or a list of lists of variables")
