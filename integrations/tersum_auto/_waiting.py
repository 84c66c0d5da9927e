"""Loads Tersum when a process joins a distributed job, so that other processes never load it."""

from __future__ import annotations

import functools
import importlib
import inspect
import logging
import os
import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

_C10D = "torch.distributed.distributed_c10d"
_IMPORT_HOOK = Path(__file__).parents[1] / "tersum/torch/_launcher/site/_tersum_imports.py"

_log = logging.getLogger("tersum")


def _has_peers(arguments: dict[str, Any]) -> bool:
    """Returns whether init_process_group() with these arguments may join other processes."""
    size = arguments.get("world_size")
    if size in (None, -1) and arguments.get("init_method") in (None, "env://"):
        size = os.environ.get("WORLD_SIZE")
    return str(size) != "1" and arguments.get("backend") != "fake"


@functools.cache
def _launcher() -> Any:
    """Installs Tersum's launcher, and returns its module."""
    launcher = importlib.import_module("tersum.torch._launcher")
    launcher.install_late()
    return launcher


def _join(original: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Calls PyTorch's init_process_group(), which is `original`, with the launcher installed.

    Raises RuntimeError if Tersum cannot be loaded. It joins the job even then, or the other ranks
    would wait for this one until their timeout.
    """
    given = inspect.signature(original).bind(*arguments, **keywords).arguments
    if not os.environ.get("TERSUM_AUTO", "").strip() or not _has_peers(given):
        return original(*arguments, **keywords)
    try:
        launcher = _launcher()
    except ValueError:  # It names the invalid variable.
        raise
    except Exception as error:
        message = (
            f"TERSUM_AUTO is set, but Tersum cannot be loaded: {error}. Install Tersum again on "
            "this host, or unset TERSUM_AUTO on all hosts"
        )
        _log.error("tersum: the job will end, because %s", message)
        original(*arguments, **keywords)
        raise RuntimeError(message) from error
    return launcher.backends.init_process_group(original, *arguments, **keywords)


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
            _log.warning(
                "tersum: TERSUM_AUTO is set in this driver, but the workers of a running Ray "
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
