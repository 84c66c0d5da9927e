"""Recognises weights that hold quantised codes, so that no lossy all-gather rounds them."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import Module

from .units import ShardedParameter

# The layers of bitsandbytes, HQQ, GPTQ, AWQ and compressed-tensors have these attributes.
_MARKS = ("quant_state", "quant_storage", "W_q", "qweight", "weight_packed", "weight_scale")
_LARGEST = torch.finfo(torch.float16).max


def _is_quantised(module: Module) -> bool:
    """Returns whether the module itself, without its children, looks like a quantised layer.

    It does if it has an attribute of a known quantisation library, or a parameter or buffer of
    int32 or of a one-byte dtype other than bool.
    """
    tensors = itertools.chain(module.parameters(recurse=False), module.buffers(recurse=False))
    return any(hasattr(module, mark) for mark in _MARKS) or any(
        one.dtype == torch.int32 or (one.dtype.itemsize == 1 and one.dtype != torch.bool)
        for one in tensors
    )


def is_packed(parameter: ShardedParameter) -> bool:
    """Returns whether a parameter may hold quantised data, which must be gathered without loss.

    That is so if any module that has it is a quantised layer, or if it is a tensor subclass with
    its own fsdp_pre_all_gather().
    """
    return parameter.packs_itself or any(_is_quantised(module) for module, _ in parameter.places)


def look_like_codes(tensors: Sequence[Tensor]) -> Tensor:
    """Returns a uint8 CPU vector with a 1 for each tensor that seems to be quantised already.

    That is any tensor that is not a float of at least 16 bits, or has a NaN or a magnitude of 65504
    or more. Packed integer codes that are read as floats have arbitrary exponents, so this catches
    quantised layers without a known attribute.
    """
    flags = [
        (one.abs() < _LARGEST).all().logical_not()
        if one.dtype.is_floating_point and one.dtype.itemsize > 1
        else one.new_ones((), dtype=torch.bool)
        for one in tensors
    ]
    return torch.stack(flags).to("cpu", torch.uint8)
