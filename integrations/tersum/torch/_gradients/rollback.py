"""Detects that a program has gone back to earlier weights, as after a learning rate range test.

The residuals then belong to discarded steps. A rollback is a load_state_dict() of the model on all
ranks, together with one of its optimizer or with a new optimizer. Loading weights alone is no
rollback, because programs do that for other reasons, such as evaluating a moving average. Nor is a
load between an exchanged backward pass and the next optimizer step, as in MAML.

One rank may load alone. So all ranks vote once in each step, where they exchange gradients anyway.
A rank that has loaded nothing knows the outcome, and does not wait for it.
"""

from __future__ import annotations

import functools
import numbers
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from ... import _torch_private
from ..._output import Log
from ..._tensors import digests_of
from .. import _groups, _replicas
from .._frameworks import framework_of
from .._wrappers import parameters_of, unwrap_optimizer
from .forward import Hook, hookable_modules, weakly
from .muon import MuonWatch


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
        self,
        backends: list[_groups.Backend],
        parameters: list[Tensor],
        is_replicated: bool,
        muon: MuonWatch | None = None,
    ) -> None:
        """Creates the detector, which sees nothing until watch().

        backends: An all-reduce on each in turn must reach all ranks of the model.
        is_replicated: Each rank has the full weights, as under DDP. The constructor is then
            collective.
        muon: Looks again when all ranks have a new Muon, which they learn from the same vote.
        """
        self._parameters, self._muon = parameters, muon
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
        self._awaits_step = False  # No optimizer has stepped since the last exchanged pass.
        self._before: list[int] | None = None  # the hashes before a load, or [] if they are unknown
        self._step: int | None = None  # the optimizer's step, if it was loaded or is new

    def _hashes(self) -> list[int]:
        """Returns a hash for each trainable parameter, or for this rank's shard of it."""
        return digests_of(p for p in self._parameters if p.requires_grad)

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

    def note_step(self, optimizer: Any, *_: Any) -> None:
        """Forgets a load of the weights, if this is the first step after an exchanged pass."""
        if self._awaits_step and not set(self._parameters).isdisjoint(parameters_of(optimizer)):
            self._awaits_step, self._before = False, None

    def check(self, restore: Callable[[bool], None] | None) -> int | None:
        """Returns the optimizers' highest step count after a rollback, and otherwise None.

        It is a rollback if, since the last call, all ranks have loaded the model and loaded or
        created an optimizer, and the weights of any rank have changed. Call it on all ranks, before
        a step's first gradient is sent.

        restore: Is given if this rank has loaded a state of Tersum's. It is told whether all ranks
            have. If it then calls forget(), there is no rollback.
        """
        has_loaded = self._before is not None and self._step is not None
        has_changed = has_loaded and not (self._before and self._before == self._hashes())
        muon = self._muon if self._muon is not None and self._muon.has_news() else None
        own = [not has_loaded, has_changed, self._step or 0, restore is None, muon is None]
        vote = torch.tensor(own, dtype=torch.int64, device="cpu")
        for backend in self._backends:
            if has_loaded or restore is not None or muon is not None:
                _groups.all_reduce(backend, vote, "max")
            else:
                _groups.start(backend, "all_reduce", vote.clone(), op="max")
        has_stayed, has_changed, step, lacks_state, lacks_muon = vote.tolist()
        if restore is not None:
            restore(not lacks_state)
        if muon is not None and not lacks_muon:
            muon.look(self._backends)
        is_rollback = has_changed and not has_stayed and self._has_stepped
        self._has_stepped = self._awaits_step = True
        self._before = self._step = None
        return step if is_rollback else None

    def watch(self, model: Any, optimizers: Iterable[Any]) -> list[Any]:
        """Hooks the loads of the model and of these optimizers, and returns the hooks' handles."""
        inner = framework_of(model).module
        loading = inner if inner in hookable_modules(model) else model
        hooks = [loading.register_load_state_dict_pre_hook(Hook(weakly(self.before_load)))]
        for optimizer in optimizers:
            try:
                inner = unwrap_optimizer(optimizer)  # A wrapper like Accelerate's runs no hooks.
            except ValueError:
                continue
            if _torch_private.takes_step_hooks(inner):
                hooks.append(inner.register_load_state_dict_post_hook(weakly(self.note_optimizer)))
        return hooks


@functools.cache
def warn_of_rollback(rank: int) -> None:
    """Logs once, if `rank` is 0, that reloading model and optimizer has dropped the residuals."""
    if rank == 0:
        Log().warning(
            "tersum: model and optimizer were loaded without residuals, so error feedback restarts "
            "from zero. To save and restore them, see docs/guide/checkpoints.md"
        )
