"""Implements accumulation="local" for FullyShardedDataParallel, through its private attributes.

Under no_sync() FSDP would keep whole gradients. It is made to reduce them instead, and its
communication hook then sums them inside the host.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from .... import _devices, _torch_private
from ... import _groups
from ..._budget import Budget
from ..._counters import Hosts
from ..._gradients.forward import weakly
from ..._gradients.local import signs, unsupported
from ..._gradients.local.steps import Steps
from ..._gradients.local.sums import HostSums, Limits
from ..._gradients.partitions import Partitions

_HOW_TO_SIGN = "Run all but the last one inside `with model.no_sync():`."


class _OnlyInBackward:
    """Replaces the flag that no_sync() has cleared, so that FSDP reduces gradients all the same.

    When no_sync() ends, it checks that the flag is still false. That holds for this one, even after
    a backward pass has failed.
    """

    def __bool__(self) -> bool:
        return _torch_private.is_in_backward()


def is_deferred(unit: Any) -> bool:
    """Returns whether the module is under no_sync(), so that FSDP alone would send nothing."""
    return unit.module._sync_gradients is not True


def _parameters(unit: Any, names: Sequence[str]) -> dict[Tensor, list[str]]:
    """Maps each parameter that the optimizer sees to those of `names` that it holds."""
    flat = unit.handle.flat_param
    if not flat._params:
        return {flat: list(names)}
    return {one: [name] for name, one in zip(unit.names, flat._params) if name in names}


def can_gain(units: Sequence[Any], hosts: Hosts) -> bool:
    """Returns whether these modules are sharded across hosts. Collective.

    Raises ValueError if they are, but have replicas as well.
    """
    if not any(unit.shards > 1 and hosts.ask(unit.group).ring > 0 for unit in units):
        return False
    if any(unit.replicas is not None or unit.shards == 1 for unit in units):
        raise unsupported(
            "HYBRID_SHARD, or NO_SHARD beside sharded modules",
            "Under no_sync() such a model's gradients cross the link once, too",
        )
    return True


class Accumulation:
    """Keeps the micro-batches of an FSDP1 model inside each host. The model keeps it alive."""

    def __init__(
        self,
        model: Any,
        units: Sequence[Any],
        partitions: Partitions,
        hosts: Hosts,
        spec: str,
        budget: Budget,
    ) -> None:
        """Takes memory for the sums, and hooks into each module's backward pass. Collective.

        units: The model's wrapped modules, for which can_gain() must be true.
        partitions: Its close() undoes this.
        """
        self._model, self._modules, self._units = model, model.fsdp_modules(model), units
        self._sums: dict[Any, HostSums] = {}
        for group in dict.fromkeys(unit.group for unit in units):
            trained = [(unit, set(unit.trainable())) for unit in units if unit.group is group]
            modules = [[p for p in unit.pieces if p.parameter in names] for unit, names in trained]
            device = units[0].module.compute_device
            arguments = modules, device, spec, Limits(budget=budget)
            self._sums[group] = HostSums(group, hosts, partitions.counters, *arguments)
            partitions.at_close.callback(_devices.after_capture, self._sums[group].close)
        self._steps = Steps(list(map(_groups.backend_of, self._sums)), _HOW_TO_SIGN)
        partitions.at_close.callback(weakly(self._steps.close))  # It must not keep the model alive.
        partitions.accumulate_with(
            weakly(self._steps.is_unfinished), weakly(self._steps.keeps_sums)
        )
        self._is_in_pass = self._is_early = self._will_end = False
        self._continued: set[Any] = set()  # the modules that an early pass of this step has reduced
        for unit in units:
            prepare = unit.handle.prepare_gradient_for_backward
            prepare = functools.partial(self._before_backward, unit, prepare)
            partitions.replace(unit.handle, prepare_gradient_for_backward=prepare)
            # FSDP zeroes the parts of the flat gradient whose parameters have none.
            originals, write = unit.handle.flat_param._params, unit.handle._writeback_orig_params
            write = functools.partial(self._steps.overlooking, originals or (), write)
            partitions.replace(unit.handle, _writeback_orig_params=write)

    def _begin_pass(self) -> None:
        """Reads whether this is the last pass of a step, and makes FSDP reduce in any case."""
        is_early = is_deferred(self._units[0]) or signs.framework_accumulates(self._model)
        parameters = (one for unit in self._units for one in _parameters(unit, unit.names))
        self._steps.begin_pass(is_early, parameters)
        # An optimizer inside the backward pass would step as soon as FSDP has reduced.
        is_allowed = not any(unit.handle._has_optim_in_backward for unit in self._units)
        self._is_in_pass, self._is_early = True, is_early and is_allowed
        for module in self._modules if self._is_early else ():
            if module._sync_gradients is False:
                module._sync_gradients = _OnlyInBackward()

    def _before_backward(self, unit: Any, prepare: Callable[[], None]) -> None:
        """Replaces FSDP's prepare_gradient_for_backward(), which is `prepare`."""
        if not self._is_in_pass:
            self._begin_pass()
        flat = unit.handle.flat_param
        earlier = flat.grad if unit.is_offloaded and unit in self._continued else None
        prepare()
        if earlier is not None:  # FSDP would overwrite an offloaded gradient, and not add to it.
            flat._saved_grad_shard = earlier.detach().to(unit.module.compute_device)

    def keep(self, unit: Any, values: Tensor, then: Callable[[], None]) -> bool:
        """Starts to sum a module's flat gradient inside the host, and returns True. Collective.

        In a step's last pass it adds the kept sums to `values` instead, and returns False, as it
        does for a module without room. The caller must then exchange the gradient.

        then: A later call runs this, once this rank's shard of `values` has the host's sum.
        """
        sums, names = self._sums[unit.group], unit.trainable()
        gradients = {name: values[unit.places[name]] for name in names}
        (self._continued.add if self._is_early else self._continued.discard)(unit)
        if self._is_early and sums.takes(names):
            drop = functools.partial(self._drop, unit)
            self._steps.owe(_parameters(unit, names), drop, is_visible=True)
            sums.start(unit, gradients, values, then)
            return True
        sums.add_to(gradients)
        self._steps.settle(_parameters(unit, names))
        return False

    def fit(self, unit: Any) -> None:
        """Finishes sums until the rest fit the budget. That may include the one of this module."""
        self._sums[unit.group].fit()

    def _drop(self, unit: Any, parameters: list[Tensor]) -> None:
        """Drops the kept sums of these parameters of a module."""
        names = _parameters(unit, unit.names)
        self._sums[unit.group].drop(name for one in parameters for name in names[one])

    def before_optimizer(self) -> None:
        """Finishes the sums inside the host, and sends those of modules that the last pass lacks.

        Call it at the end of a backward pass, before waiting for the exchanges. Further calls in
        the same pass do nothing.
        """
        if self._will_end:
            return
        self._will_end = True
        _torch_private.after_backward(self._end_pass)
        for sums in self._sums.values():
            sums.finish()
        for unit in self._units:
            flat = unit.handle.flat_param
            if unit in self._continued and hasattr(flat, "_saved_grad_shard"):
                flat._post_backward_called = True  # or FSDP would drop an unused module's shard
            if not (self._is_early or self._sums[unit.group].kept.keys().isdisjoint(unit.names)):
                self._reduce_zeros(unit)

    @staticmethod
    @torch.no_grad()
    def _reduce_zeros(unit: Any) -> None:
        """Does what FSDP would do for a gradient of zeros. Collective."""
        flat, device = unit.handle.flat_param, unit.module.compute_device
        if not hasattr(flat, "_saved_grad_shard"):
            earlier = torch.zeros_like(flat) if flat.grad is None else flat.grad.detach()
            flat._saved_grad_shard, flat._post_backward_called = earlier.to(device), True
        shard = torch.empty(unit.shard_size, dtype=unit.handle._reduce_dtype, device=device)
        unit.module._comm_hook(None, shard.new_zeros(unit.shards * unit.shard_size), shard)
        flat._saved_grad_shard += shard
        if unit.is_offloaded:
            flat._cpu_grad.copy_(flat._saved_grad_shard)
        _devices.keep_for_current_stream([flat._saved_grad_shard])

    def _end_pass(self) -> None:
        """Runs when FSDP has ended a backward pass, and has put all gradients in place."""
        self._is_in_pass = self._will_end = False
        if not self._is_early:
            self._continued.clear()
        self._steps.end_pass()
