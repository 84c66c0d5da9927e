"""Describes PyTorch's parameters and gradients to the reducer, and sends some by named calls."""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from tersum import _devices
from tersum._arrays import Array as Memory
from tersum._exchange.kept import Planned
from tersum._tensors import (
    ELEMENT_TYPES,
    array_of,
    as_real,
    gradient_type,
    sparse_on,
    store,
    zero_gradient,
)

from .. import _job
from .._basics import Adasum, Average, Max, Sum
from .._host import calls
from .._host.options import Options as SharedOptions
from .._host.sources import Resident, Source, Sparse
from .._host.vote import Vote
from ..common.exceptions import HorovodInternalError
from .compression import FP16Compressor, NoneCompressor, Spec
from .mpi_ops import sparse_allreduce_async, start_allreduce, synchronize


class Options(SharedOptions):
    """The options of horovod.torch. Autograd adds the passes up, and Gradient converts to fp16."""

    @property
    def spec(self) -> str | None:
        """The exchange's compressor, as in the base class."""
        is_plain = self.compression in (NoneCompressor, FP16Compressor)
        if isinstance(self.compression, Spec):
            return self.compression.text
        return "none" if is_plain and self.op in (Average, Sum) else None


def layout_of(parameter: torch.Tensor) -> tuple[Any, ...]:
    """Returns what must stay the same for as long as a parameter has one Parameter."""
    return gradient_type(parameter), parameter.shape, parameter.device


class Parameter(Source):
    """A parameter of PyTorch. Complex numbers count as pairs of real ones."""

    def __init__(self, tensor: torch.Tensor, name: str, position: int, options: Options) -> None:
        _devices.check_device(tensor)
        like = as_real(torch.empty(0, dtype=gradient_type(tensor), device="cpu"))
        self._dtype = torch.float16 if options.compression is FP16Compressor else like.dtype
        super().__init__(name, (*tensor.shape, *like.shape[1:]), str(self._dtype), is_variable=True)
        self.tensor, self.layout, self.position = tensor, layout_of(tensor), position
        self.device, self.on_device = tensor.device, not tensor.is_cpu
        # In host memory, named calls need no plan, and so overlap even in the first step.
        gains = isinstance(options.compression, Spec) or self.on_device
        self.takes_exchange &= gains and options.spec is not None
        self.was_gathered = False  # Its last gradient has travelled as a sparse one.

    def planned(self, name: str) -> Planned:
        return Planned(name, self.shape, ELEMENT_TYPES[self._dtype], self.position, self.on_device)


class Gradient(Resident):
    """A parameter's gradient in one step. It is reduced in place, if its layout allows that."""

    def __init__(self, source: Parameter, tensor: torch.Tensor, compression: Any) -> None:
        self.source, self.tensor, self.shape = source, tensor, source.shape
        self.kind = Sparse if tensor.is_sparse else np.ndarray
        self.sparse_dim = tensor.sparse_dim() if tensor.is_sparse else 0
        self.divisor: float | None = None  # what stage() has divided it by
        self._compression = NoneCompressor if isinstance(compression, Spec) else compression
        self._context = self._stream = None

    @functools.cached_property
    def sent(self) -> torch.Tensor:
        """The real and contiguous tensor that travels, after Horovod's compressor."""
        if self.kind is Sparse:
            self.tensor = self.tensor.to_dense()
        packed, self._context = self._compression.compress(as_real(self.tensor))
        sent: torch.Tensor = packed.contiguous()
        return sent

    def stage(self, divisor: float, on_host: bool) -> Gradient:
        """Makes it ready for an exchange, on the current stream. Further calls do nothing."""
        if self.divisor is None:
            self.divisor, self.sent = divisor, self.sent.cpu() if on_host else self.sent
            if divisor != 1:
                self.sent.mul_(1 / divisor)
            self._stream = _devices.current_stream(self.sent.device)
        return self

    def memory(self) -> tuple[Memory, int | None]:
        return array_of(self.sent), _devices.handle_of(self._stream)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Any:
        return np.array(self.sent.cpu(), dtype)

    def result(self) -> torch.Tensor:
        """Returns the gradient with the reduced values. The reduction must have ended."""
        if "sent" in vars(self):
            _devices.keep_for_current_stream([self.tensor, self.sent])
            if self.divisor not in (None, 1):
                self.sent.mul_(self.divisor)
            store(self.tensor, self._compression.decompress(self.sent, self._context))
        return self.tensor


def or_zeros(source: Parameter, gradient: Any, compression: Any) -> Gradient:
    """Returns the gradient, or zeros if this rank has none."""
    return gradient or Gradient(source, zero_gradient(source.tensor), compression)


