"""Reads models that DistributedDataParallel has wrapped, and handles their hooks."""

from __future__ import annotations

import contextlib
import functools
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist

from .... import _patches, _torch_private
from ...._output import Log
from ... import _agreement, _marks
from ..._attach.kinds.base import Kind, Listeners, Patches
from ..._attach.policy import Policy
from ..._attach.records import record_of
from ..._attach.sizes import GradientSizes
from ..._attach.states import Action, Event
from ..._compress import is_compressed, listener_of
from ..._gradients.tap import communicate
from . import private
from . import tap as _tap
from .model import reduced_parameters, trained_parameters
from .parallel import outside_of
from .tap import switch_of, tap_of

Start = Callable[[Any], object]

_BEFORE_INIT_SYNC = 5  # So many of DDP's positional arguments come before `init_sync`.
_PACKAGE = "torch.distributed.algorithms.ddp_comm_hooks"
_AVERAGES = {"default_hooks": ["allreduce_hook", "fp16_compress_hook", "bf16_compress_hook"]}
# These may send less than Tersum would, and the trial cannot time them.
_COMPRESSORS = {
    "powerSGD_hook": ["powerSGD_hook", "batched_powerSGD_hook"],
    "quantization_hooks": ["quantization_pertensor_hook", "quantization_perchannel_hook"],
}

_scheduled: weakref.WeakSet[Any] = weakref.WeakSet()


