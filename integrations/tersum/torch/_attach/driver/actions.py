"""Carries out the actions of the table in states.py.

Each function gets the model, the policy and a detail of the event. It returns an Outcome if the
model's state is to change, and all of a model's ranks call those that may do so.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch.distributed as dist

from .... import _patches
from ...._output import Log
from ... import _agreement, _compress, _groups
from ..._budget import budgets
from ..._compiler import hide_package
from ..._frameworks import reshard
from ..._gradients.boundary import warn_of_resume
from ..._registry import job_of
from ..._resume.restorer import Restorer
from ..._votes import Objection, Withdrawal
from ..._weights import spec_of, untrained
from .. import boundary, optimizer_state, records, residuals
from ..attachment import Attachment, attachment_of
from ..compressed import CompressAttachment
from ..estimates.choices import BACKEND, NONE
from ..kinds import is_first_rank, kind_of
from ..lines import ending
from ..policy import AUTO, Options, Policy, sync_refusal
from ..records import record_of
from ..states import Action, Notes, State
from . import decision

Groups = list[dist.ProcessGroup]

restorers: weakref.WeakKeyDictionary[Any, Restorer] = weakref.WeakKeyDictionary()
syncs: weakref.WeakSet[Any] = weakref.WeakSet()  # the results of the launcher's calls of sync()
# For a default group, it has the ranks of each trained model that TERSUM_AUTO has taken over. The
# models that are gone stay in it, because each rank frees them at another time.
_takeovers: weakref.WeakKeyDictionary[Any, list[frozenset[int]]] = weakref.WeakKeyDictionary()


class Outcome(NamedTuple):
    """The state to which an action has led."""

    state: State
    reason: str = ""
    announce: Callable[[], object] = lambda: None  # runs once the driver has set that state


def has_come_beside_taken_model(model: Any) -> bool:
    """Returns whether a trained model has been taken over on these shards since the last call."""
    record, taken = record_of(model), _takeovers.get(dist.group.WORLD, [])
    new, record.takeovers = taken[record.takeovers :], len(taken)
    groups = kind_of(model).shard_groups() if new else []
    own = {rank for group in groups for rank in dist.get_process_group_ranks(group)}
    return any(own <= ranks for ranks in new)


def _tear_down(model: Any, keeps_weights: bool = False) -> None:
    """Undoes all that any action has set up for a model, even if that has failed halfway.

    keeps_weights: Whether all-gathers that Tersum has without the gradients stay for now.
    """
    record = record_of(model)
    ending.stop(model)
    if (attachment := attachment_of(model)) is not None:
        attachment.close()
    restorers.pop(model, None)
    record.uncompressed_elements = None
    if not keeps_weights:
        untrained.release(model)
        budgets.pop(model, None)
        record.gpu_bytes = 0


def _drop_loaded(model: Any, groups: Groups) -> None:
    """Forgets what was loaded for gradients that stay with the backend, and warns of residuals."""
    loaded = record_of(model).loaded
    had_residuals = loaded is not None and loaded.has_residuals
    if (residuals.release(model) or had_residuals) and is_first_rank(groups):
        warn_of_resume(f"{AUTO} skips the model")


def _list(model: Any, _: Policy, reason: str) -> None:
    """Lists a model as not counted, until a line announces it."""
    record, kind = record_of(model), kind_of(model)
    ending.list_model(record, reason, kind.shard_groups() if record.has_scored else kind.groups())


def _note_pass(model: Any, *_: Any) -> None:
    """Notes that a model has begun to run.

    For DDP, the first call raises ValueError if only some ranks have TERSUM_TORCH_SYNC.
    """
    record, kind = record_of(model), kind_of(model)
    if kind.is_replicated and not record.thread:
        _agreement.require_same_start(kind.groups()[0], "sync")
    record.thread = threading.get_native_id()


def _note_load(model: Any, _: Policy, loaded: Any) -> None:
    """Keeps what a DeepSpeed engine has loaded for its takeover."""
    record_of(model).loaded = loaded


def _note_gather(model: Any, policy: Policy, part: int) -> None:
    """Notes that a part of a model has gathered its weights."""
    if not record_of(model).gathered:
        _list(model, policy, "it all-gathered its weights only once")
    record_of(model).gathered.add(part)


def _gather_weights(model: Any, weights: str) -> None:
    """Makes Tersum run the all-gathers of an untrained model.

    It does nothing if Tersum handles the model already, or if it has no shards. If its setup is not
    supported, it never tries that model again.

    weights: As for compress(). If it is not empty, it also replaces a Gatherer that was made
        without this argument.
    """
    record, kind, present = record_of(model), kind_of(model), untrained.gatherer_of(model)
    is_served = present is not None and (present.weights or not weights)
    if is_served or job_of(model) or not kind.has_shards():
        return
    spec = spec_of(weights)
    try:
        _compress.gather_weights(model, weights)
    except ValueError as error:  # The program did not ask for this, so it must not fail.
        record.notes.is_barred = True
        if spec and is_first_rank(kind.shard_groups()):
            Log().warning("tersum: the weights of %s are sent in full: %s", record.name, error)


def _gathering(model: Any) -> Outcome:
    """Returns the outcome of a call of _gather_weights() that has tried a setup."""
    if untrained.gatherer_of(model) is None:
        return Outcome(State.PASSED, "Tersum does not support its options")
    return Outcome(State.WEIGHTS, announce=lambda: ending.count_weights(model))


def _take_weights(model: Any, policy: Policy, _: int | None) -> Outcome | None:
    """Takes over the all-gathers of an untrained model with the given options."""
    notes, before = record_of(model).notes, untrained.gatherer_of(model)
    notes.is_settled |= policy.is_launcher
    with _agreement.called_by(is_launcher=policy.is_launcher):
        _gather_weights(model, policy.options.weights)
    has_tried = notes.is_barred or untrained.gatherer_of(model) is not before
    return _gathering(model) if has_tried else None


def _forget_weights(model: Any, *_: Any) -> Outcome:
    """Makes a model whose all-gathers have been closed wait for a new decision on them."""
    _tear_down(model)
    record_of(model).notes = Notes()
    return Outcome(State.SEEN)


def _beside(model: Any) -> decision.Beside:
    """Returns what a decision on `model` must know of the other models."""
    if _groups.has_destroyed_group() or any(one.gpu_bytes for one in records.living.values()):
        gc.collect()  # An earlier model may be gone.
    found = {other: record for other, record in records.living.items() if other is not model}
    taken = sum(record.gpu_bytes for record in found.values())
    return decision.Beside(list(found), taken, any(one.is_trained for one in found.values()))


def _choose(
    model: Any, policy: Policy, is_trained: bool, set_up: Callable[[Options], object]
) -> Outcome | None:
    """Lets TERSUM_AUTO decide, and calls set_up() if Tersum is to do all that is asked.

    Otherwise it takes over only the weights of a trained model. In both cases it records the plan.
    It returns an Outcome only if it has left the model alone.

    is_trained: If False, only the weights are asked for.
    """
    record, choice = record_of(model), decision.Decision(model, policy, is_trained, _beside(model))
    groups = choice.groups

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
        _drop_loaded(model, groups)
        return Outcome(State.WITHDRAWN, "Tersum has turned itself off on one rank")
    except Objection as objection:
        _tear_down(model)
        if not is_trained:  # A line says so if its all-gathers cross hosts.
            reason = str(objection).partition("\n")[0]
            if choice.has_remote_shards:
                return Outcome(State.PASSED, reason, lambda: ending.announce(model, groups))
            return Outcome(State.PASSED, "", lambda: ending.list_model(record, reason, groups))
        if choice.ranks:  # The decision has come as far as the model's sizes.
            record.uncompressed_elements = kind_of(model).trained_elements()
        _drop_loaded(model, groups)
        return Outcome(State.DECLINED, str(objection), lambda: ending.announce(model, groups))
    boundary.cross()
    record.plan, record.gpu_bytes = verdict.plan, verdict.gpu_bytes
    return None


def _decide_weights(model: Any, policy: Policy, _: int) -> Outcome:
    """Takes over the all-gathers of an untrained model, if that pays."""
    record_of(model).notes.is_tried = True
    if record_of(model).state is State.SEEN:
        _list(model, policy, "an error interrupted the setup of its weight all-gathers")
    with _agreement.called_by(is_launcher=True):
        left = _choose(model, policy, False, lambda chosen: _gather_weights(model, chosen.weights))
    return left or _gathering(model)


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
        residuals.warn_if_loaded_directly(made, kind.optimizers()[0])


def _decide(model: Any, policy: Policy, named: Sequence[Any] | None) -> Outcome:
    """Takes over as much of a trained model as pays."""
    record, kind = record_of(model), kind_of(model)
    with _training(model, policy.options, named) as optimizers:
        if record.loaded is not None:
            record.resumed = record.loaded.note.get("compressor") if record.loaded.note else ""
        elif not record.is_saved_by_framework:
            residuals.note_resume(model)
        set_up = functools.partial(CompressAttachment, model, optimizers)
        if outcome := _choose(model, policy, True, set_up):
            return outcome
        plan = record.plan
        assert plan is not None
        # The trial also runs if the variable is set, so that the printed variables repeat a run.
        if kind.owns_step and plan.chosen.accumulation != NONE and (made := attachment_of(model)):
            made.handle._source.local_trial = "pending"
        _takeovers.setdefault(dist.group.WORLD, []).append(plan.findings.ranks)
        if plan.chosen.compressor in {NONE, BACKEND} - {policy.fixed.compressor or policy.spec}:
            record.uncompressed_elements = kind.trained_elements()
    if attachment_of(model) is not None:
        return Outcome(State.TAKEN, announce=lambda: ending.count_gradients(model))
    _drop_loaded(model, kind.voting_groups())
    return Outcome(State.ONLY_WEIGHTS, announce=lambda: ending.count_weights(model))


def _attach(model: Any, optimizers: Sequence[Any], options: Options, state: State) -> Outcome:
    """Sets a model up with the given options. Under the launcher, a trial serves the lines."""
    attachment: Attachment
    if options.sync:
        from ..synced import SyncAttachment  # Only such a job loads sync().

        hide_package()
        attachment = SyncAttachment(model, optimizers, options)
    else:
        attachment = CompressAttachment(model, optimizers, options)
    if not _patches.EXIT.is_active:
        return Outcome(state)
    record_of(model).plan = decision.plan_of(attachment)
    return Outcome(state, announce=lambda: ending.count_gradients(model))


def _set_up(model: Any, policy: Policy, named: Sequence[Any] | None) -> Outcome:
    """Takes over a trained model as the launcher's variables say."""
    if policy.options.sync and named is None:  # No trainer announces the program's saves.
        raise sync_refusal(policy.options.sync)
    with _training(model, policy.options, named) as optimizers:
        for group in kind_of(model).groups():
            _agreement.require_same_start(group, "auto")
        return _attach(model, optimizers, policy.options, State.TAKEN)


