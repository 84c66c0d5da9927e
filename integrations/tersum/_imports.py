"""Runs a callback once a module is imported, without importing it or any other part of Tersum."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


class _Watch:
    """An import finder and loader that runs a callback after one module has been imported."""

    def __init__(self, name: str, call: Callable[[], object]) -> None:
        """Will run call() after module `name` is imported, if this object is in sys.meta_path."""
        self._name, self._call = name, call
        self._loader: Any = None
        self._is_searching = False

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Returns the watched module's real spec with this object as its loader, and else None.

        The callback does not run yet, because programs also call this to see what is installed.
        """
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        if spec is not None and spec.loader is not None:
            self._loader, spec.loader = spec.loader, self  # type: ignore[assignment]
        return spec

    def __getattr__(self, name: str) -> Any:
        """Returns the attribute of the module's real loader."""
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        """Executes the module with its real loader, and then runs the callback.

        Before the callback, it removes this object from sys.meta_path. The callback is skipped if
        it has run already, or was cancelled.
        """
        if module.__spec__ is not None:
            module.__spec__.loader = module.__loader__ = self._loader
        self._loader.exec_module(module)
        if self in sys.meta_path:
            sys.meta_path.remove(self)
            self._call()


def after_import(name: str, call: Callable[[], object]) -> Callable[[], None]:
    """Runs `call` once module `name` is imported, or now if it is. Returns a function to cancel."""
    watch = _Watch(name, call)
    if name in sys.modules:
        call()
    else:
        sys.meta_path.insert(0, watch)
    return lambda: sys.meta_path.remove(watch) if watch in sys.meta_path else None
