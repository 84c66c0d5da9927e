"""Keeps the gradients of other backward passes out of a DeepSpeed engine's exchange."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from .... import _torch_private
from ..._takeover import Takeover


class OwnPasses:
    """Hands a gradient on only in a backward pass of its engine.

    ZeRO's hooks stay on the parameters until destroy(). So they also fire when a later engine or
    DDP trains these, or when one rank runs the bare module. DeepSpeed then only copies a gradient
    into a bucket. Tersum would start a collective, and take the gradient away.

    Such a gradient waits in .grad until the engine's next pass, if one comes. It may be the
    engine's after all, since a tiled loss computes some in the forward pass.
    """

    def __init__(self, engine: Any, takeover: Takeover, take: Callable[..., None]) -> None:
        """Follows the passes of `engine` until `takeover` is closed.

        take: Gets a parameter with a gradient, and DeepSpeed's further arguments.
        """
        self._engine, self._take, self._is_in_pass = engine, take, False
        self._waiting: dict[Any, tuple[Any, ...]] = {}
        self._prologue = getattr(engine.optimizer, "backward_prologue", None)
        if self._prologue is not None:
            takeover.replace(engine.optimizer, backward_prologue=self._begin)

    def _begin(self, *arguments: Any, **keywords: Any) -> Any:
        """Runs when a backward pass reaches an output of the engine."""
        assert self._prologue is not None
        result = self._prologue(*arguments, **keywords)
        self._is_in_pass = True
        self._take_waiting()
        return result

    def _take_waiting(self) -> None:
        """Hands on the gradients that have waited, unless they have been dropped since."""
        waiting, self._waiting = self._waiting, {}
        for parameter, arguments in waiting.items():
            if parameter.grad is not None or getattr(parameter, "grad_accum", None) is not None:
                self._take(parameter, *arguments)

    def offer(self, parameter: Any, *arguments: Any) -> None:
        """Gets a parameter where DeepSpeed would put its gradient into a bucket."""
        is_own = self._is_in_pass or getattr(self._engine, "_running_engine_backward", True)
        if not is_own and _torch_private.is_in_backward():
            self._waiting[parameter] = arguments
            return
        self._waiting.pop(parameter, None)
        self._take_waiting()
        self._take(parameter, *arguments)

    def end(self) -> None:
        """Hands on what is left. Call it first when the engine's backward pass ends."""
        self._is_in_pass = False
        self._take_waiting()
