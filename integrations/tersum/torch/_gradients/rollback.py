"""Detects that a program has gone back to earlier weights, as after a learning rate range test.

The residuals then belong to discarded steps. A rollback is a load_state_dict() of the model on all
ranks, together with one of its optimizer or with a new optimizer. Loading weights alone is no
rollback, because programs do that for other reasons, such as evaluating a moving average.
"""

from __future__ import annotations

import functools
import logging
import numbers
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from .. import _groups, _replicas
from .._wrappers import parameters_of


def steps_of(optimizers: Iterable[Any]) -> int:
    """Returns the highest "step" in the optimizers' state, as Adam has it, or 0 without one.

    Other optimizers keep anything in their state, such as None or one count for all parameters.
    """
    states = [state for optimizer in optimizers for state in optimizer.state.values()]
    steps = [state.get("step") for state in states if isinstance(state, Mapping)]
    steps = [one.item() if isinstance(one, Tensor) and one.numel() == 1 else one for one in steps]
    return int(max((float(one) for one in steps if isinstance(one, numbers.Real)), default=0))


def _is_plain(value: Any) -> bool:
    """Returns whether `value` is an ordinary strided tensor, or a DTensor of one."""
    own = _replicas.local(value) if isinstance(value, Tensor) else None
    return type(own) in (Tensor, torch.nn.Parameter) and value.layout == torch.strided


def _addresses(values: Iterable[Any]) -> set[int]:
    """Returns the non-null data pointers of the ordinary tensors and DTensors among `values`."""
    return {_replicas.local(one).data_ptr() for one in values if _is_plain(one)} - {0}


class Rollback:
    """Detects that a model and its optimizer were both reloaded since the last step."""

    def __init__(
        self, backends: list[_groups.Backend], parameters: list[Tensor], is_replicated: bool
    ) -> None:
        """Creates the detector. The caller must hook before_load() and note_optimizer() up.

        backends: An all-reduce on each in turn must reach all ranks of the model.
        is_replicated: Each rank has the full weights, as under DDP, and so may also load them
            alone. The constructor is then collective.
        """
        self._parameters, self._is_replicated = parameters, is_replicated
        # FSDP1's parameters change their storage, so each of its loads counts as a change.
        self._can_compare = is_replicated or all(
            _replicas.is_spread(one) and _is_plain(one) for one in parameters
        )
        # Ranks may begin a step at different points among the program's own collectives.
        self._backends = [one.apart() for one in backends] if is_replicated else backends
        self.forget()

    def forget(self) -> None:
        """Forgets the loads seen so far, and ignores further ones until the next check().

        Call it when the residuals have been restored too, and so match the loaded weights.
        """
        self._has_stepped = False
        self._before: list[int] | None = None  # the hashes before a load, or [] if they are unknown
        self._step: int | None = None  # the optimizer's step, if it was loaded or is new

    def _hashes(self) -> list[int]:
        """Returns a hash for each trainable parameter, or for this rank's shard of it."""
        return _replicas.digests(p for p in self._parameters if p.requires_grad)

    def _is_loaded_in_place(self, state: Mapping[str, Any]) -> bool:
        """Returns whether any tensor of the state dict starts at a trainable weight's address.

        The weights are then overwritten already. torch.distributed.checkpoint loads in that way
        before it calls load_state_dict().
        """
        trained = _addresses(p for p in self._parameters if p.requires_grad)
        return not trained.isdisjoint(_addresses(state.values()))

    def before_load(self, _: Any, state: Mapping[str, Any], *__: Any) -> None:
        """Notes a load, and hashes the old weights. This is the model's load_state_dict() pre-hook.

        Only the first load after a check() counts. If the old weights cannot be hashed, the load is
        assumed to change them.
        """
        if self._has_stepped and self._before is None:
            is_known = self._can_compare and not self._is_loaded_in_place(state)
            self._before = self._hashes() if is_known else []

    def note_optimizer(self, optimizer: Any) -> None:
        """Notes that an optimizer was created or loaded, and records its highest step count.

        It does nothing if the optimizer has none of the model's parameters, or if check() has not
        run since construction or forget().
        """
        if self._has_stepped and not set(self._parameters).isdisjoint(parameters_of(optimizer)):
            self._step = steps_of([optimizer])

    def check(self) -> int | None:
        """Returns the optimizers' highest step count after a rollback, and otherwise None.

        It is a rollback if, since the last call, all ranks have loaded the model and loaded or
        created an optimizer, and the weights of any rank have changed. Call it on all ranks before
        each step. Only a rank that has loaded both waits for the others.
        """
        has_loaded = self._before is not None and self._step is not None
        has_changed = has_loaded and not (self._before and self._before == self._hashes())
        vote = torch.tensor([not has_loaded, has_changed, self._step or 0], device="cpu")
        self._has_stepped, self._before, self._step = True, None, None
        if has_loaded:
            for backend in self._backends:
                _groups.all_reduce(backend, vote, "max")
        elif self._is_replicated:
            _groups.start(self._backends[0], "all_reduce", vote, op="max")
        has_stayed, has_changed, step = vote.tolist() if has_loaded else (True, False, 0)
        return step if has_changed and not has_stayed else None


@functools.cache
def warn_of_rollback(rank: int) -> None:
    """Logs once, if `rank` is 0, that reloading model and optimizer has dropped the residuals."""
    if rank == 0:
        logging.getLogger("tersum.torch").warning(
            "tersum: model and optimizer were loaded without residuals, so error feedback restarts "
            "from zero. To restore them, also load Tersum's state: see docs/guide/checkpoints.md"
        )
