"""Where results collect, from one command to the next."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .._job import Failure
from ._methods import Run, Training


class Folder:
    """Its trainings with these settings. Those with other settings stay as they are."""

    def __init__(self, path: Path, settings: dict[str, Any]) -> None:
        self.path, self.settings = path, settings
        self._file = path / "runs.jsonl"

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        self.path.mkdir(parents=True, exist_ok=True)
        with self._file.open("a", encoding="utf-8") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise Failure(
                    f"another comparison works in {self.path}: wait, or give another --output"
                ) from None
            yield

    def runs(self) -> list[Run]:
        found = {}
        for line in self._file.read_text(encoding="utf-8").splitlines():
            with contextlib.suppress(json.JSONDecodeError):  # cut off by a stop: trained again
                run = json.loads(line)
                if run["settings"] == self.settings:
                    found[Training.of(run)] = run
        return list(found.values())

    def add(self, run: Run) -> None:
        """A training that has ended, and needs its checkpoints no more."""
        is_cut_off = self._file.read_bytes()[-1:] not in (b"", b"\n")
        with self._file.open("a", encoding="utf-8") as file:
            file.write("\n" * is_cut_off + json.dumps({**run, "settings": self.settings}) + "\n")
        shutil.rmtree(self.checkpoints(Training.of(run)), ignore_errors=True)

    def checkpoints(self, training: Training) -> Path:
        name = json.dumps([self.settings, training], sort_keys=True).encode()
        return self.path / f"checkpoints-{hashlib.sha256(name).hexdigest()[:12]}"
