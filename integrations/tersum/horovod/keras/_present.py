"""Lets the callbacks go on among the ranks that are not waiting in hvd.join()."""

from __future__ import annotations

import pickle
from typing import Any

import numpy as np

from .._basics import Sum
from .._host import calls
from ._backend import wait_for_steps


def gathered(value: Any, process_set: Any) -> dict[int, Any]:
    """Returns the value of each rank that has not joined. It uses all-reduces, which go on."""

    def summed(array: calls.Array) -> calls.Array:
        return calls.allreduce([array], Sum, process_set, remark="a callback of Keras")[0]

    wait_for_steps()
    data, own = np.frombuffer(pickle.dumps(value), np.uint8), process_set.rank()
    lengths = np.zeros(process_set.size(), np.int64)
    lengths[own] = len(data)
    ends = np.cumsum(summed(lengths))
    whole = np.zeros(ends[-1], np.uint8)
    whole[ends[own] - len(data) : ends[own]] = data
    parts = zip(process_set.ranks, np.split(summed(whole), ends[:-1]))
    return {rank: pickle.loads(part.tobytes()) for rank, part in parts if part.size}
