"""Makes an optimizer of Keras reduce its gradients, whichever of its methods gets them.

The optimizer gets a subclass of its own class. Its Reducer is kept outside, where Keras does not
look for things to save.
"""

from __future__ import annotations

import contextlib
import threading
import types
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

from .._bridges import without_autograph
from .._host.options import Options
from .._host.reducer import Reducer
from .._host.sources import known_source, source_of
from ._backend import bridge_of, package_of

_reducers: weakref.WeakKeyDictionary[Any, Reducer] = weakref.WeakKeyDictionary()
_inside = threading.local()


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


def _new_reducer(optimizer: Any) -> Reducer:
    to_tensor = bridge_of(package_of(optimizer)).to_tensor
    return Reducer(optimizer._horovod_options, to_tensor, is_tape=False)


def has_muon(optimizer: Any) -> bool:
    """Returns whether an optimizer, or the one in a LossScaleOptimizer, is named after Muon."""
    kinds = type(getattr(optimizer, "inner_optimizer", optimizer)).__mro__
    return any("muon" in kind.__name__.lower() for kind in kinds)


def reducer_of(optimizer: Any) -> Reducer:
    """Returns a distributed optimizer's Reducer. A copy of the optimizer gets a new one."""
    if optimizer not in _reducers:
        _reducers[optimizer] = _new_reducer(optimizer)
    return _reducers[optimizer]


def _reduce(
    optimizer: Any,
    variables: Sequence[Any],
    gradients: Sequence[Any],
    scale: Any,
    applies: bool,
    values: Sequence[Any] | None = None,
) -> tuple[Any, list[Any]]:
    """Returns whether the step has had all its backward passes, and the reduced gradients.

    values: the tensors that stand for the variables in a stateless call.
    """
    reducer = reducer_of(optimizer)
    if len(gradients) != len(variables):
        raise ValueError(f"there are {len(gradients)} gradients for {len(variables)} variables")
    is_alone = reducer.is_alone(map(known_source, variables))
    if not variables or (is_alone and reducer.options.passes == 1):
        return True, list(gradients)
    bridge = bridge_of(package_of(optimizer))
    is_due, reduced = bridge.reduce(
        reducer, variables, values or variables, gradients, scale, applies
    )
    return reducer.options.passes == 1 or is_due, reduced


def _when(optimizer: Any, is_due: Any, then: Any, otherwise: Any) -> Any:
    """Applies a step if it is due. It returns what `then` does only if that is certain."""
    if is_due is True:
        return then()
    bridge_of(package_of(optimizer)).when(is_due, then, otherwise)
    return optimizer.iterations


class Distributed:
    """The first base class of every distributed optimizer."""

    _horovod_options: Options
    _horovod_base: Any  # the class that it had before

    def register_local_var(self, var: Any) -> None:
        """Leaves a variable to each rank: its gradient is not reduced."""
        reducer_of(self).local.add(source_of(var))

    def statistics(self) -> dict[str, int]:
        """Returns this rank's totals of steps, sent_bytes and dense_bytes."""
        return reducer_of(self).statistics()


class _OfKeras3(Distributed):
    """Reduces in apply(), apply_gradients() and stateless_apply()."""

    def __deepcopy__(self: Any, memo: Any = None) -> Any:
        """Keras copies an optimizer by saving and loading it, which gives the plain one."""
        load, arguments = self.__reduce__()
        copied = load(*arguments)
        distribute(copied, _new_reducer(self))
        return copied

    __copy__ = __deepcopy__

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
            is_due, reduced = _reduce(self, variables, list(grads), self.scale_loss(1.0), True)
            return _when(self, is_due, lambda: apply(self, reduced, variables), lambda: None)

    @without_autograph
    def apply_gradients(self: Any, grads_and_vars: Any, *arguments: Any, **options: Any) -> Any:
        def apply(pairs: Any) -> Any:
            return self._horovod_base.apply_gradients(self, pairs, *arguments, **options)

        with _within("applying") as is_outermost:
            if not is_outermost:
                return apply(grads_and_vars)
            gradients, variables = _unzipped(grads_and_vars)
            is_due, reduced = _reduce(self, variables, gradients, self.scale_loss(1.0), True)
            return _when(self, is_due, lambda: apply(list(zip(reduced, variables))), lambda: None)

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
    """Reduces in apply_gradients() of tf-keras, whose gradients no longer have the loss scale.

    As in Horovod, compute_gradients() returns reduced gradients, which a program may then clip.
    """

    @without_autograph
    def apply_gradients(self: Any, grads_and_vars: Any, *arguments: Any, **options: Any) -> Any:
        def apply(pairs: Any) -> Any:
            return self._horovod_base.apply_gradients(self, pairs, *arguments, **options)

        with _within("applying") as is_outermost:
            if not is_outermost:
                return apply(grads_and_vars)
            gradients, variables = _unzipped(grads_and_vars)
            is_due, reduced = _reduce(self, variables, gradients, 1.0, True)
            iterations = self.iterations  # In Horovod it counts backward passes.
            pairs = list(zip(reduced, variables))
            return _when(self, is_due, lambda: apply(pairs), lambda: iterations.assign_add(1))

    @without_autograph
    def minimize(self: Any, *arguments: Any, **options: Any) -> Any:
        with _within("computing"):  # It leaves the reduction to apply_gradients().
            return self._horovod_base.minimize(self, *arguments, **options)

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
        return list(zip(_reduce(self, variables, gradients, 1.0, False)[1], variables))

    @property
    def _agg_helper(self) -> Any:
        """Programs for Horovod read the number of accumulated passes from its `counter`."""
        counter = bridge_of(package_of(self)).to_tensor(reducer_of(self).passes)
        return types.SimpleNamespace(counter=counter)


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


def _as_applying(method: Any) -> Any:
    """Returns `method` as one that may call update_step()."""

    def applying(*arguments: Any, **options: Any) -> Any:
        with _within("applying"):
            return method(*arguments, **options)

    return without_autograph(applying)


def distribute(optimizer: Any, reducer: Reducer) -> None:
    """Makes `optimizer` reduce its gradients with `reducer`, in place of any earlier one."""
    base: Any = getattr(type(optimizer), "_horovod_base", type(optimizer))
    mixin = _OfKeras3 if hasattr(base, "stateless_apply") else _OfKeras2
    # Keras saves a class by its module and name. So a file holds the plain optimizer.
    name = package_of(optimizer).utils.get_registered_name(base)
    members = {"__module__": base.__module__, "_horovod_base": base}
    if hasattr(base, "update_step"):
        members["update_step"] = without_autograph(_update_step)
    # A SavedModel traces the first again, and tf.distribute runs the second in another thread.
    for caller in "_update_step", "_distributed_tf_update_step":
        if hasattr(base, caller):
            members[caller] = _as_applying(getattr(base, caller))
    kind = type(base)(name, (mixin, base), {**members, "_horovod_options": reducer.options})
    object.__setattr__(optimizer, "__class__", kind)
    _reducers[optimizer] = reducer
