"""What a callback of Lightning's Trainer does, under either name of that package."""

from __future__ import annotations

import re
from typing import Any

import torch.distributed as dist

from . import Attach, Options, State, attach, checkpoints, log
from .parts import Parts

KEY = "tersum"  # in a checkpoint; further trained parts have "tersum1" and so on
_KEYS = rf"{KEY}\d*"


class Events:
    """Stands before Lightning's class Callback."""

    def __init__(self, options: Options, how: Attach = attach) -> None:
        self._options, self._attach, self._is_due = options, how, False
        self._parts: Parts | None = None
        self._loaded: dict[str, list[State]] | None = None  # empty: a checkpoint without them

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_parts": None, "_loaded": None}

    def join(self, trainer: Any) -> None:
        """Becomes the Trainer's first callback, unless that has one of Tersum."""
        if not any(isinstance(callback, Events) for callback in trainer.callbacks):
            trainer.callbacks.insert(0, self)

    def statistics(self) -> dict[str, int]:
        """The counters of tersum.torch.statistics(), or those of sync()."""
        if self._parts is None:
            raise ValueError("no distributed training has begun in this process")
        return self._parts.statistics()

    def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """It may come before the model is wrapped."""
        if trainer.state.fn == "fit":
            self._loaded = {k: one for k, one in checkpoint.items() if re.fullmatch(_KEYS, str(k))}

    def on_train_start(self, trainer: Any, module: Any) -> None:
        """A callback may serve several calls of fit()."""
        self._parts, self._is_due = None, True

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """By now the module's own hooks have run, and the optimizers have their state."""
        if not self._is_due:
            return
        self._is_due, loaded, self._loaded = False, self._loaded, None
        if not dist.is_initialized() or dist.get_world_size() == 1:
            log.warning("tersum: one process trains alone, so there is nothing to compress")
            return
        self._parts = Parts(trainer.strategy.model, trainer.optimizers, self._options, self._attach)
        for index, attachment in enumerate(self._parts.attachments):
            if loaded is None:
                return
            if attachment.is_in_checkpoints:
                attachment.catch_up(trainer.ckpt_path)
            elif states := loaded.get(f"{KEY}{index or ''}"):
                attachment.load(states)
            else:
                attachment.go_on_without("the checkpoint has none")

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """Lightning calls it on all ranks, and writes the checkpoint of rank 0."""
        if self._parts is None:
            checkpoint.update(self._loaded or {})
            return
        for index, attachment in enumerate(self._parts.attachments):
            if not attachment.is_in_checkpoints and "optimizer_states" in checkpoint:
                checkpoint[f"{KEY}{index or ''}"] = checkpoints.gather(attachment)

    def on_train_end(self, trainer: Any, module: Any) -> None:
        """Leaves the same model on all ranks."""
        if self._parts is not None:
            self._parts.stop_watching()
            self._parts.finish()
