"""Reduces the gradients of one training step under Horovod's DistributedOptimizer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from tersum import Error
from tersum._tensors import (
    as_real,
    gradient_type,
    guard,
    nonzero_entries,
    release,
    replace_gradient,
    sparse_of,
    sparse_on,
    store,
    zero_gradient,
)

from ... import _devices
from .. import _job, _timeline
from .._basics import wait, while_waiting
from ..common.exceptions import HorovodInternalError
from . import _calls
from ._state import Group, ReducerState
from .compression import Compression, Spec
from .mpi_ops import Sum, allreduce_async_, sparse_allreduce_async, start_allreduce


class _Packed(NamedTuple):
    """A dense gradient, and the contiguous tensor that is sent for it."""

    gradient: torch.Tensor
    tensor: torch.Tensor
    context: Any  # what Horovod's compressor needs to decompress
    stream: Any  # the stream on which `tensor` is computed


class _FlagSum:
    """A background all-reduce that counts, for each flag of a table, the ranks that have set it.

    A rank in hvd.join() adds zeros.
    """

    def __init__(self, name: str, rows: list[list[bool]], process_set: Any) -> None:
        """Starts to sum this rank's `rows`. All ranks must use the same `name` and table shape."""
        numbers = torch.tensor(rows, dtype=torch.int32, device="cpu")
        self._handle = allreduce_async_(numbers, name=name, op=Sum, process_set=process_set)
        self._sums: list[list[int]] | None = None

    def is_done(self) -> bool:
        """Returns whether the sums have arrived, without blocking."""
        return self._sums is not None or bool(_calls.poll(self._handle))

    def wait(self) -> list[list[int]]:
        """Blocks until the sums have arrived, and returns how many ranks have set each flag."""
        if self._sums is None:
            self._sums = _calls.synchronize(self._handle).tolist()
        return self._sums


