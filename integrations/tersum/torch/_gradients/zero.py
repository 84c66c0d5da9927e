"""DeepSpeed's ZeRO 0, 1 and 2 with compressed gradients. Every private name of it is used here.

DeepSpeed has no communication hook, so methods of one engine and its optimizer are replaced. The
whole model has one exchange, and a step of it is a backward pass whose gradients DeepSpeed reduces.
"""

from __future__ import annotations

import contextlib
import sys
import warnings
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .. import _groups
from . import zero_checkpoints
from .clipping import Clipping
from .counters import Hosts, all_reduce_bytes
from .exchange import Choice
from .partitions import Partitions
from .pieces import EVERY_RANK, Piece, PieceSums, choice_for, cut

_TESTED = (0, 20)
_OF_ENGINE = ["_get_gradients_for_reduction", "_load_checkpoint", "_take_model_step"]
_OF_OPTIMIZER = [
    "_get_compact_grad_partition_slice",
    "allreduce_bucket",
    "get_param_comm_dtype",
    "grad_start_offset",
    "gradient_average",
    "gradient_reduction_w_predivide",
    "independent_gradient_partition_epilogue",
    "reduce_independent_p_g_buckets_and_remove_grads",
]


def _is_a(value: Any, name: str) -> bool:
    return any(kind.__name__ == name for kind in type(value).__mro__)


def _has_partitions(engine: Any) -> bool:
    """False for ZeRO 0, and for ZeRO 1 with bf16 weights and fp32 gradients: these all-reduce."""
    return _is_a(engine.optimizer, "DeepSpeedZeroOptimizer")


def _refuse_unsupported(engine: Any) -> None:
    version = sys.modules["deepspeed"].__version__
    has_partitions = _has_partitions(engine)
    remedies = {
        "ZeRO 3: use stage 2, or fully_shard()": engine.zero_optimization_stage() > 2,
        "a pipeline engine: use a model that is no PipelineModule": engine.pipeline_parallelism,
        "mixture-of-experts layers: train this model without compress()": engine.has_moe_layers,
        "tensor or sequence parallelism: use data parallelism alone": (
            engine.mp_world_size > 1 or engine.sequence_parallel_size > 1
        ),
        "ZenFlow: remove zenflow from the configuration": getattr(engine, "zenflow", False),
        "DeepCompile: set compile.deepcompile to false": (
            hasattr(engine, "is_deepcompile_enabled") and engine.is_deepcompile_enabled()
        ),
        "DeepSpeed {}: install {}.{}".format(version, *_TESTED): not (
            all(hasattr(engine, name) for name in _OF_ENGINE)
            and all(hasattr(engine.optimizer, name) for name in _OF_OPTIMIZER if has_partitions)
        ),
    }
    for remedy, applies in remedies.items():
        if applies:
            raise ValueError(f"compress() does not work with {remedy}")
    if not version.startswith("{}.{}.".format(*_TESTED)):
        warnings.warn(
            "tersum.torch is tested with DeepSpeed {}.{}, and this is {}. Compare a short run "
            "with the compressor 'none' to one without compress().".format(*_TESTED, version),
            stacklevel=4,
        )


@contextlib.contextmanager
def _replaced(target: Any, **attributes: Any) -> Iterator[None]:
    before = {name: getattr(target, name) for name in attributes}
    vars(target).update(attributes)
    try:
        yield
    finally:
        vars(target).update(before)


