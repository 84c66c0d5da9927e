"""Lets error feedback keep saves apart from the calls that change compressor state.

Without error feedback there is no state to protect, and these calls run as they are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

import torch

from .._groups import Backend, all_reduce

_Result = TypeVar("_Result")


class Guard:
    """Runs the calls that change state. This base class neither locks nor postpones signals."""

    def change(self, call: Callable[[], _Result]) -> _Result:
        """Returns call(), during which no other thread may save."""
        return call()

    def rewrite(self, call: Callable[[], _Result]) -> _Result:
        """Returns call(), during which the state is not whole, so that nothing may save."""
        return call()


active = Guard()  # Error feedback installs its own when the first model uses it.


def rewrite(call: Callable[[], _Result], ranks: Iterable[Backend] = ()) -> _Result:
    """Returns call(), which rewrites state. Signal handlers run only after it has returned.

    ranks: The backends on which the call communicates. It first waits until all their ranks have
        arrived, so a late rank delays no signal handler.
    """
    for backend in ranks:
        all_reduce(backend, torch.zeros(1, dtype=torch.uint8, device="cpu"), "max")
    return active.rewrite(call)
