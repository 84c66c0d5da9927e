"""Keeps one record for each wrapped model, and takes the model over or leaves it alone.

That happens in its first training step. By then its optimizers exist, and the program has done its
own setup: if it has called compress() or sync() itself, that call wins. Until then, and for good if
the model is never trained, only a sharded model's weight all-gathers are taken over.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import gc
import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ... import _devices, _patches, _torch_private
from .. import _agreement, _compress, _groups
from .._attach import (
    Attachment,
    Options,
    attach,
    attachment_of,
    first_pass,
    groups_of,
    is_first_rank,
    log,
    optimizers_of,
    others,
)
from .._budget import USUAL, budgets
from .._gradients.boundary import warn_of_resume
from .._gradients.tap import all_parameters, communicate, refuse_unsupported, switch_of
from .._gradients.zero.checkpoints import Loaded
from .._optim import demo
from .._sync.hooks import listeners
from .._votes import Objection, Withdrawal
from .._weights import untrained
from .._wrappers import is_deepspeed, reshard, unwrap_model
from . import auto, optimizer_state, settings
from .choices import BACKEND, NONE
from .lines import ending, report, unwrapped
from .residuals import carrier
from .residuals.carrier import Carrier
from .settings import Mode
from .sizes import trained_elements
from .watching import boundary

_CAPTURED = (
    "the program captures a pass of it into a CUDA graph, which only its own backend can join. "
    "Turn the graphs off to keep Tersum"
)
_GROWTH = 1.5  # An uncompressed model is looked at again if it trains so many times more elements.


class Status(enum.Enum):
    """Says how far the launcher has come with a model."""

    SEEN = enum.auto()
    WAITING = enum.auto()  # It has run with gradients, but perhaps not on all ranks.
    TAKEN = enum.auto()
    LEFT_ALONE = enum.auto()


@dataclasses.dataclass
class Record:
    """All that the launcher knows of one model. It does not keep the model alive."""

    status: Status = Status.SEEN
    is_saved_by_framework: bool = False  # or else a Carrier saves its state with the optimizer's
    carrier: Carrier | None = None
    thread: threading.Thread | None = None  # It has run the last forward pass before the decision.
    is_being_decided: bool = False
    loaded: Loaded | None = None  # what a DeepSpeed engine has loaded before the decision
    may_take_weights: bool = True  # for as long as it is not trained
    has_run: bool = False  # A part of it has needed its sharded weights.
    gathered: set[int] = dataclasses.field(default_factory=set)  # the parts that have gathered
    has_had_choice: bool = False  # TERSUM_AUTO has decided on its weights alone.
    takeovers: int = 0  # So many of the job's takeovers have been compared with its ranks.
    is_trained: bool = False  # TERSUM_AUTO has decided on its gradients.
    uncompressed_elements: int = 0  # It trained so many when it got no compressor.
    has_own_collective: bool = False  # The program has set one after the takeover.
    gpu_bytes: int = 0

    @property
    def is_decided(self) -> bool:
        """Whether the model is taken over or left alone."""
        return self.status in (Status.TAKEN, Status.LEFT_ALONE)


records: weakref.WeakKeyDictionary[Any, Record] = weakref.WeakKeyDictionary()
_syncs: weakref.WeakSet[Any] = weakref.WeakSet()  # those that the launcher has made
# For a default group, it has the ranks of each trained model that TERSUM_AUTO has taken over. The
# models that are gone stay in it, because each rank frees them at another time.
_takeovers: weakref.WeakKeyDictionary[Any, list[frozenset[int]]] = weakref.WeakKeyDictionary()


def record_of(model: Any) -> Record:
    """Returns the model's record, which the first call makes."""
    return records.get(model) or records.setdefault(model, Record())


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
    synced = [one for one in listeners if one not in _syncs]
    is_synced = any(not own.isdisjoint(all_parameters(one.model)) for one in synced)
    return is_synced or bool(optimizers_of(own, demo.living))


def is_frozen(model: Any) -> bool:
    """Returns whether the model has no trainable parameter. A DDP model always gives False."""
    is_replicated = isinstance(model, DistributedDataParallel)
    return not (is_replicated or any(one.requires_grad for one in model.parameters()))


def is_outgrown(model: Any) -> bool:
    """Returns whether the program has unfrozen much of a model that has got no compressor."""
    record = record_of(model)
    if not record.uncompressed_elements:
        return False
    is_ours = record.status is Status.TAKEN or not _compress.is_compressed(model)
    return is_ours and trained_elements(model) >= _GROWTH * record.uncompressed_elements


def reopen(model: Any) -> None:
    """Makes an outgrown model undecided again, and says why. Call it on all ranks."""
    record = record_of(model)
    if is_first_rank(groups_of(model)):
        report.say_of(model, report.reopening(model))
    record.status, record.carrier, record.uncompressed_elements = Status.WAITING, None, 0
    if (attachment := attachment_of(model)) is not None:
        attachment.close()


