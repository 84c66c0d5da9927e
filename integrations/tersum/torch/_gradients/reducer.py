"""Defines Reducer, which compress() returns.

A Source moves the gradients. The Reducer adds what is common to DDP and FSDP: checkpoints, step
numbers, and keeping residuals in line with clipping, loss scales and rollbacks.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _devices, _patches, _torch_private
from .. import _agreement
from .._counters import Counters
from .._groups import Backend, backend_of
from .._wrappers import is_deepspeed, is_fsdp1, is_sharded
from . import boundary, cleared
from . import state as _state
from .clipping import Norms
from .exchange import any_stateful
from .forward import Hook, weakly
from .local import require_no_sums
from .rollback import Rollback, warn_of_rollback
from .scales import Scales, state_of
from .state import Source
from .turns import changes_state, rewrites_state


class Reducer:
    """Controls the gradient compression of one model. compress() creates and returns it.

    It has state_dict() and load_state_dict(), so torch.distributed.checkpoint can save and load it
    directly. The model keeps the reducer alive, and the reducer does not keep the model alive.

    Example:

        reducer = tersum.torch.compress(model, "preset:small")
        dcp.save({"model": model, "tersum": reducer}, checkpoint_id="checkpoint")
    """

    _is_uneven = False  # in DDP's last backward pass, ranks may have been out of inputs
    _is_restored = False  # load_state_dict() has run since the last step

    def __init__(self, model: Any, source: Source, backends: list[Backend]) -> None:
        """Wraps the `source` that averages the model's gradients. Collective.

        Programs call compress() instead.

        backends: An all-reduce on each in turn must reach all ranks of the model. The list is empty
            for DeepSpeed, and if nothing is compressed.
        """
        self._is_attached = False  # True if the launcher or an adapter has made it
        self._last_counters: dict[str, int] | None = None  # set by close()
        self._model, self._source, self._backends = weakref.ref(model), source, backends
        self._is_ddp = isinstance(model, torch.nn.parallel.DistributedDataParallel)
        self._is_stateful = any_stateful(source.exchanges(), backends)
        self._first_step = 0  # the value of `step` when the source's counts were `_earlier`
        self._earlier = self._counts()
        self._boundary = boundary.Boundary(model)
        self._scales: Scales | None = None
        self._rollback: Rollback | None = None
        self._cleared: cleared.Passes | None = None
        self._are_scales_due = False  # A sharded model has put _follow_scales() off.
        self._trained: list[Tensor] = []
        self._versions: dict[Tensor, int] = {}  # of the trained parameters, at DDP's last exchange
        self._may_be_scaled = True  # a loss that is scaled now may be this model's
        self._sees_forward = False  # calling model.forward() directly skips the hook
        self._before_change: Callable[[], None] = lambda: None  # runs before residuals change
        # If a Carrier has seen this rank load a state, this returns Rollback.check()'s argument.
        self._take_loaded: Callable[[], Callable[[bool], None] | None] = lambda: None
        self._is_new_pass = False  # No gradient has been sent since the last forward pass.
        self._counters: Counters | None = getattr(source, "counters", None)  # sharded models only
        self._undo = contextlib.ExitStack()
        weakref.finalize(self, self._undo.close).atexit = False
        if self._is_ddp:
            source.before_backward = weakly(self._before_backward)  # type: ignore[attr-defined]
        elif backends:
            source.before_reduction = weakly(self._before_reduction)  # type: ignore[attr-defined]
        if backends and not (self._is_ddp or self._is_stateful):
            hook = Hook(torch.compiler.disable(weakly(self._align_steps)))
            self._undo.callback(hook.remover(model.register_forward_pre_hook(hook)))

    # ---- public methods ----

    def statistics(self) -> dict[str, int]:
        """Returns a dict of this rank's counters, after waiting for gradients in flight.

        steps: The number of backward passes whose gradients were exchanged.
        sent_bytes: The bytes of gradients and sharded weights that this rank has sent, compressed
            or not.
        dense_bytes: The bytes that it would have sent without compress().
        bypassed_bytes: The part of both that bypassed compression, such as sparse gradients.
        link_sent_bytes, link_dense_bytes: The parts of both that go to other hosts. Compare these
            if hosts have several ranks, because gradients are summed uncompressed inside a host.
        slices, overdrawn_slices: The number of pieces in which the gradients were sent, and of
            those that exceeded the scheduler's limit of bytes in flight.

        After close() it returns the final values.

        Example:

            counters = reducer.statistics()
            print(counters["sent_bytes"] / counters["dense_bytes"])
        """
        return dict(self._last_counters or self._source.statistics())

    def state_dict(self, all_ranks: bool = False) -> dict[str, Any]:
        """Returns the compression state, such as residuals, for a checkpoint.

        Call it on all ranks, between steps. Each rank has a different state, so save those of all
        ranks, as torch.distributed.checkpoint does. Inside a step it returns the state of the last
        applied update.

        all_ranks: If True, every rank gets the state of all ranks, so that one file is enough.

        Raises ValueError if the reducer is closed.

        Example:

            state = reducer.state_dict(all_ranks=True)
            if dist.get_rank() == 0:
                torch.save(state, "tersum.pt")
        """
        return self._state_dict(all_ranks, has_fixed_keys=True)

    @rewrites_state
    def load_state_dict(self, state: Any) -> None:
        """Restores what state_dict() returned, matching parameters by name.

        Call it on all ranks. If any rank's state lacks its residuals, all drop theirs and go on.

        state: This rank's state, the result of state_dict(all_ranks=True), or a list of the states
            of all ranks. The last two can also be loaded at a different world size.

        Raises ValueError if the reducer is closed, or if `state` is not such a state.

        Example:

            reducer.load_state_dict(torch.load("tersum.pt"))
        """
        source, self._is_restored = self._open_source(), True
        ranks = [backend_of(source.group)] if is_deepspeed(self._model()) else self._backends
        if (step := _state.step_if_lacking(state, ranks)) is None:
            clipping = _state.load(source, state, ranks)
            self._after_load({} if clipping is None else state_of(clipping))
            return
        if self._is_stateful:
            source.reset()
        if self._is_stateful and not any(one.rank() for one in ranks):
            boundary.warn_of_resume("a rank could not save its own")
        if self._scales is not None:
            self._scales.load({})
        self.step = step

    def close(self) -> None:
        """Ends compression and drops the residuals. Call it on all ranks, between steps.

        The model gets its own collectives back, and compress() may be called again. A second call
        does nothing. Raises RuntimeError while accumulation="local" keeps sums of micro-batches.

        Example:

            reducer.close()
            reducer = tersum.torch.compress(model, "preset:small")
        """
        if self._last_counters is None:
            require_no_sums(self._source)
            self._last_counters = self._source.statistics()
            self._source.close()
            self._undo.close()
            self._scales = self._rollback = self._cleared = None
            _devices.after_capture([self._source].clear)  # Its exchanges hold memory of the GPU.
            del self._source

    @property
    def is_closed(self) -> bool:
        """Whether close() has been called."""
        return self._last_counters is not None

    @property
    def has_state(self) -> bool:
        """Whether a compressor keeps state, such as residuals, that state_dict() must save.

        If not, as with preset:lean, saving `step` is enough. On a closed reducer it may raise
        ValueError.
        """
        is_known = self._is_stateful and not is_deepspeed(self._model())  # It may have dropped it.
        return is_known or any(one.is_stateful for one in self._open_source().exchanges())

    @property
    def step(self) -> int:
        """The step number that seeds the compressors' next random draws.

        To resume a run, set it on all ranks, between steps. Raises ValueError if the value is not a
        non-negative int, or if the reducer is closed.

        Example:

            checkpoint["step"] = reducer.step    # when saving
            reducer.step = checkpoint["step"]    # when resuming
        """
        source: Any = self._open_source()
        if is_deepspeed(self._model()):  # Its checkpoints are loaded without the reducer.
            return int(source.next_step)
        return max(self._steps_made(), default=0) + self._first_step

    @step.setter
    def step(self, step: int) -> None:
        """Sets the step number that seeds the next random draws. Call it on all ranks.

        An earlier reload of model and optimizer without residuals then changes neither these nor
        this number. Raises ValueError for a closed reducer, or unless `step` is a non-negative int.
        """
        if not isinstance(step, int) or step < 0:
            raise ValueError(f"step must be a non-negative int, but got {step!r}")
        self._set_step(step)
        if self._rollback is not None:
            self._rollback.forget()

    # ---- step numbers, which seed random draws ----

    def _counts(self) -> list[int]:
        """Returns the counts of backward passes. Only FSDP has several, one for each reduction."""
        source = self._open_source()
        return [one.steps for one in getattr(source, "sums", [source])]

    def _steps_made(self) -> list[int]:
        """Returns how much each of _counts() has grown since `step` was last set or loaded."""
        return [now - then for now, then in zip(self._counts(), self._earlier)]

    def _set_step(self, step: int) -> None:
        """Sets the step number of the reducer and of all its exchanges, without any checks."""
        self._first_step, self._earlier = step, self._counts()
        numbered: list[Any] = self._source.exchanges() if self._is_ddp else [self._source]
        for one in numbered:
            one.set_step(step)

    def _align_steps(self, *_: Any) -> None:
        """Gives all FSDP modules the highest step number, so that one number restores them all.

        Their numbers differ if some modules were skipped or ran twice. This forward pre-hook does
        nothing during a backward pass, or if a compressor keeps state.
        """
        self._boundary.note(self._source.steps)
        is_uneven = len(set(self._steps_made())) > 1
        if is_uneven and not (self.has_state or _torch_private.is_in_backward()):
            self._set_step(self.step)

    # ---- state ----

    def _open_source(self) -> Source:
        """Returns the Source. Raises ValueError if the reducer is closed."""
        if self.is_closed:
            raise ValueError("this reducer is closed: call compress() for the model again")
        return self._source

    def _state_dict(self, all_ranks: bool, has_fixed_keys: bool) -> dict[str, Any]:
        """Implements state_dict(), after rescaling the residuals to the current loss scale.

        has_fixed_keys: If False, the clipping history is left out until the program has clipped.
            That layout matches the checkpoints of releases that did not follow clipping.
        """
        source, scales = self._open_source(), self._scales
        state = self._boundary.state_dict(source, scales, self.step, self._is_stateful, all_ranks)
        if scales is not None and (has_fixed_keys or scales.has_clipped):
            state[_state.CLIPPING] = scales.history()
        return state

    def _save_own(self) -> dict[str, Any]:
        """Returns this rank's state for a framework's checkpoint. It changes nothing."""
        parts, velocities = _state.read(self._open_source())
        scales = self._scales and self._scales.save()
        if scales and self._boundary.unapplied_passes(self._source):
            scales["due"] = 1.0  # The clipping of a pass that is left out does not count.
        return {"exchange": parts, "velocities": velocities, "scales": scales}

    @rewrites_state
    def _load_own(self, states: Sequence[dict[str, Any]]) -> None:
        """Restores the state from a framework's checkpoint. Call it on all ranks.

        states: The result of _save_own() from this rank alone, or those of all ranks.
        """
        parts = [one["exchange"] for one in states]
        _state.write(self._open_source(), parts, states[0]["velocities"], self._backends)
        self._after_load(states[0]["scales"] or {})

    def _after_load(self, scales: dict[str, Any]) -> None:
        """Adopts the highest step number that the source has loaded, and resets rollback detection.

        scales: The saved loss scale and clipping history to restore, or {} if there are none.
        """
        steps = [exchange.loaded_step for exchange in self._source.exchanges()]
        self._first_step, self._earlier = max(steps, default=0), self._counts()
        if not (self._is_ddp or self.has_state):
            self._set_step(self._first_step)
        if self._scales is not None:
            self._scales.load(scales if scales or any(steps) else None)  # step 0 has no history
        if self._rollback is not None:
            self._rollback.forget()

    # ---- following loss scales, clipping and rollbacks ----

    def _follow(self, optimizers: Sequence[Any], scaler: Any, watches: bool, muon: Any) -> None:
        """Installs the hooks that adjust residuals for loss scales, clipping and rollbacks.

        A rollback is a reload of model and optimizer. This call does nothing for DeepSpeed, whose
        source handles all this itself. Otherwise it may be collective.

        scaler: The GradScaler to follow. If None, one is detected when its scale() is called.
        watches: If False, only the given `scaler` is followed, and PyTorch is not patched.
        muon: The model's MuonWatch, or None if nothing is compressed.
        """
        model: Any = self._model()
        if is_deepspeed(model):
            if self._is_stateful and watches:
                self._source.watch_passes()  # type: ignore[attr-defined]
            return
        if self._is_stateful and (watches or scaler is not None):
            outside = getattr(self._source, "outside_backends", [])
            self._scales = Scales([*self._backends, *outside], self._source)
            # FSDP1's source itself follows the scaler that it is given, and its own clipping.
            self._scales.scaler = None if is_fsdp1(model) else scaler
            self._scales.finds_scaler = scaler is None
            self._trained = [one for one in model.parameters() if one.requires_grad]
        if self._is_stateful and watches:
            if scaler is None:
                self._listen(_patches.LOSS_SCALE, self._note_scaler)
            if scaler is None and not self._is_ddp:
                self._listen(_patches.SHARDED_LOSS_SCALE, self._note_scaler)
            if not is_fsdp1(model):
                self._listen(_patches.CLIPPING, self._limit)
            if self._is_ddp:
                _torch_private.begin_join(model)
                self._listen(_patches.JOIN, self._note_join)
        # The launcher finds optimizers by weak references, which may differ between ranks.
        sees_loads = self._is_stateful or optimizers or _agreement.is_called_by_launcher()
        if watches and (sees_loads or muon.has_presets):
            self._rollback = Rollback(self._backends, list(model.parameters()), self._is_ddp, muon)
        if self._rollback is not None and sees_loads:
            for handle in self._rollback.watch(model, [] if self._is_stateful else optimizers):
                self._undo.callback(handle.remove)
        if watches and self._is_stateful:
            self._watch_loop(model, optimizers)
        if self._scales is not None or self._rollback is not None:
            hook = Hook(torch.compiler.disable(weakly(self._before_forward)))
            self._undo.callback(hook.remover(model.register_forward_pre_hook(hook, prepend=True)))

    def _watch_loop(self, model: Any, optimizers: Sequence[Any]) -> None:
        """Starts to follow all optimizers of the process, and the rule for loops. Collective."""
        assert self._rollback is not None
        self._listen(_patches.NEW_OPTIMIZER, self._note_optimizer)
        self._listen(_patches.LOADED_OPTIMIZER, self._note_optimizer)
        self._listen(_patches.SELF_LOADED_OPTIMIZER, self._note_optimizer)
        self._listen(_patches.AFTER_STEP, self._rollback.note_step)
        source: Any = self._source
        self._cleared = cleared.watch(model, source, self._backends, optimizers)
        if self._cleared is not None:
            self._boundary.watch = weakref.ref(self._cleared)
            self._undo.callback(weakly(self._cleared.close))
            if is_fsdp1(model):
                source.note_rewrite = weakly(self._cleared.note_rewrite)

    def _listen(self, patch: _patches.Patch, method: Callable[..., Any]) -> None:
        """Makes each call of the PyTorch function of `patch` also call `method`, until close().

        It installs that monkey patch for the whole process, if it is not installed yet.
        """
        self._undo.callback(patch.add_method(method))

    def _note_optimizer(self, _: None, optimizer: Any, /, *__: Any, **___: Any) -> None:
        """Tells the rollback detector that an optimizer was created or loaded."""
        if self._rollback is not None:
            self._rollback.note_optimizer(optimizer)

    def _note_scaler(self, scaler: Any, *_: Any, **__: Any) -> None:
        """Adopts a GradScaler whose scale() is called, if the loss could be this model's."""
        if self._scales and scaler.is_enabled():
            self._scales.note_scaled(scaler if self._may_be_scaled else None, not self._is_ddp)

    def _note_join(self, join: Any) -> None:
        """Notes that the program enters a Join, which may be one of this DDP model."""
        _torch_private.begin_join(self._model(), join)

    def _limit(self, parameters: list[Tensor], max_norm: float, norm: Tensor) -> float:
        """Returns the max_norm that clip_grad_norm_() should use in place of the user's.

        It is unchanged unless the model has residuals, and `parameters` include some of its own
        whose gradients were averaged. Then the first call after a backward pass is collective.

        norm: The total norm of the gradients, as PyTorch has computed it.
        """
        model = self._model()
        if self._scales is None or model is None or set(parameters).isdisjoint(model.parameters()):
            return max_norm
        if self._is_uneven or not self._is_stateful:
            return max_norm  # ranks that have run out of inputs do not clip
        known = next((one for one in parameters if one in self._versions), None)
        if known is not None and self._versions[known] != _torch_private.version_of(known):
            return max_norm  # weights changed since the exchange, so the gradients are local
        return self._scales.limit(max_norm, norm)

    def _before_forward(self, *_: Any) -> None:
        """Notes a forward pass with gradients, and lets a sharded model follow scales and clipping.

        The latter is skipped when activations are recomputed. One rank may run a forward pass
        alone, so all that is collective waits for the backward pass.
        """
        if not torch.is_grad_enabled():
            return
        self._may_be_scaled = self._sees_forward = self._is_new_pass = True
        if self._scales is not None:
            self._scales.note_forward()
        if not self._is_ddp and not _torch_private.is_in_backward():
            self._are_scales_due = self._cleared is not None and self._cleared.may_undo
            if not self._are_scales_due:  # Rescaling commits the last pass.
                self._follow_scales()

    def _before_reduction(self) -> None:
        """Follows what a sharded model has loaded, before a pass's first gradient. Collective."""
        is_new_pass, self._is_new_pass = self._is_new_pass, False
        if is_new_pass:
            self._follow_loads()
        self._undo_cleared()
        if is_new_pass and self._scales is not None:
            self._scales.begin_pass()
        if is_new_pass and (self._are_scales_due or (self._scales and self._scales.is_just_loaded)):
            self._follow_scales()

    def _before_backward(self) -> Norms | None:
        """Records the weights' version counters, and adjusts the residuals. Collective.

        Returns the accumulator for this pass's gradient norms, or None if clipping does not need
        them. DDP's source calls it on all ranks, before it sends the first gradient of a backward
        pass.
        """
        self._may_be_scaled = not self._sees_forward
        self._is_uneven = _torch_private.may_run_out_of_inputs(self._model())
        if self._scales is not None:
            self._versions = {one: _torch_private.version_of(one) for one in self._trained}
        if self._cleared is not None:
            self._cleared.wait_for_rank_0()
        self._follow_loads()
        self._undo_cleared()
        if self._scales is not None:
            self._scales.begin_pass()
        return self._follow_scales()

    @changes_state
    def _undo_cleared(self) -> None:
        """Undoes the passes that were cleared, or drops the state in a doubt. Collective."""
        if self._cleared is None:
            return
        passes = self._cleared.begin_pass()
        self._is_stateful = self._cleared.has_state
        if passes:
            self._first_step -= passes
            if self._scales is not None:
                self._scales.forget_passes(passes)

    @changes_state
    def _follow_loads(self) -> None:
        """Restores a loaded state, or drops the residuals after a rollback. Collective."""
        self._before_change()
        if self._rollback and (step := self._rollback.check(self._take_loaded())) is not None:
            self._roll_back_to(step)

    def _follow_scales(self) -> Norms | None:
        """Adjusts the residuals for the loss scale and clipping.

        Returns the accumulator for the next gradient norms, or None if clipping does not need them.
        """
        self._boundary.note(self._source.steps)
        if self._scales is None:
            return None
        self._scales.follow()
        version = sum(map(_torch_private.version_of, self._trained[:1]))
        norms = self._scales.norms_of_backward(version, adds_up=not self._is_ddp)
        norms = norms if _patches.CLIPPING.is_active else None
        if is_sharded(self._model()):
            self._source.measure(norms)  # type: ignore[attr-defined]
        return norms

    def _roll_back_to(self, step: int) -> None:
        """Drops residuals and clipping history, and sets the step number to `step`. Collective.

        It runs after the program has reloaded model and optimizer. Dropping residuals warns once.
        """
        if self._is_stateful:
            self._source.reset()
            warn_of_rollback(self._backends[0].rank() if self._backends else 0)
        if self._scales is not None:
            self._scales.load(None)
        # The detector has seen this step already, so the setter must not reset it.
        rollback, self._rollback = self._rollback, None
        self.step, self._rollback = step, rollback
