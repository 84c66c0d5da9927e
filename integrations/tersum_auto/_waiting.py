"""Loads Tersum when a process joins a distributed job, so that other processes never load it."""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import json
import logging
import os
import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

_C10D = "torch.distributed.distributed_c10d"
_LAUNCHER = "tersum.torch._launcher"
_IMPORT_HOOK = Path(__file__).parents[1] / "tersum/_imports.py"
_OUTPUT = Path(__file__).parents[1] / "tersum/_output.py"
_PATHS = Path(__file__).parents[1] / "tersum/_paths.py"
_FURTHER = ["COMPRESSOR", "COMPRESSOR_RULES", "TORCH_WEIGHTS", "TORCH_ACCUMULATION", "TORCH_SYNC"]
_FURTHER += ["TORCH_OVERLAP", "TORCH_ALL_CALLS"]

_log = logging.getLogger("tersum")
_is_installed: list[bool] = []


def _say(words: str) -> None:
    """Writes a line, or drops it. Importing the writer by its name would load the library."""
    with contextlib.suppress(OSError):
        runpy.run_path(os.fspath(_OUTPUT))["write"](f"tersum: {words}")


def _has_peers(arguments: dict[str, Any]) -> bool:
    """Returns whether init_process_group() with these arguments may join other processes."""
    size = arguments.get("world_size")
    if size in (None, -1) and arguments.get("init_method") in (None, "env://"):
        size = os.environ.get("WORLD_SIZE")
    return str(size) != "1" and arguments.get("backend") != "fake"


def _is_asked_for() -> bool:
    """Returns whether a further variable turns something on. That is done, or else refused.

    It may load the library, so call it only in a process that has tried to start Tersum.
    """
    given = [f"TERSUM_{name}" for name in _FURTHER if os.environ.get(f"TERSUM_{name}")]
    values = (importlib.import_module("tersum._settings").variable(name) for name in given)
    return any(value not in ("", "none", "0") for value in values)


@functools.cache
def _problem_with_pytorch() -> str:
    """Returns why Tersum cannot work with this PyTorch, or "". It raises if Tersum is broken."""
    names = importlib.import_module("tersum._private_names")
    if problem := names.problem_with_pytorch():
        return str(problem)
    try:
        importlib.import_module(_LAUNCHER)
    except (AttributeError, ImportError) as error:
        if "'torch" not in str(error):
            raise
        return f"{error}, and {names.SUPPORTED}"
    return ""


def _stand_aside(problem: str) -> None:
    """Tells the other ranks through the store that this one has not loaded Tersum, and why.

    tersum/torch/_marks.py reads the mark. Without it they would take this rank for a mistake.
    """
    dist = sys.modules[_C10D]
    mark = {"backend": "", "sync": "", "compressor": "", "auto": "unfit", "unfit": problem}
    with contextlib.suppress(AttributeError, RuntimeError):  # MPI has no store.
        world = dist.group.WORLD
        store = getattr(world, "get_group_store", dist._get_default_store)()
        store.set(f"tersum/mark/{dist.get_rank()}", json.dumps(mark))
    if dist.get_rank() == 0:
        _say(f"leaves this job alone and uncompressed, because {problem}")


def _install(original: Callable[..., Any]) -> Callable[..., Any]:
    """Installs Tersum's launcher, and returns what to call in place of init_process_group()."""
    launcher = sys.modules[_LAUNCHER]
    if not _is_installed:
        launcher.install_late()
        _is_installed.append(True)  # It stays away after unpatch().
    return launcher.backends.with_replacement(original)  # type: ignore[no-any-return]


def _join(original: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Calls PyTorch's init_process_group(), which is `original`, with the launcher installed.

    If Tersum does not support this PyTorch, or fails to start, the job goes on without it. Raises
    RuntimeError if files of Tersum are missing. It joins the job even then, or the other ranks
    would wait for this one until their timeout.
    """
    call, problem = original, ""
    try:
        given = inspect.signature(original).bind(*arguments, **keywords).arguments
        if os.environ.get("TERSUM_AUTO", "").strip() and _has_peers(given):
            problem = _problem_with_pytorch()
            call = original if problem else _install(original)
    except (ImportError, OSError) as error:
        message = (
            f"TERSUM_AUTO is set, but Tersum cannot be loaded: {error}. Install Tersum again on "
            "this host, or unset TERSUM_AUTO on all hosts"
        )
        _log.error("tersum: the job will end, because %s", message)
        original(*arguments, **keywords)
        raise RuntimeError(message) from error
    except Exception as error:
        if isinstance(error, ValueError) and "TERSUM_" in str(error):  # A variable is invalid.
            raise
        if "tersum._patches" in sys.modules:
            sys.modules["tersum._patches"].undo()
        problem = f"Tersum has met {error!r}. Please report that"
    result = call(*arguments, **keywords)
    if problem and _is_asked_for():
        raise RuntimeError(f"TERSUM_* variables ask for more than TERSUM_AUTO does, but {problem}")
    if problem:
        _stand_aside(problem)
    return result


@functools.cache
def load_early_for_rdma() -> None:
    """Loads the library now if this host has an active RDMA port, unless the job has one rank.

    RDMA needs UCX's memory hooks, and installing them may crash threads that have started since.
    """
    with contextlib.suppress(Exception):  # _join() loads it again, and reports what is wrong.
        states = Path("/sys/class/infiniband").glob("*/ports/*/state")
        if any(state.read_text().strip() == "4: ACTIVE" for state in states) and _has_peers({}):
            runpy.run_path(os.fspath(_PATHS))["load_library"]()


@functools.cache
def wait_for_process_group() -> None:
    """Wraps init_process_group(), under all names that PyTorch has given it so far."""
    original = getattr(sys.modules.get(_C10D), "init_process_group", None)
    if original is None:  # This build of PyTorch cannot run distributed jobs.
        return

    @functools.wraps(original)
    def init_process_group(*arguments: Any, **keywords: Any) -> Any:
        return _join(original, *arguments, **keywords)

    for name, module in list(sys.modules.items()):
        names = getattr(module, "__dict__", {}) if name.startswith("torch.") else {}
        if names.get("init_process_group") is original:
            names["init_process_group"] = init_process_group


def _warn_in_fit() -> None:
    """Makes Ray Train's TorchTrainer.fit() warn if its workers may lack TERSUM_AUTO."""
    ray, trainer = sys.modules["ray"], sys.modules["ray.train.torch"].TorchTrainer
    original = trainer.fit

    @functools.wraps(original)
    def fit(*arguments: Any, **keywords: Any) -> Any:
        runtime = ray.get_runtime_context().runtime_env if ray.is_initialized() else {}
        if "TERSUM_AUTO" not in runtime.get("env_vars", {}):
            _say(
                "TERSUM_AUTO is set in this driver, but the workers of a running Ray "
                "cluster do not inherit it. Unless their log says that Tersum takes the model "
                'over, pass runtime_env={"env_vars": {"TERSUM_AUTO": ...}} to ray.init(), and '
                "install Tersum on all hosts"
            )
        return original(*arguments, **keywords)

    trainer.fit = fit


@functools.cache
def watch_ray() -> None:
    """Arranges the warning for a driver of Ray Train, which joins no process group itself."""
    if _IMPORT_HOOK.exists():  # Importing it by its name would load the library.
        runpy.run_path(os.fspath(_IMPORT_HOOK))["after_import"]("ray.train.torch", _warn_in_fit)
