"""Tells which weights are codes instead of numbers, so that no lossy all-gather rounds them."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import Module

from ..._private_parameters import ShardedParameter

# What the layers of bitsandbytes, HQQ, GPTQ, AWQ and compressed-tensors have.
_MARKS = ("quant_state", "quant_storage", "W_q", "qweight", "weight_packed", "weight_scale")
_LARGEST = torch.finfo(torch.float16).max


def _is_quantised(module: Module) -> bool:
    tensors = itertools.chain(module.parameters(recurse=False), module.buffers(recurse=False))
    return any(hasattr(module, mark) for mark in _MARKS) or any(
        one.dtype == torch.int32 or (one.dtype.itemsize == 1 and one.dtype != torch.bool)
        for one in tensors
    )


def is_packed(parameter: ShardedParameter) -> bool:
    """Returns whether it belongs to a quantised layer, as its codes or as their scales."""
    return parameter.packs_itself or any(_is_quantised(module) for module, _ in parameter.places)


def look_like_codes(tensors: Sequence[Tensor]) -> Tensor:
    """Returns a flag for each vector, on the CPU, for layers that carry no known mark.

    Bits that are read as floats have all exponents, so some are NaN or larger than any weight.
    """
    flags = [
        (one.abs() < _LARGEST).all().logical_not()
        if one.dtype.is_floating_point and one.dtype.itemsize > 1
        else one.new_ones((), dtype=torch.bool)
        for one in tensors
    ]
    return torch.stack(flags).to("cpu", torch.uint8)