def _at_first_bucket(model: Any, start: Start) -> None:
    """Arranges for start(model) to run when DDP is about to reduce its next gradient bucket.

    start: Is expected to call compress(). That bucket is then compressed already, and the Reducer
        is told of a GradScaler that has scaled the loss. If it does not call compress(), gradients
        stay uncompressed, and it may be scheduled again.
    """
    tap, reference, scalers = tap_of(model), weakref.ref(model), []
    tap.register()
    tap.watch_usage()
    remove = _patches.LOSS_SCALE.add(lambda scaler, *_, **__: scalers.append(scaler))
    stop_listening = weakref.finalize(model, remove)

    def first(bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Calls start(model), and then starts to reduce the bucket and returns its future."""
        model = reference()
        assert model is not None
        start(model)
        stop_listening()
        if not is_compressed(model):
            tap.on_bucket = None
            tap.stop_watching()
            _scheduled.discard(model)
        elif scalers:
            listener_of(model).note_scaler(scalers[-1])
        return tap(bucket)

    tap.on_bucket = first


def start_in_backward(model: Any, start: Start) -> None:
    """Arranges for start(model) to be called once, just before DDP reduces its first bucket.

    Call it before each forward pass with gradients, until that has happened. Only the first call's
    `start` counts.
    """
    tap_of(model).watch_order().arrived.clear()
    if model not in _scheduled:
        _at_first_bucket(model, start)
        _scheduled.add(model)


def _is_among(hook: Any, table: dict[str, list[str]]) -> bool:
    """Returns whether `hook` is one of these functions of PyTorch itself, and no wrapper of one."""
    return any(
        hook is getattr(sys.modules.get(f"{_PACKAGE}.{module}"), name, None)
        for module, names in table.items()
        for name in names
    )


def _is_superseded(model: Any, state: Any, hook: Any, launched: Policy) -> bool:
    """Returns whether the hook only averages over the model's ranks, as Tersum would instead."""
    is_known = _is_among(hook, _AVERAGES)
    if not launched.may_leave_alone:
        is_known = is_known or _is_among(hook, _COMPRESSORS)
    if launched.options.is_dense or not is_known:
        return False
    group = getattr(state, "process_group", state) or dist.group.WORLD
    if not {group, model.process_group} <= set(_torch_private.all_groups()):
        return False
    return dist.get_process_group_ranks(group) == dist.get_process_group_ranks(model.process_group)


def _warn_of_replaced(model: Any, hook: Any) -> None:
    """Logs on a model's first rank that DDP will not call the program's communication hook."""
    if model.process_group.rank() == 0:
        Log().warning("tersum: replaces the program's hook %s", hook.__name__)


def register(
    on: Listeners, launched: Policy, original: Any, model: Any, /, state: Any, hook: Any
) -> None:
    """Stands in for DDP's register_comm_hook(), which is `original`.

    DDP gets each hook until Tersum has one there itself. A takeover replaces a superseded one.
    """
    is_superseded = _is_superseded(model, state, hook, launched)
    if is_superseded and communicate in private.communication_hooks(model):
        _warn_of_replaced(model, hook)
        tap_of(model).otherwise = functools.partial(hook, state)
    elif is_superseded and not record_of(model).is_decided:
        _tap.register_replaceable(original, model, state, hook)
    elif switch_of(model) is None and on.tell(model, Event.OWN_HOOK) is Action.RELEASE:
        tap_of(model).otherwise = functools.partial(hook, state)
    else:
        original(model, state, hook)


def _on_ddp(on: Listeners, _: None, model: Any, /, *arguments: Any, **keywords: Any) -> None:
    """Records a newly constructed DDP model, and which of its parameters are trainable."""
    record_of(model).is_replicated = True
    trained_parameters(model)
    on.tell(model, Event.MADE)
    if keywords.get("init_sync", True) and len(arguments) <= _BEFORE_INIT_SYNC:
        _marks.met.add(model.process_group)
    if private.uses_python_reducer(model):
        on.tell(model, Event.OWN_REDUCER)


def _before_join(on: Listeners, launched: Policy, model: Any, /, *_: Any, **__: Any) -> None:
    """Handles a model that enters join(), which all ranks do, but maybe without any pass."""
    if launched.chooses:
        on.start(model)
    elif not record_of(model).is_decided:
        on.forward(model)


class DdpKind(Kind):
    """Reads a DDP model. It reduces the parameters that were trainable when it was made."""

    @staticmethod
    def patches(on: Listeners, launched: Policy) -> Patches:
        found: Patches = {
            _patches.NEW_DDP: functools.partial(_on_ddp, on),
            _patches.DDP_FORWARD: lambda model, /, *_, **__: on.forward(model),
            _patches.DDP_JOIN: functools.partial(_before_join, on, launched),
        }
        if launched.chooses or not launched.options.is_dense:
            found[_patches.DDP_HOOK] = functools.partial(register, on, launched)
        return found

    def voting_groups(self) -> list[dist.ProcessGroup]:
        """Adds the groups of the ranks that hold the other parts of a tensor-parallel model."""
        return [*self.groups(), *(one.group for one in outside_of(self.model).dimensions)]

    def can_train(self) -> bool:
        return True

    def will_communicate(self) -> bool:
        return torch.is_grad_enabled() and not self.defers_gradients()

    def defers_gradients(self) -> bool:
        return not self.model.require_backward_grad_sync

    def start_by_hand(self, start: Start) -> None:
        start_in_backward(self.model, start)

    @contextlib.contextmanager
    def before_backward(self) -> Iterator[None]:
        with super().before_backward():
            yield
        if is_compressed(self.model):
            tap_of(self.model).note_earlier_passes()

    def module_for_sync(self) -> Any:
        return self.model.module

    def refuse_unsupported(self) -> None:
        _tap.refuse_unsupported(self.model)
        super().refuse_unsupported()

    def require_no_own_hook(self) -> None:
        if (model := self.model).mixed_precision is not None or switch_of(model) is not None:
            return
        if communicate not in private.communication_hooks(model):  # A pickle may list it.
            if name := private.name_of_communication_hook(model):
                raise ValueError(f"DDP has the communication hook {name}, and allows only one")

    def keeps_own_hook(self, is_dense: bool) -> bool:
        registered = private.communication_hooks(self.model)
        hooks = [one for one in registered if one is not communicate]
        if not hooks or switch_of(self.model) is not None:
            return False
        if not is_dense:
            _tap.refuse_unsupported(self.model)  # Some of DDP's options bring a hook.
            raise ValueError(
                f"the program registers the communication hook {hooks[0].__name__}, and DDP allows "
                "only one: remove it, or start the program without Tersum"
            )
        _agreement.require_same_start(self.model.process_group, "sync", "compressor")
        return True

    def warn_of_replaced_hook(self, is_certain: bool = True) -> None:
        if (switch := switch_of(self.model)) is not None and (is_certain or switch.tap is not None):
            _warn_of_replaced(self.model, switch.hook)

    def _reduced_tensors(self) -> list[tuple[int, torch.dtype]]:
        reduced = reduced_parameters(self.model).items()
        return [(one.numel(), one.dtype) for one, is_sparse in reduced if not is_sparse]

    def _completed(self, found: GradientSizes, counts: list[int], element: float) -> GradientSizes:
        has_16_bits = (switch := switch_of(self.model)) is not None and "16" in switch.hook.__name__
        return found._replace(hook_factor=2 / element if has_16_bits and element > 2 else 1)


KIND = DdpKind