def _adapt(model: Any, policy: Policy, optimizers: Sequence[Any]) -> Outcome | None:
    """Takes over a trained model as an adapter says. An earlier setup must be the same."""
    options = policy.options
    if (found := attachment_of(model)) is None:
        is_decided = record_of(model).is_decided  # The launcher has had its say on this model.
        return _attach(model, optimizers, options, State.OWN if is_decided else State.ADAPTED)
    if found.options != options:
        raise ValueError(f"the model already uses {found.options}: wrap it again for {options}")
    found.set_optimizers(optimizers)
    return None


def _renew(model: Any, _: Policy, optimizers: Sequence[Any] | None) -> None:
    """Gives a model that is taken over the optimizers that a trainer has named, if any."""
    boundary.cross()
    if optimizers is not None and (attachment := attachment_of(model)) is not None:
        attachment.set_optimizers(optimizers)


def _reopen(model: Any, *_: Any) -> Outcome:
    """Makes a model undecided again, and says why."""
    ending.remark(model, "re-evaluates {}, because the program now trains more of its parameters")
    _tear_down(model, keeps_weights=True)  # A rank that has withdrawn would keep them too.
    return Outcome(State.WEIGHTS if untrained.gatherer_of(model) else State.SEEN)


def _hand_back(model: Any) -> None:
    """Does what _tear_down() does, and lets the next optimizer steps deliver the residuals."""
    if isinstance(attachment := attachment_of(model), CompressAttachment):
        residuals.hand_back(attachment, lambda: _tear_down(model))
    else:
        _tear_down(model)


