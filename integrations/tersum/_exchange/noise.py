"""Tells how much noise the compressors add to the gradient of each parameter."""

from __future__ import annotations

import ctypes

from .._library import call


class _Noise(ctypes.Structure):
    """tersum_noise_t"""

    _fields_ = (("name", ctypes.c_char_p), ("ratio", ctypes.c_double))


def noise_by_parameter() -> dict[str, float]:
    """Returns the ratio of the compressor's noise to the gradient, by the name of the parameter.

    All elements weigh alike in it. It is of this process's samples, and asks no other rank.
    """
    entries, count = ctypes.POINTER(_Noise)(), ctypes.c_size_t()
    call("get_noise", ctypes.byref(entries), ctypes.byref(count))
    return {one.name.decode(errors="replace"): one.ratio for one in entries[: count.value]}
