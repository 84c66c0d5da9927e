"""Compresses the gradients of ZeRO 3, where each rank owns an equal part of every parameter."""

from __future__ import annotations

import functools
import math
import sys
from typing import Any

import torch
from torch import Tensor

from .... import _devices
from ...._output import Log
from ... import _groups
from ..._counters import all_reduce_bytes
from ..._gradients.local import VARIABLE
from ..._gradients.pieces import Piece, cut
from ..._gradients.rules import Choice
from ..._gradients.window import Window
from .engine import Engine
from .passes import OwnPasses
from .private import bucket_method, partition_dtype, resize_buckets


def _with_rows(piece: Piece, whole: Piece) -> Piece:
    """Returns `piece` shaped as rows of the parameter `whole`, for low-rank compressors.

    If it does not begin and end at the border of a row, it is returned unchanged.
    """
    row = math.prod(whole.shape[1:])
    if piece.start % row or piece.size % row:
        return piece
    return piece._replace(shape=(piece.size // row, *whole.shape[1:]))


class Untrained(Engine):
    """Handles a ZeRO 3 engine without an optimizer, which gathers weights and has no gradients."""

    def _pieces(self) -> tuple[list[Piece], set[str]]:
        """Returns no pieces of parameters and no names, since there are no gradients to sum."""
        return [], set()


class Stage3(Engine):
    """Compresses the gradients of a ZeRO 3 engine, and sends each rank only its partition's sums.

    A gradient is submitted when DeepSpeed would put it into a bucket. A rank has no room for all
    gradients. So when more elements are in flight than a bucket or the budget holds, it waits for
    the oldest ones, and hands its partition of them to DeepSpeed.

    DeepSpeed's bucket is of no use then. On a GPU it is freed, and so makes room for a copy of any
    gradient that it could hold, if that changes its dtype.
    """

    _postponed: tuple[Any, Tensor] | None = None  # a parameter and its gradient
    _is_mid_step = False  # The last backward pass was not the last micro-batch of its step.
    _has_accumulated = False  # Some backward pass was not.
    _has_early_access = False  # The program has accessed its local gradients after such a pass.

    def __init__(self, engine: Any, choice: Choice, weight_spec: str) -> None:
        """Attaches as Engine does, and replaces the optimizer's gradient reduction. Collective."""
        super().__init__(engine, choice, weight_spec)
        optimizer = self._optimizer
        self._window = Window(
            self._most_in_flight,
            self._deliver,
            is_busy=self._is_busy,
            device=torch.device(engine.device),
            most=self._most,
        )
        self._streams = _devices.Streams()  # that of the postponed gradient
        self._epilogue = optimizer.independent_gradient_partition_epilogue
        self._passes = OwnPasses(engine, self.partitions, self._take)
        self.partitions.replace(
            optimizer,
            **{bucket_method(optimizer): self._passes.offer},
            independent_gradient_partition_epilogue=self._end_backward,
        )
        self.partitions.at_close.callback(resize_buckets, optimizer.ipg_buckets, is_used=True)

    def accumulate_locally(self, spec: str) -> None:
        """Does what Engine does, and follows ZeRO 3's ways to read, write and drop gradients."""
        super().accumulate_locally(spec)
        if (local := self._local) is None:
            return
        for name in "get_fp32_grad_for_param", "set_fp32_grad_for_param":
            self._complete_before(name)

        def zero_grad(original: Any, *arguments: Any, **keywords: Any) -> None:
            """Drops the kept sums together with DeepSpeed's own."""
            local.finish(discards=True)
            local.drop(local.kept)
            original(*arguments, **keywords)

        def refusing(original: Any, *arguments: Any, **keywords: Any) -> Any:
            """Raises RuntimeError if sums are kept, since one rank alone cannot fetch them."""
            if local.kept:
                raise RuntimeError(
                    'with accumulation="local", a rank\'s gradients are incomplete until the last '
                    "micro-batch of a step: call safe_get_local_grad() and safe_set_local_grad() "
                    f"only after that one, or set {VARIABLE}=none"
                )
            self._has_early_access |= self._is_mid_step
            return original(*arguments, **keywords)

        wrappers: dict[str, Any] = {"zero_grad": zero_grad}
        wrappers.update(get_local_fp32_grad_for_param=refusing, set_local_grad_for_param=refusing)
        for name, wrapper in wrappers.items():
            wrapped = functools.partial(wrapper, getattr(self._optimizer, name))
            self.partitions.replace(self._optimizer, **{name: wrapped})

    def _stays_in_host(self) -> bool:
        """Returns whether local accumulation applies to this pass. A trial step does without it."""
        return self.partitions.local_trial != "pending" and super()._stays_in_host()

    def _step(self, *arguments: Any, **keywords: Any) -> None:
        """Runs the optimizer step as Engine does, and then ends a trial of local accumulation.

        It is collective, because a program may read its local gradients on only one rank.
        """
        super()._step(*arguments, **keywords)
        self._is_mid_step = False
        is_on_trial = self._local is not None and self.partitions.local_trial == "pending"
        if not (is_on_trial and self._has_accumulated):
            return
        accesses = torch.tensor([int(self._has_early_access)], device="cpu")
        _groups.all_reduce(self._backend, accesses)
        if not accesses:
            self.partitions.local_trial = "passed"
            return
        self._local, self.partitions.local_trial = None, ""
        self.partitions.local_trial_failed = True
        self._local_memory.close()
        if self._backend.rank() == 0:
            Log().warning(
                "tersum: the program accesses its local gradients between micro-batches, so they "
                "are reduced after every micro-batch, as with %s=none",
                VARIABLE,
            )

    @staticmethod
    def _is_busy(parameter: Any) -> bool:
        """Returns whether tiles accumulate the next gradient in .grad, which a delivery frees."""
        return parameter.grad is not None

    def _pieces(self) -> tuple[list[Piece], set[str]]:
        """Returns the trained parameters cut into each rank's partition, and their names as a set.

        A rank whose partition of a parameter is only padding gets no piece of it.
        """
        optimizer, ranks, cuts = self._optimizer, range(self._engine.seq_dp_world_size), {}
        for one in (one for group in optimizer.fp16_groups for one in group):
            size, dtype = one.ds_tensor.ds_numel, optimizer.get_param_comm_dtype(one)
            whole = Piece(self._name(one), 0, tuple(one.ds_shape), dtype)
            ranges = [(rank * size, (rank + 1) * size, rank) for rank in ranks]
            cuts[one] = [_with_rows(piece, whole) for piece in cut(whole, ranges)]
        pieces = [piece for one in self._names for piece in cuts.get(one, [])]
        return pieces, {piece.parameter for piece in pieces}

    def _limit(self, pieces: list[Piece], is_short_of_memory: bool) -> float:
        """Returns reduce_bucket_size, as the number of gradient elements that may be in flight."""
        return int(self._optimizer.reduce_bucket_size)

    def _holds_copies(self, pieces: list[Piece]) -> bool:
        """Returns whether there are gradients, all of which DeepSpeed would free."""
        return bool(pieces)

    def _lets_payloads_wait(self) -> bool:
        """Returns whether some gradient is too large for the Window."""
        groups = self._optimizer.fp16_groups
        return any(one.ds_numel > self._most for group in groups for one in group)

    def _own_part(self, parameter: Any) -> slice:
        """Returns this rank's partition of a flat gradient, with its padding."""
        rank, size = self._backend.rank(), parameter.ds_tensor.ds_numel
        return slice(rank * size, (rank + 1) * size)

    @torch.no_grad()
    def _take(self, parameter: Any) -> None:
        """Starts to sum a parameter's gradient across ranks, and sets its .grad to None.

        DeepSpeed calls this in place of putting the gradient into a bucket. It blocks if too much
        is in flight. For a second gradient in one backward pass, it first finishes all earlier
        sums.
        """
        gradient, parameter.grad = parameter.grad, None
        if gradient.numel() == 0:
            return
        # DeepSpeed makes its bucket anew whenever it reloads offloaded state.
        resize_buckets(self._optimizer.ipg_buckets, is_used=False)
        self._take_postponed()
        if self._is_converted(parameter) and gradient.numel() > self._optimizer.reduce_bucket_size:
            # DeepSpeed converts it at the next gradient too, when it has freed the weights.
            self._streams.add_current(gradient.device)
            self._postponed = parameter, gradient
        else:
            self._start_counted(parameter, gradient)

    def _is_converted(self, parameter: Any) -> bool:
        """Returns whether a gradient on a GPU changes its dtype before or after the sum."""
        optimizer = self._optimizer
        dtypes = {optimizer.get_param_comm_dtype(parameter), partition_dtype(optimizer, parameter)}
        return self._sums.device.type != "cpu" and dtypes != {parameter.dtype}

    def _take_postponed(self) -> None:
        """Starts to sum the gradient that _take() has postponed, if there is one."""
        postponed, self._postponed = self._postponed, None
        if postponed is not None:
            self._streams.join()
            _devices.keep_for_current_stream(postponed[1:])
            self._start_counted(*postponed)

    def _start_counted(self, parameter: Any, gradient: Tensor) -> None:
        """Calls _start(), and counts the bytes that DeepSpeed would send."""
        optimizer = self._optimizer
        size = all_reduce_bytes(self._start(parameter, gradient).nbytes, self._backend.size())
        is_scattered = optimizer.reduce_scatter or not optimizer.contiguous_gradients
        self.partitions.counters.count_replaced(self._spread, size / 2 if is_scattered else size)

    def _take_zeros(self, parameter: Any) -> None:
        """Starts to exchange a gradient of zeros for the parameter."""
        shape, device = tuple(parameter.ds_shape), self._engine.device
        self._start(parameter, torch.zeros(shape, dtype=parameter.dtype, device=device))

    def _start(self, parameter: Any, gradient: Tensor) -> Tensor:
        """Starts to sum a parameter's gradient, and returns the flat vector that is summed."""
        if self._window.has_seen(parameter):  # as a shared one under reentrant checkpointing
            self._window.finish()
        values, crosses = self._begin_sum(parameter, gradient, self._deliver)
        if crosses:
            names, own = [self._names[parameter]], self._own_part(parameter)
            self._window.add(parameter, self._sums, names, values, own)
            self._window.fit()
        return values

    def _deliver(self, sums: dict[Any, Tensor]) -> None:
        """Turns this rank's part of each finished sum into an average, and gives it to ZeRO.

        sums: This rank's partition of each parameter's summed gradient.
        """
        optimizer, averages = self._optimizer, []
        for parameter, own in sums.items():
            self._division.end(own, own)
            dtype = partition_dtype(optimizer, parameter)
            averages.append(own.to(self._engine.device, dtype))
        optimizer.partition_grads(list(sums), averages)

    @torch.no_grad()
    def _end_backward(self) -> None:
        """Waits for all sums, gives them to DeepSpeed, and then runs its own gradient epilogue."""
        self._passes.end()
        self._is_mid_step = self._is_early()
        self._has_accumulated |= self._is_mid_step
        self._take_postponed()
        self._finish_locally()
        self._window.finish()
        stream = self._optimizer.reduce_and_partition_stream  # DeepSpeed reads the gradients on it
        if stream is not None:
            stream.wait_stream(sys.modules["deepspeed"].get_accelerator().current_stream())
        self._epilogue()
