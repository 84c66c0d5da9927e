"""Carries out the actions of the table in states.py. Only this module changes a model's state.

Each function gets the model, the policy and a detail of the event. All of a model's ranks call
those that may change its state.
"""

from __future__ import annotations

import contextlib
import gc
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist

from .... import _patches, _torch_private
from ...._output import Log
from ... import _agreement, _compress, _groups
from ..._budget import budgets
from ..._elastic import job_of
from ..._gradients.boundary import warn_of_resume
from ..._votes import Objection, Withdrawal
from ..._weights import spec_of, untrained
from ..._wrappers import reshard
from .. import boundary, first_pass, optimizer_state, records
from ..attachment import Attachment, attachment_of
from ..estimates.choices import BACKEND, NONE
from ..estimates.plans import Plan
from ..kinds import is_first_rank, kind_of
from ..lines import ending, report
from ..policy import AUTO, Options, Policy
from ..records import record_of
from ..residuals import carrier
from ..states import Action, State
from . import decision

Groups = list[dist.ProcessGroup]

_UNSUPPORTED = "Tersum does not support its options"
_REPLACED = "the collectives that the program has replaced"

carriers: weakref.WeakKeyDictionary[Any, carrier.Carrier] = weakref.WeakKeyDictionary()
syncs: weakref.WeakSet[Any] = weakref.WeakSet()  # the results of the launcher's calls of sync()
# For a default group, it has the ranks of each trained model that TERSUM_AUTO has taken over. The
# models that are gone stay in it, because each rank frees them at another time.
_takeovers: weakref.WeakKeyDictionary[Any, list[frozenset[int]]] = weakref.WeakKeyDictionary()


def holds(model: Any) -> bool:
    """Returns whether the launcher has a model's gradients, or Tersum has only its weights."""
    return record_of(model).state is State.TAKEN or untrained.gatherer_of(model) is not None


def has_come_beside_taken_model(model: Any) -> bool:
    """Returns whether a trained model has been taken over on these shards since the last call."""
    record, taken = record_of(model), _takeovers.get(dist.group.WORLD, [])
    new, record.takeovers = taken[record.takeovers :], len(taken)
    groups = kind_of(model).shard_groups() if new else []
    own = {rank for group in groups for rank in dist.get_process_group_ranks(group)}
    return any(own <= ranks for ranks in new)


def _enter(model: Any, state: State, reason: str = "", groups: Groups | None = None) -> None:
    """Changes a model's state. If `groups` are given, their first rank prints the line for it."""
    record = record_of(model)
    record.state, record.reason, record.is_unannounced = state, reason, False
    if record.is_decided:
        first_pass.stop_waiting(model)
    if groups is not None and is_first_rank(groups):
        report.say_of(model, report.line_on_state(record))


def _tear_down(model: Any, keeps_weights: bool = False) -> None:
    """Undoes all that any action has set up for a model, even if that has failed halfway.

    keeps_weights: Whether all-gathers that Tersum has without the gradients stay for now.
    """
    record = record_of(model)
    if (attachment := attachment_of(model)) is not None:
        attachment.close()
    carriers.pop(model, None)
    ending.steps.stop(model)
    record.uncompressed_elements = 0
    if not keeps_weights:
        untrained.release(model)
        budgets.pop(model, None)
        record.gpu_bytes = 0


def _drop_loaded(model: Any, groups: Groups) -> None:
    """Forgets what was loaded for gradients that stay with the backend, and warns of residuals."""
    loaded = record_of(model).loaded
    had_residuals = loaded is not None and loaded.has_residuals
    if (carrier.release(model) or had_residuals) and is_first_rank(groups):
        warn_of_resume(f"{AUTO} leaves the model alone")


def _list(model: Any, _: Policy, reason: str) -> None:
    """Lists a model as not counted, until a line announces it."""
    record, kind = record_of(model), kind_of(model)
    ending.list_model(record, reason, kind.shard_groups() if record.has_scored else kind.groups())


