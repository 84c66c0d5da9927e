"""Reduces the gradients that take no exchange, with Horovod's collectives in host memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from .._basics import Average, Sum
from .._compression import NoneCompressor, Spec
from . import calls
from .options import Options
from .sources import Gradient, Source, Sparse, as_dense, times

Pairs = Sequence[tuple[Source, Gradient]]


def allreduce(pairs: Pairs, options: Options, to_tensor: Callable[[Any], Any]) -> list[Gradient]:
    """Reduces gradients as dense ones. `to_tensor` is for a compressor class of the program's."""
    compression = NoneCompressor if isinstance(options.compression, Spec) else options.compression
    to_tensor = to_tensor if options.spec is None else np.asarray
    arrays = [np.asarray(as_dense(gradient, source)) for source, gradient in pairs]
    packed = [compression.compress(to_tensor(array)) for array in arrays]
    results = calls.allreduce(
        [np.asarray(tensor) for tensor, _ in packed],
        options.op,
        options.process_set,
        scales=(1 / options.predivide, options.predivide),
    )
    return [
        np.asarray(compression.decompress(to_tensor(result), context))
        for result, (_, context) in zip(results, packed)
    ]


def allgather(pairs: Pairs, options: Options) -> list[Gradient]:
    """Reduces sparse gradients by concatenating the rows of all ranks."""
    if options.op not in (Average, Sum):
        raise ValueError("sparse gradients can be summed or averaged: pass sparse_as_dense=True")
    arrays = []
    for source, gradient in pairs:
        if not isinstance(gradient, Sparse):
            gradient = Sparse(np.empty((0, *source.shape[1:]), source.dtype), np.empty(0))
        arrays += [gradient.values, gradient.indices.astype(np.int64)]
    gathered = [array for array, _ in calls.allgather(arrays, options.process_set)]
    factor = 1 / options.process_set.size() if options.op == Average else 1
    return [times(Sparse(*pair), factor) for pair in zip(gathered[::2], gathered[1::2])]
