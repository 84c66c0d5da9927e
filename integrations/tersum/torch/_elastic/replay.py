"""Replays the updates of steps that a rank has missed, without running the program's loop."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ..._tensors import digest_of
from .._replicas import sample
from .state import VELOCITIES, State

_SAMPLE = 1024  # This many elements of a tensor are enough to detect a different update.


class Replay:
    """Applies the updates of steps that a rank of an elastic job has missed.

    It does what a plain training loop does after its backward pass. Comparing hash() with the other
    members' shows whether the program's loop does more than that.
    """

    def __init__(self, state: State, update: Callable[[], object] | None) -> None:
        """Takes as `update` the user's function that applies one update from averaged gradients.

        With None, an update steps the optimizers and schedulers of `state`.
        """
        self._state, self._update = state, update

    def _schedulers(self) -> dict[str, LRScheduler]:
        """Returns the job's schedulers by name, except ReduceLROnPlateau, which needs a metric."""
        return {
            name: one
            for name, one in self._state.others.items()
            if isinstance(one, LRScheduler) and not isinstance(one, ReduceLROnPlateau)
        }

    def needs_loop(self) -> list[str]:
        """Returns the names of the objects that only the program's loop can keep up to date.

        Under sync() these are all but the schedulers, and a GradScaler, which is each member's own.
        """
        others, stepped = self._state.others.items(), self._schedulers()
        return [
            name for name, one in others if not (name in stepped or isinstance(one, GradScaler))
        ]

    @contextlib.contextmanager
    def watch_batch(self) -> Iterator[None]:
        """Returns a context that records which schedulers the program steps inside it.

        Their names replace `progress.batch_schedulers`, unless the body raises.
        """
        before = {name: one.last_epoch for name, one in self._schedulers().items()}
        yield
        moved = [name for name, one in self._schedulers().items() if one.last_epoch != before[name]]
        self._state.progress.batch_schedulers = moved

    def step_schedulers(self) -> None:
        """Steps the schedulers that the program stepped in its last batch."""
        for name in self._state.progress.batch_schedulers:
            self._state.others[name].step()

    def update(self) -> None:
        """Applies one update from the averaged gradients that the parameters hold.

        It calls the user's `update` function if there is one, and else steps optimizers and
        schedulers.

        A TypeError from those, as when step() needs a closure, silently ends the update. hash()
        then shows the difference.
        """
        if self._update is not None:
            self._start_scalers()
            self._update()
            return
        with contextlib.suppress(TypeError):  # If step() needs a closure, the hash will differ.
            for optimizer in self._state.optimizers:
                optimizer.step()
            self.step_schedulers()

    def _start_scalers(self) -> None:
        """Initializes each GradScaler, which cannot step before it has scaled a loss."""
        for one in self._state.others.values():
            if isinstance(one, GradScaler):
                one.scale(torch.zeros((), device=next(self._state.model.parameters()).device))

    def hash(self) -> int:
        """Returns a hash of the parameters, optimizers and all else that an update may change.

        It waits for the GPUs, and reads only about 1024 elements of a large tensor. Buffers are
        left out, because each rank has its own, and velocities, because no update changes them.
        """
        state = self._state
        state.wait_for_gpus()
        method = {name: one for name, one in state.method_state.items() if name != VELOCITIES}
        parts = {
            "model": _common_part(state.model),
            "held": state.held,
            "method": {name: one.state_dict() for name, one in method.items()},
            "optimizers": [optimizer.state_dict() for optimizer in state.optimizers],
            "others": {name: _common_part(one) for name, one in state.others.items()},
        }
        return zlib.crc32(repr(_sampled(parts)).encode())


def _common_part(one: Any) -> Any:
    """Returns what is equal on all ranks: a module's parameters, or another object's state dict."""
    return list(one.parameters()) if isinstance(one, torch.nn.Module) else one.state_dict()


def _sampled(value: Any) -> Any:
    """Reduces nested state to a summary that saving and loading the state does not change.

    A tensor becomes a hash of some elements, a mapping a sorted list, and a tuple a list. Numbers
    and strings stay, and everything else becomes None.
    """
    if isinstance(value, torch.Tensor):
        return digest_of(sample(value.to_dense() if value.is_sparse else value, _SAMPLE))
    if isinstance(value, Mapping):
        return sorted((repr(key), repr(_sampled(one))) for key, one in value.items())
    if isinstance(value, (list, tuple)):
        return [_sampled(one) for one in value]
    return value if isinstance(value, (int, float, str)) else None
