"""Applies compress() to an attached model, and keeps its residuals or its step number."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from ..._output import Log
from .. import _compress, _interruptions
from .._gradients import boundary
from .._gradients.forward import weakly
from .._gradients.reducer import Reducer
from .._gradients.rollback import steps_of
from . import policy
from .attachment import Attachment, State
from .kinds import kind_of


class CompressAttachment(Attachment):
    """The Attachment of a model whose gradients are exchanged in every step."""

    state_name = "the residuals of compression"
    handle: Reducer

    def _start(self, model: Any) -> None:
        """Calls compress(), and for DDP also overlap() if the options ask for it."""
        options = self.options
        self._lacks_step = False  # True after loading a checkpoint without a step number
        self._guessed_step: int | None = None  # taken from the optimizers, and not yet checked
        self._deferred: list[State] = []
        self.handle = reducer = _compress.compress(
            model,
            options.compressor,
            options.rules,
            optimizer=self.optimizers,
            weights=options.weights,
            accumulation=options.accumulation,
        )
        reducer._is_attached, self.listener = True, _compress.listener_of(model)
        self.listener.before_change = weakly(self.complete_load)
        self._add_optimizers(self.optimizers)

    @property
    def _overlaps(self) -> bool:
        """Whether the model uses overlap(). FSDP and DeepSpeed overlap by themselves."""
        return self.options.overlap and self.is_replicated

    def _add_optimizers(self, new: Sequence[Any]) -> None:
        for optimizer in new if self._overlaps else ():
            _compress.overlap(optimizer, self.model())

    def finish(self) -> None:
        """Applies the optimizer steps that overlap() has deferred."""
        for optimizer in self.optimizers if self._overlaps else ():
            optimizer.finish()  # type: ignore[attr-defined]

    @property
    def has_state(self) -> bool:
        return self.listener.needs_entry

    @property
    def has_sent_gradients(self) -> bool:
        return self.size == 1 or self.handle.is_closed or self.listener.source.steps > 0

    # ---- the step number ----

    def before_forward(self, *_: Any) -> None:
        """Calls complete_load() before a forward pass with gradients.

        If one rank may run that pass alone, it leaves the call to the Reducer's next exchange.
        """
        if not torch.is_grad_enabled():  # one rank may evaluate alone
            return
        if self._deferred or self._lacks_step:
            if self.listener.rollback is None or kind_of(self.model()).must_start_in_forward():
                self.complete_load()
        elif self._guessed_step is not None and self._guessed_step != self.handle.step:
            self._check_guessed_step()

    def complete_load(self) -> None:
        """Completes the loading of a checkpoint. It is collective if there is one.

        It loads the states from load_later(). If the checkpoint lacked the step number, it takes
        the highest step count of any rank's optimizers, and warns later if that was too low.
        """
        if self._deferred:
            self.load(self._deferred)
        if self._lacks_step:
            self.set_step(max(self.all_gather(steps_of(self.optimizers))))
            self._guessed_step = self.handle.step

    def _check_guessed_step(self) -> None:
        """Warns on rank 0 if the step number that was taken from the optimizers was too low.

        That is so if the Reducer has since counted more steps than the optimizers, because each
        optimizer step has several gradient exchanges. The guess is checked only once.
        """
        self._guessed_step = None
        if self.is_first and 0 < steps_of(self.optimizers) < self.handle.step:
            Log().warning(
                "tersum: the checkpoint lacks reducer.step, and each optimizer step has several "
                "gradient exchanges. The run converges equally well, but is not bitwise identical "
                "to an uninterrupted one: call compress() yourself, and save reducer.step"
            )

    def set_step(self, step: int) -> None:
        """Sets the step number that seeds the compressors' random numbers. Call it on all ranks.

        complete_load() will then not take a step number from the optimizers.
        """
        self.handle.step, self._lacks_step, self._guessed_step = step, False, None

    def _step_to_save(self) -> int:
        """Returns a stateless compressor's step number. After a signal, that of the weights."""
        if self._lacks_step:
            return steps_of(self.optimizers)
        watch = self.listener.updates
        is_exact = watch.has_seen_update and _interruptions.is_urgent()
        return max(0, int(self.handle.step - (is_exact and watch.unapplied(self.listener.source))))

    # ---- checkpoints ----

    def needs_saving(self, steps: int | None = None) -> bool:
        """Returns whether a checkpoint must include the result of save().

        It must with residuals, and need not without compression. With a stateless compressor it
        must only if Tersum's step number differs from `steps`, as when gradients are accumulated
        without no_sync(). Under TERSUM_AUTO the first rank must, to name the spec.
        """
        if self.has_state or self.options.is_dense:
            return self.has_state
        if self.is_first and policy.launched.chooses:
            return True
        step = self._deferred[0].get("step") if self._deferred else self._step_to_save()
        return step != (steps_of(self.optimizers) if steps is None else steps)

    def save(self) -> State | str:
        """Returns this rank's residuals, or only the step number if the compressor is stateless.

        While states from load_later() are still waiting, it returns this rank's.
        """
        if self._deferred:
            return self._deferred[self.rank % len(self._deferred)]
        content: State | str
        if self.has_state:
            content = self.listener.read(self.listener.save_own)
        else:
            content = boundary.attempt(lambda: {"step": self._step_to_save()}, "")
        return content if isinstance(content, str) else self._with_header(content)

    def catch_up(self, checkpoint: Any) -> None:
        """Loads the residuals of a checkpoint that a DeepSpeed engine loaded before attach().

        It is collective, and does nothing if the engine has loaded a checkpoint since attach().

        checkpoint: The path of the checkpoint's folder.
        """
        kind_of(self.model()).catch_up(self.listener.source, checkpoint)

    def load_later(self, states: list[State]) -> None:
        """Keeps `states`, so that the next step's complete_load() passes them to load()."""
        self._deferred = states

    def load(self, states: list[State]) -> None:
        self._deferred = []
        super().load(states)

    def _load(self, states: list[State]) -> None:
        if "step" not in states[0]:
            has_all = states[0]["size"] == self.size and len(states) > 1
            self.listener.load_own([states[self.rank]] if has_all else states)
        elif self.has_state:
            self.resume_without("the checkpoint used a stateless compressor")
        else:  # A signal may find the ranks a step apart.
            self.set_step(max(state.get("step", 0) for state in states))

    def resume_without(self, reason: str) -> None:
        """With a stateless compressor, complete_load() then takes the optimizers' step number."""
        self._lacks_step = not (self.has_state or self.options.is_dense)
        super().resume_without(reason)