def _no_rows(parameter: torch.Tensor, sparse_dim: int) -> torch.Tensor:
    """Returns the sparse gradient of a rank that has not used a parameter."""
    indices = torch.empty(sparse_dim, 0, dtype=torch.int64)
    values = torch.empty(0, *parameter.shape[sparse_dim:], dtype=gradient_type(parameter))
    return sparse_on(parameter.device, indices, values, parameter.shape)


class NamedCalls:
    """Reduces the gradients of one step that take no exchange. It starts calls, and later waits."""

    def __init__(self, options: Options, predivide: float, key: str) -> None:
        """`key` tells this step's calls from those of another optimizer."""
        self._options, self._predivide, self._key = options, predivide, key
        self.started: dict[Source, Gradient] = {}
        self.sparse_dims: dict[Source, int] = {}
        self._ends: list[Callable[[], object]] = []
        self._sent: list[tuple[torch.Tensor, float]] = []  # with the times that each travels

    def _name_of(self, source: Source) -> str:
        """Two optimizers generate the same names for parameters that have none."""
        is_generated = source.name.startswith("allreduce.noname.")
        return f"{source.name}.{self._key}" if is_generated else source.name

    def allreduce(self, group: Sequence[Gradient]) -> None:
        """Starts one call for these gradients, as dense ones."""
        options, first, tensors = self._options, group[0], [one.sent for one in group]
        factor = self._predivide if first.divisor is None else 1
        handle = start_allreduce(
            "allreduce" if len(group) == 1 else "grouped_allreduce",
            tensors,
            tensors,
            self._name_of(first.source),
            options.op,
            (1 / factor, factor),
            options.process_set,
            priority=first.source.position,
        )
        size = options.process_set.size()
        self.started.update((one.source, one) for one in group)
        self._ends.append(functools.partial(synchronize, handle))
        self._sent += [(tensor, 2 * (size - 1) / size) for tensor in tensors]

    def allreduce_rest(
        self, left: Mapping[Parameter, Any], groups: Mapping[torch.Tensor, Sequence[torch.Tensor]]
    ) -> None:
        """Starts the calls for these gradients, unless it has. They may be None on this rank.

        groups: the parameters that another rank may have sent as one, in its backward pass.
        """
        compression = self._options.compression
        rest = {
            s.tensor: or_zeros(s, g, compression) for s, g in left.items() if s not in self.started
        }
        for group in dict.fromkeys(groups.get(parameter, (parameter,)) for parameter in rest):
            gradients = [rest[parameter] for parameter in group if parameter in rest]
            is_whole = sum(one.source not in self.sparse_dims for one in gradients) == len(group)
            for some in [gradients] if is_whole else [[gradient] for gradient in gradients]:
                self.allreduce(some)

    def find_sparse(self, vote: Vote, sources: Sequence[Any], gradients: Sequence[Any]) -> None:
        """Finds sparse_dim() of the gradients that are dense on no rank. It blocks if any are."""
        if sparse := [index for index in range(len(sources)) if vote.kind(index) is Sparse]:
            own = np.array(
                [gradients[i].sparse_dim if gradients[i] else 0 for i in sparse], np.int64
            )
            (maxima,) = calls.allreduce(
                [own], Max, self._options.process_set, f"{self._key}.sparse"
            )
            self.sparse_dims = dict(zip((sources[index] for index in sparse), maxima.tolist()))

    def allgather(self, source: Parameter, gradient: Any) -> None:
        """Starts the calls for a sparse gradient, which may be None on this rank."""
        if gradient is None:
            gradient = Gradient(source, _no_rows(source.tensor, self.sparse_dims[source]), None)
        options, rows = self._options, gradient.tensor.coalesce()
        name = self._name_of(gradient.source)
        finish = sparse_allreduce_async(rows, name, options.op, options.process_set)
        self.started[gradient.source] = gradient
        self._ends.append(lambda: setattr(gradient, "tensor", finish()))
        self._sent += [
            (one, options.process_set.size() - 1) for one in (rows.indices(), rows.values())
        ]

    def wait(self) -> None:
        """Blocks until all calls have ended, and only then raises the first failure."""
        failures = []
        while self._ends:
            try:
                self._ends.pop(0)()
            except HorovodInternalError as error:
                failures.append(error)
        if failures:
            raise failures[0]

    def counters(self, has_all_ranks: bool) -> collections.Counter[str]:
        """Returns sent_bytes, and the host_copy_bytes of GPU tensors that left their GPU."""
        job, members = _job.job(), _job.process_set(self._options.process_set)
        stays = all(job.hosts[rank] == job.hosts[job.rank] for rank in members.ranks)
        stays &= has_all_ranks and self._options.op != Adasum
        stays &= members.device != torch.device("cpu")
        return collections.Counter(
            sent_bytes=sum(round(times * one.nbytes) for one, times in self._sent),
            host_copy_bytes=sum(one.nbytes for one, _ in self._sent if not (stays or one.is_cpu)),
        )
