"""Defines StepListener, which follows the steps of a model whose compressors keep no state.

It keeps the step number that seeds the compressors' random numbers, and carries the vote on loads
and on Muon. Error feedback is a subclass in _feedback/, which compress() creates only on demand.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor

from ... import _devices, _torch_private, _torch_steps
from .. import _agreement, _interruptions
from .._frameworks import framework_of
from .._groups import Backend, backend_of
from . import boundary
from . import state as _state
from .forward import Hook, weakly
from .local import require_no_sums
from .muon import MuonWatch
from .rollback import Rollback
from .source import Request, Source

_Saved = TypeVar("_Saved")


class StepListener:
    """Follows the forward and backward passes of one model. It does not keep the model alive."""

    is_stateful = False  # whether a compressor of any rank keeps state

    def __init__(self, model: Any, source: Source, backends: list[Backend]) -> None:
        """Becomes the listener of `source`. Call start() next.

        backends: An all-reduce on each in turn must reach all ranks of the model. The list is empty
            for DeepSpeed, and if nothing is compressed.
        """
        framework = framework_of(model)
        self.model, self.backends = weakref.ref(model), backends
        self._source: Source | None = source
        self.is_replicated, self._is_engine = framework.is_replicated, framework.owns_step
        self.updates = boundary.Boundary(model)
        self.rollback: Rollback | None = None
        self.is_restored = False  # load_state_dict() has run since the last step
        self.before_change: Callable[[], None] = lambda: None  # runs before a pass changes state
        # If this rank's optimizer has loaded a state, this returns Rollback.check()'s argument.
        self.take_loaded: Callable[[], Callable[[bool], None] | None] = lambda: None
        self._first_step = 0  # the value of `step` when the source's counts were `_earlier`
        self._earlier = source.step_counts()
        self._is_new_pass = False  # No gradient has been sent since the last forward pass.
        self._likes: list[_state.Likes] = []  # the sizes of the last whole state
        self.at_close = contextlib.ExitStack()
        weakref.finalize(self, self.at_close.close).atexit = False
        source.listener = weakref.ref(self)

    def start(self, request: Request, muon: MuonWatch | None) -> None:
        """Installs the hooks that the model needs. It may be collective.

        muon: The model's MuonWatch, or None if nothing is compressed.
        """
        model: Any = self.model()
        if self.backends and not (self.is_replicated or self.is_stateful):
            self._hook(model, self._align_steps)
        if request.follow and muon is not None and not self._is_engine:
            # The launcher finds optimizers by weak references, which may differ between ranks.
            sees_loads = (
                self.is_stateful or request.optimizers or _agreement.is_called_by_launcher()
            )
            if sees_loads or muon.has_presets:
                parameters = list(model.parameters())
                self.rollback = Rollback(self.backends, parameters, self.is_replicated, muon)
            if self.rollback is not None and sees_loads:
                optimizers = [] if self.is_stateful else request.optimizers
                for handle in self.rollback.watch(model, optimizers):
                    self.at_close.callback(handle.remove)
        self._start_plug_in(request)
        if self._needs_forward_hook():
            self._hook(model, self.before_forward, prepend=True)

    def _start_plug_in(self, request: Request) -> None:
        """Lets a subclass install its own hooks."""

    def _needs_forward_hook(self) -> bool:
        return self.rollback is not None

    def _hook(self, model: Any, method: Callable[..., None], prepend: bool = False) -> None:
        """Makes a method of this object a forward pre-hook of the model, until close()."""
        hook = Hook(torch.compiler.disable(weakly(method)))
        self.at_close.callback(hook.remover(model.register_forward_pre_hook(hook, prepend=prepend)))

    @property
    def source(self) -> Source:
        """The model's Source. Raises ValueError after close()."""
        if self._source is None:
            raise ValueError("this reducer is closed: call compress() for the model again")
        return self._source

    def statistics(self) -> dict[str, int]:
        """Implements Reducer.statistics()."""
        return self.source.statistics()

    def close(self) -> dict[str, int]:
        """Implements Reducer.close(), and returns the last counters."""
        require_no_sums(self.source)
        counters = self.statistics()
        self.source.close()
        self.at_close.close()
        _devices.after_capture([self._source].clear)  # Its exchanges hold memory of the GPU.
        self._source = self.rollback = None
        return counters

    # ---- the steps ----

    def before_forward(self, *_: Any) -> None:
        """Notes a forward pass. One rank may run it alone, so nothing here is collective."""
        if torch.is_grad_enabled():
            self._is_new_pass = True
            _torch_steps.before_forward()
            if not (self.is_replicated or _torch_private.is_in_backward()):
                self.updates.note(self.source.steps)

    def before_pass(self) -> None:
        """Runs on all ranks before gradients are sent. Collective.

        DDP calls it once in a backward pass, and FSDP for each module.
        """
        is_new_pass, self._is_new_pass = self._is_new_pass, False
        if self.is_replicated or (is_new_pass and self.backends):
            self.follow_loads()
        if self.is_replicated:
            self.updates.note(self.source.steps)

    def note_scaler(self, scaler: Any, *_: Any, **__: Any) -> None:
        """Notes that a GradScaler scales a loss, which matters only to residuals."""

    def follow_loads(self) -> None:
        """Restores a loaded state, or takes the step number of a reloaded optimizer. Collective."""
        self.before_change()
        if self.rollback and (step := self.rollback.check(self.take_loaded())) is not None:
            self._roll_back_to(step)

    def _roll_back_to(self, step: int) -> None:
        """Goes on from `step`, after the program has reloaded model and optimizer. Collective."""
        self._set_step(step)

    def hand_back(self, close: Callable[[], object]) -> None:
        """Calls close(), which closes the reducer, so that no gradient is lost. Collective."""
        close()

    # ---- the step number ----

    def get_step(self) -> int:
        """Returns the step number that seeds the compressors' next random numbers."""
        if self._is_engine:  # Its checkpoints are loaded without the reducer.
            return self.source.next_step or 0
        return max(self._steps_made(), default=0) + self._first_step

    def set_step(self, step: int) -> None:
        """Sets that number. An earlier reload of model and optimizer then no longer changes it."""
        self._set_step(step)
        if self.rollback is not None:
            self.rollback.forget()

    def _steps_made(self) -> list[int]:
        """Returns how many passes each part of the model has made since the number was set."""
        return [now - then for now, then in zip(self.source.step_counts(), self._earlier)]

    def _set_step(self, step: int) -> None:
        self._first_step, self._earlier = step, self.source.step_counts()
        self.source.set_step(step)

    def _align_steps(self, *_: Any) -> None:
        """Gives all FSDP modules the highest step number, so that one number restores them all.

        Their numbers differ if some modules were skipped or ran twice. This forward pre-hook does
        nothing during a backward pass, or if a compressor keeps state.
        """
        self.updates.note(self.source.steps)
        is_uneven = len(set(self._steps_made())) > 1
        if is_uneven and not (self.has_state or _torch_private.is_in_backward()):
            self._set_step(self.get_step())

    # ---- checkpoints ----

    @property
    def has_state(self) -> bool:
        """Implements Reducer.has_state."""
        return any(exchange.is_stateful for exchange in self.source.exchanges())

    @property
    def needs_entry(self) -> bool:
        """Whether a checkpoint needs more than the step number."""
        return self.has_state

    def read(self, save: Callable[[], _Saved]) -> _Saved | str:
        """Returns what save() reads of the state between two steps, or why it cannot."""
        return boundary.attempt(save, boundary.obstacle(self.source, int))

    def read_parts(self) -> tuple[_state.Parts, _state.Parts]:
        """Returns this rank's state and the velocities. Call it through read()."""
        return self.source.save()

    def _read_for_state_dict(self) -> tuple[_state.Parts, _state.Parts]:
        """Returns read_parts(), and remembers its sizes."""
        saved = self.read_parts()
        self._likes = _state.likes_of(saved)
        return saved

    def state_dict(self, all_ranks: bool, has_fixed_keys: bool) -> dict[str, Any]:
        """Implements Reducer.state_dict(). It has placeholders if the state cannot be read.

        Raises RuntimeError if sums of micro-batches are kept, unless a signal forces the save.

        has_fixed_keys: If False, the clipping history is left out until the program has clipped.
        """
        source, step = self.source, self.get_step()
        if not _interruptions.is_urgent() and source.is_unfinished():
            raise RuntimeError(
                "the state cannot be saved between the micro-batches of a step, because it would "
                'lack the sums that accumulation="local" keeps. Save after the last micro-batch'
            )
        if not isinstance(saved := self.read(self._read_for_state_dict), str):
            return _state.save(source, saved, all_ranks)
        if self.needs_entry:
            boundary.warn_of_checkpoint(saved)
        blank = _state.placeholders(self._likes)
        return {**_state.save(source, blank, all_ranks), _state.STEP: step}

    def load_state_dict(self, state: Any) -> None:
        """Implements Reducer.load_state_dict()."""
        source, self.is_restored = self.source, True
        ranks = [backend_of(source.group)] if self._is_engine else self.backends
        self._load(state, _state.step_if_lacking(state, ranks), ranks)

    def _load(self, state: Any, step: int | None, ranks: list[Backend]) -> None:
        """Loads a state once all ranks have met. With a `step`, some rank has only placeholders."""
        if step is None:
            self._after_load(_state.load(self.source, state, ranks, self.load_owed))
        else:
            self.set_step(step)

    def save_own(self) -> dict[str, Any]:
        """Returns this rank's state for a framework's checkpoint. Call it through read()."""
        parts, velocities = self.read_parts()
        return {"exchange": parts, "velocities": velocities, "scales": None}

    def load_own(self, states: Sequence[dict[str, Any]]) -> None:
        """Restores the state from a framework's checkpoint. Call it on all ranks.

        states: The result of save_own() from this rank alone, or those of all ranks.
        """
        parts, first = [state["exchange"] for state in states], states[0]
        _state.write(self.source, parts, first["velocities"], self.backends, self.load_owed)
        self._after_load(first["scales"])

    def load_owed(self, saved: _state.Parts, backends: Sequence[Backend]) -> None:
        """Takes the pending residuals of a checkpoint, by name. Collective."""
        _state.drop_owed(saved, backends)

    def _after_load(self, scales: Tensor | dict[str, Any] | None) -> None:
        """Adopts the highest step number that the source has loaded, and resets rollback detection.

        scales: What error feedback has saved of the loss scale and of clipping.
        """
        steps = [exchange.loaded_step for exchange in self.source.exchanges()]
        self._first_step, self._earlier = max(steps, default=0), self.source.step_counts()
        if not (self.is_replicated or self.has_state):
            self._set_step(self._first_step)
        if self.rollback is not None:
            self.rollback.forget()
