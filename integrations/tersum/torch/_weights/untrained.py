"""Tracks sharded models whose weight all-gathers Tersum handles, but not their gradients.

Examples are a reference model, a teacher or a frozen encoder. Nobody can tell in advance that a
model will never be trained, so compress() can still take such a model over.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from .._budget import budgets
from .._frameworks import framework_of


class Gatherer:
    """Owns Tersum's weight all-gathers for a sharded model whose gradients it does not handle.

    It does not keep the model alive.
    """

    def __init__(self, model: Any, source: Any, weights: str) -> None:
        """Registers itself as the model's Gatherer, which gatherer_of() then returns.

        source: The object that has already replaced the model's all-gathers, and counts their
            bytes.
        weights: The weights= spec with which `source` was made.
        """
        self.weights, self._counters = weights, source.counters
        self._source: Any = source
        self._model = weakref.ref(model)
        self._last_counters: dict[str, int] = {}
        self.stop_measuring: Callable[[], object] = lambda: None
        _gatherers[module_of(model)] = self

    def statistics(self) -> dict[str, int]:
        """Returns the model's traffic counters by name, which stay as they are after close()."""
        return dict(self._last_counters or self._source.statistics())

    def close(self) -> None:
        """Restores the model's own collectives. Use release() instead, which calls this.

        A second call raises AttributeError, and so does a release() after a direct call.
        """
        self._source.close()
        self.stop_measuring()
        if (model := self._model()) is not None:  # That budget was for the weights alone.
            budgets.pop(model, None)
        self._last_counters, self._source = self._source.statistics(), None


_gatherers: weakref.WeakKeyDictionary[Any, Gatherer] = weakref.WeakKeyDictionary()


def module_of(model: Any) -> Any:
    """Returns a DeepSpeed engine's module, and any other model as it is.

    Several engines may wrap one module, and they share the all-gathers of its parameters.
    """
    return framework_of(model).owner_of_weights


def gatherer_of(model: Any) -> Gatherer | None:
    """Returns what owns the model's all-gathers if Tersum handles only its weights, else None."""
    return _gatherers.get(module_of(model))


def release(model: Any) -> None:
    """Gives the model and its submodules their own all-gathers back, by closing their Gatherers.

    Only models whose gradients Tersum does not handle have one. Call it on all ranks. DDP runs no
    all-gather, so a sharded model inside it keeps its Gatherer.
    """
    if framework_of(model).is_replicated:
        return
    for module in model.modules() if _gatherers and hasattr(model, "modules") else ():
        if module in _gatherers:
            _gatherers.pop(module).close()