def is_left_to_program(model: Any) -> bool:
    """Returns whether the program handles the communication of an undecided model itself.

    That is so if it uses compress(), sync() or DeMo for it. Without TERSUM_AUTO, so it is for a DDP
    communication hook, which raises ValueError if the options ask for compression.
    """
    options, mode, *_ = settings.current
    if not _is_set_up_by_program(model):
        hooks = [one for one in _torch_private.communication_hooks(model) if one is not communicate]
        if mode is not Mode.BY_HAND or not hooks or switch_of(model) is not None:
            return False
        if not options.is_dense:
            refuse_unsupported(model)  # some of DDP's options bring a hook
            raise ValueError(
                f"the program registers the communication hook {hooks[0].__name__}, and DDP allows "
                "only one: remove it, or start the program without Tersum's launcher"
            )
        _agreement.require_same_start(model.process_group, "sync", "compressor")
    record_of(model).status = Status.LEFT_ALONE
    first_pass.stop_waiting(model)
    unwrapped.stop()
    if (switch := switch_of(model)) is not None and switch.tap is not None:
        warn_of_replaced(model, switch.hook)
    if attachment_of(model) is None:  # a model that an adapter has set up is still counted
        ending.note_left_out(model, "the program handles it itself")
    if mode.chooses and is_first_rank(groups_of(model)):
        words = f"leaves {others.name_of(model)} to the program, which has set it up itself"
        report.say_of(model, words)
    return True


def _release_weights(model: Any) -> None:
    """Gives a model of which Tersum has only the weight all-gathers its own ones back."""
    untrained.release(model)
    budgets.pop(model, None)
    record_of(model).gpu_bytes = 0


def leave_alone(model: Any, reason: object, is_first: bool) -> None:
    """Removes whatever Tersum has of a model, and lets its first rank say why."""
    record_of(model).uncompressed_elements = 0
    if (attachment := attachment_of(model)) is not None:
        attachment.close()
    _release_weights(model)
    ending.note_left_out(model, f"{settings.AUTO} has left it alone")
    if is_first:
        words = f"leaves {others.name_of(model)} alone and uncompressed, because {reason}"
        report.say_of(model, words)
    _leave_gradients_alone(model, is_first)


def _leave_gradients_alone(model: Any, is_first: bool) -> None:
    """Stops watching a model's passes, and warns if that drops loaded residuals."""
    record = record_of(model)
    record.status, record.carrier = Status.LEFT_ALONE, None
    first_pass.stop_waiting(model)
    ending.steps.stop(model)
    had_residuals = record.loaded is not None and record.loaded.has_residuals
    if (carrier.release(model) or had_residuals) and is_first:
        warn_of_resume(f"{settings.AUTO} leaves the model alone")


def _beside(model: Any) -> auto.Beside:
    """Returns what a decision on `model` must know of the other models."""
    if _groups.has_destroyed_group() or any(one.gpu_bytes for one in records.values()):
        gc.collect()  # An earlier model may be gone.
    found = {other: record for other, record in records.items() if other is not model}
    taken = sum(record.gpu_bytes for record in found.values())
    return auto.Beside(list(found), taken, any(record.is_trained for record in found.values()))


def _decline(model: Any, is_trained: bool, decision: auto.Decision, objection: Objection) -> None:
    """Leaves a model or its weights alone after a decision, and says why."""
    is_first = is_first_rank(decision.groups)
    if is_trained:
        leave_alone(model, objection, is_first)
        if decision.ranks:  # The decision has come as far as the model's sizes.
            record_of(model).uncompressed_elements = trained_elements(model)
        return
    _release_weights(model)
    reason = str(objection).partition("\n")[0]
    if not decision.has_remote_shards:
        ending.note_unannounced(model, reason, decision.groups)
        return
    ending.note_left_out(model, reason)
    if is_first:
        report.say_of(model, f"lets {others.name_of(model)} gather whole weights, because {reason}")


