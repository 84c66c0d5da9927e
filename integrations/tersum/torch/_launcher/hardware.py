"""Finds out what joins the ranks of a model: shared memory, NVLink, a network link or RDMA."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import weakref
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from ..._library import Error, get
from .. import _groups, _marks
from .._counters import _own_host
from .._link import Link, measure, members_of

RDMA_DEVICES, RDMA_FILES = Path("/sys/class/infiniband"), Path("/dev/infiniband")
RDMA_LIBRARY = "libibverbs.so.1"


class Survey(NamedTuple):
    """Says what joins the ranks of a model. It is the same on all of them."""

    host_of: dict[int, str]  # the name of the host of each global rank
    link: Link | None  # None if no process group of the model spans hosts
    rdma: float  # the bytes per second that the program's backend can send over RDMA on all hosts
    has_nvlink: bool  # NVLink has been seen between all GPUs of each host

    @property
    def ranks_on_host(self) -> int:
        """The highest number of the model's ranks that any host has."""
        return max(map(len, members_of(list(self.host_of.values()))))

    def spans_hosts(self, group: dist.ProcessGroup) -> bool:
        """Returns whether a process group of the model has ranks on several hosts."""
        return len({self.host_of.get(one) for one in dist.get_process_group_ranks(group)}) > 1


# The models of one set of process groups share one survey.
_surveys: weakref.WeakKeyDictionary[Any, dict[tuple[int, ...], Survey]]
_surveys = weakref.WeakKeyDictionary()


def gather(backends: list[_groups.Backend], value: Any) -> list[Any]:
    """Returns the JSON `value` of all ranks that `backends` reach in turn. Collective."""
    values = [value]
    for backend in backends:
        values = [one for some in _groups.all_gather_json(backend, values) for one in some]
    return values


def has_nccl() -> bool:
    """Returns whether the default process group uses NCCL."""
    return dist.is_initialized() and "nccl" in str(dist.get_backend())


def _can_open(device: Path) -> bool:
    """Returns whether this process may use an RDMA device. Containers show others too."""
    names = [one.name for one in device.glob("device/infiniband_verbs/uverbs*")]
    for file in [RDMA_FILES / name for name in names] or RDMA_FILES.glob("uverbs*"):
        with contextlib.suppress(OSError):
            os.close(os.open(file, os.O_RDWR))
            return True
    return False


def _is_chosen(device: str, port: str) -> bool:
    """Returns whether NCCL_IB_HCA lets NCCL use a port."""
    text = os.environ.get("NCCL_IB_HCA", "").strip()
    is_exact = text.removeprefix("^").startswith("=")
    entries = [one.partition(":")[::2] for one in text.lstrip("^=").split(",") if one]
    is_named = any(
        (device == name if is_exact else device.startswith(name)) and its in ("", port)
        for name, its in entries
    )
    return not entries or is_named != text.startswith("^")


def rdma_bytes_per_second() -> float:
    """Returns the total nominal rate of the active InfiniBand and RoCE ports that NCCL can use."""
    is_off = os.environ.get("NCCL_IB_DISABLE", "0") not in ("", "0")
    if is_off or os.environ.get("NCCL_NET", "").strip().lower() == "socket":
        return 0
    try:
        gigabits = sum(
            float((port / "rate").read_text().split()[0])
            for port in RDMA_DEVICES.glob("*/ports/*")
            if "ACTIVE" in (port / "state").read_text()
            and _is_chosen(port.parents[1].name, port.name)
            and _can_open(port.parents[1])
        )
        if gigabits:
            ctypes.CDLL(RDMA_LIBRARY)  # Without it, NCCL falls back to TCP.
    except (OSError, ValueError, IndexError):
        return 0
    return gigabits * 1e9 / 8


def _reaches_by_nvlink(own: list[Any], others: list[list[Any]]) -> bool:
    """Returns whether this rank sees NVLink to the GPUs of all `others`, and NCCL may use it.

    own, others: Each has the value of CUDA_VISIBLE_DEVICES and the index of the rank's GPU.
    """
    if os.environ.get("NCCL_P2P_DISABLE", "0") not in ("", "0"):
        return False
    try:
        return all(
            visible == own[0] and get("has_nvlink", own[1], ctypes.c_int, index)
            for visible, index in others
        )
    except Error:
        return False


def _link_of(backends: list[_groups.Backend], hosts: list[str], size: int) -> Link | None:
    """Measures the link in the group that spans the most hosts, if any does. Collective.

    hosts: The host of each of the model's ranks.
    size: The bytes of the model. A small one gets a brief measurement.
    """
    own, links = _own_host(), []
    layouts = [_groups.all_gather_json(backend, own) for backend in backends]
    backend, names = max(zip(backends, layouts), key=lambda pair: len(set(pair[1])))
    if len(set(names)) > 1:
        groups = max(1, hosts.count(own) // names.count(own))  # These measure at the same time.
        link = measure(backend, members_of(names), size / groups / 8)
        rate, probed = groups * link.bytes_per_second, groups * link.probed_bytes
        links.append(link._replace(bytes_per_second=rate, probed_bytes=probed))
    links = [Link(*one) for some in gather(backends, links) for one in some]
    return _first_of_its_shape(max(links, key=lambda one: (one.hosts, one))) if links else None


def _first_of_its_shape(link: Link) -> Link:
    """Returns the job's first measurement by a process group of so many hosts and ranks.

    Groups that train replicas beside each other must choose alike, even if no mesh joins them.
    """
    if (store := _marks.store_of_launcher()) is None or link.ranks == dist.get_world_size():
        return link
    first = store.compare_set(f"tersum/link/{link.hosts}/{link.ranks}", "", json.dumps(link))
    return Link(*json.loads(first))


def survey(backends: list[_groups.Backend], size: int, device: torch.device | None) -> Survey:
    """Returns what joins a model's ranks. The first call for a set of groups is collective.

    backends: Those of the process groups that together connect the model's ranks.
    size: The bytes of the model.
    device: This rank's GPU, or None.
    """
    known, key = _surveys.setdefault(backends[0], {}), tuple(map(id, backends))
    if key not in known:
        on_gpus, index = device is not None, getattr(device, "index", None) or 0
        own, gpu = _own_host(), [os.environ.get("CUDA_VISIBLE_DEVICES"), index]
        rdma = rdma_bytes_per_second() if has_nccl() else 0
        ranks = gather(backends, [dist.get_rank(), own, gpu, rdma, size])
        others = [its for r, host, its, *_ in ranks if host == own and r != dist.get_rank()]
        has_nvlink = all(gather(backends, on_gpus and _reaches_by_nvlink(gpu, others)))
        host_of = {rank: host for rank, host, *_ in ranks}
        link = _link_of(backends, list(host_of.values()), min(one[4] for one in ranks))
        known[key] = Survey(host_of, link, min(one[3] for one in ranks), has_nvlink)
    return known[key]
