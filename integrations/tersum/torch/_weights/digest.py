"""Hashes weights on their own device, so that they need not leave the GPU."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from .._budget import USUAL

_PLACE, _FIRST, _SECOND = -0x61C8864680B583EB, -0x00AE502812AA7333, -0x3B314601E57A13AD


def _mixed(words: Tensor) -> Tensor:
    """Scrambles each int64 in place with MurmurHash3's finaliser, and returns the same tensor.

    It maps no two values to the same one.
    """
    for factor in _FIRST, _SECOND, 1:
        words.bitwise_xor_((words >> 33).bitwise_and_((1 << 31) - 1)).mul_(factor)
    return words


def digest_of(tensors: Iterable[Tensor], scratch: int = USUAL.scratch) -> int:
    """Returns a 64-bit hash of the bytes of tensors on one device, and waits for the device once.

    Every word is mixed with its position, so rows that have changed places are noticed, too.

    scratch: So many bytes are hashed at a time, which takes three times as much memory.
    """
    total: Tensor | int = 0
    position = 1
    for tensor in tensors:
        for part in tensor.detach().reshape(-1).view(torch.uint8).split(scratch):
            count = -(-len(part) // 8)
            words = part.new_zeros(count, dtype=torch.int64)
            words.view(torch.uint8)[: len(part)] = part
            words.add_(torch.arange(position, position + count, device=part.device), alpha=_PLACE)
            total, position = total + _mixed(words).sum(), position + count
    return int(total)
