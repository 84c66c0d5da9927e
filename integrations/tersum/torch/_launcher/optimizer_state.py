"""Residuals in optimizer.state_dict(), which is the one place that every training script saves.

They are fetched only when that state is pickled or copied: scripts also call state_dict() in each
step, to read the learning rate. PyTorch ignores the key, so the checkpoint loads without Tersum.
"""

from __future__ import annotations

import collections
import weakref
from typing import Any

import torch
from torch.optim import Optimizer

from .. import _groups
from .._attach import Attachment, State, checkpoints
from .._wrappers import parameters_of
from .collector import Collector

KEY = "tersum"

_carriers: weakref.WeakKeyDictionary[Carrier, None] = weakref.WeakKeyDictionary()  # in order
# What load_state_dict() has brought, until the forward pass of each model takes its part.
_loaded: weakref.WeakKeyDictionary[Optimizer, dict[str, list[State]]] = weakref.WeakKeyDictionary()


class _Promise:
    """Becomes the states of an optimizer's models when it is pickled or copied."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer

    def __repr__(self) -> str:
        return "<residuals of Tersum, fetched when saved>"

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        states = dict(_loaded.get(self._optimizer, {}))
        for carrier in list(_carriers):
            place = carrier.place_in(self._optimizer)
            if place is not None and place not in states:
                states[place] = carrier.save()
        return collections.OrderedDict, (), None, None, iter(states.items())


def _on_save(optimizer: Optimizer, state: dict[str, Any]) -> None:
    if _loaded.get(optimizer) or any(c.place_in(optimizer) is not None for c in list(_carriers)):
        state[KEY] = _Promise(optimizer)


def _on_load(optimizer: Optimizer, state: dict[str, Any]) -> None:
    saved = state.get(KEY)
    if isinstance(saved, _Promise):
        return
    if saved is not None or state.get("state"):
        _loaded[optimizer] = dict(saved or {})


def watch(optimizer: Optimizer) -> None:
    """Scripts may load an optimizer's state before they wrap its model."""
    optimizer.register_state_dict_post_hook(_on_save)
    optimizer.register_load_state_dict_pre_hook(_on_load)


class Carrier:
    """Keeps the state of one attachment in that of its first optimizer."""

    def __init__(self, attachment: Attachment) -> None:
        """Collective."""
        self._attachment, self._is_new = attachment, True
        self._parameters = set(attachment.model().parameters())  # type: ignore[union-attr]
        is_replicated = attachment.is_ddp and not attachment.options.sync
        needs_others = is_replicated and not attachment.options.is_dense
        self._collector = Collector(attachment) if needs_others else None
        if not attachment.options.is_dense:
            _carriers[self] = None

    def place_in(self, optimizer: Optimizer) -> str | None:
        """What tells it from other models of the optimizer; None if that does not carry it."""
        if not any(optimizer is first for first in self._attachment.optimizers[:1]):
            return None
        return str(next(i for i, p in enumerate(parameters_of(optimizer)) if p in self._parameters))

    def save(self) -> list[State]:
        """With DDP, rank 0 has the states of all ranks, the others none. Else each has its own."""
        if self._collector is not None:
            return self._collector.collect()
        return [self._attachment.save(with_optimizers=False)]

    def _agree(self, states: list[State] | None) -> list[State] | str:
        """What this rank loads, or why none does. Empty if no rank has loaded a checkpoint."""
        attachment = self._attachment
        places = [(state["rank"], state["size"]) for state in states or ()]
        is_own = places == [(attachment.rank, attachment.size)]
        is_whole = bool(places) and len(places) == places[0][1]
        found = attachment.ask_all([states is not None, is_own, is_whole])
        if not any(has_loaded for has_loaded, _, _ in found):
            return []
        if all(own or whole for _, own, whole in found):
            return states or []
        if found[0][2] and attachment.is_ddp:
            backend = _groups.backend_of(attachment.group)
            empty = torch.empty(0, dtype=torch.uint8, device="cpu")
            data = checkpoints.to_bytes(states) if backend.rank() == 0 else empty
            shared: list[State] = checkpoints.from_bytes(_groups.all_gather_bytes(backend, data)[0])
            return shared
        return "the optimizer's state that was loaded does not have them for all ranks"

    def before_forward(self) -> None:
        """Of a pass with gradients, on all ranks."""
        attachment = self._attachment
        optimizer = next(iter(attachment.optimizers), None)
        place = None if optimizer is None else self.place_in(optimizer)
        loaded = None if optimizer is None else _loaded.get(optimizer)
        if self in _carriers and (self._is_new or (loaded and place in loaded)):
            chosen = self._agree(None if loaded is None else loaded.pop(place or "", []))
            if isinstance(chosen, str):
                attachment.go_on_without(chosen)
            elif chosen:
                attachment.load(chosen)
        if self._is_new:
            self._is_new = False
            attachment.before_forward()  # its hook has come too late for this pass
        if self._collector is not None:
            self._collector.before_forward()
