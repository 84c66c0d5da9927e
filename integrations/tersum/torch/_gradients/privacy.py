"""Keeps lossy compression away from gradients to which Opacus has not yet added its noise.

Differential privacy relies on a bound on how much one sample changes the sum of the clipped
gradients. A compressor's error grows with that sum, so compressing it breaks the bound.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from typing import Any

from ... import _optimizers, _torch_private
from .._frameworks import all_parameters, framework_of
from .rules import Choice

REASON = (
    "Opacus adds its noise only after the gradients are reduced, so lossy compression would break "
    "the model's differential privacy guarantee"
)
# These optimizers take the clipped sum from .grad. The others overwrite .grad in step().
_USE_REDUCED_GRADIENTS = {"DPOptimizerFastGradientClipping", "DistributedPerLayerOptimizer"}


def _dp_optimizers(parameters: list[Any]) -> list[Any]:
    """Returns the known Opacus optimizers that update any of the parameters."""
    base = sys.modules["opacus.optimizers"].DPOptimizer
    known = [one for one in _optimizers.living(with_wrappers=True) if isinstance(one, base)]
    return _optimizers.optimizers_of(parameters, known)


def is_at_risk(model: Any, choice: Choice) -> bool:
    """Returns whether compressing the model's gradients would break its privacy guarantee.

    Under DDP, most Opacus optimizers discard the reduced gradients, add the noise to their own
    sums, and all-reduce those. That is safe unless a residual reaches the update later.
    """
    if "opacus.optimizers" not in sys.modules or choice.is_dense:
        return False
    private = list(filter(_optimizers.is_private, all_parameters(model)))
    if not private:
        return False
    if not framework_of(model).is_replicated or choice.can_keep_state:
        return True
    if not _dp_optimizers(private):
        _optimizers.search()
    classes = {base.__name__ for one in _dp_optimizers(private) for base in type(one).__mro__}
    return not classes or not classes.isdisjoint(_USE_REDUCED_GRADIENTS)


def check(model: Any, choice: Choice) -> None:
    """Raises ValueError if is_at_risk() is true."""
    if is_at_risk(model, choice):
        raise ValueError(f'{REASON}. Use the compressor "none" without rules, which is lossless')


def checker_of(model: Any, choice: Choice) -> Callable[[], None]:
    """Returns a function that calls check() once in each backward pass.

    A program may call make_private() after compress().
    """
    reference, checked_pass = weakref.ref(model), None

    def check_pass() -> None:
        nonlocal checked_pass
        if checked_pass != _torch_private.backward_pass() and (alive := reference()) is not None:
            check(alive, choice)
            checked_pass = _torch_private.backward_pass()

    return check_pass
