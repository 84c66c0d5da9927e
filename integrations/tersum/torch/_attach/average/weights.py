"""Follows this rank's weights from step to step, and reads them from any thread."""

from __future__ import annotations

import functools
import math
import weakref
from collections.abc import Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _devices
from ..._replicas import is_spread
from ..._sync import watch

_ALIGNMENT = 16  # bytes


def own_shard(parameter: Any) -> Tensor:
    """Returns this rank's values of a parameter, without a copy and without an operator of DTensor.

    A child crashes if it is forked while another thread lives that has run such an operator.
    """
    with torch.no_grad():
        shard: Tensor = parameter.to_local() if is_spread(parameter) else parameter
    return shard.detach()


def shard_of(whole: Tensor, parameter: Any, rank: int) -> Tensor:
    """Returns the view of `whole` that a rank of the job holds of `parameter`, a DTensor or not."""
    if not is_spread(parameter):
        return whole
    mesh = parameter.device_mesh
    (coordinates,) = (mesh.mesh == rank).nonzero().tolist()
    for place, size, cut in zip(coordinates, mesh.shape, parameter.placements):
        if not cut.is_replicate():
            length = whole.shape[cut.dim]
            piece = -(-length // size)
            start = min(place * piece, length)
            whole = whole.narrow(cut.dim, start, min(piece, length - start))
    return whole


class Packed:
    """Has a tensor for each parameter, all within one vector of bytes in host memory."""

    def __init__(
        self, parameters: Sequence[Tensor], shapes: Iterable[torch.Size], data: Tensor | None = None
    ) -> None:
        """Views `data`, or else new memory. Raises ValueError if that has another length."""
        places, end = [], 0
        for parameter, shape in zip(parameters, shapes):
            size = math.prod(shape) * parameter.element_size()
            places.append((parameter, shape, slice(end, end + size)))
            end += size + -size % _ALIGNMENT
        self.data = torch.empty(end, dtype=torch.uint8, device="cpu") if data is None else data
        if len(self.data) != end:
            raise ValueError("another rank trains other parameters")
        self.values = {p: self.data[part].view(p.dtype).view(shape) for p, shape, part in places}
        # The program has not changed these weights since its last step. Inside a step it is None.
        self.is_as_trained: bool | None = True


class Weights:
    """Knows what sync() synchronizes on this rank, and how far that is. It keeps no model alive."""

    def __init__(self) -> None:
        self.parameters: list[Tensor] = []
        self.named: dict[str, Tensor] = {}  # FSDP hides them while it has gathered a module.
        self.steps, self.is_in_step = 0, False
        self.is_updating = False  # It is in the step, and waits for no write any more.
        self.are_equal = True  # on all ranks, for certain
        self._samples: dict[Tensor, Tensor] = {}
        self._events: dict[torch.device, Any] = {}  # After these, the GPUs have the weights.
        self._stream = functools.cache(lambda one: torch.get_device_module(one).Stream(one))
        self._kept: weakref.WeakValueDictionary[int, Packed] = weakref.WeakValueDictionary()

    def after_step(self, parts: list[Any], samples: dict[Tensor, Tensor]) -> None:
        """Counts a step. `samples` are those of the LoadWatcher."""
        self.parameters = [one for part in parts for one in part.named.values()]
        self.named = {name: one for part in parts for name, one in part.named.items()}
        self.are_equal = all(part.has_just_averaged for part in parts)
        self._samples = samples
        self.follow_streams()
        self.steps, self.is_in_step, self.is_updating = self.steps + 1, False, False

    def follow_streams(self) -> None:
        """Makes read() wait for what this thread has queued on the GPUs so far."""
        devices = {one.device for one in self.parameters if not one.is_cpu}
        self._events = {one: _devices.current_stream(one).record_event() for one in devices}

    def are_as_trained(self) -> bool:
        """Returns whether the weights are as the last step left them, by the current stream."""
        return self.is_updating or all(
            watch.has_sample(one, self._samples[one]) for one in self.parameters
        )

    def read(self) -> Packed:
        """Returns a copy of this rank's weights, or of its shards. Any thread may call it.

        It avoids the program's streams and the copy engines, which may wait for another rank.
        """
        parameters, streams, steps = self.parameters, {}, self.steps
        for device, event in self._events.items():
            streams[device] = self._stream(device)
            streams[device].wait_event(event)
        shards = list(map(own_shard, parameters))
        packed = Packed(parameters, (one.shape for one in shards))
        for (parameter, copy), shard in zip(packed.values.items(), shards):
            sample, stream = self._samples[parameter], streams.get(shard.device)
            known = torch.empty_like(sample, device="cpu")
            _devices.copy_to_host(copy, shard, stream)
            _devices.copy_to_host(known, sample, stream)
            packed.is_as_trained = packed.is_as_trained and watch.has_sample(copy, known)
        if self.is_updating or self.steps != steps:  # The samples are of another step.
            packed.is_as_trained = None
        return packed

    @property
    def number(self) -> int:
        """What all ranks call the copies that are made after this step. It is never 0."""
        return self.steps + 1

    def keep(self, number: int) -> Packed:
        """Returns read(), or its result of the step with this `number` if that is still alive."""
        kept = self._kept.get(number) or self.read()
        if number == self.number:
            self._kept[number] = kept
        return kept

    def choose_gpu(self) -> None:
        """Keeps a new thread off GPU 0, where it would make a context."""
        for device in self._events:
            _devices.choose_for_new_thread(device)


def groups_of(parameters: Iterable[Any]) -> set[dist.ProcessGroup]:
    """Returns the process groups of the meshes over which these parameters are spread."""
    meshes = {one.device_mesh for one in parameters if is_spread(one)}
    return {group for mesh in meshes for group in mesh.get_all_groups()}
