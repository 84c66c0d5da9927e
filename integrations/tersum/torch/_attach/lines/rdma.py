"""Says when the job's backend sends over TCP although all hosts have an active RDMA port."""

from __future__ import annotations

import ctypes
import functools
from pathlib import Path

import torch.distributed as dist

from .... import _output
from ... import _link
from .. import policy
from ..estimates.plans import Findings

_DEVICE_FILES = Path("/dev/infiniband")
_say_once = functools.cache(_output.write)


def _remedy(backend: str, port: str) -> str:
    """Returns what to check, by the first cause that this host shows."""
    if backend != "NCCL":
        return "check whether the job can use NCCL, which supports RDMA"
    is_efa = _link.driver_of(port) == "efa"  # NCCL_IB_* do not concern AWS's adapter.
    if (setting := policy.setting_against_rdma()) and not (is_efa and "_IB_" in setting):
        return f"check why {setting} is set"
    if not _DEVICE_FILES.exists():
        return f"check why {_DEVICE_FILES} is missing"
    try:
        ctypes.CDLL("libibverbs.so.1")
    except OSError:
        return "check why libibverbs is missing"
    suspect = "that the plugin aws-ofi-nccl is installed" if is_efa else "NCCL_IB_HCA"
    return f"check {suspect}, and the log of NCCL_DEBUG=INFO"


def say_if_unused(findings: Findings) -> None:
    """Prints the line on the first rank of a model, if its trial has shown that."""
    result = findings.result
    if result is not None and result.unused_rdma and dist.get_rank() == min(findings.ranks):
        interface, port = result.unused_rdma
        words = f"{result.backend} sends over {interface}, although the RDMA port {port} is active"
        _say_once(f"tersum: {words}: {_remedy(result.backend, port)}")