def _decide(model: Any, is_trained: bool, set_up: Callable[[Options], object]) -> None:
    """Lets TERSUM_AUTO decide, and calls set_up() if Tersum is to do all that is asked. Collective.

    Otherwise it takes over only the weights of a trained model, or leaves the model alone.

    is_trained: If False, only the weights are asked for.
    """
    record = record_of(model)
    decision = auto.Decision(model, is_trained, _beside(model))
    is_first = is_first_rank(decision.groups)

    def follow(verdict: auto.Verdict) -> None:
        """Sets the model up. Its lines wait until that has worked on all ranks."""
        budgets[model] = verdict.budget
        if verdict.plan.chosen.compressor == BACKEND:
            reshard(model)
            _compress.gather_weights(model, verdict.options.weights)
        else:
            set_up(verdict.options)

    def undo() -> None:
        """Takes back a setup that has failed on some rank."""
        if (attachment := attachment_of(model)) is not None:
            attachment.close()
        elif _compress.is_compressed(model):
            _compress.reducer_of(model).close()
        _release_weights(model)

    record.is_being_decided = True
    try:
        decision.meet()
        _release_weights(model)  # Their memory counts as free.
        record.is_trained = is_trained
        verdict = decision.carry_out(follow, undo)
    except Withdrawal:  # The rank that has withdrawn keeps what it has of the model.
        record.may_take_weights = False
        ending.note_left_out(model, "a rank has left the job alone")
        unwrapped.stop()
        _leave_gradients_alone(model, is_first)
        return
    except Objection as objection:
        _decline(model, is_trained, decision, objection)
        return
    finally:
        record.is_being_decided = False
    boundary.cross()
    record.gpu_bytes = verdict.gpu_bytes
    if is_trained:
        _takeovers.setdefault(dist.group.WORLD, []).append(decision.ranks)
    wanted = settings.current.fixed.compressor or settings.current.spec
    if is_trained and verdict.plan.chosen.compressor in {NONE, BACKEND} - {wanted}:
        record.uncompressed_elements = trained_elements(model)
    if record.gathered:
        ending.note_earlier_passes(model)
    if (attachment := attachment_of(model)) is not None:
        ending.note_start(attachment, verdict.plan)
    elif is_trained:
        _leave_gradients_alone(model, is_first)
    if (gatherer := untrained.gatherer_of(model)) is not None:
        ending.note_weights(model, gatherer, verdict.plan)


def warn_of_replaced(model: Any, hook: Any) -> None:
    """Logs on a model's first rank that DDP will not call the program's communication hook."""
    if model.process_group.rank() == 0:
        log.warning("tersum: replaces the program's hook %s", hook.__name__)


def gives_way_to_graph(model: Any, is_gathering: bool = False) -> bool:
    """Returns whether a forward pass is being captured into a CUDA graph, and so is the backend's.

    TERSUM_AUTO then leaves the model alone from now on, since a graph cannot hold Tersum's work on
    the CPU. That holds also if the user has fixed its choices. Graphs that hold none of the model's
    collectives change nothing, so each rank may capture those when it likes.

    is_gathering: A part of the model is about to gather its weights.
    """
    if not settings.current.mode.chooses or settings.current.options.overlap:
        return False
    if not _devices.is_capturing():
        return False
    if isinstance(model, DistributedDataParallel):
        communicates = torch.is_grad_enabled() and model.require_backward_grad_sync
    else:
        communicates = is_gathering or torch.is_grad_enabled() or first_pass.will_gather(model)
    if communicates:
        record_of(model).uncompressed_elements = 0
    if communicates and (is_handled(model) or not record_of(model).is_decided):
        unwrapped.stop()
        leave_alone(model, _CAPTURED, is_first_rank(groups_of(model)))
    return True


def is_handled(model: Any) -> bool:
    """Returns whether the launcher has taken over a model, or its weights."""
    return record_of(model).status is Status.TAKEN or untrained.gatherer_of(model) is not None


def take_over(model: Any, optimizers: Any, options: Options) -> Attachment | None:
    """Applies compress() or sync() to a wrapped model, unless that is done. Returns its Attachment.

    Returns None if the program handles the model itself, if TERSUM_AUTO leaves it alone, or under
    sync() if a model other than DDP is frozen. The first call for a model is collective, and so is
    one with new optimizers.

    optimizers: The model's optimizers, which replace those of an earlier call. With None, the first
        call looks them up, and later calls keep them.
    """
    model = unwrap_model(model)
    record = record_of(model)
    if record.status is Status.TAKEN:
        boundary.cross()
        found = attachment_of(model)
        options = found.options if found else options
        return found if optimizers is None else attach(model, optimizers, options)
    unwrapped.stop()
    if record.is_decided or is_left_to_program(model) or (options.sync and is_frozen(model)):
        return None
    if optimizers is None:
        optimizers = optimizer_state.of_model(model, options.choice.can_keep_state)
    else:  # A trainer has named them. Its adapter saves the state, also after a new decision.
        record.is_saved_by_framework = True
    thawed = optimizer_state.thawed(model, [] if options.sync else optimizers)
    with thawed, _agreement.called_by(is_launcher=True):
        if not settings.current.mode.chooses:
            for group in groups_of(model):
                _agreement.require_same_start(group, "auto")
            attach(model, optimizers, options)
        else:
            _decide(model, True, lambda chosen: attach(model, optimizers, chosen))
    if (made := attachment_of(model)) is None:
        return None
    record.status = Status.TAKEN
    first_pass.stop_waiting(model)
    if options.sync:
        _syncs.add(made.handle)
    if (switch := switch_of(model)) is not None:
        warn_of_replaced(model, switch.hook)
    if record.loaded is not None:
        made.restore(record.loaded)
    elif is_deepspeed(model):
        carrier.warn_if_loaded_directly(made, model)
    return made


