"""Finds the class through which TERSUM_AUTO and the adapters read a model of some framework."""

from __future__ import annotations

from typing import Any

from ..._frameworks import FRAMEWORKS, framework_of
from .base import Kind, Listeners, is_first_rank

__all__ = ["Kind", "Listeners", "all_kinds", "is_first_rank", "kind_of"]


def all_kinds() -> list[type[Kind]]:
    """Returns the classes of all frameworks. Each is in attach.py of its framework's folder."""
    return [framework.load("attach").KIND for framework in FRAMEWORKS]


def kind_of(model: Any) -> Kind:
    """Returns the reading of a model. It keeps the model alive, so do not store it."""
    framework = framework_of(model)
    kind: type[Kind] = framework.load("attach").KIND if framework.name else Kind
    return kind(model)
