"""Names the settings of a job that slow it down, and that only its user can change."""

from __future__ import annotations

import os
from typing import Any

from .._frameworks import framework_of

_QUEUES = "CUDA_DEVICE_MAX_CONNECTIONS"


def lines_for(model: Any, on_gpus: bool) -> list[str]:
    """Returns a line for each such setting of a trained model that Tersum takes over."""
    lines = framework_of(model).advice()
    if on_gpus and os.environ.get(_QUEUES, "").strip() == "1":
        harm = f"{_QUEUES}=1 makes Tersum's kernels wait for the model's kernels"
        lines.append(f"{harm}: unset it if the job uses only data parallelism")
    return lines
