"""Connects error feedback to a DeepSpeed engine, which clips and scales its gradients itself.

Only ZeRO 0 and 3 can clear them. Under ZeRO 1 and 2, zero_grad() leaves the averages as they are.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from .... import _optimizers, _patches, _torch_private
from ...._feedback.loops import Owed
from ... import _groups
from ..._feedback.clipping import Clipping, Norms
from ..._feedback.listener import Feedback
from ..._feedback.parts import PartitionParts
from ..._feedback.passes import Passes, passes_of
from ..._gradients.forward import weakly
from ..._gradients.partitions import Partitions
from .engine import EngineListener, replaced
from .private import has_partitions, is_a, is_stage3, loss_scale


class EngineParts(PartitionParts):
    """The only part of an engine, which has all its parameters. It stands for its optimizer too."""

    has_optimizer = True

    def __init__(self, engine: Any, partitions: Partitions, names: Mapping[Tensor, str]) -> None:
        """Follows how ZeRO 3's gradients are cleared and set, until `partitions` is closed."""
        super().__init__(partitions, [list(engine.module.parameters())])
        self.param_groups = [{"params": self.parameters[0]}]
        self._optimizer, self._names = engine.optimizer, names
        self._is_stage3 = self.ends_with_backward = is_stage3(engine)
        self.shows_gradients = not self._is_stage3
        is_bf16 = is_a(self._optimizer, "BF16_Optimizer")
        self._places = {
            parameter: (number, index)
            for number, group in enumerate(self._optimizer.bf16_groups if is_bf16 else ())
            for index, parameter in enumerate(group)
        }
        self.is_cleared = False  # Reset it whenever a gradient is sent.
        self._writes = 0
        methods = "zero_grad", "set_fp32_grad_for_param", "set_local_grad_for_param"
        for name in methods if self._is_stage3 else ():
            noting = functools.partial(self._note, name, getattr(self._optimizer, name))
            partitions.replace(self._optimizer, **{name: noting})

    def _note(self, name: str, original: Callable[..., None], *given: Any, **named: Any) -> None:
        """Calls the method `name` of ZeRO 3, and notes that it clears or sets gradients."""
        self.is_cleared = name == "zero_grad"
        self._writes += not self.is_cleared
        original(*given, **named)

    def sizes(self) -> list[tuple[Tensor, int]]:
        return [(param, getattr(param, "ds_numel", size)) for param, size in super().sizes()]

    def weight(self, parameter: Tensor) -> Tensor:
        """Returns this rank's partition of a parameter."""
        return getattr(parameter, "ds_tensor", parameter)

    def gradient(self, parameter: Tensor) -> Tensor | None:
        """Returns the tensor in which the engine keeps the average, or a stand-in for it."""
        if self._is_stage3:
            return None if self.is_cleared else torch.tensor([1.0 + self._writes], device="cpu")
        if parameter in self._places:
            number, index = self._places[parameter]
            found: Tensor = self._optimizer.fp32_groups_gradients[number][index]
            return found
        return super().gradient(parameter)

    def drop_state(self) -> Owed:
        """Lets the exchange go on without state, and returns what it owes. Collective."""
        named = {name: one for one, name in self._names.items()}
        updates = self.source.sums[0].drop_state()
        return [{named[one.parameter]: its[one] for one in its} for its in updates]

    def add_to_gradient(self, parameter: Tensor, values: Tensor) -> None:
        """Adds to a gradient. Under ZeRO 3, `values` is this rank's partition without padding."""
        if not self._is_stage3:
            super().add_to_gradient(parameter, values)
        elif (own := self._optimizer.get_local_fp32_grad_for_param(parameter)) is not None:
            own.view(-1)[: len(values)] += values.to(own.device)
            self._optimizer.set_local_grad_for_param(own, parameter)


