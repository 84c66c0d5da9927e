"""Keeps one record for each wrapped model, and takes the model over or leaves it alone.

That happens in its first training step. By then its optimizers exist, and the program has done its
own setup: if it has called compress() or sync() itself, that call wins. Until then, and for good if
the model is never trained, only a sharded model's weight all-gathers are taken over.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import gc
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ... import _devices, _torch_private
from ..._tensors import trainable
from .. import _agreement, _compress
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
from .._budget import budgets
from .._gradients import boundary
from .._gradients.tap import all_parameters, communicate, refuse_unsupported, tap_of
from .._gradients.zero.checkpoints import Loaded
from .._optim import demo
from .._sync.hooks import listeners
from .._votes import Objection
from .._weights import untrained
from .._wrappers import is_deepspeed, reshard, unwrap_model
from . import auto, ending, optimizer_state, report, settings, unwrapped
from .choices import BACKEND, NONE

_CAPTURED = (
    "the program captures a pass of it into a CUDA graph, which only its own backend can join. "
    "Turn the graphs off to keep Tersum"
)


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
    carrier: optimizer_state.Carrier | None = None
    hook: tuple[Any, Any] | None = None  # PyTorch's, with its state; DDP gets it if left alone
    loaded: Loaded | None = None  # what a DeepSpeed engine has loaded before the decision
    may_take_weights: bool = True  # for as long as it is not trained
    untrained_passes: int = 0  # its forward passes that have all-gathered without training it
    is_trained: bool = False  # TERSUM_AUTO has decided on its gradients.
    ranks: frozenset[int] = frozenset()  # those that TERSUM_AUTO has set up for it
    gpu_bytes: int = 0

    @property
    def is_decided(self) -> bool:
        """Whether the model is taken over or left alone."""
        return self.status in (Status.TAKEN, Status.LEFT_ALONE)


records: weakref.WeakKeyDictionary[Any, Record] = weakref.WeakKeyDictionary()
_syncs: weakref.WeakSet[Any] = weakref.WeakSet()  # those that the launcher has made


def record_of(model: Any) -> Record:
    """Returns the model's record, which the first call makes."""
    return records.get(model) or records.setdefault(model, Record())


def _is_set_up_by_program(model: Any) -> bool:
    """Returns whether the model already has compress(), the program's own sync(), or DeMo.

    DeMo is an optimizer that communicates by itself. The check may run the garbage collector.
    """
    try:
        _compress.reducer_of(model)
    except ValueError:
        own = set(all_parameters(model))
        if listeners or demo.living:
            gc.collect()  # so that all ranks see the same live objects
        if optimizers_of(own, demo.living):
            return True
        synced = [one for one in listeners if one not in _syncs]
        return any(not own.isdisjoint(all_parameters(one.model)) for one in synced)
    return True


def _optimizers_of(model: Any) -> list[Any]:
    """Returns the live optimizers that update the model."""
    if len(optimizers_of(all_parameters(model), optimizer_state.optimizers)) > 1:
        gc.collect()
    return optimizers_of(all_parameters(model), optimizer_state.optimizers)


def _thawed(optimizers: Any) -> contextlib.ExitStack:
    """Returns a context that unfreezes the parameters of optimizers that have only frozen ones.

    Only parameters that were trainable when their optimizer was created count. A GAN freezes one
    network like that while it trains the other.
    """
    stack = contextlib.ExitStack()
    for own in [optimizer_state.optimizers.get(optimizer, []) for optimizer in optimizers]:
        for parameter in () if any(one.requires_grad for one in own) else own:
            stack.enter_context(trainable(parameter))
    return stack


def is_frozen(model: Any) -> bool:
    """Returns whether the model has no trainable parameter. A DDP model always gives False."""
    is_replicated = isinstance(model, DistributedDataParallel)
    return not (is_replicated or any(one.requires_grad for one in model.parameters()))


def is_left_to_program(model: Any) -> bool:
    """Returns whether the program handles the communication of an undecided model itself.

    That is so if it uses compress(), sync() or DeMo for it. Without TERSUM_AUTO, so it is for a DDP
    communication hook, which raises ValueError if the options ask for compression.
    """
    options, spec, *_ = settings.current
    if not _is_set_up_by_program(model):
        hooks = [] if spec or options.sync else _torch_private.communication_hooks(model)
        if not (hooks := [hook for hook in hooks if hook is not communicate]):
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
    if attachment_of(model) is None:  # a model that an adapter has set up is still counted
        ending.note_left_out(model, "the program handles it itself")
    if spec and is_first_rank(groups_of(model)):
        report.say(f"leaves {others.name_of(model)} to the program, which has set it up itself")
    return True


