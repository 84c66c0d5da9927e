"""Makes the weights that rank 0 alone writes under sync() the ranks' average.

An unchanged script saves on rank 0, because it takes all replicas to be equal. Between two sync
rounds they are not. Only what is written changes, never the model.
"""

from __future__ import annotations

import collections
import functools
import threading
import traceback
import weakref
from collections.abc import Callable
from typing import Any

from torch import Tensor

from .... import _patches
from ...._exchange.fetch import Missing
from ...._output import Log
from . import contents
from .replicas import Replicas

# These pickle weights to send them, or write them on all ranks together.
_NO_CHECKPOINTS = ("torch.distributed.distributed_c10d", "torch.distributed.checkpoint")


class WrittenAverage:
    """Puts the average in place of the weights that torch.save() or safetensors get on rank 0."""

    def __init__(self, sync: Any) -> None:
        """Connects the ranks of `sync`, and patches the writers while it lives. Collective."""
        self.replicas, self._model = Replicas(sync.group, sync.method), weakref.ref(sync.model)
        self._lock = threading.RLock()
        self._moment = self.replicas.moment()
        self._writes: collections.Counter[str] = collections.Counter()  # at that moment
        self._for_storages: dict[Tensor, Tensor] = {}
        self.replicas.on_step = self._for_storages.clear
        for patch in _patches.PICKLED:
            patch.add_method(self._on_pickle)
        for patch in _patches.SAFETENSORS:
            if patch.can_be_imported:
                patch.add_method(self._on_safetensors)

    def _replacements(self, written: Any) -> dict[int, Any]:
        """Returns what to write in place of the tensors inside `written`, by their id().

        The other ranks only note that they write too. Rank 0 blocks until it knows whether they do.
        """
        if (model := self._model()) is None or self.replicas.are_equal:
            return {}
        found = contents.weights_in(written, model, self.replicas.parameters)
        callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
        if not found or any(name.startswith(_NO_CHECKPOINTS) for name in callers):
            return {}
        with self._lock:
            try:
                return contents.replacements(found, self._average_for(found))
            except (Missing, MemoryError, RuntimeError) as error:
                Log().warning(
                    "tersum: the saved weights are those of rank 0, and not the average: %s", error
                )
                return {}

    def _average_for(self, found: list[contents.Found]) -> dict[Tensor, Tensor]:
        """Returns the parameters' averages if rank 0 alone writes these tensors, and else {}."""
        if self._moment != (moment := self.replicas.moment()):
            self._moment = moment
            self._writes.clear()
            self._for_storages.clear()
        paths = " ".join(one.path for one in found)
        self._writes[paths] += 1
        write = f"{self._writes[paths]} {paths}"
        if isinstance(found[0].written, Tensor):
            return self.replicas.average_if_alone(write)
        if self._writes[paths] == 1:  # pickle.dump() passes each storage to torch.save() by itself.
            self._for_storages.update(self.replicas.average_if_alone(write))
        return self._for_storages

    def _on_pickle(
        self, original: Callable[..., Any], written: Any, file: Any, module: Any, *more: Any
    ) -> Any:
        """Stands in for the core of torch.save(), which pickles `written` with `module`."""
        if replacements := self._replacements(written):
            written = replacements.get(id(written), written)
            module = _Replacing(module, replacements)
        return original(written, file, module, *more)

    def _on_safetensors(
        self, original: Callable[..., Any], tensors: Any, *more: Any, **named: Any
    ) -> Any:
        """Stands in for the function through which all writers of safetensors read `tensors`."""
        if replacements := self._replacements(tensors):
            tensors = {key: replacements.get(id(one), one) for key, one in tensors.items()}
        return original(tensors, *more, **named)


class _Replacing:
    """Looks like the module pickle, but its Pickler writes other objects in place of some."""

    def __init__(self, module: Any, replacements: dict[int, Any]) -> None:
        self._module, self._replacements = module, replacements

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)

    @functools.cached_property
    def Pickler(self) -> type:  # noqa: N802
        """The subclass of the module's Pickler."""
        replacements, base = self._replacements, self._module.Pickler

        def reducer_override(pickler: Any, value: Any) -> Any:
            """Returns how to pickle the replacement of `value`, if it has one."""
            if id(value) in replacements:
                return replacements[id(value)].__reduce_ex__(2)
            inherited = getattr(base, "reducer_override", None)
            return inherited(pickler, value) if inherited else NotImplemented

        return type("Pickler", (base,), {"reducer_override": reducer_override})
