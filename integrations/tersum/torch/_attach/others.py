"""Takes over the weight all-gathers of sharded models that run beside the trained ones.

A reference model, a teacher or a reward model may be anywhere in a program, so it is found where
its framework gathers weights. That is collective in the groups that share the model's shards, and
so is everything in this module.
"""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from ... import _torch_private
from .. import _compress
from .._deepspeed import is_stage3, trains
from .._elastic import job_of
from .._gradients import shards
from .._private_parameters import flat_wrappers_with_shards
from .._weights import spec_of
from .._weights.untrained import Gatherer, gatherer_of
from .._wrappers import is_deepspeed, is_fsdp1
from . import attachment_of, gathers, groups_of, is_first_rank, log

# Each is called with a model and its Gatherer, or else the reason why it has none.
observers: list[Callable[[Any, Gatherer | str], None]] = []
_refused: weakref.WeakSet[Any] = weakref.WeakSet()


def has_shards(model: Any) -> bool:
    """Returns whether the model has sharded weights.

    A DeepSpeed engine counts only if it uses ZeRO 3 and has no optimizer.
    """
    if is_deepspeed(model):
        return is_stage3(model) and not trains(model)
    return bool(flat_wrappers_with_shards(model)) if is_fsdp1(model) else shards.has_shards(model)


def shard_groups(model: Any) -> list[dist.ProcessGroup]:
    """Returns the process groups in which a sharded model all-gathers its weights."""
    if is_deepspeed(model):
        return groups_of(model)
    if is_fsdp1(model):
        return list(dict.fromkeys(one.process_group for one in flat_wrappers_with_shards(model)))
    return list(dict.fromkeys(one.shard_group for one in shards.units_in(model) if one.shards > 1))


def _notify_observers(model: Any, outcome: Gatherer | str) -> None:
    """Tells the observers of the model's new Gatherer, or of the reason why it gets none."""
    for observer in observers:
        observer(model, outcome)


def take_weights(model: Any, weights: str) -> Gatherer | None:
    """Makes Tersum run the weight all-gathers of a sharded model that is about to gather.

    Returns the new Gatherer, the object that runs them. Creating it is collective. Returns None if
    Tersum handles the model already, or if it has no shards. If its setup is not supported, it also
    returns None, and never tries that model again. The functions in `observers` get the Gatherer,
    or the reason why it is not supported.

    weights: As for compress(). If it is not empty, it also replaces a Gatherer that was made
        without this argument.
    """
    present = gatherer_of(model)
    if present is not None and (present.weights or not weights):
        return None
    if model in _refused or attachment_of(model) or job_of(model):
        return None
    if _compress.has_had_reducer(model) or not has_shards(model):
        return None
    spec = spec_of(weights)
    try:
        with torch.inference_mode(False), _torch_private.outside_of_transforms():
            made = _compress.gather_weights(model, weights)
    except ValueError as error:  # the program did not ask for this, so it must not fail
        _refused.add(model)
        if spec and is_first_rank(shard_groups(model)):
            log.warning("tersum: the weights of %s are sent in full: %s", name_of(model), error)
        _notify_observers(model, "Tersum does not support its options")
        return None
    _notify_observers(model, made)
    return made


def name_of(model: Any) -> str:
    """Returns the class names of a model and of what it wraps, as in "DeepSpeedEngine of GPT"."""
    inner = getattr(model, "module", model)
    return " of ".join(dict.fromkeys(type(one).__name__ for one in (model, inner)))


class Watcher:
    """Finds sharded models that run beside the trained ones, and takes over their all-gathers.

    It calls take_weights() before each all-gather, until stop() or the next Watcher. Garbage
    collection does not stop it, because ranks collect at different times.
    """

    _latest: Watcher | None = None

    def __init__(self, weights: str) -> None:
        """Stops the previous Watcher, and starts to watch. Call it on all ranks.

        It patches the all-gathers of FSDP and DeepSpeed, as far as these are imported.

        weights: How the weights are sent, as for compress().
        """
        if Watcher._latest is not None:
            Watcher._latest.stop()
        Watcher._latest, self._weights = self, weights
        self._gatherers: list[weakref.finalize[..., Any]] = []
        self._ended: Counter[str] = Counter()  # the counters of models that have been freed
        listeners = gathers.listeners(self._before_gather).items()
        self._undo = [patch.add(one) for patch, one in listeners if patch.module in sys.modules]

    def _before_gather(self, model: Any, part: int | None) -> None:
        """Calls take_weights() for a model that is about to gather, and tracks its counters."""
        if part is not None and (made := take_weights(model, self._weights)):
            self._gatherers.append(weakref.finalize(model, self._count, made))
            self._gatherers[-1].atexit = False

    def _count(self, gatherer: Gatherer) -> None:
        """Keeps the counters of a Gatherer whose model has been freed."""
        self._ended.update(gatherer.statistics())

    def statistics(self) -> Counter[str]:
        """Returns the summed counters of all models that it has taken over, even freed ones."""
        total = Counter(self._ended)
        for living in filter(None, (one.peek() for one in self._gatherers)):
            total.update(living[2][0].statistics())
        return total

    def stop(self) -> None:
        """Stops looking for models. Those that were found keep their Gatherers."""
        while self._undo:
            self._undo.pop()()
