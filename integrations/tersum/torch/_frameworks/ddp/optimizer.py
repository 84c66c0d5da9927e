"""Changes an optimizer for overlap(), so that step() defers each parameter's update."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .... import _patches, _torch_private
from ..._gradients.boundary import gives_up
from ..._wrappers import parameters_of
from .in_flight import Overlap, log

# These optimizers update each parameter independently, from its gradient, its state and its group's
# settings. Subclasses may do anything, so they do not count.
_SEPARABLE = frozenset(
    getattr(torch.optim, name)
    for names in (
        ("ASGD", "Adadelta", "Adafactor", "Adagrad", "Adam", "AdamW", "Adamax"),
        ("Muon", "NAdam", "RAdam", "RMSprop", "Rprop", "SGD", "SparseAdam"),
    )
    for name in names
    if hasattr(torch.optim, name)
)


class _Update:
    """A recorded optimizer.step(), which can later be applied to a few parameters at a time."""

    def __init__(self, optimizer: Optimizer, kind: type[Optimizer]) -> None:
        """Snapshots the optimizer's current hyperparameters, and shares its per-parameter state.

        kind: The optimizer's original class, whose step() does the update.
        """
        self._kind, self._attributes = kind, dict(vars(optimizer))
        self._groups = [
            {key: one.clone() if isinstance(one, Tensor) else one for key, one in group.items()}
            for group in optimizer.param_groups
        ]
        self._group_of = {p: i for i, group in enumerate(self._groups) for p in group["params"]}

    def __call__(self, parameters: list[Tensor]) -> None:
        """Runs the recorded step for `parameters` only, without the optimizer's hooks."""
        chosen: dict[int, list[Tensor]] = {}
        for parameter in parameters:
            chosen.setdefault(self._group_of[parameter], []).append(parameter)
        clone = _blank(self._kind)  # shares the state, and leaves the optimizer's groups alone
        groups = [{**self._groups[index], "params": some} for index, some in chosen.items()]
        vars(clone).update(self._attributes, param_groups=groups)
        _torch_private.step_without_hooks(self._kind)(clone)


def _blank(kind: type[Optimizer]) -> Optimizer:
    """Returns an optimizer of class `kind` whose __init__() has not run."""
    return object.__new__(kind)


def _overlaps(optimizer: Optimizer) -> list[Overlap]:
    """Returns the Overlaps that attach() has given the optimizer, one per model, unless closed."""
    return [one for one in getattr(optimizer, "_tersum_overlaps", []) if not one.is_closed]


@_patches.uncompiled
def _finish(optimizer: Optimizer, *_: Any) -> None:
    """Applies all parameter updates that step() has deferred, after waiting for their gradients.

    It covers the whole of each attached model. Users call it as optimizer.finish().
    """
    for overlap in _overlaps(optimizer):
        if not gives_up(overlap):
            overlap.finish()


def _synchronize(optimizer: Optimizer) -> None:
    """Waits for all averaged gradients of the attached models, and puts them in .grad.

    It also applies the parameter updates that an earlier step() has deferred. The next step() then
    defers nothing. Users call it as optimizer.synchronize().
    """
    for overlap in _overlaps(optimizer):
        overlap.arrive(overlap.works)


@_patches.uncompiled
def _receive_own(optimizer: Optimizer, *_: Any) -> None:
    """Waits for the averaged gradients of the optimizer's parameters, and puts them in .grad.

    It also applies the updates of these parameters that an earlier step() has deferred. It is the
    step pre-hook of optimizers that cannot defer updates.
    """
    for overlap in _overlaps(optimizer):
        overlap.arrive(parameters_of(optimizer))


