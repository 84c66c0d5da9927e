"""Gives the frameworks that a program imports their adapters, which know their checkpoints."""

from __future__ import annotations

import functools
import importlib
import sys
import weakref
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from .._attach import Attachment, Options, private
from .._attach.lightning import Events
from .._wrappers import is_data_parallel, unwrap_model
from . import models
from .site._tersum_imports import after_import


def _watch_trainer() -> None:
    def add_callback(trainer: Any, *_: Any, **__: Any) -> None:
        kind = importlib.import_module("tersum.transformers").TersumCallback
        if not any(isinstance(one, kind) for one in trainer.callback_handler.callbacks):
            callback = kind()
            callback.attach = models.take_over
            trainer.add_callback(callback)

    private.before(sys.modules["transformers.trainer"].Trainer, "train", add_callback)


def _watch_accelerate(options: Options) -> None:
    """The optimizer's state serves DDP best: programs may call save_state() on one rank only."""

    in_files: weakref.WeakKeyDictionary[Any, list[Any]] = weakref.WeakKeyDictionary()

    def find(references: list[Any]) -> list[Attachment]:
        alive = [model for reference in references if (model := reference()) is not None]
        return [found for model in alive if (found := models.take_over(model, None, options))]

    def prepared(accelerator: Any, result: Any) -> None:
        for model in map(unwrap_model, result if isinstance(result, (tuple, list)) else [result]):
            is_replicated = isinstance(model, DistributedDataParallel) and not options.sync
            if is_replicated or not is_data_parallel(model) or model in models.saved_by_framework:
                continue
            models.saved_by_framework.add(model)
            if accelerator not in in_files:
                in_files[accelerator] = []
                importlib.import_module("tersum.accelerate").keep_in_checkpoints(
                    accelerator, functools.partial(find, in_files[accelerator])
                )
            in_files[accelerator].append(weakref.ref(model))

    private.after(sys.modules["accelerate.accelerator"].Accelerator, "prepare", prepared)


def _watch_lightning(package: str, options: Options) -> None:
    lightning = sys.modules[package]
    kind = type("TersumCallback", (Events, lightning.Callback), {"__module__": __name__})
    kind.__qualname__ = package.replace(".", "_")
    globals()[kind.__qualname__] = kind  # where pickle looks for it

    def add_callback(strategy: Any, model: Any) -> None:
        kind(options, models.take_over).join(model.trainer)

    private.before(lightning.strategies.ParallelStrategy, "connect", add_callback)


def watch(options: Options) -> None:
    """For the whole process."""
    after_import("transformers.trainer", _watch_trainer)
    after_import("accelerate.accelerator", lambda: _watch_accelerate(options))
    for package in "lightning.pytorch", "pytorch_lightning":
        after_import(package, functools.partial(_watch_lightning, package, options))