def _release_weights(model: Any) -> None:
    """Gives a model of which Tersum has only the weight all-gathers its own ones back."""
    untrained.release(model)
    budgets.pop(model, None)
    record_of(model).gpu_bytes = 0


def leave_alone(model: Any, reason: object, is_first: bool) -> None:
    """Removes whatever Tersum has of a model, and lets its first rank say why."""
    record_of(model).ranks = frozenset()
    if (attachment := attachment_of(model)) is not None:
        attachment.close()
    _release_weights(model)
    ending.note_left_out(model, f"{settings.AUTO} has left it alone")
    if is_first:
        report.say(f"leaves {others.name_of(model)} alone and uncompressed, because {reason}")
    _leave_gradients_alone(model, is_first)


def _leave_gradients_alone(model: Any, is_first: bool) -> None:
    """Stops watching a model's passes and optimizers, and warns if that drops loaded residuals."""
    record = record_of(model)
    record.status, record.carrier = Status.LEFT_ALONE, None
    first_pass.stop_waiting(model)
    ending.steps.stop(model)
    had_residuals = record.loaded is not None and record.loaded.has_residuals
    if (optimizer_state.release(model) or had_residuals) and is_first:
        boundary.warn_of_resume(f"{settings.AUTO} leaves the model alone")


def _beside(model: Any) -> auto.Beside:
    """Returns what a decision on `model` must know of the other models."""
    if any(one.gpu_bytes for one in records.values()):
        gc.collect()  # An earlier model may be gone.
    found = {other: record for other, record in records.items() if other is not model}
    taken = sum(record.gpu_bytes for record in found.values())
    return auto.Beside(list(found), taken, any(record.is_trained for record in found.values()))


def _decide(model: Any, is_trained: bool, set_up: Callable[[Options], object]) -> None:
    """Lets TERSUM_AUTO decide, and calls set_up() if Tersum is to do all that is asked. Collective.

    Otherwise it takes over only the weights of a trained model, or leaves the model alone.

    is_trained: If False, only the weights are asked for.
    """
    record = record_of(model)
    _release_weights(model)  # Their memory counts as free.
    decision = auto.Decision(model, is_trained, _beside(model))
    record.is_trained = is_trained

    def follow(verdict: auto.Verdict) -> None:
        """Sets the model up."""
        ending.plans[model] = verdict.plan
        if verdict.budget is not None:
            budgets[model] = verdict.budget
        if verdict.plan.chosen.compressor == BACKEND:
            reshard(model)
            note_weights(model, _compress.gather_weights(model, verdict.options.weights))
        else:
            set_up(verdict.options)
        record.gpu_bytes = verdict.gpu_bytes

    try:
        decision.carry_out(follow)
    except Objection as objection:
        is_first = is_first_rank(decision.groups)
        if is_trained:
            leave_alone(model, objection, is_first)
        else:
            _release_weights(model)
            reason = str(objection).partition("\n")[0]
            ending.note_left_out(model, reason)
            if is_first and decision.has_remote_shards:
                report.say(f"lets {others.name_of(model)} gather whole weights, because {reason}")
        decision.disconnect()
        return
    if is_trained:
        record.ranks = decision.ranks
    if is_trained and attachment_of(model) is None:
        _leave_gradients_alone(model, is_first_rank(decision.groups))


def warn_of_replaced(model: Any, hook: Any) -> None:
    """Logs on a model's first rank that DDP will not call the program's communication hook."""
    if model.process_group.rank() == 0:
        log.warning("tersum: replaces the program's hook %s", hook.__name__)


def _restore_hook(model: Any) -> None:
    """Gives DDP the hook of PyTorch's that was held back until the decision, if there is one."""
    if (hook := record_of(model).hook) is None:
        return
    if communicate in _torch_private.communication_hooks(model):
        tap_of(model).otherwise = functools.partial(hook[1], hook[0])
    elif not _torch_private.communication_hooks(model):
        model.register_comm_hook(*hook)


