"""Replaces the weight all-gathers of sharded models, to send deltas or quantised weights.

This module parses weights=. Each framework's folder has a weights.py that hooks into it.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
import torch.distributed as dist

from ... import _settings
from ..._library import InvalidArgument
from .. import _agreement
from .._compressed import compressed_bytes

VARIABLE = "TERSUM_TORCH_WEIGHTS"
DELTA, DELTA_ON_GPU = "delta", "delta:share=gpu"
_DELTA_SPECS = {DELTA: DELTA, "delta:share=pinned": DELTA, DELTA_ON_GPU: DELTA_ON_GPU}


def is_delta(spec: str) -> bool:
    """Returns whether a result of spec_of() asks to send only the changes of weights."""
    return spec in (DELTA, DELTA_ON_GPU)


def spec_of(weights: str | None) -> str:
    """Returns the validated spec for weight all-gathers: `weights`, or else TERSUM_TORCH_WEIGHTS.

    The result is DELTA, DELTA_ON_GPU, a compressor spec, or empty for uncompressed all-gathers,
    which "none" also selects. Raises ValueError if the spec is invalid, and TypeError if `weights`
    is set but is not a string.
    """
    if weights and not isinstance(weights, str):
        raise TypeError(f'weights={weights!r}: give "{DELTA}", or a spec like "qint:bits=8"')
    spec = (weights or _settings.variable(VARIABLE)).strip()
    source = "weights" if weights else VARIABLE
    if spec in ("", "none"):
        return ""
    if spec.startswith(DELTA):
        if known := _DELTA_SPECS.get(spec.replace(" ", "")):
            return known
        raise ValueError(
            f'{source}="{spec}": write "{DELTA}", which keeps a rank\'s share of the weights in '
            f'pinned memory, or "{DELTA_ON_GPU}"'
        )
    try:
        compressed_bytes(spec, torch.empty(1, dtype=torch.float32, device="cpu"))
    except InvalidArgument as error:
        raise ValueError(
            f'{source}="{spec}": {error}. Use "{DELTA}", which is lossless, or a spec like '
            '"qint:bits=8"'
        ) from None
    return spec


def delta_spec_of(weights: str | None) -> str:
    """Returns spec_of(weights) if that asks to send only the weights' changes, and else "".

    So a valid lossy spec is ignored, while an invalid one raises ValueError.
    """
    spec = spec_of(weights)
    return spec if is_delta(spec) else ""


def require_same(spec: str, groups: Iterable[dist.ProcessGroup]) -> None:
    """Raises ValueError on all ranks of a group unless they have the same weights= `spec`.

    It is collective over each of `groups` in turn.
    """
    meaning = spec if is_delta(spec) else _agreement.written_out(spec)
    _agreement.require_same(groups, [_agreement.Setting("weights", VARIABLE, spec, meaning)])
