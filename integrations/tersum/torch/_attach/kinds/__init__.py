"""Has one class for each framework. No other code here asks which framework a model has."""

from __future__ import annotations

from typing import Any

from .base import Kind, Listeners, is_first_rank
from .ddp import Ddp
from .deepspeed import DeepSpeed
from .fsdp1 import Fsdp1
from .fsdp2 import Fsdp2

__all__ = ["KINDS", "Kind", "Listeners", "is_first_rank", "kind_of"]

KINDS: tuple[type[Kind], ...] = (Ddp, Fsdp1, Fsdp2, DeepSpeed)


def kind_of(model: Any) -> Kind:
    """Returns the reading of a model. It keeps the model alive, so do not store it."""
    for kind in KINDS:
        if kind.wraps(model):
            return kind(model)
    return Kind(model)
