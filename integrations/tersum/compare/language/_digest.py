"""Hashes what a user's task loads: python -m tersum.compare.language._digest '{"model": ...}'"""

from __future__ import annotations

import hashlib
import json
import pickle
import random
import sys
from types import FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch

from .._job import MARK
from ._task import Task, load_task


class _ByValue(pickle.Pickler):
    """Pickles tensors by their values alone, since PyTorch's pickles name addresses in memory."""

    def persistent_id(self, value: Any) -> Any:
        """Returns what stands for a tensor or function, and None for anything else."""
        if isinstance(value, FunctionType):
            return value.__qualname__
        if not isinstance(value, torch.Tensor):
            return None
        dense = value.detach().cpu().to_dense().contiguous()
        values = hashlib.sha256(dense.reshape(-1).view(torch.uint8).numpy().data)
        return f"{dense.dtype} {tuple(dense.shape)} {values.hexdigest()}"


def _seed() -> None:
    random.seed(0)
    np.random.seed(0)
    torch.manual_seed(0)


def digest_of(task: Task, steps: int) -> str:
    """Returns a short hash of the first weights, `steps` batches, and all held-out batches."""
    digest = hashlib.sha256()

    def add(value: Any) -> None:
        _ByValue(SimpleNamespace(write=digest.update)).dump(value)

    _seed()
    add(list(task.model().state_dict().values()))
    generator = torch.Generator().manual_seed(0)
    for _ in range(steps):
        add(task.batch(generator))
    for split in "validation", "test":
        for batch in task.held_out(split):
            add(batch)
    return digest.hexdigest()[:8]


def main() -> None:
    """Prints the hash of the task that sys.argv[1] describes, or its failure, as JSON."""
    job = json.loads(sys.argv[1])
    try:
        _seed()
        event = {"digest": digest_of(load_task(job["model"], None), job["steps"])}
    except Exception as error:
        print("\n" + MARK + json.dumps({"failure": f"{type(error).__name__}: {error}"}), flush=True)
        raise
    print("\n" + MARK + json.dumps(event), flush=True)


if __name__ == "__main__":
    main()
