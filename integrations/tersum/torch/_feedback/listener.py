"""Defines Feedback, the listener of a model whose spec has state.

It keeps the residuals in line with the program's loop, loss scale, clipping and rollbacks. The
state.py of the model's framework chooses which of these apply.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor

from ... import _devices, _patches, _torch_private
from .._frameworks import framework_of
from .._gradients import boundary, guard
from .._gradients import state as _state
from .._gradients.exchange import any_stateful
from .._gradients.forward import weakly
from .._gradients.listener import StepListener
from .._gradients.rollback import warn_of_rollback
from .._gradients.source import Request, Source
from .._groups import Backend
from . import owed
from .parts import SourceParts
from .passes import Passes, passes_of
from .saves import StateReader, unapplied_passes
from .scales import Scales, state_of
from .turns import Turns

_Saved = TypeVar("_Saved")


class Feedback(StepListener):
    """Takes care of one model's residuals. It does not keep the model alive."""

    def __init__(self, model: Any, source: Source, backends: list[Backend]) -> None:
        """Finds out whether any exchange of any rank keeps state. Collective."""
        super().__init__(model, source, backends)
        guard.active = Turns()
        self.is_stateful = any_stateful(source.exchanges(), backends)
        self.scales: Scales | None = None
        self.passes: Passes | None = None  # the watch of the loop, unless the framework drives it
        self._watch: Callable[[], Passes | None] = lambda: None  # that watch in any case
        self._reader = StateReader(self.updates)
        self._trained: list[Tensor] = []
        self._versions: dict[Tensor, int] = {}  # of the trained parameters, at DDP's last exchange
        self._are_scales_due = False  # A sharded model has put _follow_scales() off.
        self._may_be_scaled = True  # A loss that is scaled now may be this model's.
        self._sees_forward = False  # Calling model.forward() directly skips the hook.
        self._may_run_out: Callable[[Any], bool] = lambda _: False
        self._is_uneven = False  # In the last backward pass, ranks may have been out of inputs.

    # ---- what a framework's state.py calls ----

    def _start_plug_in(self, request: Request) -> None:
        model = self.model()
        self.scaler = request.scaler  # the GradScaler that compress() was given, if any
        self.watches = self.is_stateful and request.follow  # whether PyTorch may be patched
        self._optimizers = request.optimizers
        framework_of(model).load("state").follow(model, self.source, self)
        self._optimizers = ()

    def _needs_forward_hook(self) -> bool:
        return self.scales is not None or super()._needs_forward_hook()

    def _listen(self, patch: _patches.Patch, method: Callable[..., Any]) -> None:
        """Makes each call of the PyTorch function of `patch` also call `method`, until close()."""
        self.at_close.callback(patch.add_method(method))

    def follow_scales(
        self, outside: Sequence[Backend], scaler: Any, *scale: _patches.Patch
    ) -> None:
        """Lets the residuals follow the loss scale.

        outside: The backends that reach the model's tensor-parallel ranks.
        scaler: The GradScaler that this object must follow, if it is known.
        scale: The patches through which any other GradScaler is found.
        """
        if not (self.watches or (self.is_stateful and self.scaler is not None)):
            return
        model: Any = self.model()
        self.scales = Scales([*self.backends, *outside], self.source, self.source.wait)
        self.scales.scaler, self.scales.finds_scaler = scaler, self.scaler is None
        self._trained = [param for param in model.parameters() if param.requires_grad]
        for patch in scale if self.scaler is None else ():
            self._listen(patch, self.note_scaler)

    def follow_clipping(self, may_run_out: Callable[[Any], bool] = lambda _: False) -> None:
        """Corrects PyTorch's clip_grad_norm_().

        may_run_out: Returns whether ranks of a model may be out of inputs, and so do not clip.
        """
        self._may_run_out = may_run_out
        self._listen(_patches.CLIPPING, self._limit)

    def watch_loop(self, parts: SourceParts, backends: Sequence[Backend]) -> Passes | None:
        """Starts to follow all optimizers of the process, and the rule for loops. Collective."""
        assert self.rollback is not None
        self._listen(_patches.NEW_OPTIMIZER, self._note_optimizer)
        self._listen(_patches.LOADED_OPTIMIZER, self._note_optimizer)
        self._listen(_patches.SELF_LOADED_OPTIMIZER, self._note_optimizer)
        self._listen(_patches.AFTER_STEP, self.rollback.note_step)
        self.passes = passes_of(parts, backends, self._optimizers)
        if self.passes is not None:
            self.at_close.callback(weakly(self.passes.close))
        self.note_passes(self.passes)
        return self.passes

    def note_passes(self, passes: Passes | None) -> None:
        """Notes the watch of the loop, which holds the residuals after a doubt."""
        self._watch = weakref.ref(passes) if passes is not None else lambda: None

    def close(self) -> dict[str, int]:
        counters = super().close()
        self.scales = self.passes = None
        return counters

    def hand_back(self, close: Callable[[], object]) -> None:
        if (passes := self.passes) is None:
            close()
            return
        if not _devices.is_capturing():
            self.follow_loads()
        passes.hand_back(close)

    # ---- what the program does ----

    def _note_optimizer(self, _: None, optimizer: Any, /, *__: Any, **___: Any) -> None:
        """Tells the rollback detector that an optimizer was created or loaded."""
        if self.rollback is not None:
            self.rollback.note_optimizer(optimizer)

    def note_scaler(self, scaler: Any, *_: Any, **__: Any) -> None:
        """Adopts a GradScaler whose scale() is called, if the loss could be this model's."""
        if self.scales and scaler.is_enabled():
            self.scales.note_scaled(scaler if self._may_be_scaled else None, not self.is_replicated)

    def _limit(self, parameters: list[Tensor], max_norm: float, norm: Tensor) -> float:
        """Returns the max_norm that clip_grad_norm_() should use in place of the user's.

        It is unchanged unless the model has residuals, and `parameters` include some of its own
        whose gradients were averaged. Then the first call after a backward pass is collective.

        norm: The total norm of the gradients, as PyTorch has computed it.
        """
        model = self.model()
        if self.scales is None or model is None or set(parameters).isdisjoint(model.parameters()):
            return max_norm
        if self._is_uneven or not self.is_stateful:
            return max_norm  # ranks that have run out of inputs do not clip
        known = next((param for param in parameters if param in self._versions), None)
        if known is not None and self._versions[known] != _torch_private.version_of(known):
            return max_norm  # weights changed since the exchange, so the gradients are local
        return self.scales.limit(max_norm, norm)

    # ---- the steps ----

    def before_forward(self, *_: Any) -> None:
        """Also lets a sharded model follow scales and clipping, except in a recomputation."""
        if not torch.is_grad_enabled():
            return
        self._may_be_scaled = self._sees_forward = self._is_new_pass = True
        if self.scales is not None:
            self.scales.note_forward()
        if not self.is_replicated and not _torch_private.is_in_backward():
            self._are_scales_due = self.passes is not None and self.passes.may_undo
            if not self._are_scales_due:  # Rescaling commits the last pass.
                self._follow_scales()

    def before_pass(self) -> None:
        is_new_pass, self._is_new_pass = self._is_new_pass or self.is_replicated, False
        if self.is_replicated:
            self._may_be_scaled = not self._sees_forward
            self._is_uneven = self._may_run_out(self.model())
            self._versions = {param: _torch_private.version_of(param) for param in self._trained}
            if self.passes is not None:
                self.passes.wait_for_rank_0()
        if is_new_pass:
            self.follow_loads()
        guard.active.change(self._undo_cleared)
        if is_new_pass and self.scales is not None:
            self.scales.begin_pass()
        is_due = self._are_scales_due or (self.scales and self.scales.is_just_loaded)
        if self.is_replicated or (is_new_pass and is_due):
            self._follow_scales()

    def _undo_cleared(self) -> None:
        """Undoes the passes that were cleared, or drops the state in a doubt. Collective."""
        if self.passes is None:
            return
        undone = self.passes.begin_pass()
        self.is_stateful = self.passes.has_state
        self._first_step -= undone
        if undone and self.scales is not None:
            self.scales.forget_passes(undone)

    def follow_loads(self) -> None:
        guard.active.change(super().follow_loads)

    def _follow_scales(self) -> None:
        """Adjusts the residuals for the loss scale and clipping, and measures the next norms."""
        self.updates.note(self.source.steps)
        if self.scales is not None:
            self.scales.follow()
            version = sum(map(_torch_private.version_of, self._trained[:1]))
            norms = self.scales.norms_of_backward(version, adds_up=not self.is_replicated)
            self.source.measure(norms if _patches.CLIPPING.is_active else None)

    def _roll_back_to(self, step: int) -> None:
        """Also drops the residuals and the clipping history, and warns once."""
        if self.is_stateful:
            self.source.reset()
            warn_of_rollback(self.backends[0].rank() if self.backends else 0)
        if self.scales is not None:
            self.scales.load(None)
        if self.passes is not None:
            self.passes.note_new_state()
        super()._roll_back_to(step)

    # ---- checkpoints ----

    @property
    def has_state(self) -> bool:
        is_known = self.is_stateful and not self._is_engine  # An engine may have dropped it.
        return is_known or super().has_state

    @property
    def needs_entry(self) -> bool:
        return self.has_state or ((watch := self._watch()) is not None and not watch.has_state)

    def read(self, save: Callable[[], _Saved]) -> _Saved | str:
        """Returns what save() reads of the state of the last applied update, or why it cannot."""
        if not self.needs_entry:
            return super().read(save)
        return self._reader.read(self.source, self.passes, save)

    def read_parts(self) -> tuple[_state.Parts, _state.Parts]:
        return (parts, {}) if (parts := owed.read(self._watch())) else super().read_parts()

    def _read_for_state_dict(self) -> tuple[_state.Parts, _state.Parts]:
        """Rescales the residuals to the current loss scale first."""
        # Rescaling commits the last pass, which changes no residual if that has overflowed.
        has_overflowed = self.passes is not None and self.passes.is_skipped
        if self.scales is not None and (has_overflowed or not unapplied_passes(self.source)):
            self.scales.follow(with_clipping=False)  # applied after loading, as under the launcher
        return super()._read_for_state_dict()

    def state_dict(self, all_ranks: bool, has_fixed_keys: bool) -> dict[str, Any]:
        state, scales = super().state_dict(all_ranks, has_fixed_keys), self.scales
        if scales is not None and (has_fixed_keys or scales.has_clipped):
            state[_state.CLIPPING] = scales.history()
        return state

    def _load(self, state: Any, step: int | None, ranks: list[Backend]) -> None:
        load = functools.partial(super()._load, state, step, ranks)

        def rewrite() -> None:
            if step is not None and self.is_stateful:
                self.source.reset()
                if not any(backend.rank() for backend in ranks):
                    boundary.warn_of_resume("a rank could not save its residuals")
            if step is not None and self.scales is not None:
                self.scales.load({})
            load()

        guard.rewrite(rewrite)

    def save_own(self) -> dict[str, Any]:
        state = super().save_own()
        if self.scales is not None:
            state["scales"] = self.scales.save()
            if unapplied_passes(self.source):  # The clipping of a pass that is left out is void.
                state["scales"]["due"] = 1.0
        return state

    def load_own(self, states: Sequence[dict[str, Any]]) -> None:
        guard.rewrite(functools.partial(super().load_own, states), self.backends)

    def load_owed(self, saved: _state.Parts, backends: Sequence[Backend]) -> None:
        owed.load(self._watch(), saved, backends)

    def _after_load(self, scales: Tensor | dict[str, Any] | None) -> None:
        super()._after_load(scales)
        if self.passes is not None:
            self.passes.note_new_state()
        if self.scales is not None:
            saved = state_of(scales) if isinstance(scales, Tensor) else scales or {}
            self.scales.load(saved if saved or self._first_step else None)  # Step 0 has no history.
