"""Finds a model's present weights, or copies of them, inside an object that is being written."""

from __future__ import annotations

import collections
import copy
import gc
import types
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from ...._names import without_wrappers
from ... import _replicas
from ..._replicas import is_spread, local
from .copies import Watched
from .weights import Weights, shard_of

_DEEPEST = 8  # levels of nesting
_SAMPLE = 16  # elements that are compared before a whole tensor is

# This rank's values of each parameter or of its shard, at some step.
Values = Mapping[Tensor, Tensor]


class Found(NamedTuple):
    """A tensor or storage that has a parameter's values."""

    written: Any
    parameter: Tensor
    source: int  # the index of the Values that it has
    is_whole: bool  # It has all shards of a sharded parameter.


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
    """Yields the ordinary tensors and DTensors inside `value`, each once and with its keys."""
    if id(value) in seen or len(keys) > _DEEPEST or isinstance(value, (int, float, str)):
        return
    seen.add(id(value))
    if not isinstance(value, Tensor):
        for key, child in _children(value):
            yield from _tensors_in(child, (*keys, key), seen)
    elif type(value) in (Tensor, Parameter, Watched) or is_spread(value):
        if value.layout == torch.strided and local(value).numel():
            yield keys, value


def _place(tensor: Tensor) -> tuple[Any, ...]:
    """Returns what two tensors have in common only if they are the same memory."""
    tensor = local(tensor)
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _is_whole(tensor: Tensor, parameter: Tensor) -> bool:
    """Returns whether a plain tensor has the shape of all shards of a sharded parameter."""
    return local(parameter).shape != tensor.shape == parameter.shape and not is_spread(tensor)


def _has_values(tensor: Tensor, parameter: Any, values: Tensor | None) -> bool:
    """Returns whether `tensor` has these values of `parameter`, on any device and maybe rounded."""
    if _is_whole(tensor, parameter):
        tensor = shard_of(tensor, parameter, parameter.device_mesh.get_rank())
    tensor = local(tensor).detach()
    if values is None or tensor.shape != values.shape or tensor.is_meta:
        return False
    if _place(tensor) == _place(values) or not (tensor.is_floating_point() or tensor.is_complex()):
        return _place(tensor) == _place(values)
    samples = _replicas.sample(values, _SAMPLE), _replicas.sample(tensor, _SAMPLE)
    return _replicas.are_equal(*samples) and torch.equal(tensor, values.to(tensor))


def _may_be_copy(value: Any) -> bool:
    """Returns whether this is a plain tensor or a DTensor. FSDP's gathered weights are neither."""
    return type(value) is Tensor or (issubclass(type(value), Tensor) and is_spread(value))


class Finder:
    """Recognizes the trained parameters of a model."""

    def __init__(self, model: Module, weights: Weights, sources: Sequence[Values]) -> None:
        """Looks for the values in `sources`. Of several that fit equally, the first counts."""
        self._parameters, self._sources = weights.parameters, sources
        self._by_place = {_place(one): one for one in weights.parameters}
        self._by_ending = collections.defaultdict(list)
        own = set(weights.parameters)
        named = dict(model.named_parameters(remove_duplicate=False)) | weights.named
        for name, parameter in named.items():
            if parameter in own:
                ending = name.rpartition(".")[2]
                self._by_ending[ending].append((f".{without_wrappers(name)}", parameter))

    def _candidates(self, keys: tuple[Any, ...], tensor: Tensor) -> list[Tensor]:
        """Returns the parameters of which the tensor under these keys may be a copy.

        Inside a container, its key must be a parameter's name, with or without a prefix. A tensor
        that is written by itself must only not be constant, as any other tensor of zeros is.
        """
        if (same := self._by_place.get(_place(tensor))) is not None:
            return [same]
        if not keys:
            alike = [one for one in self._parameters if one.shape == tensor.shape]
            flat = local(tensor).flatten()
            return alike if alike and not flat.is_meta and (flat != flat[0]).any() else []
        key = f".{without_wrappers(str(keys[-1]))}"
        named = self._by_ending.get(key.rpartition(".")[2], ())
        return [one for name, one in named if name.endswith(key) or key.endswith(name)]

    def weights_in(self, written: Any) -> list[Found]:
        """Returns what inside `written` is a parameter, or an exact copy of one from any source.

        A weight that has not changed fits several. It goes with most of its container.
        """
        options = []
        for keys, tensor in _tensors_in(written, (), set()):
            fitting = [
                Found(tensor, parameter, index, _is_whole(tensor, parameter))
                for parameter in self._candidates(keys, tensor)
                for index, values in enumerate(self._sources)
                if _has_values(tensor, parameter, values.get(parameter))
            ]
            options += [(keys[:-1], fitting)] * bool(fitting)
        votes = collections.Counter((path, one.source) for path, some in options for one in some)
        return [max(some, key=lambda one: votes[path, one.source]) for path, some in options]  # noqa: B023

    def copies_in_memory(self) -> list[Tensor]:
        """Returns the copies of parameters that any dict of this process has under their names."""
        found = []
        for one in gc.get_objects():
            if issubclass(type(one), dict) and _may_be_copy(next(iter(dict.values(one)), None)):
                named = {key: its for key, its in dict.copy(one).items() if isinstance(key, str)}
                found += self.weights_in({k: its for k, its in named.items() if _may_be_copy(its)})
        return [one.written for one in found if _place(one.written) not in self._by_place]

    def weights_of(self, storage: Any, copies: Iterable[Tensor]) -> list[Found]:
        """Does what weights_in() does, for the whole storage of a parameter or of one of `copies`.

        pickle.dump() passes each storage to torch.save() by itself.
        """
        whole = storage._untyped_storage.data_ptr(), storage._untyped_storage.nbytes()
        for tensor in *map(local, self._parameters), *copies:
            if (tensor.data_ptr(), tensor.nbytes) == whole:
                return self.weights_in(tensor)
        return []


def replacements(found: list[Found], values: Values) -> dict[int, Tensor]:
    """Returns for the id() of each tensor that was found a like one with its parameter's `values`.

    Tensors that share their memory get replacements that do so too.
    """
    made: dict[Any, Tensor] = {}
    result = {}
    for written, parameter, _, _ in found if values else ():
        if (place := _place(written)) not in made:
            made[place] = torch.empty_like(written, requires_grad=False)
            local(made[place]).copy_(values[parameter])
        new = made[place].detach()
        if not is_spread(written):
            new = Parameter(new, False) if isinstance(written, Parameter) else new
            vars(new).update(vars(written))
        result[id(written)] = new.requires_grad_(written.requires_grad)
    return result


def replaced(value: Any, by_id: Mapping[int, Any], depth: int = 0) -> Any:
    """Returns nested dicts, lists and tuples with other objects in place of some, by their id()."""
    if depth > _DEEPEST or not (isinstance(value, (dict, list)) or type(value) is tuple):
        return by_id.get(id(value), value)
    items = list(value.items() if isinstance(value, dict) else enumerate(value))
    changes = [(k, new) for k, one in items if (new := replaced(one, by_id, depth + 1)) is not one]
    if not changes:
        return value
    result: Any = list(value) if isinstance(value, tuple) else copy.copy(value)
    for key, new in changes:
        result[key] = new
    return tuple(result) if isinstance(value, tuple) else result
