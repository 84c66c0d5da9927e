"""Keeps torch.compile() from compiling Tersum's functions.

While a compiled function runs, PyTorch compiles each Python function that is called between its
graphs. That includes Tersum's patches, and its hooks in a backward pass.
"""

from __future__ import annotations

import sys
from types import CodeType, FunctionType
from typing import Any, TypeVar

import torch

_Function = TypeVar("_Function")

_COMPILED = "tersum.torch._optim"  # A program may want to compile the step of these optimizers.

_hidden: set[int] = set()  # the ids of code objects and classes, which all live for good


def _skip(code: CodeType, with_callees: bool) -> None:
    """Makes PyTorch run this code as it is, unless it is inlined into a function being compiled."""
    frames: Any = torch._C._dynamo.eval_frame
    action = frames._FrameAction
    strategy = frames._FrameExecStrategy(
        action.SKIP, action.SKIP if with_callees else action.DEFAULT
    )
    frames.set_code_exec_strategy(code, strategy)


def hidden_with_callees(function: _Function) -> _Function:
    """Decorates a function, so that neither it nor what it calls is compiled by itself."""
    code: CodeType = function.__code__  # type: ignore[attr-defined]
    _hidden.add(id(code))
    _skip(code, with_callees=True)
    return function


def hide_package() -> None:
    """Hides all functions of the modules that Tersum has imported so far, but not their callees."""
    names = {name for name in list(sys.modules) if name.partition(".")[0] == "tersum"}
    names -= {name for name in names if name.startswith(_COMPILED)}
    waiting = [value for name in names for value in vars(sys.modules[name]).values()]
    while waiting:
        one = waiting.pop()
        if isinstance(one, CodeType):
            if id(one) not in _hidden:
                _hidden.add(id(one))
                _skip(one, with_callees=False)
                waiting += one.co_consts
        elif isinstance(one, FunctionType):
            waiting.append(getattr(one, "__wrapped__", None))
            if one.__globals__.get("__name__") in names:
                waiting.append(one.__code__)
        elif isinstance(one, property):
            waiting += [one.fget, one.fset]
        elif isinstance(one, (staticmethod, classmethod)):
            waiting.append(one.__func__)
        elif isinstance(one, type) and one.__module__ in names and id(one) not in _hidden:
            _hidden.add(id(one))
            waiting += vars(one).values()
