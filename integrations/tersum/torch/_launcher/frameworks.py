"""Installs the adapters for Transformers, Accelerate and Lightning when a program imports them.

The adapters put Tersum's state into these frameworks' checkpoints.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import sys
import weakref
from typing import Any

import torch.distributed as dist

from ... import _patches
from .._attach import Attachment, Policy, checkpoints, policy
from .._attach.boundary import guarded
from .._attach.lightning import Events
from .._attach.records import record_of
from .._frameworks import framework_of, unwrap_model
from . import models
from .models import listen


def _before_training(trainer: Any, *_: Any, **__: Any) -> None:
    """Adds a TersumCallback to a Hugging Face Trainer, unless that has one."""
    if policy.launched.chooses and not (dist.is_initialized() and dist.get_world_size() > 1):
        return
    kind = importlib.import_module("tersum.transformers").TersumCallback
    found = [one for one in trainer.callback_handler.callbacks if isinstance(one, kind)]
    callback = found[0] if found else kind()
    if not found:
        callback._options, callback._is_from_launcher = policy.launched.options, True
        trainer.add_callback(callback)
    if callback._is_from_launcher and "on_train_begin" not in vars(callback):
        callback.on_train_begin = guarded(callback.on_train_begin)


def _watch_accelerate() -> None:
    """Patches Accelerate, once it is imported, so that checkpoints include Tersum's state.

    That covers save_state() and load_state() for the wrapped models from Accelerator.prepare(). DDP
    models are left out. They keep the state in the optimizer's state dict, because programs may
    call save_state() on one rank only.
    """

    in_files: weakref.WeakKeyDictionary[Any, list[Any]] = weakref.WeakKeyDictionary()

    def find(accelerator: Any, loaded: str | None) -> list[Attachment]:
        """Returns the Attachments of the Accelerator's models, but for those that are left alone.

        It first applies compress() to any that lacks one, which is collective. A save
        skips the undecided models behind the last trained one, such as a teacher. They have no
        state, and do not change the numbers of the others' files.

        loaded: The folder that is being loaded, or None for a save.
        """
        known = [reference() for reference in in_files[accelerator]]
        alive = importlib.import_module("tersum.accelerate").still_prepared(accelerator, known)
        due, trained = alive, [at for at, model in enumerate(alive) if record_of(model).is_trained]
        if loaded is not None:
            guarded(checkpoints.note_resume_from)(loaded, alive)
        elif trained and not policy.launched.options.choice.can_keep_state:
            due = alive[: trained[-1] + 1]  # With residuals, a load would miss the others' files.
        for model in due:
            guarded(models.take_over)(model)
        return [found for model in alive if (found := models.attachment_if_taken(model))]

    def prepared(result: Any, accelerator: Any, /, *_: Any, **__: Any) -> None:
        """Makes the checkpoints of `accelerator` include Tersum's state for the models in `result`.

        It skips unwrapped models, DDP models, and those that are included already.

        result: What Accelerator.prepare() has just returned.
        """
        for model in map(unwrap_model, result if isinstance(result, (tuple, list)) else [result]):
            framework = framework_of(model)
            if not framework.name or framework.is_replicated:
                continue
            if record_of(model).is_saved_by_framework:
                continue
            record_of(model).is_saved_by_framework = True
            if accelerator not in in_files:
                in_files[accelerator] = []
                importlib.import_module("tersum.accelerate").keep_in_checkpoints(accelerator, find)
            in_files[accelerator].append(weakref.ref(model))

    listen(_patches.ACCELERATE, prepared)


def _on_train_batch_start(callback: Events, trainer: Any, *_: Any) -> None:
    """Does what the callback's method of this name does, behind the boundary for errors."""
    guarded(Events.on_train_batch_start)(callback, trainer)


def _policy_of(callback: Events) -> Policy:
    """Returns the launcher's policy, with the options of the process that has made the callback."""
    return dataclasses.replace(policy.launched, options=callback._options)


@functools.cache
def _callback_of(package: str) -> type:
    """Returns Tersum's callback class for lightning.pytorch or pytorch_lightning."""
    base = importlib.import_module(package).Callback
    members = {"__module__": __name__, "on_train_batch_start": _on_train_batch_start}
    kind = type("TersumCallback", (Events, base), {**members, "_policy": _policy_of})
    kind.__qualname__ = package.replace(".", "_")
    return kind


def __getattr__(name: str) -> type:
    """Returns Tersum's callback class for the name "lightning_pytorch" or "pytorch_lightning".

    Thus pickle can find these generated classes. Other names raise AttributeError.
    """
    for patch in _patches.LIGHTNING:
        if name == patch.module.replace(".", "_"):
            return _callback_of(patch.module)
    raise AttributeError(name)


def _before_connect(package: str, strategy: Any, model: Any) -> None:
    """Adds Tersum's callback to a Lightning model's Trainer, unless that has one.

    It runs before strategy.connect(model).

    package: "lightning.pytorch" or "pytorch_lightning".
    """
    _callback_of(package)(policy.launched.options).join(model.trainer)


def catch_up(living: list[Any]) -> None:
    """Adds Tersum's callback to those Lightning Trainers that had connected their model before.

    living: All objects of the process.
    """
    for package in [patch.module for patch in _patches.LIGHTNING if patch.module in sys.modules]:
        kind = sys.modules[package].strategies.ParallelStrategy
        for strategy in [one for one in living if kind in type(one).__mro__]:
            if getattr(strategy.lightning_module, "_trainer", None) is not None:
                _before_connect(package, strategy, strategy.lightning_module)


def watch() -> None:
    """Patches Transformers, Accelerate and Lightning to use Tersum, each when it is imported."""
    listen(_patches.TRAINER, _before_training)
    _watch_accelerate()
    for patch in _patches.LIGHTNING:
        listen(patch, functools.partial(_before_connect, patch.module))
