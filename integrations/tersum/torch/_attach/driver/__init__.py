"""Tells which event a moment of the program is, and carries out the table's action for it.

A trained model is decided on in its first training step. By then its optimizers exist, and the
program has done its own setup, which wins. Until then, and for good if the model is never trained,
only a sharded model's weight all-gathers are taken over.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from .... import _devices, _torch_private
from ... import _compress, _marks, _registry
from ..._budget import USUAL, budgets
from ..._frameworks import all_parameters, unwrap_model
from ..._gradients import privacy
from ..._weights.untrained import gatherer_of
from .. import boundary, first_pass, residuals, states
from ..attachment import attachment_of
from ..compressed import CompressAttachment
from ..kinds import kind_of
from ..lines import ending, reasons, unwrapped
from ..optimizer_state import optimizers_of
from ..policy import Policy
from ..records import record_of
from ..states import Action, Event, State
from . import actions

_GROWTH = 1.5  # An uncompressed model is looked at again if it trains so many times more elements.
_REASONS = {
    Event.MADE: ending.UNTRAINED,
    Event.CAPTURED: "the program captures the model in a CUDA graph, which can include only the "
    "collectives of the program's own backend. Turn CUDA graphs off to keep using Tersum",
    Event.PRIVATE: reasons.PRIVATE,
    Event.OWN_HOOK: "the program has now registered its own communication hook",
    Event.OWN_COLLECTIVE: "the program has now replaced a collective of fully_shard()",
    Event.OWN_REDUCER: "Tersum needs DDP's buckets: do not set optimize_ddp='python_reducer'",
}


@contextlib.contextmanager
def _outside_of_modes() -> Iterator[None]:
    """Leaves the program's modes for a setup, whose tensors and hooks must serve in training."""
    with _torch_private.outside_of_transforms(), torch.inference_mode(False), torch.enable_grad():
        yield


def _action(policy: Policy, model: Any, event: Event) -> Action:
    """Returns the table's action for an event."""
    record = record_of(model)
    copied = budgets.get(model, USUAL).copied if gatherer_of(model) else None
    is_barred = record.notes.is_barred or _compress.has_had_reducer(model)
    notes = dataclasses.replace(record.notes, copied=copied, is_barred=is_barred)
    return states.action(record.state, event, policy, notes)


def tell(policy: Policy, model: Any, event: Event, detail: Any = None) -> Action:
    """Carries out the table's action for an event, and returns it. It may be collective.

    No other function sets a model's state.

    detail: What the action's function needs to know. By default it is the event in words.
    """
    record, action = record_of(model), _action(policy, model, event)
    if action is Action.NOTHING:
        return action
    detail = _REASONS.get(event) if detail is None else detail
    with _outside_of_modes():
        if (outcome := actions.BY_NAME[action](model, policy, detail)) is not None:
            assert outcome.state in states.OUTCOMES[action]
            record.state, record.reason = outcome.state, outcome.reason
            record.is_unannounced = False
            outcome.announce()
    if record.is_decided:
        first_pass.stop_waiting(model)
    if record.is_decided or event is Event.RAN:
        unwrapped.stop()
    return action


def _is_set_up_by_program(model: Any) -> bool:
    """Returns whether the model already has compress(), the program's own sync(), or DeMo.

    DeMo is an optimizer that communicates by itself. The check may run the garbage collector.
    """
    with contextlib.suppress(ValueError):
        reducer = _compress.reducer_of(model)
        if not (reducer.is_closed and record_of(model).is_trained):  # or else it was the launcher's
            return True
    own = set(all_parameters(model))
    if _registry.syncs or _registry.demos:
        gc.collect()  # so that all ranks see the same live objects
    synced = [one for one in _registry.syncs if one not in actions.syncs]
    is_synced = any(not own.isdisjoint(all_parameters(one.model)) for one in synced)
    return is_synced or bool(optimizers_of(own, _registry.demos))


def is_left_to_program(model: Any, policy: Policy) -> bool:
    """Returns whether the program handles an undecided model itself, and steps aside if so.

    That is so if it uses compress(), sync() or DeMo for it. Without TERSUM_AUTO, so it is for a DDP
    communication hook, which raises ValueError if the options ask for compression.
    """
    if not _is_set_up_by_program(model):
        if policy.chooses or policy.options.sync:
            return False
        if not kind_of(model).keeps_own_hook(policy.options.is_dense):
            return False
    tell(policy, model, Event.OWN_SETUP)
    return True


def is_outgrown(model: Any) -> bool:
    """Returns whether the program has unfrozen much of a model that has got no compressor."""
    record = record_of(model)
    if record.uncompressed_elements is None:
        return False
    is_ours = record.state is State.TAKEN or not _compress.is_compressed(model)
    enough = max(1, _GROWTH * record.uncompressed_elements)  # It may have been frozen altogether.
    return is_ours and kind_of(model).trained_elements() >= enough


