"""Sharded models of which Tersum has only the weights: a reference model, a teacher, an encoder.

Nobody can tell in advance that a model will never be trained. So compress() takes it back.
"""

from __future__ import annotations

import weakref
from typing import Any

from .._wrappers import is_deepspeed


class Gatherer:
    """The all-gathers of one model. It does not keep the model alive."""

    def __init__(self, model: Any, source: Any, weights: str) -> None:
        """source: a Source without exchanges. weights: what it was given."""
        self.weights, self._counters = weights, source.counters
        self._source: Any = source
        self._last_counters: dict[str, int] = {}
        _gatherers[module_of(model)] = self

    def statistics(self) -> dict[str, int]:
        """Returns the counters of Reducer.statistics()."""
        return dict(self._last_counters or self._source.statistics())

    def close(self) -> None:
        """Gives the model its own collectives back."""
        self._source.close()
        self._last_counters, self._source = self._source.statistics(), None


_gatherers: weakref.WeakKeyDictionary[Any, Gatherer] = weakref.WeakKeyDictionary()


def module_of(model: Any) -> Any:
    """Programs put several DeepSpeed engines around one module, whose parameters do the gathers."""
    return model.module if is_deepspeed(model) else model


def gatherer_of(model: Any) -> Gatherer | None:
    """Returns the model's Gatherer, if it has one."""
    return _gatherers.get(module_of(model))


def release(model: Any) -> None:
    """Closes the Gatherer of the model, and those of its parts. Call it on all ranks."""
    for module in model.modules() if _gatherers and hasattr(model, "modules") else ():
        if module in _gatherers:
            _gatherers.pop(module).close()
