"""Starts Horovod's jobs: run() does so from a program, and launch.py from the command line."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

from . import _options

_USED = """hostfile ssh_port ssh_identity_file start_timeout output_filename network_interface
    network_interfaces""".split()
_NEEDLESS = ("use_gloo", "verbose", "disable_cache")


def run(
    func: Callable[..., Any],
    args: tuple[Any, ...] = (),
    kwargs: dict[str, Any] | None = None,
    num_proc: int = 1,
    hosts: str | None = None,
    executable: str | None = None,
    np: int | None = None,
    **others: Any,
) -> list[Any]:
    """Calls func(*args, **kwargs) on `num_proc` ranks of a new job, and returns their results.

    `hosts` and `others`, such as `ssh_port`, are the options of horovodrun. Other hosts must share
    the current directory, through which the call and its results travel. `executable` is the
    ranks' Python, and `np` an older name of `num_proc`. The job is never elastic. Raises
    subprocess.CalledProcessError if it fails.
    """
    ranks = np or num_proc
    options = {name: others.pop(name, None) for name in _USED}
    ignored = [name for name, value in others.items() if value and name not in _NEEDLESS]
    if ignored:
        warnings.warn(f"run() ignores {', '.join(ignored)}", stacklevel=2)
    options.update(hosts=hosts or None, num_proc=ranks)
    command, variables, _ = _options.translate(options)
    package = str(Path(__file__).absolute().parents[3])
    path = [variables.get("PYTHONPATH"), *sys.path, package]
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, path))
    may_be_remote = hosts or options["hostfile"]
    parent = os.getcwd() if may_be_remote and os.access(".", os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix=".horovod-run-", dir=parent) as folder:
        Path(folder, "call").write_bytes(_serialize((func, args, kwargs or {})))
        code = f"from {__name__} import _run_rank; _run_rank({folder!r})"
        subprocess.run(
            [*command, executable or sys.executable, "-c", code], env=variables, check=True
        )
        return [pickle.loads(Path(folder, str(rank)).read_bytes()) for rank in range(ranks)]


def _serialize(value: Any) -> bytes:
    """Pickles with cloudpickle, which also knows the main script's functions."""
    import cloudpickle  # type: ignore[import-untyped, import-not-found, unused-ignore]

    return bytes(cloudpickle.dumps(value))


def _run_rank(folder: str) -> None:
    """Makes the call that lies in `folder`, and leaves this rank's result there."""
    if not os.path.isdir(folder):
        sys.exit(
            f"horovod.run(): this host does not see {folder}. Start the program in a directory "
            "that all hosts share and you may write to, or use horovodrun"
        )
    func, args, kwargs = pickle.loads(Path(folder, "call").read_bytes())
    result = _serialize(func(*args, **kwargs))
    Path(folder, os.environ["TERSUM_RANK"]).write_bytes(result)
