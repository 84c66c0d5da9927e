"""Shows cleared/ what a DeepSpeed engine has done with its gradients.

Only ZeRO 0 and 3 can clear them. Under ZeRO 1 and 2, zero_grad() leaves the averages as they are.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ..._deepspeed import is_a, is_stage3
from ..cleared.parts import Parts
from ..partitions import Partitions


class EngineParts(Parts):
    """The only part of an engine, which has all its parameters."""

    def __init__(self, engine: Any, partitions: Partitions) -> None:
        """Follows the optimizer's zero_grad() under ZeRO 3, until `partitions` is closed."""
        super().__init__(partitions, [list(engine.module.parameters())])
        self._optimizer, self._is_stage3 = engine.optimizer, is_stage3(engine)
        self.is_cleared = False  # Reset it whenever a gradient is sent.
        if self._is_stage3:
            zero_grad = functools.partial(self._zero_grad, engine.optimizer.zero_grad)
            partitions.replace(engine.optimizer, zero_grad=zero_grad)

    def _zero_grad(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        """Notes that ZeRO 3 will overwrite its sums in the next backward pass."""
        self.is_cleared = True
        original(*arguments, **keywords)

    def weight(self, parameter: Tensor) -> Tensor:
        """Returns this rank's partition of a parameter."""
        return getattr(parameter, "ds_tensor", parameter)

    def gradients(self, part: int) -> list[Tensor | None]:
        """Returns the tensors in which the engine keeps the averages, or a stand-in for them."""
        if self._is_stage3:
            return [None if self.is_cleared else torch.ones(1, device="cpu")]
        if is_a(self._optimizer, "BF16_Optimizer"):
            return [one for group in self._optimizer.fp32_groups_gradients for one in group]
        return super().gradients(part)
