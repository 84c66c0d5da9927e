"""How the weights of sharded models are gathered: dense, by their changes, or quantised."""

from __future__ import annotations

import os
from collections.abc import Iterable

import torch
import torch.distributed as dist

from ...._library import InvalidArgument
from ... import _groups
from ..._compressed import compressed_bytes

VARIABLE = "TERSUM_TORCH_WEIGHTS"
DELTA = "delta"


def spec_of(weights: str | None) -> str:
    """What the argument or else the variable asks for: DELTA, a compressor, or empty for dense.

    ValueError if it is bad.
    """
    if weights and not isinstance(weights, str):
        raise TypeError(f'weights={weights!r}: give "{DELTA}", or a spec like "qint:bits=8"')
    spec = (weights or os.environ.get(VARIABLE, "")).strip()
    if spec in ("", "none", DELTA):
        return "" if spec == "none" else spec
    try:
        compressed_bytes(spec, torch.empty(1, dtype=torch.float32, device="cpu"))
    except InvalidArgument as error:
        source = "weights" if weights else VARIABLE
        raise ValueError(
            f'{source}="{spec}": {error}. "{DELTA}" loses nothing, and "qint:bits=8" suits weights'
        ) from None
    return spec


def require_same(spec: str, groups: Iterable[dist.ProcessGroup]) -> None:
    """ValueError on all ranks of a group unless they gather weights alike. Collective."""
    for group in dict.fromkeys(groups):
        own = dist.get_rank(), spec or "none"
        (first, expected), *others = _groups.all_gather_json(_groups.backend_of(group), own)
        for rank, found in others:
            if found != expected:
                raise ValueError(
                    f'rank {first} has weights="{expected}", and rank {rank} "{found}": give all '
                    f"ranks the same weights=, or set {VARIABLE} on all hosts"
                )
