"""The first part of tersum-check, which describes the machine."""

from __future__ import annotations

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


class CheckError(Exception):
    """A fault that one test of tersum-check has found, after which the others can still run.

    Raise it only if all ranks have made the same collective calls.
    """


def _json_from(name: str) -> Any:
    """Runs Tersum's program `name` with --json, and returns its parsed output.

    Raises CheckError if the output is not JSON. The program's exit status is ignored.
    """
    command, environment = [str(program(name)), "--json"], environment_for(name)
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    try:
        return json.loads(result.stdout)
    except ValueError:
        raise CheckError(f"{name} failed: {result.stderr.strip()}") from None


def _pairs(facts: dict[str, Any]) -> str:
    """Formats `facts` as "name: value, ...", without the values that are empty strings."""
    return ", ".join(f"{name}: {value}" for name, value in facts.items() if value != "")


def describe() -> Iterator[str]:
    """On rank 0, yields report lines about the build, the devices and the settings.

    Other ranks yield nothing. Values that identify the job or its hosts are masked. Raises
    CheckError if tersum-info fails, or after the last line if it has found a problem.
    """
    if os.environ["RANK"] != "0":
        return
    info = _json_from("tersum-info")
    yield f"Tersum {_pairs(info['build'])}"
    yield f"{platform.platform()}, Python {platform.python_version()}, {_pairs(info['cpu'])}"
    yield f"UCX {info['ucx'].get('version')}; routes {_pairs(info['routes'])}"
    yield f"devices: {info['devices']['note']}"
    for device in info["devices"]["list"]:
        yield f"  {_pairs(device)}"
    if len(info["devices"]["list"]) > 1 and "routes" in info["devices"]:
        yield f"the GPUs of a host exchange {info['devices']['routes']['inside_host']}"
    names = [one["variable"] for one in info["settings"] if one["variable"] in os.environ]
    for name in names + sorted(name for name in os.environ if name.startswith(_OF_OTHERS)):
        yield f"{name}={'***' if any(word in name for word in _PRIVATE) else os.environ[name]}"
    if info["problems"]:
        raise CheckError("; ".join(info["problems"]))
