"""The first parts of tersum-check, which describe the machine and load PyTorch."""

from __future__ import annotations

import importlib
import json
import os
import platform
import subprocess
from collections.abc import Iterator
from typing import Any

from .._paths import environment_for, program

# Variables with these words in their names identify a job or its hosts, so values are masked.
_PRIVATE = ("SECRET", "TICKET", "JOB", "ROOT", "HOST", "ADDR", "ELASTIC", "SERVERS", "COMM_ID")
_OF_OTHERS = ("NCCL_", "TORCH_NCCL_", "GLOO_", "UCX_", "CUDA_VISIBLE", "CUDA_DEVICE", "CUDA_MODULE")


class WrongError(Exception):
    """A part has found a fault, but the ranks are still in step, so the check can go on."""


def _ask(name: str) -> Any:
    """Runs Tersum's program `name` with --json, and returns its parsed output."""
    command, environment = [str(program(name)), "--json"], environment_for(name)
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    try:
        return json.loads(result.stdout)
    except ValueError:
        raise WrongError(f"{name} has failed: {result.stderr.strip()}") from None


def _pairs(facts: dict[str, Any]) -> str:
    return ", ".join(f"{name}: {value}" for name, value in facts.items() if value != "")


def describe() -> Iterator[str]:
    """On rank 0, yields report lines about the build, the devices and the settings.

    Raises WrongError if tersum-info fails or finds a problem.
    """
    if os.environ["RANK"] != "0":
        return
    info = _ask("tersum-info")
    yield f"Tersum {_pairs(info['build'])}"
    yield f"{platform.platform()}, Python {platform.python_version()}, {_pairs(info['cpu'])}"
    yield f"UCX {info['ucx'].get('version')}; routes {_pairs(info['routes'])}"
    yield f"devices: {info['devices']['note']}"
    for device in info["devices"]["list"]:
        yield f"  {_pairs(device)}"
    names = [one["variable"] for one in info["settings"] if one["variable"] in os.environ]
    for name in names + sorted(name for name in os.environ if name.startswith(_OF_OTHERS)):
        yield f"{name}={'***' if any(word in name for word in _PRIVATE) else os.environ[name]}"
    if info["problems"]:
        raise WrongError("; ".join(info["problems"]))


def load_pytorch(backend: str | None) -> Iterator[str]:
    """Imports PyTorch and the other parts, and yields a line with the versions.

    It also loads the backend "tersum" if that is chosen, since its first use compiles it.
    """
    import torch

    nccl = torch.cuda.nccl.version() if torch.distributed.is_nccl_available() else ["none"]
    version = ".".join(map(str, nccl))
    yield f"PyTorch {torch.__version__}, CUDA {torch.version.cuda or 'none'}, NCCL {version}"
    importlib.import_module("._parts", __package__)
    if backend == "tersum":
        importlib.import_module("tersum.torch._backend")
