"""Shows the rule for loops what a DeepSpeed engine has done with its gradients.

Only ZeRO 0 and 3 can clear them. Under ZeRO 1 and 2, zero_grad() leaves the averages as they are.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from ...._loops import Owed
from ..._deepspeed import is_a, is_stage3
from ..cleared.parts import PartitionParts
from ..partitions import Partitions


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