def _release(model: Any, _: Policy, reason: str) -> Outcome:
    """Leaves a model alone for good, and says why, unless it is left alone already."""
    record, groups = record_of(model), kind_of(model).groups()
    if record.state is State.DECLINED:
        record.uncompressed_elements = None
        return Outcome(State.RELEASED, record.reason)
    if record.state not in (State.SEEN, State.PASSED):
        boundary.cross()
    _hand_back(model)
    _drop_loaded(model, groups)
    return Outcome(State.RELEASED, reason, lambda: ending.announce(model, groups))


def _step_aside(model: Any, policy: Policy, _: None) -> Outcome:
    """Leaves a model to the program. One that an adapter has set up is still counted."""
    kind_of(model).warn_of_replaced_hook(is_certain=False)
    if policy.chooses:
        ending.remark(model, "skips {}, because the program has already set up Tersum for it")
    return Outcome(State.OWN, "" if attachment_of(model) else "the program manages this model")


def _warn(model: Any, *_: Any) -> None:
    """Says that the program has replaced a collective, although a variable asks for Tersum."""
    record = record_of(model)
    record.notes.is_bypassed, record.reason = True, "the collectives that the program has replaced"
    ending.say_pending(record)
    ending.remark(model, "Warning: {} now bypasses Tersum in a custom collective")


BY_NAME: dict[Action, Callable[[Any, Policy, Any], Outcome | None]] = {
    Action.LIST: _list,
    Action.NOTE_PASS: _note_pass,
    Action.NOTE_LOAD: _note_load,
    Action.NOTE_GATHER: _note_gather,
    Action.DECIDE_WEIGHTS: _decide_weights,
    Action.TAKE_WEIGHTS: _take_weights,
    Action.FORGET_WEIGHTS: _forget_weights,
    Action.DECIDE: _decide,
    Action.SET_UP: _set_up,
    Action.ADAPT: _adapt,
    Action.RENEW: _renew,
    Action.REOPEN: _reopen,
    Action.RELEASE: _release,
    Action.STEP_ASIDE: _step_aside,
    Action.WARN: _warn,
}