@_patches.uncompiled
def _after_step(optimizer: Optimizer, *_: Any) -> None:
    """Marks the optimizer's gradients as used, so that the next forward pass clears them.

    This is the step post-hook. If the optimizer cannot defer updates, it first waits for the
    gradients.
    """
    if not isinstance(optimizer, _Deferring):
        _receive_own(optimizer)  # the optimizer may not have read all gradients of its closure
    for overlap in _overlaps(optimizer):
        overlap.mark_used(parameters_of(optimizer))


def _step(optimizer: Any, closure: Callable[[], Any] | None) -> Any:
    """Replaces step(): defers the updates of gradients in flight, and applies the others now.

    A `closure` is run first, and its loss is returned. A deferred update runs when its parameter is
    next used. If an update cannot be deferred, this waits for its gradient.
    """
    loss = None
    if closure is not None:
        with torch.enable_grad():
            loss = closure()
    update, overlaps = _Update(optimizer, optimizer._tersum_kind), _overlaps(optimizer)
    now = [p for p in parameters_of(optimizer) if not any(o.defer(p, update) for o in overlaps)]
    for overlap in overlaps:
        overlap.arrive(now)
    update(now)
    return loss


class _Deferring:
    """An optimizer mixin whose step() defers the updates of parameters with gradients in flight.

    It is only for optimizers that update each parameter independently.
    """

    _tersum_kind: type[Optimizer]

    step = _torch_private.step_with_hooks(_patches.uncompiled(_step))

    @property
    def state(self) -> Any:
        """The optimizer's state. Reading it first completes the updates that step() deferred."""
        if "state" not in vars(self):  # a wrapper has copied the class, and delegates
            raise AttributeError("state")
        _finish(self)
        return vars(self)["state"]

    @state.setter
    def state(self, value: Any) -> None:
        """Completes the parameter updates that step() deferred, and then replaces the state."""
        _finish(self)
        vars(self)["state"] = value

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        """Makes copies and pickles instances of the optimizer's original class."""
        return object.__new__, (self._tersum_kind,), self.__getstate__()


@functools.cache
def _deferring(kind: type[Optimizer]) -> type:
    """Returns a cached subclass of `kind` with the same name, whose step() defers updates."""
    return type(kind.__name__, (_Deferring, kind), {"_tersum_kind": kind})


def attach(optimizer: Any, wrapper: Any, overlap: Overlap) -> None:
    """Hooks the optimizer in place, so that step() works with gradients that are still in flight.

    If its class is known to update each parameter independently, step() defers these updates.
    Otherwise step() waits for the gradients, and rank 0 logs a warning now.

    wrapper: The object that the user passed, which may be the optimizer itself. Both get the
        attribute `overlap`, and finish() and synchronize() unless they have such methods.

    Raises ValueError if `overlap` is attached already, or if the optimizer takes no step hooks.
    """
    kind: Any = type(optimizer)
    if overlap in _overlaps(optimizer):
        raise ValueError("overlap() has been called for this optimizer and model already")
    if not hasattr(optimizer, "_tersum_overlaps"):
        if not _torch_private.takes_step_hooks(optimizer):
            raise ValueError(
                f"{kind.__name__} does not support step hooks: call overlap() for each optimizer "
                "inside it"
            )
        optimizer.register_step_post_hook(_after_step)
        optimizer.register_load_state_dict_pre_hook(_finish)
        if kind in _SEPARABLE:
            _torch_private.remove_step_of_scheduler(optimizer)
            optimizer.__class__ = _deferring(kind)
        else:
            optimizer.register_step_pre_hook(_receive_own)
            if overlap.rank == 0:
                log.warning(
                    "tersum: overlap() does not know whether %s can step layer by layer, so step() "
                    "waits for all gradients and updates all parameters at once",
                    kind.__name__,
                )
    optimizer._tersum_overlaps = [*_overlaps(optimizer), overlap]
    for holder in (optimizer, wrapper):
        holder.overlap = overlap
        for name, method in ("finish", _finish), ("synchronize", _synchronize):
            if not hasattr(holder, name):
                setattr(holder, name, functools.partial(method, optimizer))
