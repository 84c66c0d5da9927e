"""Makes an optimizer of Keras reduce its gradients, whichever of its methods gets them.

The optimizer gets a subclass of its own class. Its Reducer is kept outside, where Keras does not
look for things to save.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import types
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from tersum._exchange.muon import is_named_after_muon

from .._bridges import without_autograph
from .._host.options import Options
from .._host.plan import Plan
from .._host.reducer import Reducer
from .._host.sources import source_of
from ._backend import bridge_of, package_of
from ._reducing import Reducing, reduce_pass, scaled

_reducers: weakref.WeakKeyDictionary[Any, Reducer] = weakref.WeakKeyDictionary()
_inside = threading.local()
# What happens if the program drops the optimizer of such a Reducer without having used it.
_unused: weakref.WeakKeyDictionary[Reducer, Any] = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def _within(phase: str) -> Iterator[bool]:
    """Yields whether this is the thread's outermost call that is "computing" or "applying".

    Only that one reduces. An optimizer's methods call each other, and those of inner optimizers.
    """
    was_inside = getattr(_inside, phase, False)
    setattr(_inside, phase, True)
    try:
        yield not was_inside
    finally:
        setattr(_inside, phase, was_inside)


def new_reducer(optimizer: Any, options: Options) -> Reducer:
    """Returns a Reducer for the backend of an optimizer."""
    if hooks := sys.modules.get("tersum.horovod._bridges.torch_hooks"):
        hooks.forget_guesses()
    return Reducer(options, bridge_of(package_of(optimizer)).to_tensor, Plan(options))


def has_muon(optimizer: Any) -> bool:
    """Returns whether an optimizer, or the one in a LossScaleOptimizer, is named after Muon."""
    return is_named_after_muon(type(getattr(optimizer, "inner_optimizer", optimizer)))


def reducer_of(optimizer: Any) -> Reducer:
    """Returns a distributed optimizer's Reducer. A copy of the optimizer gets a new one."""
    if optimizer not in _reducers:
        _reducers[optimizer] = new_reducer(optimizer, optimizer._horovod_options)
    return _reducers[optimizer]


def if_dropped_unused(optimizer: Any, action: Callable[[], None]) -> None:
    """Calls `action` when a distributed optimizer is freed, unless note_use() has come first."""
    finalizer: Any = weakref.finalize(optimizer, action)
    finalizer.atexit = False
    _unused[reducer_of(optimizer)] = finalizer


def note_use(optimizer: Any) -> None:
    """Notes that a distributed optimizer has been given a model or gradients."""
    if finalizer := _unused.pop(reducer_of(optimizer), None):
        finalizer.detach()


def _reduce(
    optimizer: Any,
    variables: Sequence[Any],
    gradients: Sequence[Any],
    scale: Any,
    applies: bool,
    values: Sequence[Any] = (),
) -> tuple[Any, list[Any]]:
    """Does reduce_pass() with the optimizer that DistributedOptimizer() has returned."""
    note_use(optimizer)
    reducer, inner = reducer_of(optimizer), getattr(optimizer, "inner_optimizer", None)
    owner = inner if isinstance(inner, Distributed) and reducer_of(inner) is reducer else optimizer
    return reduce_pass(reducer, owner._allreduce, variables, gradients, scale, applies, values)


def _when(optimizer: Any, is_due: Any, then: Any, otherwise: Any) -> Any:
    """Applies a step if it is due. It returns what `then` does only if that is certain."""
    if is_due is True:
        return then()
    bridge_of(package_of(optimizer)).when(is_due, then, otherwise)
    return optimizer.iterations


class Distributed(Reducing):
    """The first base class of every distributed optimizer."""

    _horovod_options: Options
    _horovod_base: Any  # the class that it had before

    def register_local_var(self, var: Any) -> None:
        """Leaves a variable to each rank: its gradient is not reduced."""
        reducer_of(self).local.add(source_of(var))

    def statistics(self) -> dict[str, int]:
        """Returns this rank's totals of steps, sent_bytes and dense_bytes."""
        return reducer_of(self).statistics()

    @without_autograph
    def apply_gradients(self: Any, grads_and_vars: Any, *arguments: Any, **options: Any) -> Any:
        def apply(pairs: Any) -> Any:
            return self._horovod_base.apply_gradients(self, pairs, *arguments, **options)

        with _within("applying") as is_outermost:
            if not is_outermost:
                return apply(grads_and_vars)
            gradients, variables = _unzipped(grads_and_vars)
            is_due, reduced = self._horovod_reduce(variables, gradients, True)
            pairs = list(zip(reduced, variables))
            return _when(self, is_due, lambda: apply(pairs), self._horovod_instead_of_step())

    def _horovod_reducer(self) -> Reducer:
        return reducer_of(self)

    def _horovod_bridge(self) -> Any:
        return bridge_of(package_of(self))


