"""Keeps torch.compile() from compiling Tersum's functions.

While a compiled function runs, PyTorch compiles each Python function that is called between its
graphs. That includes Tersum's patches, and its hooks in a backward pass.
"""

from __future__ import annotations

import sys
from types import CodeType, FunctionType

from .._patches import hide_from_compiler

_COMPILED = "tersum.torch._optim"  # A program may want to compile the step of these optimizers.
_hidden: dict[str, int] = {}  # how many globals each module had when it was hidden


def hide_package() -> None:
    """Hides all functions of the modules that Tersum has imported so far, but not their callees.

    Call it after each lazy import. It skips the modules that it has seen before.
    """
    names = {name for name in list(sys.modules) if name.partition(".")[0] == "tersum"}
    names -= {name for name in names if name.startswith(_COMPILED)}
    sizes = {name: len(vars(sys.modules[name])) for name in names}
    new = [name for name in names if _hidden.get(name) != sizes[name]]
    _hidden.update(sizes)
    waiting = [value for name in new for value in vars(sys.modules[name]).values()]
    classes = set()
    while waiting:
        one = waiting.pop()
        if isinstance(one, CodeType):
            hide_from_compiler(one)
            waiting += one.co_consts
        elif isinstance(one, FunctionType):
            waiting.append(getattr(one, "__wrapped__", None))
            if one.__globals__.get("__name__") in names:
                waiting.append(one.__code__)
        elif isinstance(one, property):
            waiting += [one.fget, one.fset]
        elif isinstance(one, (staticmethod, classmethod)):
            waiting.append(one.__func__)
        elif isinstance(one, type) and one.__module__ in names and one not in classes:
            classes.add(one)
            waiting += vars(one).values()
