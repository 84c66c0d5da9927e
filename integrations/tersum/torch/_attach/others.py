"""Takes over the weight all-gathers of sharded models that run beside the trained ones.

A reference model, a teacher or a reward model may be anywhere in a program, so it is found at its
forward pass. That forward pass is collective in the groups that share the model's shards, and so is
everything in this module.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from ... import _patches
from .. import _compress, _private_fsdp
from .._deepspeed import is_stage3, trains
from .._elastic import job_of
from .._gradients import shards
from .._private_parameters import flat_root_about_to_run, flat_wrappers_with_shards
from .._weights import spec_of
from .._weights.untrained import Gatherer, gatherer_of
from .._wrappers import is_deepspeed, is_fsdp1
from . import attachment_of, groups_of, is_first_rank, log
from .first_pass import will_gather

# Each is called with a model and its Gatherer, or else the reason why it has none.
observers: list[Callable[[Any, Gatherer | str], None]] = []
# Each maps the `self` of a patched method to the outermost sharded model, or else to None.
FSDP_ROOTS: dict[_patches.Patch, Callable[[Any], Any]] = {
    _patches.FSDP2_FORWARD: _private_fsdp.root_about_to_run,
    _patches.FSDP1_FORWARD: flat_root_about_to_run,
}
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
    """Makes Tersum run the weight all-gathers of a sharded model whose forward pass is starting.

    Returns the new Gatherer, the object that runs them. Creating it is collective. Returns None if
    Tersum handles the model already, if it has no shards, or if the program has unsharded it. If
    its setup is not supported, it also returns None, and never tries that model again. The
    functions in `observers` get the Gatherer, or a reason if the model is unsharded by the program
    or unsupported.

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
    if not will_gather(model):
        if present is None:
            _notify_observers(model, "the program gathers its weights itself")
        return None
    spec = spec_of(weights)
    try:
        with torch.inference_mode(False):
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

    It calls take_weights() before each forward pass, until stop() or the next Watcher. Garbage
    collection does not stop it, because ranks collect at different times.
    """

    _latest: Watcher | None = None

    def __init__(self, weights: str) -> None:
        """Stops the previous Watcher, and starts to watch. Call it on all ranks.

        It patches the forward passes of FSDP and DeepSpeed, as far as these are imported.

        weights: How the weights are sent, as for compress().
        """
        if Watcher._latest is not None:
            Watcher._latest.stop()
        Watcher._latest, self._weights = self, weights
        self._gatherers: list[weakref.finalize[..., Any]] = []
        self._ended: Counter[str] = Counter()  # the counters of models that have been freed
        roots = {**FSDP_ROOTS, _patches.DEEPSPEED_FORWARD: lambda engine: engine}
        self._undo = [
            patch.add(functools.partial(self._before_forward, root))
            for patch, root in roots.items()
            if patch.module in sys.modules
        ]

    def _before_forward(
        self, root: Callable[[Any], Any], first: Any, /, *_: Any, **__: Any
    ) -> None:
        """Calls take_weights() for the model that is about to run, and tracks its counters.

        root: Maps `first` to the outermost sharded model, or to None for a nested one, which is
            skipped.
        first: The `self` of the patched method: an FSDP module or state, or a DeepSpeed engine.
        """
        model = root(first)
        if model is not None and (made := take_weights(model, self._weights)):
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
