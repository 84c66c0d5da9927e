"""Keeps error feedback correct when a framework clips gradients after the exchange.

Such clipping sees the decompressed average, not the true gradient. That does harm in two ways:

- Residuals are released in bursts, whose norm exceeds the gradient's. Clipping would cut them, and
  what it cuts is lost. So max_norm is raised by the ratio of the received norm to the largest norm
  that an average of the ranks' gradients can have.
- A spike is clipped, but its residual is not. That would arrive in the next steps and drown their
  gradients. So the residuals are scaled down in a step that is clipped much more than usual, and
  when clipping has become much weaker than it was.

Residuals must not be scaled down in every clipped step, because the next step clips them again.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

import torch
from torch import Tensor

from ... import _devices
from .. import _groups

_ROUNDING = 1.02  # lossless sums stay below their norm bound times this, even in bf16
_UNUSUAL = 4.0  # a clip factor this far from the usual one is an outlier
_DRIFT = 2.0  # residuals shrink once the usual clip factor has grown by this ratio
_REMEMBERED = 5  # the usual clip factor is the median over this many steps


class Norms:
    """Accumulates this rank's share of the squared gradient norms before and after averaging.

    `squares[0]` comes from the local gradients, and bounds the norm of their true average.
    `squares[1]` is that of the averaged gradients that were received. Clipping reads both.
    """

    def __init__(self) -> None:
        self.squares = [0.0, 0.0]
        self._pending: list[tuple[int, Tensor, float]] = []  # norms that a GPU may still compute
        self._streams = _devices.Streams()  # those that compute them

    def _add(self, which: int, values: Tensor, weight: float) -> None:
        """Queues `weight` times the squared L2 norm of `values`, to be added to `squares[which]`.

        It does not wait for a GPU, unless the queue has grown beyond 4096 norms.
        """
        wide = torch.promote_types(values.dtype, torch.float32)
        self._pending.append((which, torch.linalg.vector_norm(values, dtype=wide), weight))
        self._streams.add_current(values.device)
        if len(self._pending) > 4096:
            self.settle()

    def add_sent(self, values: Tensor, weight: float) -> None:
        """Adds `weight` times the squared L2 norm of a local gradient, before it is compressed."""
        self._add(0, values, weight)

    def add_arrived(self, values: Tensor, weight: float) -> None:
        """Adds `weight` times the squared L2 norm of a gradient that has been averaged."""
        self._add(1, values, weight)

    def clear(self) -> None:
        """Forgets all norms so far."""
        self.squares, self._pending = [0.0, 0.0], []

    def settle(self) -> list[float]:
        """Waits for the queued norms, and returns the totals [before averaging, after averaging].

        The result is the list `squares` itself, which is not reset. It does not communicate.
        """
        if self._pending:
            self._streams.join()
        for which, norm, weight in self._pending:
            value = float(norm)
            self.squares[which] += value * value * weight
        self._pending = []
        return self.squares


class Clipping:
    """Computes how max_norm and the residuals must change when compressed gradients are clipped.

    Call limit() before the framework clips, and factor_of_residuals() afterwards. The clip factor
    of a step is min(1, max_norm / norm).
    """

    norms: Norms
    is_resumed = False  # resumed without clipping history, so the next step counts as usual
    _bound: float  # an upper bound of this step's true gradient norm
    _arrived: float
    _to_norm: float  # the ratio of the framework's norm to the one measured here
    _lowest: float  # the lowest usual clip factor since the residuals were last scaled for drift
    _factors: list[float]  # the clip factors of the last steps

    def __init__(self, backends: Sequence[_groups.Backend]) -> None:
        """Starts without a history of clipping.

        backends: An all-reduce on each in turn must reach all ranks of the model.
        """
        self._backends = backends
        self._bound = self._arrived = 0.0
        self.load(None)

    @property
    def has_history(self) -> bool:
        """Whether any step's clip factor, min(1, max_norm / norm), is recorded, even one of 1."""
        return bool(self._factors)

    def _factor(self, max_norm: float) -> float:
        """Returns min(1, max_norm / norm), where norm bounds the uncompressed gradient's norm.

        It uses the bound from the last limit().
        """
        return min(1.0, max_norm / (self._bound * self._to_norm))

    def _usual(self) -> float:
        """Returns the median of the last steps' min(1, max_norm / norm), or 1 without history."""
        return statistics.median_high(self._factors or [1.0])

    def limit(self, max_norm: float) -> float:
        """Returns the max_norm to clip with in place of the user's. Collective, once per step.

        It sums `norms` over the ranks, and resets them. The local norms give an upper bound of the
        uncompressed average's norm. If error feedback has made the received norm exceed that bound,
        max_norm is raised by that ratio. But if this step needs much less clipping than usual, the
        result is at most that bound. Without such an excess, max_norm is returned unchanged.
        """
        squares = torch.tensor(self.norms.settle(), dtype=torch.float64, device="cpu")
        self.norms.squares = [0.0, 0.0]
        for backend in self._backends:
            _groups.all_reduce(backend, squares)
        self._bound, self._arrived = map(float, squares.sqrt())
        if not 0 < self._bound * _ROUNDING < self._arrived < math.inf:
            return max_norm
        # Residuals of earlier spikes cause this excess, so the limit is not raised.
        if self._factor(max_norm) > self._usual() * _UNUSUAL:
            return min(max_norm, self._bound * self._to_norm)
        return max_norm * self._arrived / self._bound

    def factor_of_residuals(self, max_norm: float, norm: float | None = None) -> float:
        """Records how much this step is clipped, and returns what to multiply the residuals by.

        Call it after limit(). The result is 1, unless this step is clipped much more than usual, or
        clipping has become much weaker than it was. Then it is below 1.

        max_norm: The norm to which the user clips.
        norm: The total norm that the framework has computed. By default, the one that limit()
            found.
        """
        norm = self._arrived if norm is None else norm
        if not all(0 < one < math.inf for one in (self._bound, self._arrived, norm, max_norm)):
            return 1.0
        self._to_norm = norm / self._arrived
        if self.is_resumed and not self._factors:
            self._factors, self._lowest = [self._factor(max_norm)], self._factor(max_norm)
        factor, usual = self._factor(max_norm), self._usual()
        earlier = [] if factor > usual * _UNUSUAL else self._factors
        self._factors = [*earlier, factor][-_REMEMBERED:]
        if norm > max_norm and factor * _UNUSUAL < usual:
            return factor / usual
        self._lowest = min(self._lowest, usual)
        if self._usual() < self._lowest * _DRIFT:
            return 1.0
        lowest, self._lowest = self._lowest, self._usual()
        return lowest / self._lowest

    def save(self) -> Tensor:
        """Returns the clipping history and the current `norms` as a uint8 tensor of fixed size."""
        numbers = [*self.norms.settle(), self._to_norm, self._lowest, *self._factors]
        numbers += [0.0] * (_REMEMBERED - len(self._factors))
        return torch.tensor(numbers, dtype=torch.float64, device="cpu").view(torch.uint8)

    def load(self, saved: Tensor | None) -> None:
        """Restores what save() returned, or starts afresh if `saved` is None.

        Either way, `norms` becomes a new object.
        """
        numbers = [0.0, 0.0, 1.0, 1.0]
        if saved is not None:
            numbers = saved.to("cpu", copy=True).view(torch.float64).tolist()
        self.norms = Norms()
        self.norms.squares = numbers[:2]
        self._to_norm, self._lowest = numbers[2:4]
        self._factors = [one for one in numbers[4:] if one]
