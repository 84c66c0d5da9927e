"""Provides picklable hooks, and records the order in which a forward pass uses parameters."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.nn import Module


class Hook:
    """Wraps a function that a model stores as a hook. In copies and pickles it does nothing."""

    def __init__(self, function: Callable[..., Any] | None = None) -> None:
        self.function = function

    def __call__(self, *arguments: Any) -> Any:
        """Calls the wrapped function and returns its result, or returns None without one."""
        return self.function and self.function(*arguments)

    def remover(self, handle: Any) -> Callable[[], None]:
        """Returns a function that removes the hook, also from a call that has begun.

        It does not keep the hook alive, so the owner of the hook's function may store it.

        handle: What the module has returned when the hook was registered.
        """
        reference = weakref.ref(self)

        def remove() -> None:
            """Empties the hook too, since a running call has its own list of hooks."""
            if (hook := reference()) is not None:
                hook.function = None
            handle.remove()

        return remove

    def __deepcopy__(self, _: Any) -> Hook:
        """Returns an empty hook, which does nothing."""
        return Hook()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as a function that ignores its arguments, and loads where Tersum is missing."""
        return getattr, (contextlib.nullcontext(), "__exit__")


def weakly(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a bound method without keeping its object alive.

    The wrapper takes only positional arguments. Once the object is gone, it just returns None.
    """
    reference = weakref.WeakMethod(method)
    return lambda *arguments: (living := reference()) and living(*arguments)


def hookable_modules(root: Module) -> list[Module]:
    """Returns `root` and all its submodules, except TorchScript ones, which take no hooks."""
    scripted = getattr(torch.jit, "ScriptModule", ())
    return [module for module in root.modules() if not isinstance(module, scripted)]


class Order:
    """Records the order in which a forward pass calls modules, and so needs their parameters."""

    def __init__(self, root: Module) -> None:
        """Starts to record, with a forward pre-hook on `root` and on each of its submodules."""
        self._root, self.has_begun = root, False
        self._places = {root: 0}
        self.needed: dict[Module, list[torch.Tensor]] = {}  # end() fills it by first_users().
        self._hooks = [
            module.register_forward_pre_hook(Hook(self._call)) for module in hookable_modules(root)
        ]

    def _call(self, module: Module, _: Any) -> None:
        """Records a module's position at its first call, except while it is being compiled.

        This is the forward pre-hook of every module.
        """
        if not torch.compiler.is_compiling():  # compiled modules count as part of their parent
            self._places.setdefault(module, len(self._places))

    def begin_training(self) -> None:
        """Announces a forward pass with gradients. Only the first call has an effect.

        It forgets the order recorded so far, which came from evaluation.
        """
        if not self.has_begun:
            self.has_begun, self._places = True, {self._root: 0}

    def end(self) -> None:
        """Removes the hooks and fills `needed`, unless that is done."""
        for hook in self._hooks:
            hook.remove()
        self._hooks = []
        self.needed = self.needed or first_users(self._root, list(self._places))


def first_users(root: Module, called: list[Module]) -> dict[Module, list[torch.Tensor]]:
    """Maps each of the `called` modules to the parameters that it is the first to use.

    `called` is in call order, and begins with `root`. The parameters of a module that was not
    called go to its nearest ancestor that was. A tied parameter is listed only once.
    """
    places = {module: place for place, module in enumerate(called)}
    first: dict[torch.Tensor, int] = {}
    waiting = [(root, 0)]
    while waiting:
        module, around = waiting.pop()
        place = places.get(module, around)
        for own in module.parameters(recurse=False):
            first[own] = min(first.get(own, place), place)
        waiting += [(child, place) for child in reversed(list(module.children()))]
    needed: list[list[torch.Tensor]] = [[] for _ in called]
    for parameter, place in first.items():
        needed[place].append(parameter)
    return dict(zip(called, needed))
