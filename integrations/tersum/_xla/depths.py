"""Reads from a program that is being lowered in which order its gradients come to exist."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .private import ir

# The operations that take time. XLA fuses most others with their neighbours.
_SLOW = {
    f"stablehlo.{name}"
    for name in ("dot_general", "convolution", "custom_call", "scatter", "while", "fft", "sort")
}


def depths_of(values: Sequence[Any], module: Any) -> tuple[int, ...]:
    """Returns for each value the most slow operations that lie on a path to it.

    The values belong to the block of `module` that is being built. In a backward pass the depth
    grows from the last layer's gradient to the first. Clipping by a global norm makes all equal.
    """
    found = _Walk(module).through(ir.InsertionPoint.current.block, ())
    return tuple(found.get(value, 0) for value in values)


def is_in_inner_function() -> bool:
    """Returns whether the present block's arguments come from a caller, which may still run."""
    owner = ir.InsertionPoint.current.block.owner.operation
    return bool(owner.name == "func.func" and owner.attributes["sym_name"].value != "main")


class _Walk:
    """Follows the operations of a module, into the functions that they call."""

    def __init__(self, module: Any) -> None:
        self._functions = ir.SymbolTable(module.operation)
        self._calls: dict[tuple[str, tuple[int, ...]], list[int]] = {}

    def through(self, block: Any, arguments: Sequence[int]) -> dict[Any, int]:
        """Returns the depths of a block's values, given those of its arguments."""
        depths, deepest = dict(zip(block.arguments, arguments)), max(arguments, default=0)
        for operation in (one.operation for one in block.operations):
            given = [depths.get(operand, 0) for operand in operation.operands]
            if operation.name == "func.call":
                results = self._of_call(operation.attributes["callee"].value, given)
            elif operation.name == "stablehlo.case":  # Its branches may use any earlier value.
                results = [deepest + 1] * len(operation.results)
            else:
                depth = max(given, default=0) + (operation.name in _SLOW)
                results = [depth] * len(operation.results)
            depths.update(zip(operation.results, results))
            deepest = max(deepest, 0, *results)
        return depths

    def _of_call(self, name: str, arguments: Sequence[int]) -> list[int]:
        """Returns the depths of a function's results. Layers that are alike are followed once."""
        least = min(arguments, default=0)
        key = name, tuple(depth - least for depth in arguments)
        if key not in self._calls:
            block = self._functions[name].regions[0].blocks[0]
            depths, end = self.through(block, key[1]), block.operations[len(block.operations) - 1]
            self._calls[key] = [depths.get(value, 0) for value in end.operands]
        return [least + depth for depth in self._calls[key]]
