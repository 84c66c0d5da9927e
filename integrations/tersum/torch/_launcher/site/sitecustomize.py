"""Installs Tersum's launcher as soon as the program imports PyTorch.

Python runs this file at startup, because the launchers put its folder on PYTHONPATH.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import importlib.util
import os
import sys


def _install() -> None:
    """Installs the launcher, and first adds Tersum to sys.path if Python cannot find it."""
    if "tersum" not in sys.modules and importlib.util.find_spec("tersum") is None:
        sys.path.append(os.path.normpath(os.path.join(__file__, "../../../../..")))
    importlib.import_module("tersum.torch._launcher").install()


def _run_shadowed_module() -> None:
    """Runs the system's or environment's own sitecustomize module, which this one shadows."""
    others = [path for path in sys.path if not os.path.normpath(path).endswith("_launcher/site")]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


def _import_torch_first() -> None:
    """Imports PyTorch, if it is installed, right after the program has imported `tersum`.

    That triggers _install() now. Later it could run while a Tersum module is half imported.
    """
    if importlib.util.find_spec("torch") is not None:
        importlib.import_module("torch")


# Importing that file by its name would load the library.
_IMPORTS = os.path.normpath(os.path.join(__file__, "../../../../_imports.py"))
_spec = importlib.util.spec_from_file_location("_tersum_imports", _IMPORTS)
assert _spec is not None and _spec.loader is not None
_spec.loader.exec_module(_imports := importlib.util.module_from_spec(_spec))
_after_import = _imports.after_import
_after_import("torch", _install)
_after_import("tersum", _import_torch_first)
_run_shadowed_module()
