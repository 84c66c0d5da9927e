"""Watches the passes of a program's models, for the moment at which the driver can decide."""

from __future__ import annotations

import contextlib
import functools
from typing import Any

import torch

from ... import _patches, _torch_steps
from ..._imports import after_import
from .._attach import boundary, driver, first_pass, optimizer_state, policy, residuals
from .._attach.attachment import Attachment, attachment_of
from .._attach.kinds import Listeners, all_kinds, kind_of
from .._attach.lines import ending, unwrapped
from .._attach.records import record_of
from .._attach.states import Event, State
from .._resume import entry


def take_over(model: Any) -> None:
    """Decides on a model at a framework's call that all ranks make. Older pickles name it."""
    driver.take_over(model, policy.launched)


def attachment_if_taken(model: Any) -> Attachment | None:
    """Returns the Attachment of a model that the launcher has taken over, and else None."""
    return attachment_of(model) if record_of(model).state is State.TAKEN else None


def _start(model: Any) -> None:
    """Decides on a model in a training pass of all its ranks."""
    driver.start(policy.launched, model)


def _start_in_backward(model: Any) -> None:
    """Decides on a model whose gradients are about to travel."""
    _start(model)
    ending.say_pending(record_of(model))


def _note_pass(model: Any) -> bool:
    """Notes a training pass of an undecided model, or returns False if it is the program's."""
    if driver.is_left_to_program(model, policy.launched):
        return False
    driver.tell(policy.launched, model, Event.RAN)
    return True


def _before_forward(model: Any) -> None:
    """Decides on a model at its first forward pass with gradients, or schedules that.

    Before later passes, it lets the model restore Tersum's state from a loaded optimizer state.
    """
    launched = policy.launched
    if driver.gives_way_to_graph(model, launched) or not torch.is_grad_enabled():
        return
    _torch_steps.before_forward()
    kind = kind_of(model)
    if record_of(model).is_decided:
        driver.follow_pass(model, launched)
        if not driver.is_outgrown(model):
            return
    elif not (kind.can_train() and _note_pass(model)):
        return
    if not (launched.chooses or launched.options.sync or kind.owns_step):
        kind.start_by_hand(_start)
    elif kind.must_start_in_forward():
        _start(model)
    else:
        first_pass.wait_for_backward(model)


def _before_backward(outputs: Any, /, *more: Any, accumulate_grad: bool = False, **_: Any) -> None:
    """Handles a call of autograd's engine. torch.autograd.grad() accumulates no gradient."""
    if accumulate_grad:
        first_pass.start_waiting(_start_in_backward, outputs, inputs=more[3])
        unwrapped.note_backward()


def _before_gather(model: Any, part: int | None) -> None:
    """Handles a part of a sharded model that needs its weights. ZeRO 3 then decides on all."""
    if part is not None and driver.gives_way_to_graph(model, policy.launched, is_gathering=True):
        return
    if record_of(model).is_decided:
        return
    if not ((kind := kind_of(model)).owns_step and kind.can_train()):
        driver.gather(model, policy.launched, part)
    elif part is not None:
        _start(model)


def _on_optimizer(_: None, optimizer: Any, /, *__: Any, **___: Any) -> None:
    """Notes a new optimizer."""
    optimizer_state.note(optimizer)


def listen(
    patch: _patches.Patch, listener: _patches.Function, module: str = "", is_optional: bool = False
) -> None:
    """Adds a guarded listener to a patch once `module` is imported, or now if it is already.

    An empty `module` stands for the module that the patch changes. unpatch() cancels the wait.
    If a framework lacks the function, TERSUM_AUTO does without the patch, and so do all modes if it
    `is_optional`.
    """
    is_optional = is_optional or policy.launched.may_leave_alone
    # Asked for by name, Tersum must see a model even at the price of a graph break.
    only_looks = is_optional or patch is not _patches.DDP_FORWARD

    def add() -> None:
        """Installs the patch."""
        with contextlib.suppress(*[RuntimeError] if is_optional else []):
            patch.add(boundary.guarded(listener, patch.is_around), only_looks)

    _patches.pending.append(after_import(module or patch.module, boundary.guarded(add)))


def watch() -> None:
    """Patches the optimizers and each framework, to apply the launcher's policy to each model."""
    launched = policy.launched
    listen(_patches.NEW_OPTIMIZER, _on_optimizer)
    listen(_patches.LOADED_OPTIMIZER, entry.on_load)
    listen(_patches.SELF_LOADED_OPTIMIZER, entry.on_load)
    listen(_patches.BACKWARD, _before_backward)
    listen(_patches.AFTER_BACKWARD, lambda *_, **__: ending.announce_learners())
    on = Listeners(_before_forward, _start, functools.partial(driver.tell, launched))
    for kind in all_kinds():
        for patches in kind.patches(on, launched), kind.gather_patches(_before_gather):
            for patch, listener in patches.items():
                listen(patch, listener, kind.package, patch in kind.optional_patches)
    if not launched.options.sync and launched.options.choice.can_keep_state:
        for patch, listener in residuals.listeners_for_saves().items():
            listen(patch, listener, is_optional=patch is not _patches.SAVED_OPTIMIZER)
        # In scaler.scale(model(x)), Python looks scale() up before the model is taken over.
        listen(_patches.LOSS_SCALE, first_pass.note_scaler)
        listen(_patches.SHARDED_LOSS_SCALE, first_pass.note_scaler)