class _Division(NamedTuple):
    """How DeepSpeed averages. With the same operations, 16-bit floats round and overflow alike."""

    early: float = 1  # divides before the cast to the dtype of communication
    late: float = 1  # divides after it
    before: float = 1  # multiplies after it
    after: float = 1  # multiplies the sum

    @classmethod
    def of(cls, engine: Any) -> _Division:
        ranks, optimizer = engine.seq_dp_world_size, engine.optimizer
        if not getattr(engine, "gradient_average", True):
            return cls()
        if _has_partitions(engine) and not optimizer.contiguous_gradients:
            return cls(late=ranks)
        if _has_partitions(engine) and optimizer.reduce_scatter:
            return cls(early=ranks)
        if engine.postscale_gradients():
            factor = engine.gradient_predivide_factor()
            return cls(before=1 / factor, after=factor / ranks)
        return cls(late=ranks) if _has_partitions(engine) else cls(before=1 / ranks)

    def begin(self, gradient: Tensor, dtype: torch.dtype, device: torch.device) -> Tensor:
        """The vector to be summed, in the gradient's memory if that can be."""
        if self.early != 1:
            gradient.div_(self.early)
        values = gradient.to(device, dtype).contiguous().view(-1)
        if self.late != 1:
            values.div_(self.late)
        return values if self.before == 1 else values.mul_(self.before)

    def end(self, values: Tensor, gradient: Tensor) -> None:
        """Makes `gradient` the average."""
        if self.after != 1:
            values.mul_(self.after)
        if values.data_ptr() != gradient.data_ptr():
            gradient.copy_(values.view(gradient.shape))


class _Engine:
    """What all stages have in common: the exchange, the loss scale and the optimizer's step."""

    def __init__(self, engine: Any, choice: Choice) -> None:
        self._engine, self._optimizer = engine, engine.optimizer
        self._division = _Division.of(engine)
        self._names: dict[Tensor, str] = {p: name for name, p in engine.module.named_parameters()}
        pieces, trainable = self._pieces()
        group = engine.seq_data_parallel_group
        self._backend, self._spread = _groups.backend_of(group), Hosts().ask(group)
        names = {piece.parameter for piece in pieces}
        choice = choice_for(choice, names, names)
        is_offloaded = getattr(self._optimizer, "cpu_offload", False)  # then so are the residuals
        device = torch.device("cpu" if is_offloaded else engine.device)
        self._sums = PieceSums("engine", self._backend, choice, pieces, trainable, device)
        self.partitions = Partitions([self._sums], Clipping([self._backend]), group)
        self._take_step, engine._take_model_step = engine._take_model_step, self._step

    def _pieces(self) -> tuple[list[Piece], set[str]]:
        """All pieces, and the parameters that are expected to get gradients."""
        raise NotImplementedError

    def _name(self, parameter: Tensor) -> str:
        """An optimizer may have parameters that are not the module's."""
        return self._names.setdefault(parameter, f"parameter {len(self._names)}")

    def _longest(self) -> float:
        """What gradients are clipped to; 0 if they are not, or if no residual has to follow."""
        if not self._sums.exchange.remembers:
            return 0.0
        return float(getattr(self._optimizer, "clip_grad", self._engine.gradient_clipping()))

    def _submit(self, gradients: dict[str, Tensor]) -> None:
        scaler = getattr(self._optimizer, "torch_autocast_gradscaler", None) or getattr(
            self._engine, "torch_autocast_z0_gradscaler", None
        )
        scale = scaler.get_scale() if scaler else getattr(self._optimizer, "loss_scale", 1)
        lengths = self.partitions.clipping.lengths if self._longest() > 0 else None
        self._sums.submit(gradients, float(scale) / self._division.after, lengths)

    def _step(self, *arguments: Any, **keywords: Any) -> None:
        engine, optimizer, longest = self._engine, self._optimizer, self._longest()
        limit = self.partitions.clipping.limit(longest) if longest > 0 else longest
        if hasattr(optimizer, "clip_grad"):
            clipping = _replaced(optimizer, clip_grad=limit)
        else:
            clipping = _replaced(engine._config, gradient_clipping=limit)
        with clipping if longest > 0 else contextlib.nullcontext():
            self._take_step(*arguments, **keywords)
        self.partitions.follow_clipping(longest)
        if engine.zero_optimization() and engine.was_step_applied():  # with an all-gather
            flat = getattr(optimizer, "bit16_groups_flat", None) or optimizer.bf16_groups_flat
            size, ranks = sum(weights.nbytes for weights in flat), self._backend.size()
            self.partitions.counters.count_dense(self._spread, size * (ranks - 1) / ranks)


