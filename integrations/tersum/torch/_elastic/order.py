"""Refuses calls of compress(), overlap() and sync() that came before elastic(), and would be lost.

These calls set up the communication within a process group. Only after elastic() do they apply to
the job.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch.nn import Module

from .._registry import reducers, syncs

_ORDER = "call elastic() first, and then {}()"
_BY_LAUNCHER = ". If Tersum attaches to the job, call elastic() before the model's first step"


def _reducers_of(model: Module) -> list[Any]:
    """Returns the open Reducers of the model and of its submodules."""
    modules = set(model.modules())
    return [one for one in reducers if not one.is_closed and one._control.model() in modules]


def refuse_earlier_steps(model: Module, optimizers: Sequence[Any]) -> None:
    """Raises ValueError if overlap() or sync() would take part in the steps of an elastic job.

    A sync() does not if it has ended with average(), and the job has other optimizers.
    """
    parameters = set(model.parameters())
    for sync in syncs:
        has_ended = sync._may_have_ended and not any(one in sync._steps for one in optimizers)
        if not (has_ended or parameters.isdisjoint(set(sync._named().values()) - sync._ceded)):
            raise ValueError(
                "sync() was called before elastic(), so it cannot reach the job's other members: "
                f"{_ORDER.format('sync')}, or close() the earlier sync(){_BY_LAUNCHER}"
            )
    if any(one._source.overlap for one in _reducers_of(model)):
        raise ValueError(
            "overlap() was called before elastic(), but an elastic job applies each step whole or "
            "not at all: leave overlap() out, and unset TERSUM_TORCH_OVERLAP"
        )


def refuse_lost_options(model: Module) -> None:
    """Raises ValueError if a compress() before elastic() had options that the job would ignore.

    Call it only if the job gets the options of compress(model), because no later call has chosen.
    """
    for reducer in _reducers_of(model):
        if not reducers[reducer]:
            raise ValueError(
                "compress() was called before elastic(), so its options do not apply between the "
                f"job's members: {_ORDER.format('compress')}" + _BY_LAUNCHER * reducer._is_attached
            )
