"""Compresses activations and gradients between the stages of torch.distributed.pipelining."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist

from ..._private_names import OLDEST_FOR_ALL, require_release
from .. import _compressed
from .._groups import Backend, all_gather_json, join
from . import private_stages as _stages

_ACTIVATIONS, _GRADIENTS = 0, 1
_MIN_BYTES = 4096


class _Backends:
    """A pool of Tersum backends for one process group, from which each pipeline takes its own.

    Thus a pipeline counts only its own bytes.
    """

    def __init__(self) -> None:
        """Creates an empty pool."""
        self.made = 0
        self.idle: list[Backend] = []

    def take(self, group: dist.ProcessGroup) -> Backend:
        """Removes and returns an idle backend, or else connects a new one, which is collective.

        A backend lives as long as `group`.
        """
        if self.idle:
            return self.idle.pop()
        self.made += 1
        return join(group, f"pipeline {self.made} beside")


_backends: weakref.WeakKeyDictionary[dist.ProcessGroup, _Backends] = weakref.WeakKeyDictionary()


class _Link:
    """Sends and receives the tensors of this rank's pipeline stages, in place of their group."""

    def __init__(
        self,
        group: dist.ProcessGroup,
        specs: list[str],
        only: Callable[[torch.Tensor], bool] | None,
    ) -> None:
        """Takes a Tersum backend for the ranks of `group` from that group's pool. Collective.

        specs: The compressors for activations and for gradients. A message's tag is an index into
            this list.
        only: Returns whether a float32, bfloat16 or float16 tensor is to be compressed. With None,
            those of 4 KiB or more are, unless they need no gradient.
        """
        self._backends = _backends.setdefault(group, _Backends())
        self.backend = self._backends.take(group)
        self.group_name = f"tersum beside {group.group_name}"
        self.specs, self.only = specs, only
        self.dense_bytes = self.bypassed_bytes = 0
        # A stage detaches what it sends, but the storage stays the same.
        self._constants: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
        self._last_receives: weakref.WeakValueDictionary[int, _compressed.AnnouncedReceive] = (
            weakref.WeakValueDictionary()
        )

    def close(self) -> None:
        """Returns the backend to the group's pool. Call it once, on all ranks."""
        self._backends.idle.append(self.backend)

    def spec_of(self, tensor: torch.Tensor, tag: int) -> str:
        """Returns the compressor for activations (tag 0) or for gradients (tag 1), or "none".

        It is "none" unless the tensor is float32, bfloat16 or float16, and `only` selects it.
        """
        is_chosen = tensor.dtype in _compressed.COMPRESSIBLE and (self.only or _is_large)(tensor)
        return self.specs[tag] if is_chosen else "none"

    def note_outputs(self, outputs: list[torch.Tensor]) -> None:
        """Remembers which of a stage's outputs need no gradient."""
        self._constants.update(one.untyped_storage() for one in outputs if not one.requires_grad)

    def _must_be_exact(self, activation: torch.Tensor) -> bool:
        """Returns whether a tensor that spec_of() has chosen travels exactly all the same."""
        is_constant = self.only is None and activation.untyped_storage() in self._constants
        return is_constant or _has_mask_values(activation)

    def send(self, tensors: list[torch.Tensor], peer: int, tag: int) -> dist.Work:
        """Starts to send one tensor to `peer`, like ProcessGroup.send(), and counts its bytes.

        tag: Selects the compressor: 0 for activations, and 1 for gradients.
        """
        (tensor,) = tensors
        spec = self.spec_of(tensor, tag)
        if tag == _GRADIENTS or spec == "none":
            work = _compressed.compressed_send(self.backend, tensor, peer, spec)
        else:  # The receiver cannot know what the tensor holds.
            spec = "none" if self._must_be_exact(tensor) else spec
            work = _compressed.announced_send(self.backend, tensor, peer, spec)
        self.dense_bytes += tensor.nbytes
        self.bypassed_bytes += tensor.nbytes if spec == "none" else 0
        return work

    def recv(self, tensors: list[torch.Tensor], peer: int, tag: int) -> dist.Work:
        """Starts to receive one tensor from `peer`, like ProcessGroup.recv().

        tag: Selects the compressor: 0 for activations, and 1 for gradients.
        """
        (tensor,) = tensors
        spec = self.spec_of(tensor, tag)
        if tag == _GRADIENTS or spec == "none":
            return _compressed.compressed_receive(self.backend, tensor, peer, spec)

        def note(is_compressed: bool) -> None:
            # A traced stage wants gradients for all its inputs, also for a mask that it hands on.
            change = self._constants.discard if is_compressed else self._constants.add
            change(tensor.untyped_storage())

        earlier = self._last_receives.get(peer)
        receive = _compressed.AnnouncedReceive(self.backend, tensor, peer, spec, earlier, note)
        self._last_receives[peer] = receive
        return receive