def gives_way_to_graph(model: Any) -> bool:
    """Returns whether a forward pass is being captured into a CUDA graph, and so is the backend's.

    TERSUM_AUTO then leaves the model alone from now on, since a graph cannot hold Tersum's work on
    the CPU. That holds also if the user has fixed its choices. Graphs that hold none of the model's
    collectives change nothing, so each rank may capture those when it likes.
    """
    if not settings.current.chooses or settings.current.options.overlap:
        return False
    if not _devices.is_capturing():
        return False
    if isinstance(model, DistributedDataParallel):
        communicates = torch.is_grad_enabled() and model.require_backward_grad_sync
    else:
        communicates = torch.is_grad_enabled() or first_pass.will_gather(model)
    record = record_of(model)
    is_plain = record.status is Status.LEFT_ALONE and not untrained.gatherer_of(model)
    if communicates and not is_plain:
        unwrapped.stop()
        leave_alone(model, _CAPTURED, is_first_rank(groups_of(model)))
        _restore_hook(model)
    return True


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
        found = attachment_of(model)
        options = found.options if found and settings.current.spec else options
        return found if optimizers is None else attach(model, optimizers, options)
    unwrapped.stop()
    if record.is_decided or is_left_to_program(model) or (options.sync and is_frozen(model)):
        return None
    optimizers = _optimizers_of(model) if optimizers is None else optimizers
    with _thawed([] if options.sync else optimizers), _agreement.called_by(is_launcher=True):
        if not settings.current.chooses:
            for group in groups_of(model):
                _agreement.require_same_start(group, "auto")
            attach(model, optimizers, options)
        else:
            _decide(model, True, lambda chosen: attach(model, optimizers, chosen))
    if (made := attachment_of(model)) is None:
        _restore_hook(model)
        return None
    record.status = Status.TAKEN
    first_pass.stop_waiting(model)
    if options.sync:
        _syncs.add(made.handle)
    if record.hook is not None:
        warn_of_replaced(model, record.hook[1])
    if record.loaded is not None:
        made.restore(record.loaded)
    elif is_deepspeed(model):
        optimizer_state.warn_if_loaded_directly(made, model)
    return made


def _is_beside_taken_model(model: Any) -> bool:
    """Returns whether TERSUM_AUTO has taken a trained model over on all ranks of these shards."""
    taken = [record.ranks for record in records.values() if record.ranks]
    groups = others.shard_groups(model) if taken else []
    own = {rank for group in groups for rank in dist.get_process_group_ranks(group)}
    return any(own <= ranks for ranks in taken)


def take_weights(model: Any) -> None:
    """Makes Tersum run a sharded model's weight all-gathers, and leaves its gradients alone.

    It does nothing if Tersum or the program handles the model already. Otherwise it is collective.
    TERSUM_AUTO does it only if that pays. It decides in the model's second forward pass, so that a
    single one costs no trial. It also decides in the first one beside a model that it has taken
    over, when no memory need be kept for that model any more.
    """
    record, (options, spec, fixed, _) = record_of(model), settings.current
    if record.is_decided or not record.may_take_weights or untrained.gatherer_of(model):
        return
    is_wanted = not spec or (fixed.weights != NONE and (fixed.weights or not options.sync))
    if record.untrained_passes >= 2 and not _is_beside_taken_model(model):
        return
    if not is_wanted or is_left_to_program(model):
        return
    with _agreement.called_by(is_launcher=True):
        if fixed.weights or not spec:
            others.take_weights(model, options.weights)
        elif others.has_shards(model) and first_pass.will_gather(model):
            record.untrained_passes += 1
            record.may_take_weights = not _is_beside_taken_model(model)
            if record.untrained_passes == 2 or not record.may_take_weights:
                with torch.inference_mode(False):
                    _decide(model, False, lambda one: others.take_weights(model, one.weights))


def note_weights(model: Any, outcome: untrained.Gatherer | str) -> None:
    """Adds a sharded model that keeps its own gradients to the summary that is printed at exit.

    outcome: The Gatherer that now runs its weight all-gathers, or the reason why it has none. With
        a reason, the summary lists the model as not counted.
    """
    if isinstance(outcome, str):
        ending.note_left_out(model, outcome)
    else:  # a model with an optimizer gets its start line when it is trained
        known = optimizer_state.optimizers
        ever_trained = {one for its in known.values() for one in its}
        trained = (one for one in all_parameters(model) if one.requires_grad or one in ever_trained)
        ending.note_weights(model, outcome, is_quiet=bool(optimizers_of(trained, known)))
