"""The state of a training that is under way, in a file for each rank."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

SHARE = 0.05  # of the time, at most, goes into saving


class Checkpoints:
    """All calls are collective. A stop at any moment leaves one step that all ranks have saved."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._not_before = 0.0

    def _file(self, step: int, rank: int) -> Path:
        return self._folder / f"{rank}-{step}.pt"

    def _own_steps(self) -> list[int]:
        return [int(f.stem.split("-")[1]) for f in self._folder.glob(f"{dist.get_rank()}-*.pt")]

    def _keep_only(self, step: int) -> None:
        dist.barrier()
        for other in set(self._own_steps()) - {step}:
            self._file(other, dist.get_rank()).unlink()

    def load(self) -> dict[str, Any] | None:
        """This rank's newest state that all ranks have."""
        ranks = range(dist.get_world_size())
        whole = (s for s in self._own_steps() if all(self._file(s, r).exists() for r in ranks))
        step = max(whole, default=0)
        self._keep_only(step)
        return torch.load(self._file(step, dist.get_rank()), map_location="cpu") if step else None

    def is_due(self) -> bool:
        due = torch.tensor(int(time.monotonic() >= self._not_before))
        dist.broadcast(due, 0)
        return bool(due)

    def save(self, step: int, state: dict[str, Any]) -> None:
        begin = time.monotonic()
        self._folder.mkdir(parents=True, exist_ok=True)
        unfinished = self._folder / f"{dist.get_rank()}.part"
        with unfinished.open("wb") as file:
            torch.save(state, file)
            file.flush()
            os.fsync(file.fileno())
        unfinished.replace(self._file(step, dist.get_rank()))
        self._keep_only(step)
        self._not_before = begin + (time.monotonic() - begin) / SHARE
