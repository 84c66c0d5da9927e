"""Finds and sets up the wrapped parts of the model that a framework trains.

That model is usually wrapped itself. It may also be a plain parent of wrapped parts, such as a
LightningModule with a student and a teacher.
"""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from collections.abc import Sequence
from typing import Any

from .._frameworks import (
    all_parameters,
    is_data_parallel,
    refuse_tensor_parallelism_alone,
    unwrap_model,
    wrapped_in,
)
from .._gradients import rules
from .._weights.untrained import Gatherer, gatherer_of
from . import driver
from .attachment import Attachment, attachment_of
from .kinds import all_kinds, kind_of
from .optimizer_state import optimizers_of
from .policy import Options, Policy
from .records import record_of
from .states import Event, State


def _refuse_unwrapped(model: Any, frozen: list[str]) -> None:
    """Always raises ValueError, saying why the model has no trained DDP, FSDP or DeepSpeed module.

    frozen: The names of such modules in the model that no optimizer updates.
    """
    kind = type(model).__name__
    if frozen:
        raise ValueError(
            f"no optimizer updates '{frozen[0]}' or another wrapped part of {kind}, so there are "
            "no gradients to compress: wrap the trained part in DDP or FSDP, too, and create the "
            "optimizer after that"
        )
    refuse_tensor_parallelism_alone(model)
    if hasattr(model, "parameters") and not any(one.requires_grad for one in model.parameters()):
        raise ValueError(
            f"no parameter of {kind} requires a gradient, so the framework has not wrapped it: "
            "unfreeze what you want to train, and pass the trained model"
        )
    raise ValueError(
        f"{kind} is not wrapped in DDP, FSDP or DeepSpeed: choose one of these strategies, and "
        "pass the model that the framework has prepared"
    )


def _trained_parts(model: Any, optimizers: Sequence[Any]) -> dict[str, tuple[Any, Sequence[Any]]]:
    """Returns {name: (module, its optimizers)} for the trained DDP, FSDP and DeepSpeed modules.

    If `model` is such a module itself, it is the only entry, named "". Otherwise these are its
    outermost such submodules. Raises ValueError if none is trained.
    """
    if is_data_parallel(model):
        return {"": (model, optimizers)}
    whole, wrapped, found = unwrap_model(model), wrapped_in(model), {}
    for name, part in wrapped.items():
        own = optimizers_of([one for one in all_parameters(part) if one.requires_grad], optimizers)
        if part is whole or own or kind_of(part).owns_step:
            found[name] = part, optimizers if part is whole else own
    if not found:
        _refuse_unwrapped(model, list(wrapped))
    return found


def _place_for_rules(model: Any, parts: dict[str, Any], options: Options) -> None:
    """Lets rules name a parameter relative to the parent `model`, or to any of its parts.

    The first of the trained `parts` is told which rules match anywhere, and warns of the others.
    """
    for name, part in parts.items():
        rules.parents[part] = rules.Parent(name, None)
    # A rule is applied by a name without the "module" that DDP and DeepSpeed insert.
    matched = rules.matching(model, options.choice, tuple(f"{name}.module." for name in parts))
    for part in wrapped_in(model).values():
        matched |= rules.matching(part, options.choice)
    name, first = next(iter(parts.items()))
    rules.parents[first] = rules.Parent(name, matched)


class Watcher:
    """Finds sharded models that run beside the trained ones, and takes over their all-gathers.

    A reference model or a teacher may be anywhere in a program, so it is found where its framework
    gathers weights. That goes on until stop() or the next Watcher. Garbage collection does not stop
    it, because ranks collect at different times.
    """

    _latest: Watcher | None = None

    def __init__(self, policy: Policy) -> None:
        """Stops the previous Watcher, and starts to watch. Call it on all ranks.

        It patches the all-gathers of FSDP and DeepSpeed, as far as these are imported.
        """
        if Watcher._latest is not None:
            Watcher._latest.stop()
        Watcher._latest, self._policy = self, policy
        self._gatherers: list[weakref.finalize[..., Any]] = []
        self._ended: Counter[str] = Counter()  # the counters of models that have been freed
        listeners = [one for kind in all_kinds() for one in kind.gather_patches(self._tell).items()]
        self._undo = [patch.add(one) for patch, one in listeners if patch.module in sys.modules]

    def _tell(self, model: Any, part: int | None) -> None:
        """Tells the driver of a model that is about to gather, and tracks its counters."""
        if part is None:
            return
        before = gatherer_of(model)
        driver.tell(self._policy, model, Event.GATHERS)
        if (made := gatherer_of(model)) is not None and made is not before:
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


class Parts:
    """The compress() or sync() setups of all trained DDP, FSDP and DeepSpeed modules of a model.

    Each such module is a part, and has an Attachment. Other sharded models are watched for, too.
    """

    def __init__(self, model: Any, optimizers: Sequence[Any], policy: Policy) -> None:
        """Sets up each trained wrapped module in `model`, which may be the model itself.

        It is collective, and raises ValueError if there is no such module, unless the policy allows
        to leave the model alone. The launcher needs no Watcher, since it finds all models itself.
        """
        self._made: dict[weakref.ref[Any], Attachment | None] = {}
        try:
            parts = _trained_parts(model, optimizers)
        except ValueError:
            if not policy.may_leave_alone:
                raise
            parts = {}  # The launcher says in the first steps that nothing is compressed.
        if parts and "" not in parts:
            _place_for_rules(model, {name: one for name, (one, _) in parts.items()}, policy.options)
        for part, own in parts.values():
            driver.take_over(part, policy, own)
            self._made[weakref.ref(part)] = attachment_of(part)
        self._watcher = None if policy.is_launcher else Watcher(policy)

    @property
    def attachments(self) -> list[Attachment]:
        """The Attachments of the parts that Tersum handles at present."""
        for reference in self._made:
            if (part := reference()) is not None:  # The launcher may have decided anew.
                self._made[reference] = attachment_of(part)
        return [one for one in self._made.values() if one is not None and not one.is_closed]

    @property
    def holders(self) -> list[Attachment | Gatherer]:
        """Those Attachments, and the Gatherers of parts of which Tersum has only the weights."""
        parts = [part for reference in self._made if (part := reference()) is not None]
        gatherers = [
            gatherer_of(one) for one in parts if record_of(one).state is State.ONLY_WEIGHTS
        ]
        return [*self.attachments, *filter(None, gatherers)]

    def statistics(self) -> dict[str, int]:
        """Returns the first Attachment's counters, with those of bytes summed over all models.

        The sums include untrained sharded models. Raises ValueError if there is no Attachment,
        because the program has called compress() or sync() itself.
        """
        if not self.attachments:
            raise ValueError("the program called compress() or sync(): use that result's counters")
        total, *others = [one.statistics() for one in self.attachments]
        for counters in *others, self._watcher.statistics() if self._watcher else {}:
            for name in total:
                total[name] += counters.get(name, 0) if name.endswith("_bytes") else 0
        return total

    def before_save(self) -> None:
        """Averages the weights under sync(), before a trainer saves them. Call it on all ranks."""
        for attachment in self.attachments:
            attachment.before_save()

    def finish(self) -> None:
        """Applies pending optimizer steps, or averages the weights under sync(), for each module.

        Afterwards all ranks have the same weights. Call it on all ranks.
        """
        for attachment in self.attachments:
            attachment.finish()

    def stop_watching(self) -> None:
        """Stops looking for other sharded models, because training has ended."""
        if self._watcher is not None:
            self._watcher.stop()