class Step:
    """The reduction of one training step's gradients under Horovod's DistributedOptimizer.

    Gradients with a compressor spec, and most on GPUs, go through the "exchange", the library's
    reduction of a fixed list of gradients, which needs all ranks. So a first small all-reduce, the
    "opening", checks that all ranks take part and have an exchange that fits. All other gradients
    are reduced by Horovod's named collectives, and so are all gradients while a rank is in
    hvd.join(). A second small all-reduce, the "census", counts the ranks that have each gradient,
    since ranks may use different parameters.
    """

    def __init__(self, reducer: ReducerState, key: str, on_read: Callable[[], None]) -> None:
        """Begins a step for the parameters that `reducer` has hooked, without blocking.

        If any uses the exchange, it starts an all-reduce that checks that all ranks can do so.

        key: the prefix of the names of the step's collectives.
        on_read: is called before the program reads a gradient in flight, and must complete the
            step.
        """
        self.job, self.key, self._on_read = _job.job(), key, on_read
        self.ready: set[torch.Tensor] = set()  # parameters whose backward passes are all done
        self._reducer, self._exchanges = reducer, reducer.exchanges
        self._parameters = list(reducer.hooks)
        self._size = reducer.process_set.size()
        self._is_spec = isinstance(reducer.compression, Spec)
        self._compression = Compression.none if self._is_spec else reducer.compression
        self._layout = [(p.requires_grad, p.dtype, p.shape, p.device) for p in self._parameters]
        self._missing = {p for p in self._parameters if p.requires_grad}
        self._guarded: dict[torch.Tensor, torch.Tensor] = {}
        self._sent: set[torch.Tensor] = set()
        self._packed: dict[torch.Tensor, _Packed] = {}
        self._queued: list[torch.Tensor] = []  # for the exchange, until the opening is done
        self._works: dict[torch.Tensor, Any] = {}
        self._calls: list[Callable[[], None]] = []  # each function waits for one named call
        self._results: dict[torch.Tensor, torch.Tensor] = {}
        self._opening: _FlagSum | None = None
        self._census: _FlagSum | None = None
        self._is_opened = False
        self._scale = reducer.loss_scale.of_new_step() if reducer.loss_scale else 1.0
        self._has_all_ranks = True  # until the census says that one is in hvd.join()
        self._digests: int | None = None
        self._exchanged = {p for p in self._parameters if reducer.takes_exchange(p)}
        if self._exchanged:
            fits = self._exchanges.is_current() and reducer.layout == self._layout
            flags = [True, fits, *self._exchanges.undo_flags()]
            self._opening = _FlagSum(f"{key}.opening", [flags], reducer.process_set)
            while_waiting.add(self)

    # ---- during the backward pass ----

    def add(self, group: Group) -> None:
        """Marks the gradients of the parameters in `group` as ready, and starts to reduce them.

        It waits for no other rank: what cannot be sent yet, such as a group with a sparse or
        missing gradient, is left to advance() or complete(). From now on, reading one of these
        gradients completes the step first.
        """
        self.ready.update(group)
        self._missing.difference_update(group)
        if len(group) > 1:  # the other hooks may have run on other streams
            self._reducer.streams.join()
        gradients = [self._reducer.gradient_of(parameter) for parameter in group]
        if not any(gradient is None or gradient.is_sparse for gradient in gradients):
            if not self._exchanged:
                self._send_named(group)
            for parameter in filter(self._exchanged.__contains__, group):
                self._pack(parameter, for_exchange=True)
                self._queued.append(parameter)
        self.advance()
        if not self._missing and self._census is None:
            self._start_census()
        for parameter in group:
            self.guard(parameter)

    def guard(self, parameter: torch.Tensor) -> None:
        """Makes any operation on the parameter's `.grad`, if any, first wait for the reduction.

        The operation calls `on_read`, which completes this step. That is a collective call.
        """
        if parameter.grad is not None:
            self._guarded[parameter] = parameter.grad
            guard(parameter.grad, self._on_read)

    def advance(self) -> None:
        """Submits the queued gradients to the exchange, once all ranks are known to be able to.

        That is so when the step's first all-reduce has shown that no rank must rebuild its
        exchange. It never blocks, and does nothing while another thread holds the reducer's lock. A
        communication error is not raised, but stored in the reducer's `failure`.
        """
        if not self._reducer.lock.acquire(blocking=False):
            return
        try:
            if self._opening is not None and self._opening.is_done():
                while_waiting.discard(self)
                if (sums := self._opening.wait()[0])[1] == self._size:
                    if not self._is_opened:
                        self._is_opened = True
                        self._exchanges.undo(sums[2:])
                    for parameter in filter(self._exchanges.members.__contains__, self._queued):
                        self._submit(parameter)
                    self._queued = []
        except (Error, HorovodInternalError) as error:  # complete() raises it
            self._opening, self._reducer.failure = None, error
        finally:
            self._reducer.lock.release()

    def _start_census(self) -> None:
        """Starts an all-reduce that tells how many ranks have a gradient for each parameter.

        It gives four counts for each: the ranks with a dense gradient, with a sparse one, with
        requires_grad, and all that take part. A last row counts those with replicas to compare.
        """
        rows = []
        for parameter in self._parameters:
            gradient = self._reducer.gradient_of(parameter)
            is_sparse = gradient is not None and gradient.is_sparse
            is_dense = gradient is not None and not is_sparse
            rows.append([is_dense, is_sparse, parameter.requires_grad, True])
            if parameter in self._guarded:
                self.guard(parameter)
        self._reducer.replicas.look()
        rows.append([bool(self._reducer.replicas.due)] * 4)
        self._census = _FlagSum(f"{self.key}.census", rows, self._reducer.process_set)
        if self._reducer.replicas.due:  # Another rank's step() must not wait for that of this one.
            self._start_digests()

    # ---- sending, through the exchange or by named calls ----

    def _pack(self, parameter: torch.Tensor, for_exchange: bool) -> _Packed:
        """Returns the parameter's dense gradient, or zeros for none, and the tensor to send for it.

        That tensor is real, contiguous and compressed by Horovod's compressor, and may share the
        gradient's memory. Later calls in this step return the same result. With `for_exchange` it
        also notes the current stream.
        """
        if parameter not in self._packed:
            gradient = self._reducer.gradient_of(parameter)
            if gradient is None:
                gradient = zero_gradient(parameter)
            elif gradient.is_sparse:
                gradient = gradient.to_dense()
            tensor, context = self._compression.compress(as_real(gradient))
            stream = _devices.current_stream(tensor.device) if for_exchange else None
            self._packed[parameter] = _Packed(gradient, tensor.contiguous(), context, stream)
        return self._packed[parameter]

    def _unpack(self, parameter: torch.Tensor) -> None:
        """Decompresses the parameter's reduced tensor into the gradient that _pack() returned.

        It records that as the result for _deliver(). The reduction must have finished.
        """
        gradient, tensor, context, _ = self._packed[parameter]
        _devices.keep_for_current_stream([gradient, tensor])
        store(gradient, self._compression.decompress(tensor, context))
        self._results[parameter] = gradient

    def _submit(self, parameter: torch.Tensor) -> None:
        """Starts the reduction of a parameter's gradient, or of zeros, in the exchange.

        First it adds the residuals that Exchanges.hold() has kept for the parameter, and divides by
        gradient_predivide_factor, both in place.
        """
        packed = self._pack(parameter, for_exchange=True)
        tensor, stream = packed.tensor, packed.stream
        self._exchanges.set_loss_scale(self._scale)
        held = self._exchanges.held.pop(self._reducer.names[parameter], None)
        if held is not None or self._reducer.predivide != 1:
            with _devices.on_stream(stream):  # this may be a later hook, on another stream
                if held is not None:
                    tensor.add_(held.to(tensor.device))
                if self._reducer.predivide != 1:
                    tensor.mul_(1 / self._reducer.predivide)
        self._works[parameter] = work = self._exchanges.submit(parameter, tensor, stream)
        _timeline.record(f"allreduce.{self._reducer.names[parameter]}", "allreduce", work)
        self._sent.add(parameter)

    def _send_named(self, group: Group) -> None:
        """Starts one Horovod all-reduce of the gradients of the parameters in `group`.

        Sparse gradients are sent as dense ones, and missing ones as zeros. _wait() finishes it.
        """
        reducer = self._reducer
        tensors = [self._pack(parameter, for_exchange=False).tensor for parameter in group]
        handle = start_allreduce(
            "allreduce" if len(group) == 1 else "grouped_allreduce",
            tensors,
            tensors,
            reducer.call_name(group[0], self.key),
            reducer.op,
            (1 / reducer.predivide, reducer.predivide),
            reducer.process_set,
            priority=reducer.order[group[0]],
        )
        self._sent.update(group)

        def finish() -> None:
            """Blocks until the all-reduce is done, and records the group's results."""
            _calls.synchronize(handle)
            for parameter, tensor in zip(group, tensors):
                reducer.count(tensor, 2 * (self._size - 1) / self._size, self._has_all_ranks)
                self._unpack(parameter)

        self._calls.append(finish)

    def _send_sparse(self, parameter: torch.Tensor, sparse_dim: int) -> None:
        """Starts a sparse all-reduce of the parameter's gradient, which _wait() finishes.

        A rank without a gradient sends an empty one with `sparse_dim` sparse dimensions.
        """
        reducer = self._reducer
        gradient = reducer.gradient_of(parameter)
        if gradient is None:
            gradient = sparse_on(
                parameter.device,
                torch.empty(sparse_dim, 0, dtype=torch.int64),
                torch.empty(0, *parameter.shape[sparse_dim:], dtype=gradient_type(parameter)),
                parameter.shape,
            )
        gradient = gradient.coalesce()
        name = reducer.call_name(parameter, self.key)
        finish = sparse_allreduce_async(gradient, name, reducer.op, reducer.process_set)
        for tensor in gradient.indices(), gradient.values():
            reducer.count(tensor, self._size - 1, self._has_all_ranks)
        self._calls.append(lambda: self._results.update({parameter: finish()}))

    # ---- the end ----

    def complete(self) -> None:
        """Sends the remaining gradients, waits for all ranks, and stores the results in `.grad`.

        This is a collective call. A parameter gets no result if no rank has a gradient for it, or
        if the program has set its gradient to None in flight. Raises ValueError if the program has
        replaced one, and HorovodInternalError or tersum.Error if communication fails or
        hvd.shutdown() was called.
        """
        reducer = self._reducer
        while_waiting.discard(self)
        if not _job.is_initialized() or self.job is not _job.job():
            raise HorovodInternalError("hvd.shutdown() was called while gradients were in flight")
        dropped = self._release()
        if self._census is None:
            self._start_census()
        assert self._census is not None
        opening = self._opening.wait()[0] if self._opening else [0, 0, 0]
        if 0 < opening[2] < opening[1] == self._size:
            raise ValueError(
                "only some ranks have cleared the reduced gradients, which error feedback would "
                "add to later steps: call zero_grad() or step() on all ranks alike"
            )
        self.advance()
        census = dict(zip(self._parameters, self._census.wait()))
        sparse = [p for p, row in census.items() if row[1] and not row[0]]
        sparse_dims = self._sparse_dims(sparse)
        self._has_all_ranks = census[self._parameters[0]][3] == self._size
        gathered = set(sparse) if self._has_all_ranks and not reducer.sparse_as_dense else set()
        dense = {p for p, row in census.items() if row[0] or row[1]} - gathered
        reducer.gathered = (reducer.gathered | gathered) - dense
        members = self._members(census, dense, opening)
        for parameter in members:
            if parameter in gathered:  # it leaves the exchange after this step
                zeros = zero_gradient(parameter)
                tensor, context = self._compression.compress(as_real(zeros))
                stream = _devices.current_stream(tensor.device)
                self._packed[parameter] = _Packed(zeros, tensor.contiguous(), context, stream)
            if parameter not in self._sent:
                self._submit(parameter)
        self._send_rest(census, dense)
        for parameter in filter(gathered.__contains__, sparse):
            self._send_sparse(parameter, sparse_dims[parameter])
        self._wait()
        for parameter in members:
            if self._is_spec and parameter not in dense and parameter not in gathered:
                self._exchanges.hold(parameter, self._packed[parameter].tensor)
        self._deliver(dense | gathered, sparse_dims, dropped)
        reducer.count_step([p for p, row in census.items() if any(row[:3])], self._size)
        reducer.replicas.note_averaged(dense | gathered)

    def check_replicas(self) -> None:
        """Compares the ranks' parameters if some are due on any rank. Call it after complete()."""
        assert self._census is not None
        if self._census.wait()[-1][0]:
            names = [self._reducer.names[parameter] for parameter in self._parameters]
            self._reducer.replicas.check(self._start_digests(), names)

    def _start_digests(self) -> int:
        """Starts to gather the digests of the parameters, once, and returns the call's handle."""
        if self._digests is None:
            reducer = self._reducer
            self._digests = reducer.replicas.start(self._parameters, self.key, reducer.process_set)
        return self._digests

    def _release(self) -> set[torch.Tensor]:
        """Undoes guard() on all gradients, so that they can be read without completing the step.

        It returns the parameters whose gradients the program has set to None since add(). Raises
        ValueError if the program has replaced such a gradient by another tensor.
        """
        for gradient in self._guarded.values():
            release(gradient)
        guarded, self._guarded = self._guarded, {}
        changed = {p for p, gradient in guarded.items() if p.grad is not gradient}
        for parameter in changed & self.ready:
            if parameter.grad is not None:
                raise ValueError(
                    f"the gradient of {self._reducer.names[parameter]} was replaced while it was "
                    "in flight: call optimizer.synchronize() first"
                )
        return changed & self.ready

    def _sparse_dims(self, sparse: list[torch.Tensor]) -> dict[torch.Tensor, int]:
        """Returns sparse_dim() for each parameter in `sparse`, from the ranks with a gradient.

        Unless `sparse` is empty, this is a collective call, and it blocks.
        """
        if not sparse:
            return {}
        rows = []
        for parameter in sparse:
            gradient = self._reducer.gradient_of(parameter)
            own = -1 if gradient is None else gradient.sparse_dim()
            rows.append([own == d for d in range(max(p.dim() for p in sparse) + 1)])
        sums = _FlagSum(f"{self.key}.sparse", rows, self._reducer.process_set).wait()
        return {parameter: row.index(max(row)) for parameter, row in zip(sparse, sums)}

    def _members(
        self, census: dict[torch.Tensor, list[int]], dense: set[torch.Tensor], opening: list[int]
    ) -> list[torch.Tensor]:
        """Returns the parameters in the exchange, after rebuilding it if any rank's is out of date.

        Rebuilding is collective. The list is empty if the step uses no exchange, or if a rank does
        not take part, as under hvd.join().

        census: the number of ranks with a dense gradient, with a sparse one, with requires_grad,
            and in all, for each parameter.
        dense: the parameters whose gradients are reduced as dense tensors.
        opening: the number of ranks that take part, and of those whose exchange fits.
        """
        reducer = self._reducer
        if opening[0] < self._size:
            return []
        wanted = [
            p
            for p, row in census.items()
            if p in self._exchanged and (row[2] or p in dense) and p not in reducer.gathered
        ]
        if opening[1] < self._size:
            reducer.build(wanted, self.key)
        members = self._exchanges.members
        fits = all(p in members for p in wanted) and reducer.gathered.isdisjoint(members)
        reducer.layout = self._layout if fits else None
        return list(members)

    def _send_rest(self, census: dict[torch.Tensor, list[int]], dense: set[torch.Tensor]) -> None:
        """Starts Horovod all-reduces for the parameters in `dense` that have not been sent yet.

        `census` gives for each parameter, as its first number, the ranks with a dense gradient.
        """
        for group in dict.fromkeys(self._reducer.group_of[p] for p in self._parameters):
            rest = tuple(p for p in group if p in dense and p not in self._sent)
            is_whole = len(rest) == len(group)
            if is_whole and not self._exchanged and all(census[p][0] for p in group):
                self._send_named(group)  # another rank may have sent it as one group
            else:
                for parameter in rest:
                    self._send_named((parameter,))

    def _wait(self) -> None:
        """Blocks until all started reductions are done, and records their results for _deliver().

        It also commits the exchange's new residuals, and raises the first failure of a reduction.
        The CPU thread waits, not a CUDA stream, because CUDA loads no kernel while a stream waits.
        """
        for work in self._works.values():
            wait(work)
        if self._works:
            results = {parameter: self._packed[parameter].tensor for parameter in self._works}
            self._exchanges.commit(results)
            for parameter, tensor in results.items():
                if self._reducer.predivide != 1:
                    tensor.mul_(self._reducer.predivide)
                self._unpack(parameter)
        failures = []  # all calls end before the first failure is raised
        while self._calls:
            try:
                self._calls.pop(0)()
            except HorovodInternalError as error:
                failures.append(error)
        if failures:
            raise failures[0]

    def _deliver(
        self,
        used: set[torch.Tensor],
        sparse_dims: dict[torch.Tensor, int],
        dropped: set[torch.Tensor],
    ) -> None:
        """Sets `.grad` to the reduced result, for the parameters in `used` but not in `dropped`.

        used: the parameters for which some rank had a gradient.
        sparse_dims: sparse_dim() of the parameters whose results must be sparse, even if they were
            sent as dense tensors.
        dropped: the parameters whose gradients the program has set to None in flight.
        """
        for parameter, result in self._results.items():
            if parameter in dropped or parameter not in used:
                continue
            if parameter in sparse_dims and not result.is_sparse:
                result = sparse_of(result, nonzero_entries(result, sparse_dims[parameter]))
            if self._reducer.stand_ins.holds(parameter) and not result.is_sparse:
                assert parameter.grad is not None
                result = parameter.grad.copy_(result)
            self._reducer.stand_ins.keep(parameter)
            replace_gradient(parameter, result)

    def abandon(self) -> None:
        """Sets all gradients to None, so that no optimizer steps with them. Waits for no rank.

        If any gradient was submitted to an exchange, it frees the exchanges and their residuals.
        """
        while_waiting.discard(self)
        for gradient in self._guarded.values():
            release(gradient)
        if self._works:
            self._exchanges.close()
        for parameter in self._parameters:
            parameter.grad = None
