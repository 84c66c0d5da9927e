"""Implements accumulation="local" for fully_shard().

After set_requires_gradient_sync(False) FSDP would keep whole gradients. It is made to reduce them
instead, and its reduce-scatter then sums them inside the host. The resulting shards are hidden
until the last pass, so that the program sees `.grad` as it would without Tersum.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from .... import _devices, _torch_private
from ... import _groups
from ..._budget import Budget
from ..._counters import Counters, Hosts
from ..._gradients.local import LOCAL, signs, unsupported
from ..._gradients.local.steps import Steps
from ..._gradients.local.sums import HostSums, Limits
from ..._gradients.parallel import Outside
from ..._gradients.pieces import Piece
from .private import PostBackward, ShardedUnit
from .saved import pieces
from .stage import compressible_in

_HOW_TO_SIGN = (
    "Call model.set_requires_gradient_sync(False) before the others, and with True before the last."
)


def units_that_gain(
    units: Sequence[tuple[str, ShardedUnit]], hosts: Hosts, outsides: Sequence[Outside]
) -> list[tuple[str, ShardedUnit]]:
    """Returns the named units that are sharded across hosts. Collective.

    Raises ValueError for HSDP on several hosts, and if replicas would be summed in other orders.

    outsides: The mesh dimensions along which parameters are replicated, as by tensor parallelism.
    """
    sharded = [(name, unit) for name, unit in units if unit.shards > 1]
    for _, unit in sharded:
        groups = (unit.shard_group, unit.replica_group) if unit.replicas > 1 else ()
        if any([hosts.ask(group).ring > 0 for group in groups]):
            raise unsupported(
                "HSDP",
                "Call set_requires_all_reduce(False) before all micro-batches but the last, so "
                "that the replicas exchange their gradients once",
            )
    gaining = [(name, unit) for name, unit in sharded if hosts.ask(unit.shard_group).ring > 0]
    if not all([one.agree_on([name for name, _ in gaining]) for one in outsides]):
        raise unsupported(
            "data-parallel groups that are spread over hosts in different ways",
            "Or keep each tensor-parallel group inside a host",
        )
    return gaining


def _rows(name: str, unit: ShardedUnit) -> list[Piece]:
    """Returns the unit's gradient as one parameter of HostSums, with a piece for each shard."""
    size = sum(unit.sizes[index] for index in compressible_in(unit))
    shards = range(unit.shards if size else 0)
    return [Piece(name, at * size, (size,), unit.reduced_dtype(), at) for at in shards]


class Accumulation:
    """Keeps the micro-batches of a fully_shard() model inside each host."""

    def __init__(
        self,
        model: torch.nn.Module,
        units: Sequence[tuple[str, ShardedUnit]],
        hosts: Hosts,
        counters: Counters,
        spec: str,
        finish_exchanges: Callable[[], object],
        outsides: Sequence[Outside],
        budget: Budget,
    ) -> None:
        """Takes memory for the sums, and hooks into each unit's backward pass. Collective.

        units: What units_that_gain() has returned.
        finish_exchanges: Waits for the gradients that cross the link, and delivers them.
        outsides: As for units_that_gain().
        """
        self._device = units[0][1].device
        others = [backend for one in outsides for backend in one.backends()]
        self._sums: dict[Any, HostSums] = {}
        for group in dict.fromkeys(unit.shard_group for _, unit in units):
            rows = [_rows(name, unit) for name, unit in units if unit.shard_group is group]
            self._sums[group] = HostSums(
                group, hosts, counters, rows, self._device, spec, Limits(budget=budget), others
            )
        self.steps = Steps(list(map(_groups.backend_of, self._sums)), _HOW_TO_SIGN)
        self.streams = _devices.Streams()  # those on which FSDP has reduced
        self._finish_exchanges, self._offloads = finish_exchanges, any(u.offloads for _, u in units)
        self._ending: Callable[[], object] | None = None  # weak: a failed pass drops its callbacks
        self.modules = {
            name: Module(self, name, unit, self._sums[unit.shard_group]) for name, unit in units
        }
        self.model = weakref.ref(model)
        vars(model)["zero_grad"] = self._zero_grad

    def _zero_grad(self, *arguments: Any, **keywords: Any) -> None:
        """Replaces the model's zero_grad(), which reaches deferred gradients of gathered units."""
        model: Any = self.model()
        type(model).zero_grad(model, *arguments, **keywords)
        for module in self.modules.values():
            module.drop_if_gathered()

    def enter_pass(self, is_early: bool, parameters: Sequence[Tensor]) -> None:
        """Begins a backward pass, unless that has been done. Steps.begin_pass() has the rest."""
        if self._ending is not None and self._ending() is not None:
            return
        self.discard_failed_pass()
        self.steps.begin_pass(is_early, parameters)
        if _torch_private.is_in_backward():
            callback = functools.partial(self.end_pass)
            self._ending = weakref.ref(callback)
            _torch_private.after_backward(callback)

    def discard_failed_pass(self) -> None:
        """Drops the sums that a backward pass has left in flight, if it has not come to its end."""
        ending, self._ending = self._ending, None
        for sums in self._sums.values() if ending is not None else ():
            sums.finish(discards=True)

    def fit(self) -> None:
        """Finishes sums until the rest fit the budget."""
        for sums in self._sums.values():
            sums.fit()

    def end_pass(self) -> None:
        """Waits for all sums, and makes the current stream wait until they are in the gradients."""
        self._ending = None
        for sums in self._sums.values():
            sums.finish()
        self._finish_exchanges()
        self.streams.join()
        if self._offloads and self._device.type != "cpu":
            _devices.current_stream(self._device).synchronize()
        self.steps.end_pass()

    def close(self) -> None:
        """Frees the sums, and gives FSDP its own accumulation back."""
        self.steps.close()
        if (model := self.model()) is not None:
            vars(model).pop("zero_grad", None)
        for module in self.modules.values():
            module.close()
        for sums in self._sums.values():
            _devices.after_capture(sums.close)