def _note_pass(model: Any, policy: Policy, _: None) -> None:
    """Notes that a model has begun to run.

    For DDP under sync(), the first call also restores this rank's own weights from a checkpoint. It
    raises ValueError if only some ranks have sync(), since only the others broadcast buffers.
    """
    record, kind = record_of(model), kind_of(model)
    if kind.is_replicated and not record.thread:
        _agreement.require_same_start(kind.groups()[0], "sync")
        if policy.options.sync:
            carrier.load_own_weights(model, policy.options.sync)
    record.thread = threading.get_native_id()


def _note_load(model: Any, _: Policy, loaded: Any) -> None:
    """Keeps what a DeepSpeed engine has loaded for its takeover."""
    record_of(model).loaded = loaded


def _note_gather(model: Any, policy: Policy, part: int) -> None:
    """Notes that a part of a model has gathered its weights."""
    if not record_of(model).gathered:
        _list(model, policy, "it has gathered its weights only once")
    record_of(model).gathered.add(part)


def _gather_weights(model: Any, weights: str) -> bool:
    """Makes Tersum run the all-gathers of an untrained model, and returns whether it has done so.

    It does nothing if Tersum handles the model already, or if it has no shards. If its setup is not
    supported, it never tries that model again.

    weights: As for compress(). If it is not empty, it also replaces a Gatherer that was made
        without this argument.
    """
    record, kind, present = record_of(model), kind_of(model), untrained.gatherer_of(model)
    if record.reason == _UNSUPPORTED or (present is not None and (present.weights or not weights)):
        return False
    if job_of(model) or _compress.has_had_reducer(model) or not kind.has_shards():
        return False
    spec = spec_of(weights)
    try:
        with torch.inference_mode(False), _torch_private.outside_of_transforms():
            _compress.gather_weights(model, weights)
    except ValueError as error:  # The program did not ask for this, so it must not fail.
        _enter(model, State.PASSED, _UNSUPPORTED)
        if spec and is_first_rank(kind.shard_groups()):
            Log().warning("tersum: the weights of %s are sent in full: %s", record.name, error)
        return False
    return True


def _take_weights(model: Any, policy: Policy, _: int) -> None:
    """Takes over the all-gathers of an untrained model with the given options."""
    with _agreement.called_by(is_launcher=policy.is_launcher):
        if _gather_weights(model, policy.options.weights):
            _enter(model, State.WEIGHTS)
            ending.count_weights(model, None)


def _beside(model: Any) -> decision.Beside:
    """Returns what a decision on `model` must know of the other models."""
    if _groups.has_destroyed_group() or any(one.gpu_bytes for one in records.living.values()):
        gc.collect()  # An earlier model may be gone.
    found = {other: record for other, record in records.living.items() if other is not model}
    taken = sum(record.gpu_bytes for record in found.values())
    return decision.Beside(list(found), taken, any(one.is_trained for one in found.values()))


