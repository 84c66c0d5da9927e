"""One model with compress() or sync(), as the launcher and the frameworks' adapters set it up."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Optional

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from .. import _gradients, _groups, _sync
from .._gradients import untrained
from .._gradients.forward import Hook
from .._gradients.rollback import steps_of
from .._gradients.zero.checkpoints import catch_up
from .._wrappers import (
    is_deepspeed,
    parameters_of,
    unwrap_model,
    unwrap_optimizer,
)
from . import own as _own
from .options import Options

FORMAT = 2  # of what Attachment.save() gives; 1 always had the bytes of the exchanges
State = dict[str, Any]
Attach = Callable[[Any, Sequence[Any], Options], Optional["Attachment"]]

log = logging.getLogger("tersum.torch")
observers: list[Callable[[Attachment], None]] = []  # are told of each new one
_attachments: weakref.WeakKeyDictionary[Any, weakref.ref[Attachment]] = weakref.WeakKeyDictionary()


def optimizers_of(parameters: Iterable[torch.Tensor], optimizers: Iterable[Any]) -> list[Any]:
    """Those that update one of the parameters, and are not inside another one."""
    own = set(parameters)
    found = [one for one in optimizers if not own.isdisjoint(parameters_of(one))]
    inside = {id(value) for one in found for value in vars(one).values()}
    return [one for one in found if id(one) not in inside]


class Attachment:
    """The model keeps it alive, and is not kept alive by it."""

    def __init__(self, model: Any, optimizers: Sequence[Any], options: Options) -> None:
        """Collective."""
        self.options, self.model = options, weakref.ref(model)
        untrained.release(model)
        self.is_ddp = isinstance(model, DistributedDataParallel)
        self.is_in_checkpoints = is_deepspeed(model)
        self.group: Any = model.process_group if self.is_ddp else None
        # The ranks whose states make up a checkpoint.
        self.rank, self.size = dist.get_rank(self.group), dist.get_world_size(self.group)
        self._backends = [_groups.backend_of(group) for group in _gradients.groups_of(model)]
        self.optimizers = [] if self.is_in_checkpoints else list(map(unwrap_optimizer, optimizers))
        # What compress() or sync() has returned.
        self.source: Any = self._start_sync(model) if options.sync else self._start_exchange(model)
        self._lacks_step = False  # a checkpoint has not said how many steps were made
        self._later: list[State] = []
        hook = Hook(torch.compiler.disable(self.before_forward))
        model.register_forward_pre_hook(hook, prepend=True)

    @property
    def has_state(self) -> bool:
        """False if a checkpoint needs nothing but the number of steps, as with preset:lean."""
        return bool(self.options.sync or self.source.has_state)

    def _start_exchange(self, model: Any) -> _gradients.Reducer:
        options = self.options
        reducer = _gradients.compress(
            model,
            options.compressor,
            options.rules,
            optimizer=self.optimizers,
            weights=options.weights,
        )
        reducer._is_attached = True
        if options.overlap and self.is_ddp:  # the others overlap by themselves
            for optimizer in self.optimizers:
                _gradients.overlap(optimizer, model)
        return reducer

    def _start_sync(self, model: Any) -> Any:
        if self.is_in_checkpoints:
            raise ValueError("sync() does not work with DeepSpeed: use a compressor")
        if not self.optimizers:
            raise ValueError(
                f"sync() counts an optimizer's steps, and none has the parameters of "
                f"{type(getattr(model, 'module', model)).__name__}: make it before the forward "
                "pass. If this model is not trained, freeze it, or run it under torch.no_grad()"
            )
        inner = model.module if self.is_ddp else model
        rounds: Any = _sync.sync(inner, self.optimizers, self.options.sync, self.group)
        if self.is_ddp:
            rounds.local_gradients.turn_off(model)
        return rounds

    def take(self, optimizers: Sequence[Any]) -> None:
        """The model is trained again, perhaps by other optimizers. Collective."""
        given = [] if self.is_in_checkpoints else list(map(unwrap_optimizer, optimizers))
        new = [optimizer for optimizer in given if optimizer not in self.optimizers]
        self.optimizers = given
        if new and self.options.sync:
            self.source = self._start_sync(self.model())
        elif self.options.overlap and self.is_ddp:
            for optimizer in new:
                _gradients.overlap(optimizer, self.model())

    def before_forward(self, *_: Any) -> None:
        """May be called more than once for a forward pass."""
        if not torch.is_grad_enabled():  # one rank may evaluate alone
            return
        if self._later:
            self.load(self._later)
        if self._lacks_step:
            self.set_step(max(self.ask_all(steps_of(self.optimizers))))

    def finish(self) -> None:
        """Ends what is under way, and leaves the same model on all ranks. Call it on all."""
        if self.options.sync:
            self.source.average()
        elif self.options.overlap and self.is_ddp:
            for optimizer in self.optimizers:
                optimizer.finish()  # type: ignore[attr-defined]

    def statistics(self) -> dict[str, int]:
        """The counters of tersum.torch.statistics(), or those of sync()."""
        counters: dict[str, int] = self.source.statistics()
        return counters

    # ---- checkpoints ----

    def ask_all(self, value: Any) -> list[Any]:
        """The values of the model's ranks, the first rank's first. Collective."""
        values = [value]
        for backend in self._backends:
            values = [one for some in _groups.all_gather_json(backend, values) for one in some]
        return values

    def save(self, with_optimizers: bool = True) -> State:
        """What this rank needs beside the framework's checkpoint. Between steps."""
        rank, size = self.rank, self.size
        if self._later:
            return self._later[rank % len(self._later)]
        state: State = {"format": FORMAT, "rank": rank, "size": size, "sync": self.options.sync}
        if self.options.sync:
            state["rounds"] = self.source.state_dict()
            state["own"] = _own.save(self.source.model, self.optimizers if with_optimizers else [])
        elif not self.has_state:
            state["step"] = steps_of(self.optimizers) if self._lacks_step else self.source.step
        else:
            state.update(self.source._save_own())
        return state

    def needs_saving(self, steps: int | None = None) -> bool:
        """False if the steps that the framework has counted, or else the optimizers, tell all.

        They do not if a step has several exchanges, as with accumulation in every pass.
        """
        if self.has_state or self.options.is_dense:
            return self.has_state
        return bool(
            self.save().get("step") != (steps_of(self.optimizers) if steps is None else steps)
        )

    def set_step(self, step: int) -> None:
        """Goes on with the random draws of a run that has made so many steps. On all ranks."""
        self.source.step, self._lacks_step = step, False

    def catch_up(self, checkpoint: Any) -> None:
        """For a DeepSpeed engine that has loaded this checkpoint before it was set up."""
        catch_up(self.source._source, checkpoint)

    def load_later(self, states: list[State]) -> None:
        """load(), at the next forward pass that needs gradients."""
        self._later = states

    def load(self, states: list[State]) -> None:
        """Restores what save() gave on this rank, or on all ranks. Call it on all."""
        self._later, first = [], states[0]
        if first["format"] > FORMAT:
            raise ValueError("this checkpoint is of a newer Tersum: update Tersum")
        is_same_job = first["size"] == self.size
        if is_same_job and len(states) > 1:
            states = [states[self.rank]]
        if first["sync"] != self.options.sync:
            self.go_on_without(f"it was made with {first['sync'] or 'compressed gradients'}")
        elif self.options.sync and not is_same_job:
            self.go_on_without(f"it is of {first['size']} ranks")
        elif self.options.sync:
            _own.load(self.source.model, self.optimizers, states[0]["own"])
            self.source.load_state_dict(states[0]["rounds"])
        elif "step" in first and self.has_state:
            self.go_on_without("it was made with a compressor that keeps none")
        elif "step" in first:
            self.set_step(first["step"])
        else:
            self.source._load_own(states)

    def warn_of_checkpoint(self, reason: str) -> None:
        """Says that a checkpoint gets no state of Tersum."""
        if self.rank == 0 and self.has_state:
            log.warning("tersum: this checkpoint lacks %s: %s", self._state_in_words(), reason)

    def _state_in_words(self) -> str:
        return "the state of sync()" if self.options.sync else "the residuals of compression"

    def go_on_without(self, reason: str) -> None:
        """Says that a checkpoint brings no state of Tersum. On all ranks.

        If none is needed, the optimizers will say how many steps there have been.
        """
        self._lacks_step = not (self.has_state or self.options.is_dense)
        if self.rank == 0 and self.has_state:
            log.warning("tersum: the run resumes without %s: %s", self._state_in_words(), reason)


def attachment_of(model: Any) -> Attachment | None:
    """What attach() has made for this model."""
    reference = _attachments.get(unwrap_model(model))
    return None if reference is None else reference()


def attach(model: Any, optimizers: Sequence[Any], options: Options) -> Attachment:
    """Sets a wrapped model up, or goes on with one that is. Collective."""
    model = unwrap_model(model)
    if found := attachment_of(model):
        if found.options != options:
            raise ValueError(f"this model has {found.options} already: wrap it anew for {options}")
        found.take(optimizers)
        return found
    made = Attachment(model, optimizers, options)
    _attachments[model] = weakref.ref(made)
    for observer in observers:
        observer(made)
    return made
