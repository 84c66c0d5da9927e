"""What compress() returns: all that does not depend on where the gradients come from."""

from __future__ import annotations

import contextlib
import functools
import logging
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from ... import _patches, _torch_private
from .._groups import Backend
from .._wrappers import is_deepspeed, is_fsdp1, is_sharded
from . import state as _state
from .clipping import Lengths
from .counters import Counters
from .exchange import Exchange, any_remembers
from .forward import Hook, hookable_modules
from .rollback import Rollback
from .scales import Scales, state_of

log = logging.getLogger("tersum.torch")


class Source(Protocol):
    """Takes the gradients of one kind of model, and gives it their averages."""

    group: Any  # of the ranks whose states make up a checkpoint; None: the default group

    @property
    def steps(self) -> int:
        """Backward passes whose gradients have been handed over."""

    def exchanges(self) -> list[Exchange]:
        """All that it has now."""

    def statistics(self) -> dict[str, int]:
        """What Reducer.statistics() gives."""

    def scale_residuals(self, factor: float) -> None:
        """Multiplies what is left over. Between steps."""

    def save(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """This rank's state as bytes by name, and the velocities."""

    def load(self, states: list[dict[str, Tensor]], velocities: dict[str, Tensor], /) -> None:
        """Restores what save() gave on this rank, or on all ranks."""

    def reset(self) -> None:
        """Drops what is left over. Collective."""

    def close(self) -> None:
        """Waits for what is in flight, and gives the model its own collectives back."""


def weakly(method: Callable[..., Any]) -> Callable[..., Any]:
    """A hook that keeps nothing alive."""
    reference = weakref.WeakMethod(method)
    return lambda *arguments: (living := reference()) and living(*arguments)


class Reducer:
    """Averages the gradients of one model. The model keeps it alive, and is not kept alive by it.

    It has state_dict() and load_state_dict(), so torch.distributed.checkpoint takes it as it is.
    """

    def __init__(self, model: Any, source: Source, backends: list[Backend]) -> None:
        """Collective. backends: all-reduces on one after the other reach the model's ranks."""
        self._is_attached = False  # the launcher or an adapter has made it
        self._last_counters: dict[str, int] | None = None  # once it is closed
        self._model, self._source, self._backends = weakref.ref(model), source, backends
        self._is_ddp = isinstance(model, torch.nn.parallel.DistributedDataParallel)
        self._remembers = any_remembers(source.exchanges(), backends)
        self._first_step = 0  # of the random draws, when the source had made `_earlier` steps
        self._earlier = self._counts()
        self._scales: Scales | None = None
        self._rollback: Rollback | None = None
        self._trained: list[Tensor] = []
        self._versions: dict[Tensor, int] = {}  # of those, at DDP's last exchange
        self._may_be_scaled = True  # a loss that is scaled now may be this model's
        self._sees_forward = False  # model.forward() skips the hook
        self._before_change: Callable[[], None] = lambda: None  # of the residuals
        self._counters: Counters | None = getattr(source, "counters", None)  # of sharded models
        self._undo = contextlib.ExitStack()
        weakref.finalize(self, self._undo.close).atexit = False
        if self._is_ddp:
            source.before_pass = weakly(self._before_backward)  # type: ignore[attr-defined]
        elif backends and not (self._remembers or is_deepspeed(model)):
            hook = Hook(torch.compiler.disable(weakly(self._align_steps)))
            self._undo.callback(model.register_forward_pre_hook(hook).remove)

    # ---- what users call ----

    def statistics(self) -> dict[str, int]:
        """Counters of this rank. Waits for gradients in flight.

        steps: backward passes whose gradients were exchanged.
        sent_bytes: what this rank has sent of gradients and sharded weights, compressed or not.
        dense_bytes: what it would have sent without compress().
        bypassed_bytes: the part of both that no compressor gets, such as sparse gradients.
        link_sent_bytes, link_dense_bytes: the parts of both that go to other hosts. Compare these
            where hosts have several ranks: inside a host gradients are added up dense.
        """
        return dict(self._last_counters or self._source.statistics())

    def state_dict(self, all_ranks: bool = False) -> dict[str, Any]:
        """What compression has left over for later steps. Call it on all ranks, between steps.

        Each rank has its own: save all of them, as torch.distributed.checkpoint does. With
        all_ranks=True every rank gets the state of all, so one file is enough.
        """
        return self._state_dict(all_ranks, has_fixed_keys=True)

    def load_state_dict(self, state: Any) -> None:
        """Restores what state_dict() gave, by names of parameters. Call it on all ranks.

        state: this rank's; or that of all ranks, as state_dict(all_ranks=True) or a list of all
            ranks' states. The latter also serve another number of ranks.
        """
        clipping = _state.load(self._open_source(), state)
        self._after_load({} if clipping is None else state_of(clipping))

    def close(self) -> None:
        """Ends compression, and drops the residuals. Call it on all ranks, between steps.

        The model goes on with its own dense collectives, and compress() may be called again.
        """
        if self._last_counters is None:
            self._last_counters = self._source.statistics()
            self._source.close()
            self._undo.close()
            self._scales = self._rollback = None
            del self._source

    @property
    def is_closed(self) -> bool:
        """Whether close() has been called."""
        return self._last_counters is not None

    @property
    def has_state(self) -> bool:
        """False if a checkpoint needs nothing but `step`, as with preset:lean."""
        return self._remembers or any(one.remembers for one in self._open_source().exchanges())

    @property
    def step(self) -> int:
        """The number that the next random draws depend on. Set it on all ranks, between steps."""
        return max(self._steps_made(), default=0) + self._first_step

    @step.setter
    def step(self, step: int) -> None:
        if not isinstance(step, int) or step < 0:
            raise ValueError(f"step is {step!r}: it must be a whole number, 0 or more")
        self._set_step(step)
        if self._rollback is not None:
            self._rollback.forget()

    # ---- the numbers of random draws ----

    def _counts(self) -> list[int]:
        """The exchanges so far. A sharded model counts them for each of its modules."""
        source = self._open_source()
        return [one.steps for one in getattr(source, "sums", [source])]

    def _steps_made(self) -> list[int]:
        return [now - then for now, then in zip(self._counts(), self._earlier)]

    def _set_step(self, step: int) -> None:
        self._first_step, self._earlier = step, self._counts()
        numbered: list[Any] = self._source.exchanges() if self._is_ddp else [self._source]
        for one in numbered:
            one.set_step(step)

    def _align_steps(self, *_: Any) -> None:
        """Modules are skipped, or run twice. Those that lag catch up, so one number is enough."""
        is_uneven = len(set(self._steps_made())) > 1
        if is_uneven and not (self.has_state or _torch_private.is_in_backward()):
            self._set_step(self.step)

    # ---- state ----

    def _open_source(self) -> Source:
        if self.is_closed:
            raise ValueError("this reducer is closed: call compress() for the model again")
        return self._source

    def _state_dict(self, all_ranks: bool, has_fixed_keys: bool) -> dict[str, Any]:
        """Without fixed keys it fits checkpoints of releases that did not follow clipping."""
        source, scales = self._open_source(), self._scales
        if scales is not None:
            scales.follow(with_clipping=False)  # that comes after a load, as under the launcher
        state = _state.save(source, all_ranks)
        if scales is not None and (has_fixed_keys or scales.has_clipped):
            state[_state.CLIPPING] = scales.history()
        return state

    def _save_own(self) -> dict[str, Any]:
        """This rank's state for a framework's checkpoint. Not collective; changes nothing."""
        parts, velocities = self._open_source().save()
        scales = self._scales and self._scales.save()
        return {"exchange": parts, "velocities": velocities, "scales": scales}

    def _load_own(self, states: Sequence[dict[str, Any]]) -> None:
        """Restores what _save_own() gave on this rank, or on all ranks."""
        self._open_source().load([one["exchange"] for one in states], states[0]["velocities"])
        self._after_load(states[0]["scales"] or {})

    def _after_load(self, scales: dict[str, Any]) -> None:
        steps = [exchange.loaded_step for exchange in self._source.exchanges()]
        self._first_step, self._earlier = max(steps, default=0), self._counts()
        if not (self._is_ddp or self.has_state):
            self._set_step(self._first_step)
        if self._scales is not None:
            self._scales.load(scales if scales or any(steps) else None)  # no step, no history
        if self._rollback is not None:
            self._rollback.forget()

    # ---- what the program does to gradients and weights ----

    def _follow(self, optimizers: Sequence[Any], scaler: Any, watches: bool) -> None:
        """watches: also what the program has not passed. DeepSpeed's source does it all itself."""
        model: Any = self._model()
        if is_deepspeed(model):
            return
        if self._remembers and (watches or scaler is not None):
            beside = getattr(self._source, "backends_beside", [])
            self._scales = Scales([*self._backends, *beside], self._source.scale_residuals)
            # FullyShardedDataParallel's source follows a scaler that it is given, and its clipping.
            self._scales.scaler = None if is_fsdp1(model) else scaler
            self._trained = [one for one in model.parameters() if one.requires_grad]
        if self._remembers and watches:
            if scaler is None:
                self._listen(_patches.LOSS_SCALE, self._note_scaler)
            if scaler is None and not self._is_ddp:
                self._listen(_patches.SHARDED_LOSS_SCALE, self._note_scaler)
            if not is_fsdp1(model):
                self._listen(_patches.CLIPPING, self._limit)
        if watches and (self._remembers or optimizers):
            self._watch_for_rollbacks(model, optimizers)
        if self._scales is not None or self._rollback is not None:
            hook = Hook(torch.compiler.disable(weakly(self._before_forward)))
            self._undo.callback(model.register_forward_pre_hook(hook, prepend=True).remove)

    def _listen(self, patch: _patches.Patch, method: Callable[..., Any]) -> None:
        self._undo.callback(patch.add_method(method))

    def _watch_for_rollbacks(self, model: Any, optimizers: Sequence[Any]) -> None:
        self._rollback = Rollback(self._backends, list(model.parameters()), self._is_ddp)
        is_plain = self._is_ddp and model.module in hookable_modules(model)
        hook = Hook(weakly(self._rollback.before_load))
        loading = model.module if is_plain else model
        self._undo.callback(loading.register_load_state_dict_pre_hook(hook).remove)
        if self._remembers:
            self._listen(_patches.NEW_OPTIMIZER, self._note_optimizer)
            self._listen(_patches.LOADED_OPTIMIZER, self._note_optimizer)
            return
        for optimizer in filter(_torch_private.takes_step_hooks, optimizers):
            note = weakly(self._rollback.note_optimizer)
            self._undo.callback(optimizer.register_load_state_dict_post_hook(note).remove)

    def _note_optimizer(self, _: None, optimizer: Any, *__: Any) -> None:
        if self._rollback is not None:
            self._rollback.note_optimizer(optimizer)

    def _note_scaler(self, scaler: Any, *_: Any, **__: Any) -> None:
        scales = self._scales
        if scales and self._may_be_scaled and scaler is not scales.scaler and scaler.is_enabled():
            scales.scaler = scaler
            if self._is_ddp:
                self._source.has_scaler = True  # type: ignore[attr-defined]
            else:
                scales.follow()

    def _limit(self, parameters: list[Tensor], max_norm: float, norm: Tensor) -> float:
        model = self._model()
        if self._scales is None or model is None or set(parameters).isdisjoint(model.parameters()):
            return max_norm
        if self._is_ddp and _torch_private.is_under_join(model):
            return max_norm  # ranks that have run out of inputs do not clip
        known = next((one for one in parameters if one in self._versions), None)
        if known is not None and self._versions[known] != _torch_private.version_of(known):
            return max_norm  # updated since the exchange, so these gradients are one rank's own
        return self._scales.limit(max_norm, norm)

    def _before_forward(self, *_: Any) -> None:
        """One rank may run a replica alone, so DDP's part waits for the backward pass."""
        if not torch.is_grad_enabled():
            return
        self._may_be_scaled, self._sees_forward = True, True
        if not self._is_ddp and not _torch_private.is_in_backward():
            lengths = self._begin_pass()
            if is_sharded(self._model()):
                self._source.measure(lengths)  # type: ignore[attr-defined]

    def _before_backward(self) -> Lengths | None:
        self._may_be_scaled = not self._sees_forward
        if self._scales is not None:
            self._versions = {one: _torch_private.version_of(one) for one in self._trained}
        return self._begin_pass()

    def _begin_pass(self) -> Lengths | None:
        self._before_change()
        if self._rollback is not None and (step := self._rollback.check()) is not None:
            self._start_anew(step)
        if self._scales is None:
            return None
        self._scales.follow()
        version = sum(map(_torch_private.version_of, self._trained[:1]))
        lengths = self._scales.lengths_of_pass(version, adds_up=not self._is_ddp)
        return lengths if _patches.CLIPPING.is_active else None

    def _start_anew(self, step: int) -> None:
        if self._remembers:
            self._source.reset()
            _say_rollback(self._backends[0].rank() if self._backends else 0)
        if self._scales is not None:
            self._scales.load(None)
        rollback, self._rollback = self._rollback, None  # it has this step behind it already
        self.step, self._rollback = step, rollback


@functools.cache
def _say_rollback(rank: int) -> None:
    if rank == 0:
        log.warning(
            "tersum: model and optimizer were loaded without residuals, so error feedback starts "
            "anew. To go on with those of then, load the state_dict() of compress(), too"
        )