def _choose(
    model: Any, policy: Policy, is_trained: bool, set_up: Callable[[Options], object]
) -> Plan | None:
    """Lets TERSUM_AUTO decide, and calls set_up() if Tersum is to do all that is asked.

    Otherwise it takes over only the weights of a trained model. It returns None if it has left the
    model alone, and has entered the state for that.

    is_trained: If False, only the weights are asked for.
    """
    record, choice = record_of(model), decision.Decision(model, policy, is_trained, _beside(model))

    def follow(verdict: decision.Verdict) -> None:
        """Sets the model up. Its lines wait until that has worked on all ranks."""
        budgets[model] = verdict.budget
        if verdict.plan.chosen.compressor == BACKEND:
            reshard(model)
            _compress.gather_weights(model, verdict.options.weights)
        else:
            set_up(verdict.options)

    def undo() -> None:
        """Takes back a setup that has failed on some rank, maybe before it had an Attachment."""
        if attachment_of(model) is None and _compress.is_compressed(model):
            _compress.reducer_of(model).close()
        _tear_down(model)

    try:
        choice.meet()
        _tear_down(model)  # The memory of its weights' copy counts as free.
        record.is_trained = is_trained
        verdict = choice.carry_out(follow, undo)
    except Withdrawal:  # The rank that has withdrawn keeps what it has of the model.
        _enter(model, State.WITHDRAWN, "a rank has left the job alone")
    except Objection as objection:
        _tear_down(model)
        if not is_trained:
            _pass_over(model, choice, str(objection).partition("\n")[0])
            return None
        _enter(model, State.DECLINED, str(objection), choice.groups)
        if choice.ranks:  # The decision has come as far as the model's sizes.
            record.uncompressed_elements = kind_of(model).trained_elements()
    else:
        boundary.cross()
        record.gpu_bytes, record.has_earlier_passes = verdict.gpu_bytes, bool(record.gathered)
        return verdict.plan
    _drop_loaded(model, choice.groups)
    return None


def _pass_over(model: Any, choice: decision.Decision, reason: str) -> None:
    """Lets an untrained model keep its all-gathers. A line says so if these cross hosts."""
    if choice.has_remote_shards:
        _enter(model, State.PASSED, reason, choice.groups)
    else:
        _enter(model, State.PASSED)
        ending.list_model(record_of(model), reason, choice.groups)


def _decide_weights(model: Any, policy: Policy, _: int) -> None:
    """Takes over the all-gathers of an untrained model, if that pays."""
    if record_of(model).state is State.SEEN:  # A program that catches an error gets no second try.
        record_of(model).state = State.PASSED
    with _agreement.called_by(is_launcher=True), _torch_private.outside_of_transforms():
        with torch.inference_mode(False):
            plan = _choose(model, policy, False, lambda one: _gather_weights(model, one.weights))
    if plan is not None and untrained.gatherer_of(model) is not None:
        _enter(model, State.WEIGHTS)
        ending.count_weights(model, plan)
    elif plan is not None:
        _enter(model, State.PASSED, record_of(model).reason)


@contextlib.contextmanager
def _training(model: Any, options: Options, named: Sequence[Any] | None) -> Iterator[Sequence[Any]]:
    """Returns the context in which the launcher sets a model up, which gives its optimizers.

    Afterwards it restores what the model's framework has loaded, if the model is taken over.

    named: The optimizers, if a trainer has named them. Its adapter then saves Tersum's state.
    """
    record, kind = record_of(model), kind_of(model)
    record.is_saved_by_framework |= named is not None
    if named is None:
        named = optimizer_state.of_model(model, options.choice.can_keep_state)
    with kind.thawed([] if options.sync else named), _agreement.called_by(is_launcher=True):
        yield named
    if (made := attachment_of(model)) is None:
        return
    if options.sync:
        syncs.add(made.handle)
    kind.warn_of_replaced_hook()
    if record.loaded is not None:
        record.loaded.restore(made.handle._source)
    elif kind.owns_step:
        carrier.warn_if_loaded_directly(made, kind.optimizers()[0])


def _decide(model: Any, policy: Policy, named: Sequence[Any] | None) -> None:
    """Takes over as much of a trained model as pays."""
    with _training(model, policy.options, named) as optimizers:
        plan = _choose(model, policy, True, lambda one: Attachment(model, optimizers, one))
        if plan is None:
            return
        _takeovers.setdefault(dist.group.WORLD, []).append(plan.findings.ranks)
        if plan.chosen.compressor in {NONE, BACKEND} - {policy.fixed.compressor or policy.spec}:
            record_of(model).uncompressed_elements = kind_of(model).trained_elements()
        if (attachment := attachment_of(model)) is not None:
            _enter(model, State.TAKEN)
            ending.count_gradients(attachment, plan)
        else:
            _enter(model, State.ONLY_WEIGHTS)
            _drop_loaded(model, kind_of(model).voting_groups())
            ending.count_weights(model, plan)