class _AllReduce(_Engine):
    """The engine averages whole gradients after the backward pass."""

    def __init__(self, engine: Any, choice: Choice) -> None:
        super().__init__(engine, choice)
        self._dense = engine.buffered_allreduce_fallback
        engine.buffered_allreduce_fallback = self._reduce

    def _pieces(self) -> tuple[list[Piece], set[str]]:
        self._dtype = self._engine.communication_data_type
        parameters = {name: one for one, name in self._names.items() if one.numel() > 0}
        if _is_a(self._optimizer, "BF16_Optimizer"):
            members = [one for group in self._optimizer.bf16_groups for one in group]
            parameters = {self._name(one): one for one in members if one.numel() > 0}
        self._known = set(parameters)
        pieces = [Piece(name, 0, tuple(one.shape), self._dtype) for name, one in parameters.items()]
        if self._optimizer is None or _is_a(self._optimizer, "DummyOptim"):
            return pieces, set()
        return pieces, {name for name, one in parameters.items() if one.requires_grad}

    def _gradients(self) -> tuple[dict[str, Tensor], list[Any]]:
        """Those for the exchange, and the others: sparse ones, and those of added parameters."""
        if _is_a(self._optimizer, "BF16_Optimizer"):
            parameters = [one for group in self._optimizer.bf16_groups for one in group]
            gradients = [one for group in self._optimizer.fp32_groups_gradients for one in group]
        else:
            every = self._engine.module.parameters()
            parameters = [one for one in every if one.requires_grad and one.numel() > 0]
            gradients, _ = self._engine._get_gradients_for_reduction()
        ours, others = {}, []
        for parameter, gradient in zip(parameters, gradients):
            if isinstance(gradient, Tensor) and self._names.get(parameter) in self._known:
                ours[self._names[parameter]] = gradient
            elif parameter.numel() > 0:
                others.append(gradient)
        return ours, others

    def _bypass(self, gradients: list[Any], elements_per_buffer: int) -> None:
        ranks = self._backend.size()
        for one in gradients:
            if isinstance(one, Tensor):
                size = all_reduce_bytes(one.numel() * self._dtype.itemsize, ranks)
            else:
                size = (one.indices.nbytes + one.values.nbytes) * (ranks - 1)
            self.partitions.counters.count_dense(self._spread, size)
        self._dense(gradients, elements_per_buffer)

    @torch.no_grad()
    def _reduce(self, grads: list[Any] | None = None, elements_per_buffer: int = 5 * 10**8) -> None:
        gradients, others = self._gradients() if grads is None else ({}, grads)
        if others:
            self._bypass(others, elements_per_buffer)
        self._sums.expect(gradients)
        values = {
            name: self._division.begin(gradient, self._dtype, self._sums.device)
            for name, gradient in gradients.items()
        }
        size = all_reduce_bytes(sum(one.nbytes for one in values.values()), self._backend.size())
        self.partitions.counters.count_replaced(self._spread, size)
        self._submit(values)
        self._sums.wait()
        for name, gradient in gradients.items():
            self._division.end(values[name], gradient)


