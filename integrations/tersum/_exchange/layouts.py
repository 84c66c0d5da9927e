"""Tells low-rank compressors where the rows of a kernel of Keras or JAX end."""

from __future__ import annotations

import math
from collections.abc import Sequence


def planned_shape(shape: Sequence[int]) -> tuple[int, ...]:
    """Returns the shape under which an exchange should know a gradient. The memory is the same.

    The library's matrices have a row for each index of the first axis, which suits PyTorch's
    (out, in, height, width), but not (height, width, in, out). So leading axes are merged until
    the matrix is closest to a square, whose factors are the smallest. That also suits depthwise
    and transposed convolutions, and attention's kernels. Ones keep the number of axes.
    """
    cuts = range(1, len(shape))
    cut = min(cuts, key=lambda c: math.prod(shape[:c]) + math.prod(shape[c:]), default=1)
    return tuple(shape) if cut == 1 else (math.prod(shape[:cut]), *shape[cut:], *[1] * (cut - 1))
