"""Implements the Trainer callback for both lightning.pytorch and pytorch_lightning."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from ..._output import Log
from .._frameworks import wrapped_in
from . import checkpoints, figures
from .attachment import State
from .compressed import CompressAttachment
from .parts import Parts
from .policy import Options, Policy

KEY = "tersum"  # the key in a checkpoint; further trained parts use "tersum1" and so on
_KEYS = rf"{KEY}\d*"


def _refuse_moving_averages(trainer: Any) -> None:
    """Raises ValueError if a callback would save a moving average of one rank's weights."""
    names = {base.__name__ for callback in trainer.callbacks for base in type(callback).__mro__}
    if found := names & {"StochasticWeightAveraging", "WeightAveraging"}:
        raise ValueError(
            f"{min(found)} keeps a moving average of each rank's own weights, which differ under a "
            "sync method: remove that callback, or use a compressor instead"
        )


def _logged_step(trainer: Any) -> int:
    """Returns the step at which Lightning logs this batch. A step may have several updates."""
    return int(getattr(trainer.fit_loop.epoch_loop, "_batches_that_stepped", trainer.global_step))


def _write_spec(logger: Any, spec: str, step: int) -> None:
    """Logs the spec as a hyperparameter, or as text for TensorBoard, which keeps only the first."""
    if any(kind.__name__ == "TensorBoardLogger" for kind in type(logger).__mro__):
        figures.write_text(logger.experiment, spec, step)
    else:
        logger.log_hyperparams({figures.SPEC: spec})


class _Logging:
    """Gives Tersum's figures to the loggers of one fit(), as often as Lightning logs."""

    def __init__(self, trainer: Any, parts: Parts) -> None:
        self._steps = self._logged = _logged_step(trainer)  # Both count the finished steps.
        self._updates, self._figures = trainer.global_step, figures.Figures(parts, self._steps)

    def end_batch(self, trainer: Any) -> None:
        """Logs if the batch has ended with an update, and log_every_n_steps has come round."""
        if trainer.global_step == self._updates:
            return
        self._updates, self._steps = trainer.global_step, _logged_step(trainer) + 1
        if (every := trainer.log_every_n_steps) and self._steps // every > self._logged // every:
            self.log(trainer)

    def log(self, trainer: Any) -> None:
        """Logs the steps since the last call. self.log() would alter the program's own metrics."""
        self._logged, step = self._steps, self._steps - 1
        if not (trainer.loggers and trainer.log_every_n_steps):
            return
        if (entry := self._figures.take(self._steps)) is None:
            return
        for logger in trainer.loggers:
            logger.log_metrics(dict(entry.numbers), step=step)
            if entry.spec:
                figures.offer_spec(logger, functools.partial(_write_spec, logger, entry.spec, step))


