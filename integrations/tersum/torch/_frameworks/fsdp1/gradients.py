"""Compresses the gradients of FullyShardedDataParallel (FSDP1), through its private attributes.

Each wrapped module has one flat parameter, and gets a communication hook. The hooks are set
directly, because register_comm_hook() refuses hybrid strategies, does not tell the hook whose
gradient it gets, and would make the model an FSDP root too early.

FSDP reads a hook's result at once, and no GPU stream may wait for an exchange. So FSDP gets zeros,
and the sum is added to them later: when the Window is full, or when the backward pass ends.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _devices, _torch_private
from ...._names import without_wrappers
from ...._sums import exact_sums
from ...._tensors import add_rounded
from ... import _groups
from ..._budget import Budget, budget_of
from ..._counters import Hosts, all_reduce_bytes
from ..._gradients.local import spec_of
from ..._gradients.partitions import Partitions
from ..._gradients.pieces import EVERY_RANK, Piece, PieceSums, SharedSums, choice_for, cut
from ..._gradients.rules import Choice
from ..._gradients.source import Request
from ..._gradients.window import Window, busy_bytes
from ..._weights import delta_spec_of, require_same
from . import local
from .private import offsets_in, refuse_unsupported, replica_group
from .weights import replace_all_gathers

# All exchanges of a GPU share buffers, which have room for one exchange and a window of this size.
_WINDOW_BYTES = 32 << 20
_LEAST_WINDOW_BYTES = 2 << 20
_SHARED_BYTES = _WINDOW_BYTES // 2  # the most gradient bytes of modules that share an exchange
_SMALL_BYTES = _SHARED_BYTES // 4


class Unit:
    """One FSDP-wrapped module, whose flat gradient is cut into pieces for the exchange.

    A piece is the part of one parameter in one shard. The exchanged vector is the whole flat
    gradient, or only this rank's shard of it if a hybrid strategy has several replicas.
    """

    def __init__(self, name: str, module: Any, hosts: Hosts) -> None:
        """Reads the layout of the module's flat parameter, and cuts it into `pieces`. Collective.

        name: The module's name in the model, which prefixes the names of its parameters.
        hosts: Finds out which ranks share a host, for the byte counters.
        """
        self.name, self.module = without_wrappers(name) or "root", module
        self.handle: Any = module._handle
        self.shards = module.process_group.size() if self.handle.uses_sharded_strategy else 1
        self.replicas = replica_group(module)
        self.group = module.process_group if self.replicas is None else self.replicas
        self.shard_spread = hosts.ask(module.process_group)
        self.spread = self.shard_spread  # becomes that of `group` once gradients are exchanged
        self.is_offloaded: bool = module.cpu_offload.offload_params
        flat = self.handle.flat_param
        self.names = [without_wrappers(f"{name}.{inner}") for inner in flat._fqns]
        self.places: dict[str, slice] = {}  # each parameter's slice of the exchanged vector
        self.pieces: list[Piece] = []
        self.shard_size = -(-sum(flat._numels_with_padding) // self.shards)
        for parameter, shape, offset in zip(self.names, flat._shapes, offsets_in(flat).values()):
            self._add(Piece(parameter, 0, tuple(shape), self.handle._reduce_dtype), offset)

    def _add(self, whole: Piece, offset: int) -> None:
        """Appends a parameter's pieces to `pieces`, and records its slice in `places`.

        With several replicas, only the part in this rank's shard is added, if there is one.

        whole: The whole parameter, as a single piece.
        offset: The index of its first element in the unsharded flat parameter.
        """
        size = self.shard_size
        if self.replicas is not None:
            offset -= self.module.process_group.rank() * size
            pieces = cut(whole, [(-offset, size - offset, EVERY_RANK)])
        # Float64 pieces cannot have an owner.
        elif self.shards == 1 or whole.dtype == torch.float64:
            pieces = cut(whole, [(0, whole.size, EVERY_RANK)])
        else:
            starts = [rank * size - offset for rank in range(self.shards)]
            pieces = cut(whole, [(start, start + size, r) for r, start in enumerate(starts)])
        if pieces:
            first = offset + pieces[0].start
            self.places[whole.parameter] = slice(first, first + sum(one.size for one in pieces))
            self.pieces += pieces

    def trainable(self) -> list[str]:
        """Returns the names of the parameters in the exchanged vector that require gradients."""
        flat = self.handle.flat_param
        parameters = flat._params or [flat] * len(self.names)
        pairs = zip(self.names, parameters)
        return [name for name, one in pairs if one.requires_grad and name in self.places]

    @property
    def own_part(self) -> slice:
        """This rank's shard in the exchanged vector. With several replicas, that is all of it."""
        rank = self.group.rank() if self.replicas is None and self.shards > 1 else 0
        return slice(rank * self.shard_size, (rank + 1) * self.shard_size)

    @property
    def nbytes(self) -> int:
        """The bytes of the padded flat gradient, or of one shard if there are several replicas."""
        parts = self.shards if self.replicas is None else 1
        return int(parts * self.shard_size * self.handle._reduce_dtype.itemsize)


