"""Connects error feedback to an FSDP1 model, which clips its gradients by a method of its own."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from .... import _patches
from ...._feedback.loops import Owed
from ...._names import without_wrappers
from ..._feedback.clipping import Clipping
from ..._feedback.listener import Feedback
from ..._feedback.parts import PartitionParts, joined
from ..._gradients.forward import weakly
from ..._gradients.partitions import Partitions
from .private import flats_by_module, offsets_in, parameters_inside


class FlatParts(PartitionParts):
    """The parts of an FSDP1 model, which are its flat parameters."""

    def __init__(self, model: Any, source: Any) -> None:
        """Reads the flat parameters from the model."""
        found = {without_wrappers(k) or "root": (k, v) for k, v in flats_by_module(model).items()}
        self._flats = [found[one.name] for one in source.sums]
        self._divisor = float(model._gradient_postdivide_factor)
        super().__init__(source, [parameters_inside(flat) for _, flat in self._flats])

    def sizes(self) -> list[tuple[Tensor, int]]:
        """Does what SourceParts does, by the flat shards. A parameter's own size varies."""
        pairs = zip(self._flats, self.parameters, strict=True)
        return [(one, self.weight(flat).numel()) for (_, flat), some in pairs for one in some]

    def weight(self, parameter: Tensor) -> Tensor:
        """Returns this rank's shard of a parameter, also while FSDP has gathered it."""
        return super().weight(getattr(parameter, "_local_shard", parameter))

    def loss_scale(self) -> float:
        """Returns the loss scale. That of the exchanges includes FSDP's division."""
        return super().loss_scale() / self._divisor * float(self.source.outside_scale)

    def _drop_state_of(self, part: int) -> Owed:
        """Does what drop_state() does, for one part."""
        (module, flat), parameters = self._flats[part], self.parameters[part]
        offsets = {without_wrappers(f"{module}.{k}"): v for k, v in offsets_in(flat).items()}
        updates = self.source.sums[part].drop_state()
        for values in (one for update in updates for one in update.values()):
            values.div_(self.source.outside_scale)
        if parameters[0] is not flat:  # A rank has one piece of each original parameter.
            named = dict(zip(offsets, parameters, strict=True))
            return [{named[one.parameter]: its[one] for one in its} for its in updates]
        size = self.weight(flat).numel()
        shards = [torch.zeros(size, dtype=torch.float32, device="cpu") for _ in updates]
        for shard, update in zip(shards, updates, strict=True):
            for piece, values in update.items():
                start = (offsets[piece.parameter] + piece.start) % size
                shard[start : start + piece.size] = values
        return [{flat: shard} for shard in shards]

    def drop_state(self) -> Owed:
        """Lets all exchanges go on without state, and returns what they owe. Collective."""
        return joined(map(self._drop_state_of, range(len(self.parameters))))


def _corrected(
    clip: Callable[..., Tensor], clipping: Clipping, source: Partitions, note: Callable[..., Any]
) -> Callable[..., Tensor]:
    """Returns a wrapper of `clip`, FSDP's clip_grad_norm_(), that adapts max_norm and residuals.

    note: Gets False before the gradients are clipped, and True afterwards.
    """

    @functools.wraps(clip)
    def clip_grad_norm_(max_norm: float, norm_type: float = 2.0) -> Tensor:
        note(False)
        norm = clip(clipping.limit(max_norm), norm_type)
        note(True)
        if (factor := clipping.factor_of_residuals(float(max_norm), float(norm))) != 1:
            source.scale_residuals(factor)
        return norm

    return clip_grad_norm_


def follow(model: Any, source: Partitions, feedback: Feedback) -> None:
    """Connects `feedback` to the model. Collective."""
    # The Source itself follows the scaler that compress() was given.
    feedback.follow_scales([], None, _patches.LOSS_SCALE, _patches.SHARDED_LOSS_SCALE)
    passes = None
    if feedback.watches:
        passes = feedback.watch_loop(FlatParts(model, source), feedback.backends)
    if feedback.is_stateful:
        source.clipping = clipping = Clipping([b for b in feedback.backends if b.size() > 1])
        note = weakly(passes.note_rewrite) if passes is not None else bool
        clip = _corrected(model.clip_grad_norm_, clipping, source, note)
        source.replace(model, clip_grad_norm_=clip)