class Module:
    """Decides for one FSDP unit whether a gradient stays inside the host, and knows what is kept.

    Its gradient is a matrix with a row for each shard. The kept sums have a fixed layout, with the
    columns of the parameters that were trainable at compress().
    """

    def __init__(self, passes: Accumulation, name: str, unit: ShardedUnit, sums: HostSums) -> None:
        """Hooks into the backward pass of `unit`, whose sums have this `name` in `sums`."""
        self._passes, self._name, self._unit, self._sums = passes, name, unit, sums
        self._members, self._fsdp = compressible_in(unit), PostBackward(unit)
        self._kept: set[int] = set()  # the parameters that have a sum
        self._factor: float | None = None  # FSDP's divisor when the first of them was kept
        self._is_early = self._is_visible = False
        self.is_deferred = False  # FSDP alone would send nothing in this pass
        self._fsdp.wrap(self._post_backward, self._reset)

    def _post_backward(self, original: Callable[..., None], *arguments: Any) -> None:
        """Runs FSDP's reduction of the unit, which is `original`, also if FSDP would defer it."""
        fsdp, is_deferred = self._fsdp, not self._fsdp.reduces
        is_early = is_deferred or signs.framework_accumulates(self._passes.model())
        self._passes.enter_pass(is_early, fsdp.parameters(self._members))
        self._is_early = is_early and not fsdp.has_hooks
        self.is_deferred = is_deferred and self._is_early and fsdp.reshards
        self._is_visible = not is_deferred or (self._is_visible and bool(self._kept))
        if not is_deferred:
            fsdp.reveal()
        if not is_deferred and not self._is_early:
            fsdp.fill_gradients(self._kept)  # those that the last pass has not used
        elif not is_deferred:
            self._passes.steps.owe(fsdp.parameters(sorted(self._kept)), self._drop, True)
        if self.is_deferred:
            fsdp.reduce_anyway(lambda: original(*arguments), hides=not self._is_visible)
        else:
            original(*arguments)
        if not _torch_private.is_in_backward():
            self._passes.end_pass()

    def keep(self, output: Tensor, whole: Tensor, present: list[int]) -> bool:
        """Sums a gradient inside the host, as FSDP's reduce-scatter, and returns True. Collective.

        In a step's last pass it adds the kept sums to `whole` instead, and returns False. So it
        does, without adding, if there is no room. The caller must then exchange the gradient.

        output: Gets this rank's row of the host's sum, or zeros if that is added to .grad later.
        whole: The gradient matrix. It may be overwritten.
        present: The indices of the parameters whose gradients each row holds.
        """
        self._passes.streams.add_current(whole.device)
        if self._kept and self._factor != self._fsdp.divide_factor:
            raise RuntimeError(
                "set_gradient_divide_factor() was called between the micro-batches of a step, "
                f'which accumulation="{LOCAL}" does not support: call it before the first one'
            )
        if not self._is_early:
            self._add_kept(whole, present)
            return False
        if not set(present) <= set(self._members):
            self._sums.warn_of_unfrozen(self._name)
            return False
        if not self._sums.takes([self._name]):
            return False
        self._kept.update(present)
        self._factor = self._fsdp.divide_factor
        self._passes.steps.owe(self._fsdp.parameters(present), self._drop, self._is_visible)
        self._start(output, self._in_fixed_layout(whole, present), present)
        return True

    def _in_fixed_layout(self, whole: Tensor, present: list[int]) -> Tensor:
        """Returns the gradient matrix with the columns of all members, and zeros where it lacks."""
        if present == self._members:
            return whole
        sizes, columns = self._unit.sizes, pieces(whole, present, self._unit.sizes)
        zeros = {
            i: whole.new_zeros(len(whole), sizes[i]) for i in self._members if i not in columns
        }
        return torch.cat([{**zeros, **columns}[index] for index in self._members], dim=1)

    def _start(self, output: Tensor, matrix: Tensor, present: list[int]) -> None:
        """Starts the sum of `matrix`, and sees to it that this rank's row reaches the gradients."""
        unit, gradients = self._unit, {self._name: matrix.view(-1)}
        divisors = unit.divisors(matrix.dtype, unit.shards, unit.replicas)
        own = matrix[unit.shard]
        columns = pieces(own, self._members, unit.sizes)
        if unit.offloads or not _torch_private.is_in_backward():
            self._sums.start(self, gradients, matrix, lambda: None)
            self._sums.finish()
            torch.cat([columns[index] for index in present], out=output).div_(divisors.scatter)
            return
        device = torch.get_device_module(unit.device)
        stream = device.current_stream()

        def add_to_gradients() -> None:
            """Does so on the stream on which FSDP has created them."""
            with device.stream(stream):
                _devices.keep_for_current_stream([matrix])
                own.div_(divisors.scatter * divisors.after)
                for index in present:
                    unit.add_to_gradient(index, columns[index])

        self._sums.start(self, gradients, matrix, add_to_gradients)
        output.fill_(-0.0)  # adding -0.0 leaves every value bitwise identical

    def _add_kept(self, whole: Tensor, present: list[int]) -> None:
        """Adds the kept sums to the gradient matrix of a step's last pass, and forgets them."""
        if not self._kept:
            return
        if not self._kept <= set(present):
            raise RuntimeError(
                f"parameters of module '{self._name}' were frozen between the micro-batches of a "
                f'step, which accumulation="{LOCAL}" does not support: freeze them between steps'
            )
        if present == self._members:
            self._sums.add_to({self._name: whole.view(-1)})
        else:
            sizes = self._unit.sizes
            width = sum(sizes[index] for index in self._members)
            sums = whole.new_zeros(len(whole), width, dtype=torch.float32)
            self._sums.add_to({self._name: sums.view(-1)})
            kept, columns = pieces(sums, self._members, sizes), pieces(whole, present, sizes)
            for index in self._kept:
                columns[index].add_(kept[index])
        self._passes.steps.settle(self._fsdp.parameters(self._kept))
        self._kept = set()

    def _drop(self, parameters: list[Tensor]) -> None:
        """Drops the kept sums of these parameters."""
        given, sizes = set(parameters), self._unit.sizes
        dropped = {index for index in self._kept if self._fsdp.parameters([index])[0] in given}
        self._kept -= dropped
        if not self._kept:
            self._sums.drop([self._name])
        for index in dropped if self._kept else ():
            first = sum(sizes[one] for one in self._members if one < index)
            self._sums.clear_columns(self._name, first, sizes[index])

    def _reset(self, original: Callable[[], None]) -> None:
        """Drops the unit's sums with its gradients, in FSDP's reset_iter_state()."""
        self._drop_all()
        original()

    def drop_if_gathered(self) -> None:
        """Drops what FSDP alone would now have in the .grad of the module's parameters."""
        if self._unit.hidden and self._fsdp.is_unsharded:
            self._drop_all()

    def _drop_all(self) -> None:
        """Drops the unit's kept sums and its hidden shards."""
        self._passes.discard_failed_pass()
        parameters = self._fsdp.parameters(self._kept)
        self._passes.steps.settle(parameters)
        self._drop(parameters)
        self._unit.hidden.clear()

    def close(self) -> None:
        """Gives FSDP its own accumulation back."""
        self._unit.hidden.clear()
        self._fsdp.unwrap()
