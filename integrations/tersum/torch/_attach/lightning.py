"""What a callback of Lightning's Trainer does, under either name of that package."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist

from . import Attach, Attachment, Options, State, attach, checkpoints, log

KEY = "tersum"  # in a checkpoint


class Events:
    """Stands before Lightning's class Callback."""

    def __init__(self, options: Options, how: Attach = attach) -> None:
        self._options, self._attach, self._is_due = options, how, False
        self._attachment: Attachment | None = None
        self._loaded: list[State] | None = None  # empty: a checkpoint without them

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_attachment": None, "_loaded": None}

    def join(self, trainer: Any) -> None:
        """Becomes the Trainer's first callback, unless that has one of Tersum."""
        if not any(isinstance(callback, Events) for callback in trainer.callbacks):
            trainer.callbacks.insert(0, self)

    def statistics(self) -> dict[str, int]:
        """The counters of tersum.torch.statistics(), or those of sync()."""
        if self._attachment is None:
            raise ValueError("no distributed training has begun in this process")
        return self._attachment.statistics()

    def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """It may come before the model is wrapped."""
        if trainer.state.fn == "fit":
            self._loaded = checkpoint.get(KEY, [])

    def on_train_start(self, trainer: Any, module: Any) -> None:
        """A callback may serve several calls of fit()."""
        self._attachment, self._is_due = None, True

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """By now the module's own hooks have run, and the optimizers have their state."""
        if not self._is_due:
            return
        self._is_due, loaded, self._loaded = False, self._loaded, None
        if not dist.is_initialized() or dist.get_world_size() == 1:
            log.warning("tersum: one process trains alone, so there is nothing to compress")
            return
        attachment = self._attach(trainer.strategy.model, trainer.optimizers, self._options)
        self._attachment = attachment
        if attachment is None or loaded is None:
            return
        if attachment.is_in_checkpoints:
            attachment.catch_up(trainer.ckpt_path)
        elif loaded:
            attachment.load(loaded)
        else:
            attachment.go_on_without("the checkpoint has none")

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """Lightning calls it on all ranks, and writes the checkpoint of rank 0."""
        attachment = self._attachment
        if attachment is None and self._loaded:
            checkpoint[KEY] = self._loaded
        elif attachment and not attachment.is_in_checkpoints and "optimizer_states" in checkpoint:
            checkpoint[KEY] = checkpoints.gather(attachment)

    def on_train_end(self, trainer: Any, module: Any) -> None:
        """Leaves the same model on all ranks."""
        if self._attachment is not None:
            self._attachment.finish()
