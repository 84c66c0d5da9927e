"""Finds out what joins the ranks of a model: shared memory, NVLink, a network link or RDMA."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from ... import _torch_private
from ..._library import Error, get
from .. import _groups, _marks
from .._counters import _own_host
from .._link import Link, measure, members_of

RDMA_DEVICES, RDMA_FILES = Path("/sys/class/infiniband"), Path("/dev/infiniband")
RDMA_LIBRARY = "libibverbs.so.1"


class Survey(NamedTuple):
    """Says what joins the ranks of a model. It is the same on all of them."""

    host_of: dict[int, str]  # the name of the host of each global rank
    rdma: float  # the bytes per second that the program's backend can send over RDMA on all hosts
    fast_way: str  # what joins the ranks of a single host if it beats compression, and else ""

    @property
    def ranks_on_host(self) -> int:
        """The highest number of the model's ranks that any host has."""
        return max(map(len, members_of(list(self.host_of.values()))))

    def spans_hosts(self, group: dist.ProcessGroup) -> bool:
        """Returns whether a process group of the model has ranks on several hosts."""
        return len({self.host_of.get(one) for one in dist.get_process_group_ranks(group)}) > 1


# The models of one set of process groups share one measurement.
_links: weakref.WeakKeyDictionary[Any, dict[tuple[int, ...], Link]] = weakref.WeakKeyDictionary()


def has_nccl() -> bool:
    """Returns whether the default process group uses NCCL."""
    world = dist.group.WORLD
    return world is not None and "nccl" in " ".join(_torch_private.backend_names(world).values())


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


def link_of(backends: list[_groups.Backend], survey: Survey, size: int) -> Link:
    """Measures the link in the group that spans the most hosts. The first call is collective.

    backends: Those of the process groups that together connect the model's ranks on several hosts.
    size: The bytes of the model. A small one gets a brief measurement.
    """
    known, key = _links.setdefault(backends[0], {}), tuple(map(id, backends))
    if key in known:
        return known[key]
    own, links, size = _own_host(), [], min(_groups.gather(backends, size))
    layouts = [_groups.all_gather_json(backend, own) for backend in backends]
    backend, names = max(zip(backends, layouts), key=lambda pair: len(set(pair[1])))
    if len(set(names)) > 1:
        # So many groups measure at the same time.
        groups = max(1, list(survey.host_of.values()).count(own) // names.count(own))
        link = measure(backend, members_of(names), size / groups / 8)
        rate, probed = groups * link.bytes_per_second, groups * link.probed_bytes
        links.append(link._replace(bytes_per_second=rate, probed_bytes=probed))
    links = [Link(*one) for some in _groups.gather(backends, links) for one in some]
    known[key] = _first_of_its_shape(max(links, key=lambda one: (one.hosts, one)))
    return known[key]


def _first_of_its_shape(link: Link) -> Link:
    """Returns the job's first measurement by a process group of so many hosts and ranks.

    Groups that train replicas beside each other must choose alike, even if no mesh joins them.
    """
    if (store := _marks.store_of_launcher()) is None or link.ranks == dist.get_world_size():
        return link
    first = store.compare_set(f"tersum/link/{link.hosts}/{link.ranks}", "", json.dumps(link))
    return Link(*json.loads(first))


def survey(gather: Callable[[Any], list[Any]], device: torch.device | None) -> Survey:
    """Returns what joins a model's ranks. Collective.

    gather: Returns the value that each of these ranks passes to it.
    device: This rank's GPU, or None.
    """
    gpu = [os.environ.get("CUDA_VISIBLE_DEVICES"), getattr(device, "index", None) or 0]
    rdma = rdma_bytes_per_second() if has_nccl() else 0
    ranks = gather([dist.get_rank(), _own_host(), gpu, rdma, device is not None])
    host_of, fast_way = {rank: host for rank, host, *_ in ranks}, ""
    if len(set(host_of.values())) == 1:
        others = [its for rank, _, its, *_ in ranks if rank != dist.get_rank()]
        if not all(one[4] for one in ranks):
            fast_way = "shared memory"
        elif all(gather(_reaches_by_nvlink(gpu, others))):
            fast_way = "NVLink"
    return Survey(host_of, min(one[3] for one in ranks), fast_way)
