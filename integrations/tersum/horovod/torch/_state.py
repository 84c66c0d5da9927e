"""Holds what a DistributedOptimizer keeps from step to step: options, exchanges and counters."""

from __future__ import annotations

import collections
import threading
import warnings
import weakref
from typing import Any

import torch

import tersum
from tersum._tensors import StandIns, release, writable

from ... import _devices
from .. import _job
from ._exchanges import Exchanges
from ._loss_scale import LossScale
from ._replicas import Replicas
from .compression import FP16Compressor, NoneCompressor, Spec
from .mpi_ops import Adasum, Average, Sum

Group = tuple[torch.Tensor, ...]


class ReducerState:
    """The options, exchanges and counters that a DistributedOptimizer keeps from step to step.

    An exchange is the library's reduction of a fixed list of gradients, which can compress them.
    This is the base class of Reducer, and holds what each Step reads and updates.
    """

    def __init__(
        self,
        optimizer: Any,
        names: dict[torch.Tensor, str],
        compression: Any,
        op: int,
        predivide: float,
        sparse_as_dense: bool,
        process_set: Any,
    ) -> None:
        """Stores the options of hvd.DistributedOptimizer(), and a weak reference to `optimizer`.

        names: the names of the optimizer's parameters, and perhaps of others, in the order of the
            forward pass.
        compression: a Horovod compressor, or the result of Compression.spec().
        op: hvd.Average, hvd.Sum or another Horovod reduction.
        predivide: gradients are divided by it before the reduction, and multiplied by it after.
        sparse_as_dense: whether to send sparse gradients as dense ones.

        Raises ValueError for Compression.spec() with an `op` other than Average or Sum.
        """
        if isinstance(compression, Spec) and op not in (Average, Sum):
            raise ValueError("Compression.spec() requires op=hvd.Average or op=hvd.Sum")
        self.names, self.compression, self.op = names, compression, op
        self.predivide, self.sparse_as_dense = predivide, sparse_as_dense
        self.process_set = process_set
        self.order = {parameter: i for i, parameter in enumerate(names)}
        self.lock = threading.RLock()  # the backward pass has one thread for each GPU
        self.streams = _devices.Streams()  # those on which hooks have seen gradients
        self.hooks: dict[torch.Tensor, Any] = {}
        self.group_of: dict[torch.Tensor, Group] = {}
        self.exchanges = Exchanges(compression, op, process_set)
        # The layout of the parameters that the exchanges were built for.
        self.layout: list[Any] | None = None
        self.gathered: set[torch.Tensor] = set()  # parameters whose last gradients were sparse
        self.stand_ins = StandIns()
        self.replicas = Replicas()
        self.loss_scale = LossScale() if isinstance(compression, Spec) else None
        self.failure: BaseException | None = None  # the error of the last step
        self._optimizer = weakref.ref(optimizer)
        self._passes: collections.Counter[torch.Tensor] = collections.Counter()
        self._counters: collections.Counter[str] = collections.Counter()
        self._has_gpu_code = True

    def call_name(self, parameter: torch.Tensor, key: str) -> str:
        """Returns the name by which the ranks match the Horovod collectives of this parameter.

        That is the parameter's name. If the user gave none, `key` is appended to the generated one,
        because two optimizers generate the same names. `key` identifies the optimizer's step.
        """
        name = self.names[parameter]
        return f"{name}.{key}" if name.startswith("allreduce.noname.") else name

    def takes_exchange(self, parameter: torch.Tensor) -> bool:
        """Returns whether the parameter's dense gradients use an exchange, not hvd.allreduce().

        With Compression.spec(), all nonempty parameters do. Otherwise only those on a GPU do, with
        Compression.none or .fp16 and Average or Sum, unless build() has found no GPU support.
        """
        _devices.check_device(parameter)
        if parameter.numel() == 0:
            return False
        if isinstance(self.compression, Spec):
            return True
        is_plain = self.compression in (NoneCompressor, FP16Compressor)
        return (
            is_plain and not parameter.is_cpu and self.op in (Average, Sum) and self._has_gpu_code
        )

    def gradient_of(self, parameter: torch.Tensor) -> torch.Tensor | None:
        """Returns the parameter's `.grad` for sending, or None if this rank has none in this step.

        A placeholder of zeros and a frozen parameter's old gradient count as none. It removes the
        guard that makes a read wait for the reduction. If the gradient's elements share memory, it
        replaces `.grad` by a copy.
        """
        gradient = parameter.grad
        if gradient is None or self.stand_ins.holds(parameter):
            return None
        if not parameter.requires_grad and not self._passes[parameter]:
            return None  # the gradient is from an earlier step
        release(gradient)
        if (copy := writable(gradient)) is not gradient:
            parameter.grad = copy
        return copy

    def build(self, parameters: list[torch.Tensor], key: str) -> None:
        """Rebuilds the exchanges for `parameters`, keeping residuals. This is a collective call.

        The names of its collectives begin with `key`. If the library raises Unsupported and there
        is no Compression.spec(), it only warns, and hvd.allreduce() is used from then on.
        """
        names = {p: self.names[p] for p in sorted(parameters, key=self.order.__getitem__)}
        try:
            self.exchanges.build(names, self._optimizer(), key)
            if self.loss_scale:
                self.loss_scale.listen(self.exchanges.is_stateful)
        except tersum.Error as error:
            if error.code != "Unsupported" or isinstance(self.compression, Spec):
                raise
            warnings.warn(f"gradients on GPUs go through host memory: {error}", stacklevel=2)
            self._has_gpu_code = False
            self.exchanges.close()

    def count(self, tensor: torch.Tensor, times: float, has_all_ranks: bool) -> None:
        """Adds `times` times the bytes of `tensor` to sent_bytes, for a Horovod collective.

        If that takes a GPU's tensor through host memory, it also adds the bytes once to
        host_copy_bytes. `has_all_ranks` is False while a rank is in hvd.join().
        """
        size = tensor.numel() * tensor.element_size()
        self._counters["sent_bytes"] += round(times * size)
        if tensor.is_cpu:
            return
        job, members = _job.job(), _job.process_set(self.process_set)
        is_one_host = all(job.hosts[rank] == job.hosts[job.rank] for rank in members.ranks)
        stays = is_one_host and has_all_ranks and self.op != Adasum
        if not stays or members.device == torch.device("cpu"):
            self._counters["host_copy_bytes"] += size

    def count_step(self, parameters: list[torch.Tensor], ranks: int) -> None:
        """Counts a step, and adds to dense_bytes what it would have sent without compression.

        That is one rank's bytes in an fp32 ring all-reduce of `parameters` over `ranks` ranks.
        """
        elements = sum(p.numel() * (2 if p.is_complex() else 1) for p in parameters)
        self._counters.update(steps=1, dense_bytes=8 * elements * (ranks - 1) // ranks)

    def statistics(self) -> dict[str, int]:
        """Returns this rank's totals: steps, sent_bytes, dense_bytes and host_copy_bytes.

        dense_bytes is what fp32 all-reduces would have sent. host_copy_bytes is the size of the
        gradients that were copied from a GPU for Horovod's collectives.
        """
        names = ("steps", "sent_bytes", "dense_bytes", "host_copy_bytes")
        counters = {name: self._counters[name] for name in names}
        counters["sent_bytes"] += self.exchanges.statistics()["sent_bytes"]
        return counters