def has_distributed_part(optimizer: Any) -> bool:
    """Returns whether an optimizer is distributed, or keeps one that is, as MultiOptimizer does."""
    parts = [optimizer, *getattr(optimizer, "optimizers", ()), *vars(optimizer).values()]
    return any(isinstance(part, Distributed) for part in parts)


class _OfKeras3(Distributed):
    """Reduces in apply(), apply_gradients() and stateless_apply()."""

    def __deepcopy__(self: Any, memo: Any = None) -> Any:
        """Keras copies an optimizer by saving and loading it, which gives the plain one."""
        load, arguments = self.__reduce__()
        copied = load(*arguments)
        distribute(copied, new_reducer(self, self._horovod_options))
        return copied

    __copy__ = __deepcopy__

    def _horovod_reduce(self: Any, variables: Any, gradients: Any, applies: bool) -> Any:
        return _reduce(self, variables, gradients, self.scale_loss(1.0), applies)

    def _horovod_instead_of_step(self) -> Callable[[], Any]:
        return lambda: None

    @without_autograph
    def apply(self: Any, grads: Any, trainable_variables: Any = None) -> Any:
        apply = self._horovod_base.apply
        with _within("applying") as is_outermost:
            if not is_outermost or (trainable_variables is None and not self.built):
                return apply(self, grads, trainable_variables)
            given = (
                self._trainable_variables if trainable_variables is None else trainable_variables
            )
            variables = list(given)
            is_due, reduced = self._horovod_reduce(variables, list(grads), True)
            return _when(self, is_due, lambda: apply(self, reduced, variables), lambda: None)

    def stateless_apply(
        self: Any, optimizer_variables: Any, grads: Any, trainable_variables: Any
    ) -> Any:
        def apply(gradients: Any) -> Any:
            return self._horovod_base.stateless_apply(
                self, optimizer_variables, gradients, trainable_variables
            )

        keras = package_of(self)
        with _within("applying") as is_outermost:
            if not is_outermost or not self.built:
                return apply(grads)
            with keras.StatelessScope(state_mapping=list(zip(self.variables, optimizer_variables))):
                scale = self.scale_loss(1.0)
            variables, values = self._trainable_variables, list(trainable_variables)
            is_due, reduced = _reduce(self, variables, list(grads), scale, True, values)
            if is_due is True:
                return apply(reduced)
            return keras.ops.cond(
                is_due,
                lambda: tuple(map(list, apply(reduced))),
                lambda: (list(trainable_variables), list(optimizer_variables)),
            )


class _OfKeras2(Distributed):
    """Reduces in apply_gradients() of tf-keras.

    As in Horovod, compute_gradients() returns reduced gradients, which a program may then clip.
    """

    def _horovod_reduce(self: Any, variables: Any, gradients: Any, applies: bool) -> Any:
        """A LossScaleOptimizer has removed its scale, without which fp16 would round to zero."""
        if not hasattr(self, "get_scaled_loss"):
            return _reduce(self, variables, gradients, 1.0, applies)
        scale = self.loss_scale
        is_due, reduced = _reduce(self, variables, scaled(gradients, scale), scale, applies)
        return is_due, scaled(reduced, 1 / scale)

    def _horovod_instead_of_step(self: Any) -> Callable[[], Any]:
        iterations = self.iterations  # In Horovod it counts backward passes.
        return lambda: iterations.assign_add(1)

    @without_autograph
    def compute_gradients(self: Any, loss: Any, var_list: Any, tape: Any = None) -> Any:
        return self._compute_gradients(loss, var_list, tape=tape)

    @without_autograph
    def _compute_gradients(
        self: Any, loss: Any, var_list: Any, grad_loss: Any = None, tape: Any = None
    ) -> Any:
        base = self._horovod_base
        with _within("computing") as is_outermost:
            if hasattr(base, "compute_gradients") and grad_loss is None:
                pairs = base.compute_gradients(self, loss, var_list, tape=tape)
            else:
                pairs = base._compute_gradients(self, loss, var_list, grad_loss, tape=tape)
        if not is_outermost or self._horovod_options.passes > 1:
            return pairs
        gradients, variables = _unzipped(pairs)
        return list(zip(self._horovod_reduce(variables, gradients, False)[1], variables))

    @property
    def _agg_helper(self) -> Any:
        """Programs for Horovod read the number of accumulated passes from its `counter`."""
        if self._horovod_options.passes == 1:
            return None
        counter = self._horovod_bridge().to_tensor(reducer_of(self).passes)
        return types.SimpleNamespace(counter=counter)


