"""Carries gradients from a framework to the reducer and back, eagerly or from a compiled program.

The module of each backend has the same reduce(), and imports only its own framework.
"""

from __future__ import annotations

from typing import Any, TypeVar

LOSS_SCALE = "_horovod_loss_scale"  # the attribute of a scaled loss that holds its scale
XLA_REFUSAL = (
    "Horovod's calls on Tersum cannot be compiled by XLA: pass jit_compile=False to compile() or "
    "to the tf.function that makes them. A function with jit_compile=True may still hold the model"
)

_Function = TypeVar("_Function")


def without_autograph(function: _Function) -> _Function:
    """Keeps tf.function from rewriting `function` and what it calls, as for Keras's code."""
    marked: Any = function
    marked.autograph_info__ = None
    return function
