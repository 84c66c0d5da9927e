"""Finds a model's present weights, or copies of them, inside an object that is being written."""

from __future__ import annotations

import collections
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from ...._names import without_wrappers
from ... import _replicas

_DEEPEST = 8  # levels of nesting
_SAMPLE = 16  # elements that are compared before a whole tensor is


class Found(NamedTuple):
    """A tensor or storage that has a parameter's values, with the keys that lead to it."""

    path: str
    written: Any
    parameter: Tensor


def _children(value: Any) -> Iterable[tuple[Any, Any]]:
    """Returns the keys and objects that are written as a part of `value`."""
    if isinstance(value, Module):
        return value.named_parameters()
    if isinstance(value, dict):  # The state of sync() must keep this rank's own weights.
        return () if {"format", "rounds", "own"} <= value.keys() else list(value.items())
    if isinstance(value, (list, tuple)):
        return enumerate(value)
    is_code = callable(value) or isinstance(value, types.ModuleType)
    return () if is_code else list(getattr(value, "__dict__", {}).items())


def _tensors_in(value: Any, keys: tuple[Any, ...], seen: set[int]) -> Iterator[tuple[Any, Tensor]]:
    """Yields the ordinary tensors inside `value`, each once and with the keys that lead to it."""
    if id(value) in seen or len(keys) > _DEEPEST or isinstance(value, (int, float, str)):
        return
    seen.add(id(value))
    if not isinstance(value, Tensor):
        for key, child in _children(value):
            yield from _tensors_in(child, (*keys, key), seen)
    elif type(value) in (Tensor, Parameter) and value.layout == torch.strided and value.numel():
        yield keys, value


def _place(tensor: Tensor) -> tuple[Any, ...]:
    """Returns what two tensors have in common only if they are the same memory."""
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _is_copy(tensor: Tensor, parameter: Tensor) -> bool:
    """Returns whether `tensor` has the parameter's values, maybe on another device or rounded."""
    if tensor.shape != parameter.shape or tensor.is_meta:
        return False
    if not (tensor.is_floating_point() or tensor.is_complex()):
        return False
    samples = _replicas.sample(parameter, _SAMPLE), _replicas.sample(tensor, _SAMPLE)
    return _replicas.are_equal(*samples) and torch.equal(tensor, parameter.detach().to(tensor))


def weights_in(written: Any, model: Module, parameters: list[Tensor]) -> list[Found]:
    """Returns what inside `written` is one of these parameters of `model`, or an exact copy of one.

    A copy counts only under a key that is the parameter's name, with or without a prefix.
    """
    if isinstance(written, torch.TypedStorage):
        whole = written._untyped_storage.data_ptr(), written._untyped_storage.nbytes()
        return [Found("", written, p) for p in parameters if (p.data_ptr(), p.nbytes) == whole]
    by_place, own = {_place(one): one for one in parameters}, set(parameters)
    by_ending = collections.defaultdict(list)
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if parameter in own:
            by_ending[name.rpartition(".")[2]].append((f".{without_wrappers(name)}", parameter))
    found = []
    for keys, tensor in _tensors_in(written, (), set()):
        key = f".{without_wrappers(str(keys[-1]))}" if keys else ""
        alike = by_ending.get(key.rpartition(".")[2], ())
        named = (one for name, one in alike if name.endswith(key) or key.endswith(name))
        original = by_place.get(_place(tensor))
        if original is None:
            original = next((one for one in named if _is_copy(tensor, one)), None)
        if original is not None:
            found.append(Found("/".join(map(str, keys)) or "/", tensor, original))
    return found


def replacements(found: list[Found], values: Mapping[Tensor, Tensor]) -> dict[int, Any]:
    """Returns for the id() of each object that was found a like one with its parameter's `values`.

    Tensors that share their memory get replacements that do so too.
    """
    made: dict[Any, Tensor] = {}
    result: dict[int, Any] = {}
    for _, written, parameter in found if values else ():
        like = written if isinstance(written, Tensor) else parameter
        if _place(like) not in made:
            made[_place(like)] = torch.empty_like(like.detach()).copy_(values[parameter])
        new = made[_place(like)].detach()
        if like is not written:
            result[id(written)] = new._typed_storage()
            continue
        new = Parameter(new, False) if isinstance(written, Parameter) else new
        vars(new).update(vars(written))
        result[id(written)] = new.requires_grad_(written.requires_grad)
    return result