class _Partitioned(_Engine):
    """ZeRO 1 and 2: each piece goes only to the rank whose partition has it.

    A gradient is submitted when DeepSpeed would put it into a bucket. After the backward pass
    DeepSpeed gets the averages for its buckets, and treats them as ever, but for the collectives.
    """

    def __init__(self, engine: Any, choice: Choice) -> None:
        super().__init__(engine, choice)
        optimizer = self._optimizer
        self._taken: dict[Tensor, tuple[int, Tensor]] = {}  # the parameter's group, and values
        self._put_into_bucket = optimizer.reduce_independent_p_g_buckets_and_remove_grads
        self._epilogue = optimizer.independent_gradient_partition_epilogue
        optimizer.reduce_independent_p_g_buckets_and_remove_grads = self._take
        optimizer.independent_gradient_partition_epilogue = self._deliver

    def _pieces(self) -> tuple[list[Piece], set[str]]:
        optimizer, cuts = self._optimizer, {}
        has_muon = "muon" in type(optimizer.optimizer).__name__.lower()
        for group, parameters in enumerate(optimizer.bit16_groups):
            for one in parameters:
                key = optimizer.get_param_id(one)
                owners = sorted(optimizer.param_to_partition_ids[group].get(key, []))
                starts = [optimizer.grad_start_offset[group][rank][key] for rank in owners]
                if len(owners) > 1 and has_muon and getattr(one, "use_muon", False):
                    owners, starts = [EVERY_RANK], [0]  # each of them needs the whole matrix
                whole = Piece(
                    self._name(one), 0, tuple(one.shape), optimizer.get_param_comm_dtype(one)
                )
                cuts[one] = cut(whole, zip(starts, [*starts[1:], one.numel()], owners))
        pieces = [piece for one in self._names for piece in cuts.get(one, [])]
        return pieces, {piece.parameter for piece in pieces}

    def _is_own(self, parameter: Tensor) -> bool:
        optimizer = self._optimizer
        return bool(optimizer.is_param_in_current_partition[optimizer.get_param_id(parameter)])

    @torch.no_grad()
    def _take(self, parameter: Tensor, group: int) -> None:
        optimizer = self._optimizer
        gradient = optimizer.get_gradient_for_reduction(parameter)
        is_ready = getattr(parameter, "ds_grad_is_ready", True)
        if gradient is None or parameter.numel() == 0 or not is_ready:
            return
        if parameter in self._taken:
            raise RuntimeError(
                f"{self._names[parameter]} got two gradients in one backward pass, and ZeRO takes "
                "one. With activation checkpointing, pass use_reentrant=False"
            )
        dtype = optimizer.get_param_comm_dtype(parameter)
        values = self._division.begin(gradient, dtype, self._sums.device)
        self._taken[parameter] = (group, values)
        self._submit({self._names[parameter]: values})
        is_scattered = (  # else DeepSpeed all-reduces
            optimizer.contiguous_gradients
            and optimizer.reduce_scatter
            and not optimizer.use_multi_rank_bucket_allreduce
        )
        size = all_reduce_bytes(values.nbytes, self._backend.size())
        self.partitions.counters.count_replaced(self._spread, size / 2 if is_scattered else size)
        if optimizer.partition_gradients and not self._is_own(parameter):
            optimizer.clear_grad_attribute(parameter)

    @torch.no_grad()
    def _deliver(self) -> None:
        optimizer, taken, self._taken = self._optimizer, self._taken, {}
        self._sums.wait()
        with _replaced(
            optimizer,
            gradient_average=False,
            allreduce_bucket=lambda bucket, dtype, *_, **__: optimizer.flatten(bucket).to(dtype),
            gradient_reduction_w_predivide=lambda bucket, dtype: bucket.to(dtype),
        ):
            for parameter in list(taken):
                group, values = taken.pop(parameter)
                if self._is_own(parameter):
                    self._give_back(parameter, group, values)
            self._epilogue()

    def _give_back(self, parameter: Tensor, group: int, values: Tensor) -> None:
        optimizer, rank = self._optimizer, self._backend.rank()
        gradient = optimizer.get_gradient_for_reduction(parameter)
        self._division.end(values, gradient)
        if values.dtype != gradient.dtype and optimizer._use_compact_grad_partition_buffer(group):
            # DeepSpeed accumulates in fp32, and without rounding to the gradient's dtype first.
            key = optimizer.get_param_id(parameter)
            start = int(optimizer.grad_start_offset[group][rank][key])
            place = int(optimizer.grad_partition_insertion_offset[group][rank][key])
            own = values[start : start + int(optimizer.partition_size[group]) - place]
            total = optimizer._get_compact_grad_partition_slice(group, rank, key, len(own))
            total.add_(own.to(total))
            gradient.zero_()
        self._put_into_bucket(parameter, group)


def attach(engine: Any, choice: Choice) -> Partitions:
    """Compresses the gradients of `engine`, and puts residuals into its checkpoints. Collective."""
    _refuse_unsupported(engine)
    partitions = (_Partitioned if _has_partitions(engine) else _AllReduce)(
        engine, choice
    ).partitions
    engine.save_checkpoint = zero_checkpoints.saving(engine, partitions)
    # Not load_checkpoint(), which has begun already when the launcher calls compress().
    engine._load_checkpoint = zero_checkpoints.loading(engine._load_checkpoint, partitions)
    return partitions