class EngineFeedback(EngineListener):
    """Lets an engine's residuals follow its loop and its clipping."""

    def __init__(self, engine: Any, partitions: Partitions, watches: bool) -> None:
        """Starts to follow the engine, and its loop if it `watches`. Collective."""
        super().__init__(engine._tersum_listener.names)
        self._engine, self._partitions, (self._sums,) = engine, partitions, partitions.sums
        backend = _groups.backend_of(partitions.group)
        partitions.clipping = self._clipping = Clipping([backend])
        self._has_sent = False  # since the last optimizer step. It is set before the submit().
        self._first: Sequence[tuple[Tensor, int]] = ()  # in a step, an fp32 weight and its version
        self.passes: Passes | None = None
        if (kept := self._sums.exchange.kept).is_stateful:  # The rule for loops may replace this.
            kept.is_unapplied, kept.keeps_copy = weakly(self._is_unapplied), True
            partitions.at_close.callback(_patches.BEFORE_UPDATE.add_method(self._before_any))
            partitions.at_close.callback(_patches.AFTER_STEP.add_method(self._after_any))
        if watches and (is_stage3(engine) or not has_partitions(engine)):
            self._parts = EngineParts(engine, partitions, self.names)
            self.passes = passes_of(self._parts, [backend], [])
        if self.passes is not None:
            partitions.at_close.callback(weakly(self.passes.close))

    def _is_unapplied(self) -> bool:
        """Returns whether gradients have been sent since an optimizer step last changed weights."""
        return self._has_sent and all(_torch_private.version_of(p) == old for p, old in self._first)

    def _before_any(self, optimizer: Any) -> None:
        """Notes what shows the update of the fp32 weights to the optimizer's own post-hooks."""
        if optimizer is getattr(self._engine.optimizer, "optimizer", None):
            first = _optimizers.parameters_of(optimizer)[:1]
            self._first = [(param, _torch_private.version_of(param)) for param in first]

    def _after_any(self, optimizer: Any, *_: Any) -> None:
        """Notes the update of the fp32 weights, which DeepSpeed then copies and gathers."""
        if optimizer is getattr(self._engine.optimizer, "optimizer", None):
            self._has_sent, self._first = False, ()

    def _max_norm(self) -> float:
        """Returns the norm to which DeepSpeed clips, or 0 if it does not or no state is kept."""
        if not self._sums.exchange.is_stateful:
            return 0.0
        return float(getattr(self._engine.optimizer, "clip_grad", self._engine.gradient_clipping()))

    def before_submit(self) -> Norms | None:
        if self.passes is not None:
            self._parts.is_cleared = False
            if self._sums.is_between_steps:
                self._partitions.forget_steps(self.passes.begin_pass())
        elif (kept := self._sums.exchange.kept).keeps_copy and not self._has_sent:
            kept.mark()
        self._has_sent = True
        return self._clipping.norms if self._max_norm() > 0 else None

    def after_all_reduce(self) -> None:
        if self.passes is not None:
            self.passes.note_gradients()

    def run_update(self, update: Callable[[], None]) -> None:
        """Adjusts the clipping norm for this update, which is collective. See clipping.py."""
        engine, optimizer = self._engine, self._engine.optimizer
        if self.passes is not None:
            self.passes.before_update(self._parts, lambda: loss_scale(engine))
            self.passes.note_rewrite(is_done=False)  # DeepSpeed unscales and clips in its step.
        max_norm = self._max_norm()
        limit = self._clipping.limit(max_norm) if max_norm > 0 else max_norm
        if hasattr(optimizer, "clip_grad"):
            clipping = replaced(optimizer, clip_grad=limit)
        else:
            clipping = replaced(engine._config, gradient_clipping=limit)
        with clipping if max_norm > 0 else contextlib.nullcontext():
            update()
        self._has_sent = False
        if self.passes is not None:
            self.passes.after_update(self._parts, bool(getattr(optimizer, "overflow", False)))
        if (factor := self._clipping.factor_of_residuals(max_norm)) != 1:
            self._partitions.scale_residuals(factor)


def follow(engine: Any, source: Partitions, feedback: Feedback) -> None:
    """Connects `feedback` to the engine. Collective."""
    listener = EngineFeedback(engine, source, feedback.watches)
    source.replace(engine, _tersum_listener=listener)
    feedback.note_passes(listener.passes)
