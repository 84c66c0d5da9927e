"""Holds the compress() or sync() of one model, and saves and restores the state of that."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from ..._output import Log
from .. import _agreement, _compress, _groups, _interruptions, _replicas, _sync
from .._checkpoints.entry import FORMAT, require_known_format
from .._gradients import boundary
from .._gradients.forward import Hook, weakly
from .._gradients.owed import may_owe
from .._gradients.reducer import Reducer
from .._gradients.rollback import steps_of
from .._gradients.zero.checkpoints import catch_up
from .._sync import own as _own
from .._weights import untrained
from .._wrappers import reshard, unwrap_model, unwrap_optimizer
from . import policy
from .average import WrittenAverage
from .kinds import is_first_rank, kind_of
from .policy import Options
from .records import name_of

State = dict[str, Any]

_attachments: weakref.WeakKeyDictionary[Any, weakref.ref[Attachment]] = weakref.WeakKeyDictionary()


class Attachment:
    """Holds one model's compress() or sync() setup, and saves and restores the state of that.

    The model keeps the attachment alive, and the attachment does not keep the model alive.
    """

    def __init__(self, model: Any, optimizers: Sequence[Any], options: Options) -> None:
        """Calls sync() for the model if `options.sync` is set, and else compress(). Collective.

        It also calls overlap() for DDP if the options say so, and adds before_forward() as a
        forward pre-hook. sync() with a DeepSpeed engine or without an optimizer raises ValueError.

        model: A DDP or FSDP model, or a DeepSpeed engine.
        optimizers: Those that update the model. They are ignored for DeepSpeed.
        """
        self.options, self.model, self._name = options, weakref.ref(model), name_of(model)
        untrained.release(model)
        kind = kind_of(model)
        self.is_replicated = kind.is_replicated
        self.is_saved_by_engine = kind.owns_step  # Its checkpoints include Tersum's state.
        self.group: Any = model.process_group if self.is_replicated else None
        # These refer to the ranks whose states make up a checkpoint.
        self.rank, self.size = dist.get_rank(self.group), dist.get_world_size(self.group)
        self.optimizers = [] if self.is_saved_by_engine else list(map(unwrap_optimizer, optimizers))
        reshard(model)
        self.groups = _compress.groups_of(model)
        with _agreement.called_by(problem=options.problem, is_attached=True):
            start = self._start_sync if options.sync else self._start_exchange
            self.handle: Any = start(model)  # the object that compress() or sync() has returned
        self._backends = list(map(_groups.backend_of, self.groups))
        self._lacks_step = False  # True after loading a checkpoint without a step number
        self._guessed_step: int | None = None  # taken from the optimizers, and not yet checked
        self._deferred: list[State] = []
        hook = Hook(torch.compiler.disable(self.before_forward))
        self._unhook = hook.remover(model.register_forward_pre_hook(hook, prepend=True))
        self.is_first, self.is_closed = is_first_rank(kind.groups()), False
        _attachments[model] = weakref.ref(self)

    def close(self) -> None:
        """Gives a model with compress() its own collectives back. Call it on all ranks."""
        self.handle.close()
        self._unhook()
        self.is_closed = True
        _attachments.pop(self.model(), None)

    @property
    def has_state(self) -> bool:
        """Whether checkpoints need more than the step number, as with sync() or residuals."""
        return bool(self.options.sync or self.handle.has_state or may_owe(self.handle._source))

    @property
    def has_sent_gradients(self) -> bool:
        """Whether a backward pass has submitted any. That is assumed where nothing counts them."""
        is_counted = self.size > 1 and not (self.options.sync or self.handle.is_closed)
        return not is_counted or self.handle._source.steps > 0

    def _start_exchange(self, model: Any) -> Reducer:
        """Calls compress() and, for DDP if the options say so, overlap(). Returns the Reducer."""
        options = self.options
        reducer = _compress.compress(
            model,
            options.compressor,
            options.rules,
            optimizer=self.optimizers,
            weights=options.weights,
            accumulation=options.accumulation,
        )
        reducer._is_attached, reducer._before_change = True, weakly(self.complete_load)
        if options.overlap and self.is_replicated:  # FSDP and DeepSpeed overlap by themselves
            for optimizer in self.optimizers:
                _compress.overlap(optimizer, model)
        return reducer

    def _start_sync(self, model: Any) -> Any:
        """Calls sync() and returns its result. For DDP, it also turns DDP's all-reduce off.

        It is collective. Raises ValueError for a DeepSpeed engine, or if there is no optimizer.
        """
        inner = kind_of(model).module_for_sync()
        if not self.optimizers:
            raise ValueError(
                "sync() needs an optimizer, but none has the parameters of "
                f"{type(getattr(model, 'module', model)).__name__}: make one before the forward "
                "pass. If this model is not trained, freeze it, or run it under torch.no_grad()"
            )
        untrained.release(inner)
        rounds: Any = _sync.sync(inner, self.optimizers, self.options.sync, self.group)
        if self.is_replicated:
            rounds.local_gradients.turn_off(model)
        if not rounds.written and self._has_different_replicas(inner, rounds.group):
            rounds.written = WrittenAverage(rounds)
        return rounds

    def _has_different_replicas(self, module: Any, group: Any) -> bool:
        """Returns whether DDP or HSDP has replicas in `group` that differ between sync rounds."""
        is_known = self.is_replicated or any(map(_replicas.is_spread, module.parameters()))
        return is_known and group.size() > 1 and not self.options.sync.lower().startswith("bsp")

    def set_optimizers(self, optimizers: Sequence[Any]) -> None:
        """Replaces the optimizers, for when the model is trained again. Collective.

        If one of them is new, sync() is started anew, or overlap() is applied to the new ones, as
        far as the options ask for these. The optimizers of DeepSpeed are ignored.
        """
        given = [] if self.is_saved_by_engine else list(map(unwrap_optimizer, optimizers))
        new = [optimizer for optimizer in given if optimizer not in self.optimizers]
        self.optimizers = given
        if new and self.options.sync:
            self.handle = self._start_sync(self.model())
        elif self.options.overlap and self.is_replicated:
            for optimizer in new:
                _compress.overlap(optimizer, self.model())

    def before_forward(self, *_: Any) -> None:
        """Calls complete_load() before a forward pass with gradients. It is the model's pre-hook.

        If one rank may run that pass alone, it leaves the call to the Reducer's next exchange.
        """
        if not torch.is_grad_enabled():  # one rank may evaluate alone
            return
        if self.options.sync and self.handle.written:
            self.handle.written.before_forward()
        if self._deferred or self._lacks_step:
            has_votes = not self.options.sync and self.handle._rollback is not None
            if not has_votes or kind_of(self.model()).must_start_in_forward():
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

    def finish(self) -> None:
        """Brings the model's weights up to date, and to the same values on all ranks.

        Under sync() it averages them. Under overlap() with DDP it applies the pending optimizer
        steps. Otherwise it does nothing. Call it on all ranks.
        """
        if self.options.sync:
            self.handle.average()
        elif self.options.overlap and self.is_replicated:
            for optimizer in self.optimizers:
                optimizer.finish()  # type: ignore[attr-defined]

    def statistics(self) -> dict[str, int]:
        """Returns the counters of tersum.torch.statistics(), or those of sync()."""
        counters: dict[str, int] = self.handle.statistics()
        return counters

    # ---- checkpoints ----

    def all_gather(self, value: Any) -> list[Any]:
        """Returns the JSON `value` of each of the model's ranks, the first rank's first.

        It is collective, except for a DeepSpeed engine, where it only returns [value].
        """
        return _groups.gather(self._backends, value)

    def _step_to_save(self) -> int:
        """Returns a stateless compressor's step number. After a signal, that of the weights."""
        if self._lacks_step:
            return steps_of(self.optimizers)
        watch = self.handle._boundary
        is_exact = watch.has_seen_update and _interruptions.is_urgent()
        return max(0, int(self.handle.step - (is_exact and watch.unapplied(self.handle._source))))

    def save(self, with_optimizers: bool = True) -> State | str:
        """Returns this rank's state for a framework's checkpoint, or the reason why it has none.

        It has none if a rank is lost. Pass the reason to warn_of_checkpoint().
        Under sync() that is the state of sync() and this rank's weights. Otherwise it is the
        residuals, or only the step number if the compressor is stateless. While states from
        load_later() are still waiting, it returns this rank's one of those.

        with_optimizers: Whether to include this rank's optimizer state. Only sync() saves that.
        """
        if self._deferred:
            return self._deferred[self.rank % len(self._deferred)]
        if self.has_state and not self.options.sync:
            handle = self.handle
            saved: State | str = handle._boundary.read(handle._source, lambda: self._state(False))
            return saved
        return boundary.attempt(lambda: self._state(with_optimizers), "")

    def _state(self, with_optimizers: bool) -> State:
        """Implements save() between steps."""
        rank, size = self.rank, self.size
        state: State = {"format": FORMAT, "rank": rank, "size": size, "sync": self.options.sync}
        if self.options.sync:
            state["rounds"] = self.handle.state_dict()
            averaged = self.handle.written.weights.parameters if self.handle.written else ()
            optimizers = self.optimizers if with_optimizers else []
            state["own"] = _own.save(self.handle.model, optimizers, averaged)
        elif not self.has_state:
            state["step"] = self._step_to_save()
        else:
            state.update(self.handle._save_own())
        if policy.launched.chooses:  # A resumed run may choose otherwise.
            state.update(model=self._name, compressor=self.options.choice.spec or "none")
        return state

    def needs_saving(self, steps: int | None = None) -> bool:
        """Returns whether a checkpoint must include the result of save().

        It must with sync() or residuals, and need not without compression. With a stateless
        compressor it must only if Tersum's step number differs from `steps`, as when gradients are
        accumulated without no_sync(). Under TERSUM_AUTO the first rank must, to name the spec.

        steps: The step count that the framework will restore. None stands for the optimizers'.
        """
        if self.has_state or self.options.is_dense:
            return self.has_state
        if self.is_first and policy.launched.chooses:
            return True
        step = self._deferred[0].get("step") if self._deferred else self._step_to_save()
        return step != (steps_of(self.optimizers) if steps is None else steps)

    def set_step(self, step: int) -> None:
        """Sets the step number that seeds the compressors' random draws. Call it on all ranks.

        complete_load() will then not take a step number from the optimizers.
        """
        self.handle.step, self._lacks_step, self._guessed_step = step, False, None

    def catch_up(self, checkpoint: Any) -> None:
        """Loads the residuals of a checkpoint that a DeepSpeed engine loaded before attach().

        It is collective, and does nothing if the engine has loaded a checkpoint since attach().

        checkpoint: The path of the checkpoint's folder.
        """
        catch_up(self.handle._source, checkpoint)

    def load_later(self, states: list[State]) -> None:
        """Keeps `states`, so that the next step's complete_load() passes them to load()."""
        self._deferred = states

    def load(self, states: list[State]) -> None:
        """Restores results of save(). Call it on all ranks.

        It calls resume_without() instead if the checkpoint has another sync() setting, has another
        world size under sync(), or lacks residuals that are needed now. Raises ValueError if a
        newer Tersum has saved it in a newer format.

        states: A list of this rank's state alone, or of the states of all ranks that saved, in rank
            order. Residuals from another world size need the latter.
        """
        self._deferred, first = [], states[0]
        require_known_format(first)
        step = max(one.get("step", 0) for one in states)  # A signal may find ranks a step apart.
        is_same_job = first["size"] == self.size
        if is_same_job and len(states) > 1:
            states = [states[self.rank]]
        if first["sync"] != self.options.sync:
            self.resume_without(f"the checkpoint used {first['sync'] or 'compressed gradients'}")
        elif self.options.sync and not is_same_job:
            self.resume_without(f"the checkpoint has {first['size']} ranks, not {self.size}")
        elif self.options.sync:
            _own.load(self.handle.model, self.optimizers, states[0]["own"])
            self.handle.load_state_dict(states[0]["rounds"])
        elif "step" in first and self.has_state:
            self.resume_without("the checkpoint used a stateless compressor")
        elif "step" in first:
            self.set_step(step)
        else:
            self.handle._load_own(states)

    def warn_of_checkpoint(self, reason: str) -> None:
        """Warns that a checkpoint is being saved without Tersum's state, and why.

        It is silent if there is only a step number to save.
        """
        if self.has_state:
            boundary.warn_of_checkpoint(reason, self._state_in_words())

    def _state_in_words(self) -> str:
        """Returns what log messages call this attachment's state."""
        return "the state of sync()" if self.options.sync else "the residuals of compression"

    def resume_without(self, reason: str) -> None:
        """Notes that a checkpoint was loaded without Tersum's state. Call it on all ranks.

        With sync() or residuals, rank 0 logs a warning with `reason`, and nothing else changes.
        With a stateless compressor, the next complete_load() takes the step number from the
        optimizers.
        """
        self._lacks_step = not (self.has_state or self.options.is_dense)
        if self.is_first and self.has_state:
            boundary.warn_of_resume(reason, self._state_in_words())


def attachment_of(model: Any) -> Attachment | None:
    """Returns the Attachment that the driver has made for this model, or None."""
    reference = _attachments.get(unwrap_model(model))
    return None if reference is None else reference()