def _scale_of_limits(units: list[Unit]) -> float:
    """Returns the factor by which the limits on bytes in flight shrink for small modules.

    It scales _WINDOW_BYTES to twice the largest module's gradient, but not below
    _LEAST_WINDOW_BYTES. It is at most 1.
    """
    largest = max((unit.nbytes for unit in units), default=0)
    return min(1.0, max(2 * largest, _LEAST_WINDOW_BYTES) / _WINDOW_BYTES)


def _runs(units: list[Unit], may_share: bool, scale: float) -> list[list[Unit]]:
    """Splits the wrapped modules into lists, each of which gets one gradient exchange.

    may_share: If False, each module is alone. If True, small, sharded, trainable modules with the
        same process group, dtype and device are put together in order, up to _SHARED_BYTES.
    scale: Multiplies both _SHARED_BYTES and _SMALL_BYTES, below which a module is small.
    """
    runs: list[list[Unit]] = []
    last: dict[Any, tuple[list[Unit], int]] = {}  # the latest run of each kind, and its bytes
    for unit in units:
        is_small = unit.nbytes < scale * _SMALL_BYTES
        if not (may_share and unit.shards > 1 and is_small and unit.trainable()):
            runs.append([unit])
            continue
        kind = unit.group, unit.handle._reduce_dtype, unit.module.compute_device
        run, size = last.get(kind, ([], 0))
        if not run or size + unit.nbytes > scale * _SHARED_BYTES:
            run, size = [], 0
            runs.append(run)
        run.append(unit)
        last[kind] = run, size + unit.nbytes
    return runs


def _sums_of(
    run: list[Unit], choice: Choice, has_state: bool, payloads_wait: bool, budget: Budget
) -> PieceSums:
    """Creates the object that sums the gradients of the modules in `run` across ranks. Collective.

    For several modules it is a SharedSums.

    choice: The compressor and the rules for single parameters.
    has_state: Whether the compressor may keep residuals. If so, and if FSDP offloads the
        parameters, the exchange runs on the CPU.
    payloads_wait, budget: As for PieceSums.
    """
    first = run[0]
    # A job that offloads to the CPU has no room for residuals on the GPU.
    is_on_cpu = first.is_offloaded and has_state
    arguments = (
        _groups.backend_of(first.group),
        choice_for(choice),
        [piece for unit in run for piece in unit.pieces],
        {name for unit in run for name in unit.trainable()},
        torch.device("cpu") if is_on_cpu else first.module.compute_device,
    )
    if len(run) == 1:
        return PieceSums(first.name, *arguments, payloads_wait=payloads_wait, budget=budget)
    modules = {unit.name: unit.pieces for unit in run}
    return SharedSums(
        modules, *arguments, _SHARED_BYTES, payloads_wait=payloads_wait, budget=budget
    )