class CompressedPipeline:
    """The handle that compress_pipeline() returns. Compression continues if you drop it.

    Example:

        pipeline = tersum.torch.compress_pipeline(stage, "qint:bits=8")
        schedule.step(x)
        print(pipeline.statistics()["sent_bytes"])
        pipeline.remove()
    """

    def __init__(self, stages: list[Any], link: _Link) -> None:
        """Starts to count bytes for `stages`, which already send their tensors through `link`."""
        self._stages, self._link = stages, link
        self._sent_before = _compressed.sent_bytes(link.backend)
        self._last: dict[str, int] | None = None

    def statistics(self) -> dict[str, int]:
        """Returns a dict of byte counters for this rank's stages.

        Call it between steps; on GPUs, synchronize first. After remove() the counters stay fixed.

        sent_bytes: the bytes of activations and gradients that were sent, compressed or not.
        dense_bytes: the bytes that would have been sent without compress_pipeline().
        bypassed_bytes: the part of both counters that was sent uncompressed, such as integers.
        """
        if self._last is not None:
            return dict(self._last)
        return {
            "sent_bytes": _compressed.sent_bytes(self._link.backend) - self._sent_before,
            "dense_bytes": self._link.dense_bytes,
            "bypassed_bytes": self._link.bypassed_bytes,
        }

    def remove(self) -> None:
        """Turns compression off, so that the stages use their process group again.

        Call it on all ranks, between steps. A second call does nothing.
        """
        if self._last is not None:
            return
        self._last = self.statistics()
        for stage in self._stages:
            _stages.restore(stage)
        self._link.close()


def _is_large(tensor: torch.Tensor) -> bool:
    """Returns whether the tensor has at least 4 KiB. This is the default for `only`."""
    return tensor.nbytes >= _MIN_BYTES


def _has_mask_values(tensor: torch.Tensor) -> bool:
    """Returns whether the tensor holds an infinity or nearly its dtype's limit, as masks do.

    Such a value would wipe out its whole block, as in a learned bias with a mask added to it.
    """
    if tensor.numel() == 0:
        return False
    extremes = torch.stack(tensor.detach().aminmax())
    return bool(extremes.abs().max() > torch.finfo(tensor.dtype).max / 2)


def _listed(stages: Any) -> list[Any]:
    """Returns one pipeline stage, or an iterable of them, as a list.

    Raises TypeError if there is none, or if one is not a stage. Raises ValueError if they have
    different process groups, or if one is compressed already.
    """
    listed = list(stages) if isinstance(stages, Iterable) else [stages]
    if not listed or not all(_stages.is_stage(stage) for stage in listed):
        raise TypeError(
            "compress_pipeline() takes this rank's PipelineStage, or a list of all its stages; "
            f"not {', '.join(type(stage).__name__ for stage in listed) or 'an empty list'}"
        )
    if any(_stages.group_of(stage) is not _stages.group_of(listed[0]) for stage in listed):
        raise ValueError("these stages have different process groups: make a call for each group")
    if any(_stages.is_diverted(stage) for stage in listed):
        raise ValueError(
            "this stage is compressed already: call remove() on what compress_pipeline() returned"
        )
    return listed


def _require_whole_pipeline(link: _Link, stages: list[Any]) -> None:
    """Raises ValueError unless the ranks' `stages` together hold each stage of the pipeline once.

    It also does so if the ranks' compressors differ. It is collective. A stage that is left out
    would wait for its neighbour on another connection.
    """
    positions = [_stages.position_of(stage) for stage in stages]
    gathered = all_gather_json(link.backend, {"places": positions, "specs": link.specs})
    positions = [one for rank in gathered for one in rank["places"]]
    indices, count = sorted(index for index, _ in positions), max(count for _, count in positions)
    if indices != list(range(count)):
        raise ValueError(
            f"the pipeline has {count} stages, but compress_pipeline() got the stages {indices}: "
            "on each rank, pass all its stages in one call, as a list"
        )
    for rank, other in enumerate(gathered):
        if other["specs"] != gathered[0]["specs"]:
            raise ValueError(
                f"compress_pipeline() got the specs {gathered[0]['specs']} on rank 0 of the "
                f"group, but {other['specs']} on rank {rank}: pass the same specs on all ranks"
            )


def compress_pipeline(
    stages: Any,
    activations: str,
    gradients: str | None = None,
    *,
    only: Callable[[torch.Tensor], bool] | None = None,
) -> CompressedPipeline:
    """Compresses the activations and gradients that pipeline stages send to each other.

    Call it on all ranks of the pipeline, between steps.

    stages: this rank's PipelineStage, or a list of all its stages. Their process group may have any
        backend.
    activations: a stateless compressor for the forward pass, such as "qint:bits=4,block=64", or
        "none".
    gradients: the compressor for the backward pass. The default is that of the activations.
    only: a predicate that selects which float32, bfloat16 and float16 tensors are compressed. The
        receiver calls it on an unfilled buffer, so it may look only at shape and dtype. The default
        selects tensors of 4 KiB or more that need a gradient, so no attention mask. All other
        tensors arrive unchanged, and so does an activation with an infinity or its dtype's minimum.

    Returns a CompressedPipeline, which has counters and can turn compression off. Raises TypeError
    if `stages` are not pipeline stages. Raises ValueError if a compressor is invalid or differs
    between ranks, or if a stage is missing, is compressed already, or has another process group.

    Example:

        stage = PipelineStage(module, rank, world_size, device)
        tersum.torch.compress_pipeline(stage, "qint:bits=8")
        schedule = ScheduleGPipe(stage, n_microbatches=8, loss_fn=loss_fn)
    """
    require_release(OLDEST_FOR_ALL, "compress_pipeline()")
    listed = _listed(stages)
    specs = [activations, activations if gradients is None else gradients]
    for spec in specs:
        _compressed.compressed_bytes(spec, torch.empty(0, dtype=torch.float32, device="cpu"))
    link = _Link(_stages.group_of(listed[0]), specs, only)
    try:
        _require_whole_pipeline(link, listed)
    except ValueError:
        link.close()
        raise
    for stage in listed:
        _stages.divert(stage, link, _ACTIVATIONS, _GRADIENTS)
    return CompressedPipeline(listed, link)
