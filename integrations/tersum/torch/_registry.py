"""Lists the open reducers, elastic jobs, results of sync() and DeMo optimizers of this process.

Each of these features must know of the others. This module lets it ask without importing them.
"""

from __future__ import annotations

import weakref
from typing import Any

jobs: list[Any] = []  # the elastic jobs, until they are closed
syncs: weakref.WeakSet[Any] = weakref.WeakSet()  # the open results of sync(), outside any job
demos: weakref.WeakSet[Any] = weakref.WeakSet()  # the open DeMo optimizers
# The Reducers outside any job. The value is True if the options are those of compress(model) alone.
reducers: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()


def job_of(model: Any) -> Any:
    """Returns the model's open elastic job, or None. The model may be compiled or wrapped."""
    return next((job for job in jobs if job._trains(model)), None)