def attachment_if_taken(model: Any) -> Attachment | None:
    """Returns the Attachment of a model that the launcher has taken over, and else None."""
    return attachment_of(model) if record_of(model).status is Status.TAKEN else None


def check_new_optimizer(_: None, optimizer: Any, /, *__: Any, **___: Any) -> None:
    """Warns if a Muon that is made after a model's takeover gets too few bits."""
    for model, record in list(records.items()):
        made = attachment_of(model) if record.status is Status.TAKEN else None
        if made and made.is_first and _torch_private.is_initialised(optimizer):
            if warning := report.muon_line(made, [optimizer]):
                report.say(warning)


def _has_come_beside_taken_model(model: Any) -> bool:
    """Returns whether a trained model has been taken over on these shards since the last call."""
    record, taken = record_of(model), _takeovers.get(dist.group.WORLD, [])
    new, record.takeovers = taken[record.takeovers :], len(taken)
    groups = others.shard_groups(model) if new else []
    own = {rank for group in groups for rank in dist.get_process_group_ranks(group)}
    return any(own <= ranks for ranks in new)


def _note_undecided(model: Any, reason: str) -> None:
    """Lists a sharded model as not counted, until a line announces it."""
    ending.note_unannounced(model, reason, others.shard_groups(model))


def take_weights(model: Any, part: int | None) -> None:
    """Makes Tersum run a sharded model's weight all-gathers, and leaves its gradients alone.

    It does nothing if Tersum or the program handles the model already. Otherwise it is collective.
    TERSUM_AUTO does it only if that pays. It decides when a part gathers for the second time, so
    that a single pass costs no trial. It also decides at once beside a model that it has taken
    over, when no memory need be kept for that model any more.

    part: The part that is about to gather its weights, or None if it has them.
    """
    record, (options, mode, _, fixed) = record_of(model), settings.current
    if record.is_decided or not record.may_take_weights:
        return
    if untrained.gatherer_of(model) and budgets.get(model, USUAL).copied == 1:
        return  # A partial copy may grow once no room need be kept for an optimizer.
    if not record.has_run:
        record.has_run = True
        if is_left_to_program(model) or not others.has_shards(model):
            record.may_take_weights = False
            return
        reason = ending.UNTRAINED if part else "the program gathers its weights itself"
        _note_undecided(model, reason)
    if part is None or (torch.is_grad_enabled() and not (is_deepspeed(model) or is_frozen(model))):
        return
    if fixed.weights == NONE or _compress.has_had_reducer(model):
        return
    if mode.chooses and not fixed.weights:
        _choose_weights(model, part)
    elif not is_left_to_program(model):
        record.may_take_weights = False
        with _agreement.called_by(is_launcher=True):
            others.take_weights(model, options.weights)


def _choose_weights(model: Any, part: int) -> None:
    """Lets TERSUM_AUTO decide on the weights of a model that is not trained, if that is due."""
    record = record_of(model)
    if _has_come_beside_taken_model(model):
        record.may_take_weights = False
    elif record.has_had_choice or part not in record.gathered:
        if not record.gathered:
            _note_undecided(model, "it has gathered its weights only once")
        record.gathered.add(part)
        return
    record.has_had_choice = True
    if is_left_to_program(model):
        return
    with _agreement.called_by(is_launcher=True), _torch_private.outside_of_transforms():
        with torch.inference_mode(False):
            _decide(model, False, lambda one: others.take_weights(model, one.weights))


def note_start(attachment: Attachment) -> None:
    """Announces a model that has just got compress() or sync(), unless _decide() will do so.

    It is collective, because it runs the trial for the lines.
    """
    if _patches.EXIT.is_active and not record_of(attachment.model()).is_being_decided:
        ending.note_start(attachment, report.plan_of(attachment))


def note_weights(model: Any, outcome: untrained.Gatherer | str) -> None:
    """Adds a sharded model that keeps its own gradients to the summary, unless _decide() will.

    outcome: The Gatherer that now runs its weight all-gathers, or the reason why it has none. With
        a reason, the summary lists the model as not counted.
    """
    if isinstance(outcome, str):
        ending.note_left_out(model, outcome)
    elif not record_of(model).is_being_decided:  # A trained model gets its start line later.
        known = optimizer_state.living()
        ever_trained = {one for its in known for one in optimizer_state.trained_by(its)}
        trained = (one for one in all_parameters(model) if one.requires_grad or one in ever_trained)
        ending.note_weights(model, outcome, is_quiet=bool(optimizers_of(trained, known)))