def _attach(model: Any, optimizers: Sequence[Any], options: Options, state: State) -> None:
    """Sets a model up with the given options. Under the launcher, a trial serves the lines."""
    attachment = Attachment(model, optimizers, options)
    _enter(model, state)
    if _patches.EXIT.is_active:
        ending.count_gradients(attachment, decision.plan_of(attachment))


def _set_up(model: Any, policy: Policy, named: Sequence[Any] | None) -> None:
    """Takes over a trained model as the launcher's variables say."""
    with _training(model, policy.options, named) as optimizers:
        for group in kind_of(model).groups():
            _agreement.require_same_start(group, "auto")
        _attach(model, optimizers, policy.options, State.TAKEN)


def _adapt(model: Any, policy: Policy, optimizers: Sequence[Any]) -> None:
    """Takes over a trained model as an adapter says. An earlier setup must be the same."""
    options = policy.options
    if (found := attachment_of(model)) is None:
        was_decided = record_of(model).is_decided
        _attach(model, optimizers, options, State.ADAPTED)
        if was_decided:  # The launcher has had its say on this model.
            _enter(model, State.OWN)
    elif found.options != options:
        raise ValueError(f"the model already uses {found.options}: wrap it again for {options}")
    else:
        found.set_optimizers(optimizers)


def _renew(model: Any, _: Policy, optimizers: Sequence[Any] | None) -> None:
    """Gives a model that is taken over the optimizers that a trainer has named, if any."""
    boundary.cross()
    if optimizers is not None and (attachment := attachment_of(model)) is not None:
        attachment.set_optimizers(optimizers)


def _reopen(model: Any, *_: Any) -> None:
    """Makes a model undecided again, and says why."""
    if is_first_rank(kind_of(model).groups()):
        report.say_of(model, report.reopening(record_of(model)))
    _tear_down(model, keeps_weights=True)  # A rank that has withdrawn would keep them too.
    _enter(model, State.WEIGHTS if untrained.gatherer_of(model) else State.SEEN)


def _release(model: Any, _: Policy, reason: str) -> None:
    """Leaves a model alone for good, and says why, unless a line has said so already."""
    record, groups = record_of(model), kind_of(model).groups()
    record.uncompressed_elements = 0
    if holds(model):
        boundary.cross()
    elif record.state not in (State.SEEN, State.PASSED):
        return
    _tear_down(model)
    _enter(model, State.RELEASED, reason, groups)
    _drop_loaded(model, groups)


def _step_aside(model: Any, policy: Policy, _: None) -> None:
    """Leaves a model to the program. One that an adapter has set up is still counted."""
    kind = kind_of(model)
    kind.warn_of_replaced_hook(is_certain=False)
    reason = "" if attachment_of(model) else "the program handles it itself"
    _enter(model, State.OWN, reason, kind.groups() if policy.chooses else None)


def _warn(model: Any, *_: Any) -> None:
    """Says once that the program has replaced a collective, although a variable asks for Tersum."""
    record = record_of(model)
    if holds(model) and record.reason != _REPLACED:
        record.reason = _REPLACED
        if is_first_rank(kind_of(model).groups()):
            report.say(report.bypass(record))


BY_NAME: dict[Action, Callable[[Any, Policy, Any], None]] = {
    Action.LIST: _list,
    Action.NOTE_PASS: _note_pass,
    Action.NOTE_LOAD: _note_load,
    Action.NOTE_GATHER: _note_gather,
    Action.DECIDE_WEIGHTS: _decide_weights,
    Action.TAKE_WEIGHTS: _take_weights,
    Action.DECIDE: _decide,
    Action.SET_UP: _set_up,
    Action.ADAPT: _adapt,
    Action.RENEW: _renew,
    Action.REOPEN: _reopen,
    Action.RELEASE: _release,
    Action.STEP_ASIDE: _step_aside,
    Action.WARN: _warn,
}