def _is_accumulating(model: Any) -> bool:
    """Returns whether Tersum keeps sums for the last pass of this step. It may be collective."""
    return _compress.is_compressed(model) and _compress.listener_of(model).source.keeps_sums()


def gives_way_to_graph(model: Any, policy: Policy, is_gathering: bool = False) -> bool:
    """Returns whether a forward pass is being captured into a CUDA graph, and so is the backend's.

    TERSUM_AUTO then leaves the model alone from now on, since a graph cannot hold Tersum's work on
    the CPU. That holds also if the user has fixed its choices. Graphs that hold none of the model's
    collectives change nothing, so each rank may capture those when it likes.

    is_gathering: A part of the model is about to gather its weights.
    """
    if not (policy.yields_to_graphs and _devices.is_capturing()):
        return False
    if is_gathering or kind_of(model).will_communicate():
        tell(policy, model, Event.CAPTURED)
    return True


def take_over(model: Any, policy: Policy, optimizers: Sequence[Any] | None = None) -> None:
    """Applies compress() or sync() to a wrapped model, as far as the policy wants that.

    The launcher skips a model that the program handles itself, and under sync() a frozen one. The
    first call for a model is collective, and so is one with new optimizers.

    optimizers: The model's optimizers, which replace those of an earlier call. With None, the first
        call looks them up, and later calls keep them.
    """
    model = unwrap_model(model)
    if policy.is_launcher and not record_of(model).is_decided:
        unwrapped.stop()
        if is_left_to_program(model, policy):
            return
        if policy.options.sync and not kind_of(model).can_train():
            return
    tell(policy, model, Event.TRAINS, optimizers)


@_outside_of_modes()
def start(policy: Policy, model: Any) -> None:
    """Decides on a model during its first training step, or anew after unfreezing. Collective.

    Unless a framework saves Tersum's state, it makes optimizer.state_dict() include that. Then it
    runs the new forward pre-hooks, which this step has missed.
    """
    record, kind = record_of(model), kind_of(model)
    if is_outgrown(model) and not _is_accumulating(model):
        tell(policy, model, Event.UNFROZEN)
    if record.is_decided:
        return
    if kind.owns_step:
        _marks.met.add(kind.groups()[0])  # Its optimizer was set up collectively.
        take_over(model, policy, [])
        return
    take_over(model, policy)
    attachment = attachment_of(model)
    if record.state is not State.TAKEN or not isinstance(attachment, CompressAttachment):
        return
    if not record.is_saved_by_framework:
        if ranks := _marks.without_launcher(attachment.groups):  # They would have no Restorer.
            raise _marks.NoLauncherError.of(ranks)
        actions.restorers[model] = residuals.restorer_of(attachment)
        actions.restorers[model].restore_loaded()
    attachment.complete_load()
    attachment.listener.before_forward()


def follow_pass(model: Any, policy: Policy) -> None:
    """Runs before a training pass of a decided model, for its checkpoints and for the lines."""
    attachment = attachment_of(model)
    if attachment is not None and privacy.is_at_risk(model, attachment.options.choice):
        tell(policy, model, Event.PRIVATE)
    if record_of(model).state is State.TAKEN:
        boundary.cross()
    elif policy.chooses and residuals.has_loaded():
        residuals.release(model)  # or later checkpoints would pass that state on
    ending.before_pass(model)


def gather(model: Any, policy: Policy, part: int | None) -> None:
    """Lets the launcher look at a sharded model that needs its weights, before it is trained.

    part: The part that is about to gather its weights, or None if it has them.
    """
    record, kind = record_of(model), kind_of(model)
    if not record.has_scored:
        record.has_scored = True
        record.notes.is_settled |= not kind.has_shards()
        if not is_left_to_program(model, policy) and not record.notes.is_settled:
            reason = ending.UNTRAINED if part else "the program does its own all-gathers"
            tell(policy, model, Event.SCORED, reason)
    if part is None:
        return
    if gatherer_of(model) is None:
        tell(policy, model, Event.CLOSED)
    is_open = _action(policy, model, Event.GATHERS_BESIDE) is not Action.NOTHING  # to any gather
    if is_open and not (torch.is_grad_enabled() and kind.can_train()):
        event = Event.GATHERS_AGAIN if part in record.gathered else Event.GATHERS
        if actions.has_come_beside_taken_model(model):
            event = Event.GATHERS_BESIDE
        if _action(policy, model, event) in states.OUTCOMES:
            is_left_to_program(model, policy)  # That would change the state.
        tell(policy, model, event, part)
        record.notes.is_settled |= event is Event.GATHERS_BESIDE
