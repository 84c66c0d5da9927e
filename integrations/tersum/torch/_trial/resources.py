"""Tells whether this process can spare what Tersum's connections take.

The program may need its file descriptors and /dev/shm later, as for the workers of a data loader.
docs/reference/resources.md lists the amounts.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import shutil
from collections.abc import Sequence

from ... import _settings
from .._errors import RAISE_LIMIT, is_out_of_descriptors

# A process group's connections take at most so many descriptors, without further flows and their
# threads. The library fits those to what is free.
_OF_GROUP, _OF_PEER = 40, 3
_LEFT_DESCRIPTORS = 256  # The program keeps at least so many.
_SEGMENT_BYTES = 5_000_000  # a rank's shared memory for one process group
_PARTS = 3  # Tersum takes at most one of so many parts of what is free.


def descriptors_for(groups: Sequence[int]) -> int:
    """Returns how many descriptors Tersum needs at most to connect groups of these sizes."""
    return sum(_OF_GROUP + _OF_PEER * (size - 1) for size in groups)


def _free_descriptors(limit: int) -> int:
    """Returns how many more files this process may open under its `limit`."""
    try:
        return limit + 1 - sum(int(one) < limit for one in os.listdir("/proc/self/fd"))
    except OSError as error:
        return 0 if is_out_of_descriptors(error) else limit


def _lack_of_descriptors(groups: Sequence[int]) -> str:
    """Returns why there are too few descriptors to connect groups of these sizes, or ""."""
    needed, limit = descriptors_for(groups), resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    free, wanted = _free_descriptors(limit), max(_PARTS * needed, needed + _LEFT_DESCRIPTORS)
    if free >= wanted:
        return ""
    enough = 1 << (limit - free + 2 * wanted).bit_length()  # The other ranks may need more.
    return (
        f"only {free} file descriptors are free, and the program may need them. "
        f"{RAISE_LIMIT} from {limit} to {enough}"
    )


def _lack_of_shared_memory(segments: int) -> str:
    """Returns why /dev/shm is too small for so many ranks' shared memory, if it must lie there."""
    variable, folder = "UCX_POSIX_USE_PROC_LINK", os.environ.get("UCX_POSIX_DIR", "/dev/shm")
    if os.environ.get(variable, "y").lower() not in ("n", "no", "0", "off"):
        return ""
    if _settings.variable("TERSUM_TRANSPORT") == "tcp":
        return ""
    with contextlib.suppress(OSError):
        if (free := shutil.disk_usage(folder).free) < _PARTS * segments * _SEGMENT_BYTES:
            return (
                f"only {free / 1e6:.0f} MB of {folder} are free, and the program may need them. "
                f"Enlarge it (docker run --shm-size), or unset {variable}"
            )
    return ""


def shortage(groups: Sequence[int], ranks_here: int) -> str:
    """Returns why the program cannot spare new connections for groups of these sizes, or "".

    ranks_here: How many ranks of this host would connect.
    """
    if not groups:
        return ""
    segments = ranks_here * len(groups) if ranks_here > 1 else 0
    return _lack_of_descriptors(groups) or _lack_of_shared_memory(segments)


def return_freed_memory() -> None:
    """Gives the system the memory that malloc() has kept of threads that have ended."""
    with contextlib.suppress(AttributeError):  # Only glibc has the function.
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))