class Events:
    """The hooks of the Lightning callback that applies compress() or sync() to the trained model.

    It is a mixin, to be combined with Lightning's Callback class.
    """

    _logging: _Logging | None = None
    _save_checkpoint: Callable[..., None] | None = None  # the Trainer's own, under sync()

    def __init__(self, options: Options) -> None:
        """Stores the options. The model is set up only at the first training batch."""
        self._options, self._is_due = options, False
        self._parts: Parts | None = None
        self._loaded: dict[str, list[State]] | None = None  # empty if the checkpoint had no states

    def __getstate__(self) -> dict[str, Any]:
        """Returns the attributes to pickle, without the attached models and the loaded states."""
        return {**vars(self), "_parts": None, "_loaded": None, "_logging": None}

    def _policy(self) -> Policy:
        """Returns the policy for its models. The launcher's callback has another."""
        return Policy(self._options)

    def join(self, trainer: Any) -> None:
        """Inserts itself as the first callback, unless the Trainer has one of Tersum's."""
        if not any(isinstance(callback, Events) for callback in trainer.callbacks):
            trainer.callbacks.insert(0, self)

    def statistics(self) -> dict[str, int]:
        """Returns the counters of tersum.torch.statistics(), or those of sync().

        Raises ValueError if distributed training has not begun in this process, or if TERSUM_AUTO
        has left the model to the program's own compress() or sync().
        """
        if self._parts is None:
            raise ValueError("no distributed training has begun in this process")
        return self._parts.statistics()

    def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """Keeps the checkpoint's Tersum state until the first training batch, during fit() only.

        The model may not be wrapped yet.
        """
        if trainer.state.fn == "fit":
            self._loaded = {k: one for k, one in checkpoint.items() if re.fullmatch(_KEYS, str(k))}

    def on_train_start(self, trainer: Any, module: Any) -> None:
        """Makes the first batch of this fit() apply compress() or sync().

        A model that has it from an earlier fit() keeps it, and then only gets the new optimizers.
        """
        self._parts, self._logging, self._is_due = None, None, True

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Applies compress() or sync() at the first batch, and restores a checkpoint's state.

        That is collective. With a single rank it only logs a warning. By the first batch the
        module's own hooks have run, and the optimizers have their state.
        """
        if not self._is_due:
            return
        self._is_due, loaded, self._loaded = False, self._loaded, None
        if not dist.is_initialized() or dist.get_world_size() == 1:
            Log().warning("tersum: the world size is 1, so there is nothing to compress")
            return
        if loaded is not None:
            firsts = [state for of_model in loaded.values() for state in of_model[:1]]
            checkpoints.note_resume(wrapped_in(trainer.strategy.model).values(), firsts)
        if self._options.sync:
            _refuse_moving_averages(trainer)
        self._parts = Parts(trainer.strategy.model, trainer.optimizers, self._policy())
        if self._options.sync and self._save_checkpoint is None:
            # No hook runs before Lightning reads the weights, and none at all with weights_only.
            self._save_checkpoint = trainer.save_checkpoint
            trainer.save_checkpoint = self._average_and_save
        self._logging = _Logging(trainer, self._parts)
        for index, attachment in enumerate(self._parts.attachments):
            if loaded is None:
                return
            if isinstance(attachment, CompressAttachment) and attachment.is_saved_by_engine:
                attachment.catch_up(trainer.ckpt_path)
            elif states := loaded.get(f"{KEY}{index or ''}"):
                attachment.load(states)
            else:
                attachment.resume_without("the checkpoint has no Tersum state")

    def on_train_batch_end(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Gives this rank's bytes, waiting and noise to the loggers, every log_every_n_steps."""
        if self._logging is not None:
            self._logging.end_batch(trainer)

    def _average_and_save(self, *args: Any, **kwargs: Any) -> None:
        """Stands in for Trainer.save_checkpoint(), which Lightning requires on all ranks."""
        assert self._save_checkpoint is not None
        if self._parts is not None:
            self._parts.before_save()
        self._save_checkpoint(*args, **kwargs)

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """Gathers all ranks' Tersum states into rank 0's `checkpoint`, which Lightning writes.

        It is collective. It skips DeepSpeed engines, which save that state themselves, and
        checkpoints without optimizer states. Before the first batch it only adds the loaded states.
        """
        if self._parts is None:
            checkpoint.update(self._loaded or {})
            return
        for index, attachment in enumerate(self._parts.attachments):
            if not attachment.is_saved_by_engine and "optimizer_states" in checkpoint:
                checkpoint[f"{KEY}{index or ''}"] = checkpoints.gather(attachment)

    def on_train_end(self, trainer: Any, module: Any) -> None:
        """Stops looking for sharded models, and gives all ranks the same final weights.

        For that it applies pending optimizer steps, or averages under sync(). It is collective.
        The loggers get the figures of the remaining steps.
        """
        if self._logging is not None:
            self._logging.log(trainer)
        if self._parts is not None:
            self._parts.stop_watching()
            self._parts.finish()
        if self._save_checkpoint is not None:
            trainer.save_checkpoint, self._save_checkpoint = self._save_checkpoint, None
