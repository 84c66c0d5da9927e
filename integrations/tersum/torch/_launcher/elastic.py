"""elastic() with the addresses that tersum-run --elastic gives a rank."""

from __future__ import annotations

import functools
import os
from typing import Any

from .. import _elastic


@functools.wraps(_elastic.elastic)
def elastic(*arguments: Any, **options: Any) -> _elastic.Job:
    """Arguments beat the variables."""
    for name in ("listen", "join"):
        options[name] = options.get(name) or os.environ.get(f"TERSUM_ELASTIC_{name.upper()}", "")
    return _elastic.elastic(*arguments, **options)
