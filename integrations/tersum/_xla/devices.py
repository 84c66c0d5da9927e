"""Gives each rank of a host its own GPUs, as jax.distributed.initialize() would."""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping
from pathlib import Path

from .private import choose_gpus, has_chosen_gpus, has_started

# The variables in which launchers pass the local rank and the number of ranks on the host.
_LOCAL = (
    ("TERSUM_LOCAL_RANK", "TERSUM_LOCAL_SIZE"),
    ("LOCAL_RANK", "LOCAL_WORLD_SIZE"),
    ("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    ("SLURM_LOCALID", "SLURM_NTASKS_PER_NODE"),
)


def own_gpus(environment: Mapping[str, str], installed: int) -> list[int]:
    """Returns the indices of this rank's GPUs among the visible ones, or [] to use them all.

    The host's `installed` GPUs are divided evenly among its ranks, which share GPUs if there are
    too few. The local rank and size come from a launcher's variables in `environment`. Without
    them, or with one rank or one GPU, the result is []. If CUDA_VISIBLE_DEVICES is set, the result
    is [local rank] if it lists one GPU for each local rank, and otherwise [].
    """
    for names in _LOCAL:
        texts = [environment.get(name, "") for name in names]
        if all(text.isdigit() for text in texts):
            rank, ranks = map(int, texts)
            break
    else:
        return []
    if ranks < 2 or rank >= ranks or installed < 2:
        return []
    if (visible := environment.get("CUDA_VISIBLE_DEVICES")) is not None:
        # A list of any other length is assumed to be meant for this rank alone.
        return [rank] if len(visible.split(",")) == ranks else []
    share = max(1, installed // ranks)
    return [(rank * share + i) % installed for i in range(share)]


def take_own_gpus(devices: Path = Path("/dev")) -> None:
    """Restricts JAX to this rank's share of the host's GPUs, if the host has several ranks.

    It does nothing if the program has chosen its GPUs itself, and only warns if JAX has already
    started. `devices` is the folder whose files nvidia0, nvidia1, ... tell the number of GPUs.
    """
    own = own_gpus(os.environ, len(list(devices.glob("nvidia[0-9]*"))))
    if not own or has_chosen_gpus():
        return
    if has_started():
        warnings.warn(
            "tersum.jax: JAX has started with all GPUs of this host in every rank: import "
            "tersum.jax before you create an array, or set CUDA_VISIBLE_DEVICES for each rank",
            stacklevel=2,
        )
    else:
        choose_gpus(own)