def _get_gradients(self: Any, loss: Any, params: Any) -> Any:
    """Does for a graph of TensorFlow 1 what compute_gradients() does."""
    with _within("computing") as is_outermost:
        gradients = self._horovod_base.get_gradients(self, loss, params)
    if not is_outermost or self._horovod_options.passes > 1:
        return gradients
    return self._horovod_reduce(list(params), list(gradients), False)[1]


class _Variables(list[Any]):
    """A list that may be called. Programs for Horovod write `variables` and `variables()`."""

    def __call__(self) -> _Variables:
        return self


def _variables(self: Any) -> _Variables:
    found = self._horovod_base.variables.__get__(self)
    return _Variables(found() if callable(found) else found)


def _unzipped(pairs: Any) -> tuple[list[Any], list[Any]]:
    """Returns the gradients and the variables of an iterable of pairs."""
    pairs = list(pairs)
    return [gradient for gradient, _ in pairs], [variable for _, variable in pairs]


def _update_step(self: Any, *arguments: Any, **options: Any) -> Any:
    """Refuses a program's own call of update_step(), which would apply a local gradient."""
    if not getattr(_inside, "applying", False) and not reducer_of(self).is_alone():
        raise ValueError(
            "update_step() does not average its gradient, so the replicas would diverge: call "
            "apply_gradients() of the DistributedOptimizer"
        )
    return self._horovod_base.update_step(self, *arguments, **options)


def _in_phase(phase: str, method: Any) -> Any:
    """Returns `method` as one that runs within a phase."""

    def within(*arguments: Any, **options: Any) -> Any:
        with _within(phase):
            return method(*arguments, **options)

    return without_autograph(within)


# The first two leave the reduction to apply_gradients(), and the others may call update_step(). A
# SavedModel traces the third again, and tf.distribute runs the last in another thread.
_PHASES = {
    "minimize": "computing",
    "get_updates": "computing",
    "_update_step": "applying",
    "_distributed_tf_update_step": "applying",
}


def distribute(optimizer: Any, reducer: Reducer) -> None:
    """Makes `optimizer` reduce its gradients with `reducer`, in place of any earlier one."""
    base: Any = getattr(type(optimizer), "_horovod_base", type(optimizer))
    mixin = _OfKeras3 if hasattr(base, "stateless_apply") else _OfKeras2
    package, options = package_of(optimizer), reducer.options
    members = {
        "__module__": "horovod._keras",  # Libraries know a distributed optimizer by it.
        "_horovod_base": base,
        "_horovod_options": options,
        "process_set": options.process_set,
        "scale_local_gradients": options.scale_local_gradients,
    }
    for name, method in ("update_step", _update_step), ("get_gradients", _get_gradients):
        if hasattr(base, name):
            members[name] = without_autograph(method)
    for name, phase in _PHASES.items():
        if hasattr(base, name):
            members[name] = _in_phase(phase, getattr(base, name))
    if package.backend.backend() == "tensorflow":  # JAX would take the list for one leaf.
        members["variables"] = property(_variables)
    # Keras's older formats save a class by its name. So a file holds the plain optimizer.
    kind = type(base)(package.utils.get_registered_name(base), (mixin, base), members)
    object.__setattr__(optimizer, "__class__", kind)
    _reducers[optimizer] = reducer
