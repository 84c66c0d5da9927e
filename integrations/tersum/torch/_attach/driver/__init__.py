"""Tells which event a moment of the program is, and carries out the table's action for it.

A trained model is decided on in its first training step. By then its optimizers exist, and the
program has done its own setup, which wins. Until then, and for good if the model is never trained,
only a sharded model's weight all-gathers are taken over.
"""

from __future__ import annotations

import contextlib
import gc
import threading
from collections.abc import Sequence
from typing import Any

import torch

from .... import _devices
from ... import _compress, _marks
from ..._budget import USUAL, budgets
from ..._gradients.tap import all_parameters
from ..._optim import demo
from ..._sync.hooks import listeners
from ..._weights.untrained import gatherer_of
from ..._wrappers import unwrap_model
from .. import boundary, states
from ..attachment import attachment_of
from ..kinds import kind_of
from ..lines import ending, unwrapped
from ..optimizer_state import optimizers_of
from ..policy import Policy
from ..records import record_of
from ..residuals import carrier
from ..states import Action, Event, State
from . import actions

_GROWTH = 1.5  # An uncompressed model is looked at again if it trains so many times more elements.
_REASONS = {
    Event.MADE: ending.UNTRAINED,
    Event.CAPTURED: "the program captures a pass of it into a CUDA graph, which only its own "
    "backend can join. Turn the graphs off to keep Tersum",
    Event.OWN_HOOK: "the program has now registered a communication hook of its own",
    Event.OWN_COLLECTIVE: "the program has now replaced a collective of fully_shard()",
    Event.OWN_REDUCER: "Tersum needs DDP's buckets: do not set optimize_ddp='python_reducer'",
}


def tell(policy: Policy, model: Any, event: Event, detail: Any = None) -> Action:
    """Carries out the table's action for an event, and returns it. It may be collective.

    detail: What the action's function needs to know. By default it is the event in words.
    """
    record = record_of(model)
    before, action = record.state, states.action(record.state, event, policy)
    if action is not Action.NOTHING:
        actions.BY_NAME[action](model, policy, _REASONS.get(event) if detail is None else detail)
        assert record.state in (before, *states.OUTCOMES.get(action, ()))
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
    if listeners or demo.living:
        gc.collect()  # so that all ranks see the same live objects
    synced = [one for one in listeners if one not in actions.syncs]
    is_synced = any(not own.isdisjoint(all_parameters(one.model)) for one in synced)
    return is_synced or bool(optimizers_of(own, demo.living))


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
    if not record.uncompressed_elements:
        return False
    is_ours = record.state is State.TAKEN or not _compress.is_compressed(model)
    return is_ours and kind_of(model).trained_elements() >= _GROWTH * record.uncompressed_elements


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


def start(policy: Policy, model: Any) -> None:
    """Decides on a model during its first training step, or anew after unfreezing. Collective.

    Unless a framework saves Tersum's state, it makes optimizer.state_dict() include that. Then it
    runs the new forward pre-hooks, which this step has missed.
    """
    record, kind = record_of(model), kind_of(model)
    if is_outgrown(model):
        tell(policy, model, Event.UNFROZEN)
    if record.is_decided:
        return
    if kind.owns_step:
        _marks.met.add(kind.groups()[0])  # Its optimizer was set up collectively.
        take_over(model, policy, [])
        return
    take_over(model, policy)
    if record.state is not State.TAKEN or (attachment := attachment_of(model)) is None:
        return
    if not record.is_saved_by_framework:
        if ranks := _marks.without_launcher(attachment.groups):  # They would have no Carrier.
            raise _marks.NoLauncherError.of(ranks)
        actions.carriers[model] = carrier.Carrier(attachment)
        actions.carriers[model].before_forward(record.thread or threading.get_native_id())
    attachment.complete_load()
    if not policy.options.sync:
        attachment.handle._before_forward()


def follow_pass(model: Any, policy: Policy) -> None:
    """Runs before a training pass of a decided model, for its checkpoints and for the lines."""
    if record_of(model).state is State.TAKEN:
        boundary.cross()
        if model in actions.carriers:
            actions.carriers[model].before_forward(threading.get_native_id())
    elif policy.chooses and carrier.has_loaded():
        carrier.release(model)  # or later checkpoints would pass that state on
    if actions.holds(model):
        ending.link_use.sample()
        ending.steps.before_forward(model)


def gather(model: Any, policy: Policy, part: int | None) -> None:
    """Lets the launcher look at a sharded model that needs its weights, before it is trained.

    part: The part that is about to gather its weights, or None if it has them.
    """
    record, kind = record_of(model), kind_of(model)
    if record.is_decided or record.is_settled:
        return
    if gatherer_of(model) and budgets.get(model, USUAL).copied == 1:
        return  # A partial copy may grow once no room need be kept for an optimizer.
    if not record.has_scored:
        record.has_scored = True
        if is_left_to_program(model, policy) or not kind.has_shards():
            record.is_settled = True
            return
        reason = ending.UNTRAINED if part else "the program gathers its weights itself"
        tell(policy, model, Event.SCORED, reason)
    if part is None or (torch.is_grad_enabled() and kind.can_train()):
        return
    if _compress.has_had_reducer(model):
        return
    event = Event.GATHERS_AGAIN if part in record.gathered else Event.GATHERS
    if actions.has_come_beside_taken_model(model):
        event = Event.GATHERS_BESIDE
    action = states.action(record.state, event, policy)
    if action in states.OUTCOMES and is_left_to_program(model, policy):
        return
    record.is_settled = event is Event.GATHERS_BESIDE or action is Action.TAKE_WEIGHTS
    tell(policy, model, event, part)
