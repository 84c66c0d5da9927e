"""Keeps error feedback right when a framework clips gradients after the exchange.

Such clipping sees what has arrived, not the gradient. That does harm in two ways:

- What error feedback has held back arrives in bursts, which are longer than the gradient. Clipping
  would cut them, and what it cuts is lost. So the limit grows by as much as what has arrived is
  longer than any average of the ranks' gradients can be.
- A spike is clipped, but its residual is not. That would arrive in the next steps and drown their
  gradients. So the residuals shrink with a step that is clipped much more than usual, and when
  clipping has become much weaker than it was.

Residuals must not shrink with every clipped step: the next step clips them once more.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

import torch
from torch import Tensor

from .. import _groups

_ROUNDING = 1.02  # lossless sums stay below this many times their bound, also in bf16
_UNUSUAL = 4.0  # one step's factor against the usual one
_DRIFT = 2.0  # the usual factor against an earlier one
_REMEMBERED = 5  # steps


class Lengths:
    """This rank's share of two squared lengths: a bound of the gradient, and what has arrived."""

    def __init__(self) -> None:
        self.squares = [0.0, 0.0]
        self._pending: list[tuple[int, Tensor, float]] = []  # a GPU may not have them yet

    def _add(self, which: int, values: Tensor, weight: float) -> None:
        wide = torch.promote_types(values.dtype, torch.float32)
        self._pending.append((which, torch.linalg.vector_norm(values, dtype=wide), weight))
        if len(self._pending) > 4096:
            self.settle()

    def add_sent(self, values: Tensor, weight: float) -> None:
        """Counts values that are about to be compressed."""
        self._add(0, values, weight)

    def add_arrived(self, values: Tensor, weight: float) -> None:
        """Counts a result."""
        self._add(1, values, weight)

    def settle(self) -> list[float]:
        """Returns `squares`, with all that was added."""
        for which, norm, weight in self._pending:
            length = float(norm)
            self.squares[which] += length * length * weight
        self._pending = []
        return self.squares


class Clipping:
    """Call limit() before the framework clips, and factor_of_residuals() after it."""

    lengths: Lengths
    is_resumed = False  # without what save() gives: the next step counts as a usual one
    _bound: float  # of the length of this step's gradient
    _arrived: float
    _to_norm: float  # the framework's lengths over ours
    _lowest: float  # of the usual factors, since the residuals have last followed them
    _factors: list[float]  # of the last steps

    def __init__(self, backends: Sequence[_groups.Backend]) -> None:
        """backends: all-reduces on one after the other reach all ranks of the model."""
        self._backends = backends
        self._bound = self._arrived = 0.0
        self.load(None)

    @property
    def has_history(self) -> bool:
        """Whether it knows of a step that the framework has clipped, or left as it was."""
        return bool(self._factors)

    def _factor(self, longest: float) -> float:
        """By which this step's gradient has to be shortened."""
        return min(1.0, longest / (self._bound * self._to_norm))

    def _usual(self) -> float:
        return statistics.median_high(self._factors or [1.0])

    def limit(self, longest: float) -> float:
        """The length to clip to, in place of `longest`. Collective."""
        squares = torch.tensor(self.lengths.settle(), dtype=torch.float64, device="cpu")
        self.lengths.squares = [0.0, 0.0]
        for backend in self._backends:
            _groups.all_reduce(backend, squares)
        self._bound, self._arrived = map(float, squares.sqrt())
        if not 0 < self._bound * _ROUNDING < self._arrived < math.inf:
            return longest
        if self._factor(longest) > self._usual() * _UNUSUAL:  # a row of spikes has left this
            return min(longest, self._bound * self._to_norm)
        return longest * self._arrived / self._bound

    def factor_of_residuals(self, longest: float, norm: float | None = None) -> float:
        """By what to multiply them. norm: the length that the framework has found, if it tells."""
        norm = self._arrived if norm is None else norm
        if not all(0 < one < math.inf for one in (self._bound, self._arrived, norm, longest)):
            return 1.0
        self._to_norm = norm / self._arrived
        if self.is_resumed and not self._factors:
            self._factors, self._lowest = [self._factor(longest)], self._factor(longest)
        factor, usual = self._factor(longest), self._usual()
        earlier = [] if factor > usual * _UNUSUAL else self._factors
        self._factors = [*earlier, factor][-_REMEMBERED:]
        if norm > longest and factor * _UNUSUAL < usual:
            return factor / usual
        self._lowest = min(self._lowest, usual)
        if self._usual() < self._lowest * _DRIFT:
            return 1.0
        lowest, self._lowest = self._lowest, self._usual()
        return lowest / self._lowest

    def save(self) -> Tensor:
        """Bytes, always equally many."""
        numbers = [*self.lengths.settle(), self._to_norm, self._lowest, *self._factors]
        numbers += [0.0] * (_REMEMBERED - len(self._factors))
        return torch.tensor(numbers, dtype=torch.float64, device="cpu").view(torch.uint8)

    def load(self, saved: Tensor | None) -> None:
        """Restores what save() gave; with None it starts anew."""
        numbers = [0.0, 0.0, 1.0, 1.0]
        if saved is not None:
            numbers = saved.to("cpu", copy=True).view(torch.float64).tolist()
        self.lengths = Lengths()
        self.lengths.squares = numbers[:2]
        self._to_norm, self._lowest = numbers[2:4]
        self._factors = [one for one in numbers[4:] if one]