class _Backward:
    """The hooks that reduce an FSDP1 model's gradients through compressed exchanges.

    They divide before and after the sum as FSDP would.
    """

    def __init__(self, units: list[Unit], partitions: Partitions, scaler: Any, most: float) -> None:
        """Creates for each process group a Window, which bounds the gradient bytes in flight.

        units: All wrapped modules of the model.
        partitions: Holds the model's byte counters and clipping state.
        scaler: The GradScaler whose scale the residuals must follow, or None.
        most: The bytes that each Window may hold in all.
        """
        self._partitions, self._scaler = partitions, scaler
        self._scale: float | None = None  # cached per backward pass, since get_scale() blocks
        largest = max((unit.nbytes for unit in units), default=0)
        limit = min(max(busy_bytes(largest), _LEAST_WINDOW_BYTES), _WINDOW_BYTES)
        # Only the ranks of one process group are sure to agree on when their window is full.
        self._windows = {
            group: Window(limit, self._add_sums, lambda values: values.nbytes, most=most)
            for group in dict.fromkeys(unit.group for unit in units)
        }
        self._outputs: dict[Unit, Tensor] = {}  # that of the running hook, while it makes room
        self._copying: Any = None  # the stream that has last copied to an offloaded gradient
        self.local: local.Accumulation | None = None  # keeps early micro-batches inside each host

    def reduce(
        self, unit: Unit, sums: PieceSums, run: list[Unit], _: None, *gradients: Tensor
    ) -> None:
        """Reduces one module's gradient across ranks, as FSDP's communication hook. Collective.

        If _may_be_late() allows it, the output gets zeros and the result is added to FSDP's
        gradient later. Otherwise this blocks, and writes the result into the output.

        sums: The exchange that sums this module's gradient.
        run: All modules that share `sums`.
        _: FSDP's hook state, which is unused.
        gradients: The full gradient, and then the output shard. With NO_SHARD there is only the
            gradient, which is also the output.
        """
        module, counters = unit.module, self._partitions.counters
        gradient, shard = gradients[0], gradients[-1]
        if module._gradient_predivide_factor > 1:
            gradient.div_(module._gradient_predivide_factor)
        if unit.replicas is not None and gradient is not shard:
            scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
            with exact_sums():
                scatter(shard, gradient, group=module.process_group)
            counters.count_dense(unit.shard_spread, gradient.nbytes - shard.nbytes)
            gradient = shard
        if gradient is shard:
            counters.count_replaced(unit.spread, all_reduce_bytes(shard.nbytes, unit.group.size()))
        elif not local.is_deferred(unit):
            counters.count_replaced(unit.spread, gradient.nbytes - shard.nbytes)
        if self.local and self.local.keep(unit, gradient, lambda: self._add_kept(unit, gradient)):
            self._fit(unit, shard, functools.partial(self.local.fit, unit))
            return
        self._partitions.before_pass()
        names = unit.trainable()
        self._prepare(unit, sums, run, gradient.dtype)
        window, needs_copy = self._windows[unit.group], gradient is shard
        if self._may_be_late(unit, sums) and not (needs_copy and shard.nbytes > window.most):
            values = gradient
            if needs_copy:
                window.fit(shard.nbytes)
                values = gradient.clone()
            self._submit(unit, sums, names, values)
            window.add(unit, sums, names, values, unit.own_part)
            self._fit(unit, shard, window.fit)
        else:
            values = gradient.to(sums.device)
            self._submit(unit, sums, names, values)
            self._wait_at_once(unit, sums, names)
            shard.copy_(values[unit.own_part])
            self._divide(unit, shard)

    def _fit(self, unit: Unit, shard: Tensor, fit: Callable[[], None]) -> None:
        """Gives FSDP zeros in `shard`, or the module's sum if `fit` must finish that for room."""
        shard.fill_(-0.0)  # adding -0.0 leaves every value bitwise identical
        self._outputs[unit] = shard
        try:
            fit()
        finally:
            del self._outputs[unit]

    def _prepare(self, unit: Unit, sums: PieceSums, run: list[Unit], dtype: torch.dtype) -> None:
        """Makes the exchange `sums` ready to take the module's gradient, which has this `dtype`.

        It first waits for the current step and ends it, if the module was already reduced in it or
        the exchange's plan does not fit. If parameters were unfrozen or the dtype has changed, it
        then plans again for all modules in `run`, which share `sums`. That is collective.
        """
        window = self._windows[unit.group]
        is_planned = sums.is_between_steps or sums.is_planned(unit.trainable(), dtype)
        if window.has_seen(unit) or not is_planned:
            self._end_step(unit, sums)
        if sums.is_between_steps:
            names = [name for one in run for name in one.trainable()]
            if not sums.is_planned(names, dtype):
                window.drain()  # A new plan allocates, which may block the GPU's other users.
                sums.expect(names, dtype)

    def _end_step(self, unit: Unit, sums: PieceSums) -> None:
        """Waits for all sums in flight in the module's process group, and ends the step of `sums`.

        Results for which FSDP got zeros are added to the gradients.
        """
        self._windows[unit.group].finish()
        sums.wait()

    def _wait_at_once(self, unit: Unit, sums: PieceSums, names: list[str]) -> None:
        """Blocks until the sums of the parameters `names` have arrived, so FSDP can read them now.

        This ends the step of `sums`. If other modules share it, the step ends after the backward
        pass instead.
        """
        if isinstance(sums, SharedSums):  # Its other modules are still to come in this step.
            sums.skip_rest()
            sums.wait_for(names)
            _torch_private.after_backward(functools.partial(self._end_step, unit, sums))
        else:
            sums.wait()

    @staticmethod
    def _may_be_late(unit: Unit, sums: PieceSums) -> bool:
        """Returns whether the hook may give FSDP zeros now, and add the summed gradient later.

        That is ruled out if the module is unsharded, since autograd may add to the result, or if
        the optimizer runs in the backward pass. With CPU offload a late result is copied twice,
        which is accepted only for small modules that share `sums`.
        """
        if unit.shards == 1 or unit.handle._has_optim_in_backward:
            return False
        return not unit.is_offloaded or isinstance(sums, SharedSums)

    def _submit(self, unit: Unit, sums: PieceSums, names: list[str], values: Tensor) -> None:
        """Starts to sum the gradients of the parameters `names` across ranks, in place.

        values: The module's flat gradient, or its shard with several replicas. The parts of the
            parameters that are not in `names` are set to zero.
        """
        if self._scale is None:
            self._scale = 1.0 if self._scaler is None else float(self._scaler.get_scale())
        sums.submit(
            {name: values[unit.places[name]] for name in names},
            self._scale * unit.module._gradient_postdivide_factor,
            self._partitions.clipping.norms if sums.exchange.is_stateful else None,
        )
        if not isinstance(sums, SharedSums):
            sums.skip_rest()
        self._zero_frozen(unit, names, values)

    @staticmethod
    def _zero_frozen(unit: Unit, names: list[str], values: Tensor) -> None:
        """Sets the parts of the flat gradient `values` to zero that belong to none of `names`."""
        for frozen in unit.places.keys() - names:
            values[unit.places[frozen]].zero_()

    def _add_kept(self, unit: Unit, values: Tensor) -> None:
        """Adds this rank's shard of a flat gradient that its host has summed to the gradient."""
        self._zero_frozen(unit, unit.trainable(), values)
        self._add_sums({unit: values[unit.own_part]})

    @staticmethod
    def _divide(unit: Unit, own: Tensor) -> None:
        """Divides `own` in place by FSDP's post-divide factor."""
        if unit.module._gradient_postdivide_factor > 1:
            own.div_(unit.module._gradient_postdivide_factor)

    @torch.no_grad()
    def _add_sums(self, sums: dict[Unit, Tensor]) -> None:
        """Adds finished sums to the gradient shards, for which FSDP got zeros earlier.

        It applies FSDP's post-divide factor first. With CPU offload, it also starts to copy the
        gradient to the CPU.

        sums: This rank's shard of each module's summed gradient.
        """
        for unit, own in sums.items():
            self._divide(unit, own)
            if unit in self._outputs:  # FSDP has not read the zeros yet.
                self._outputs[unit].copy_(own)
                continue
            flat = unit.handle.flat_param
            total = flat._saved_grad_shard
            add_rounded(total, own)
            if unit.is_offloaded:
                flat._cpu_grad.copy_(total, non_blocking=True)
                self._copying = _devices.current_stream(total.device)
            _devices.keep_for_current_stream([total])

    def before_optimizer(self, prepare: Callable[[], None]) -> None:
        """Blocks until all gradients are complete, also their CPU copies, and then calls `prepare`.

        prepare: FSDP's own prepare_gradient_for_optim(), which this method replaces.
        """
        if self.local is not None:
            self.local.before_optimizer()
        for window in self._windows.values():
            window.finish()
        self._scale = None
        stream, self._copying = self._copying, None
        if stream is not None:
            stream.synchronize()
        prepare()


