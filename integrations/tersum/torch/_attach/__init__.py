"""Takes models over on behalf of TERSUM_AUTO, the launcher or a framework's adapter.

docs/design/attaching.md describes how: start with the table in states.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from . import driver
from .attachment import Attachment, attachment_of
from .policy import Options, Policy

__all__ = ["Attachment", "Options", "Policy", "attach", "attachment_of"]


def attach(model: Any, optimizers: Sequence[Any], options: Options) -> Attachment:
    """Applies compress() or sync() to a DDP, FSDP or DeepSpeed model, and returns its Attachment.

    It is collective. If the model has one already, that gets these optimizers and is returned, or
    ValueError is raised if its options differ from `options`.
    """
    driver.take_over(model, Policy(options), optimizers)
    made = attachment_of(model)
    assert made is not None
    return made