def attach(
    model: Any, choice: Choice | None, scaler: Any, weights: str, accumulation: str = ""
) -> Partitions:
    """Installs compression in an FSDP1 model and in all wrapped modules in it. Collective.

    Returns the object that holds the compression state, and whose close() undoes this. Raises
    ValueError for an unsupported model or compressor, or if `weights` is invalid or differs between
    ranks.

    choice: The compressor and the rules. If it is None, FSDP keeps reducing the gradients, and no
        other replica takes part in this call.
    scaler: The GradScaler whose scale the residuals must follow, or None.
    weights: A delta spec makes the all-gathers send only the changes of the weights. Any other spec
        leaves them uncompressed. If it is empty, TERSUM_TORCH_WEIGHTS decides.
    accumulation: A validated spec that keeps micro-batches inside each host, or empty.
    """
    refuse_unsupported(model)
    weight_spec = delta_spec_of(weights)
    wrapped, hosts = set(model.fsdp_modules(model)), Hosts()
    units = [
        Unit(name, module, hosts)
        for name, module in model.named_modules()
        if module in wrapped and module._handle is not None
    ]
    sharded = [unit.module.process_group for unit in units if unit.shards > 1]
    require_same(weight_spec, sharded)
    accumulates = bool(accumulation) and local.can_gain(units, hosts)
    has_state = choice is not None and choice.can_keep_state
    runs = _runs(units, not has_state, _scale_of_limits(units)) if choice else []
    for unit in units if choice else ():
        unit.spread = hosts.ask(unit.group)
    budget = budget_of(model, model.compute_device)
    most = budget.window / max(1, len({unit.group for unit in units}))
    payloads_wait = any(unit.nbytes > most for run in runs for unit in run)
    sums = [_sums_of(run, choice, has_state, payloads_wait, budget) for run in runs if choice]
    groups = [group for group in (model.process_group, replica_group(model)) if group is not None]
    partitions = Partitions(sums, groups[0] if len(groups) == 1 else None)
    replace_all_gathers(units, partitions, hosts, weight_spec, model)
    backward = _Backward(units, partitions, scaler, most)
    if accumulates:
        backward.local = local.Accumulation(model, units, partitions, hosts, accumulation, budget)
    for run, one in zip(runs, sums):  # the model is changed only after all checks have passed
        for unit in run:
            hook = functools.partial(backward.reduce, unit, one, run)
            partitions.replace(unit.module, _comm_hook=hook)
            prepare = unit.handle.prepare_gradient_for_optim
            prepare = functools.partial(backward.before_optimizer, prepare)
            partitions.replace(unit.handle, prepare_gradient_for_optim=prepare)
    return partitions


def make_source(model: Any, request: Request) -> Partitions:
    """Implements compress() for FSDP1. Collective."""
    accumulation = spec_of(request.accumulation)
    return attach(model, request.choice, request.scaler, request.weights, accumulation)


def gather_weights(model: Any, weights: str) -> Partitions:
    """Takes over only the all-gathers of the weights. Collective."""
    return attach(model, None, None, weights)
