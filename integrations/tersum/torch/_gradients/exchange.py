"""Wraps the library's gradient exchange for PyTorch tensors.

An exchange compresses gradients, and sums or averages them across a process group. Its plan lists
the gradients that it takes. The plan may change between steps without loss of residuals.
"""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Set
from typing import NamedTuple

import torch
from torch import Tensor

from ... import _devices
from ..._arrays import Array
from ..._exchange import muon as _muon
from ..._exchange.fetch import Fetched
from ..._exchange.kept import KeptExchange, Options, Planned
from ..._exchange.plan import Segment
from ..._exchange.sizes import Slices
from ..._library import WaitingGradient
from ..._tensors import ELEMENT_TYPES, array_of
from .._budget import USUAL, Budget
from .._errors import translated
from .._groups import Backend, Members, Pending, all_reduce, compiled
from . import guard
from .rules import Choice, for_gradients
from .saved_bytes import about, bytes_of, warn_of_dropped_residuals


class Declared(NamedTuple):
    """Describes one gradient that an Exchange is to reduce in each step."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    position: int
    owner: int = -1  # the only rank that receives the result, or -1 for all ranks
    undoes_momentum: bool = False  # as in Planned
    segments: tuple[Segment, ...] = ()


def _planned(one: Declared, device: torch.device) -> Planned:
    """Converts a gradient's description to KeptExchange's form, for a gradient on `device`.

    Raises ValueError unless the dtype is a floating-point type that the library supports.
    """
    if not one.dtype.is_floating_point or one.dtype not in ELEMENT_TYPES:
        raise ValueError(f"{one.name}: gradients of {one.dtype} are not supported")
    kind = tuple(one.shape), ELEMENT_TYPES[one.dtype], one.position
    place = device.type != "cpu", one.owner
    return Planned(one.name, *kind, *place, "", one.undoes_momentum, one.segments)


def _memory_of(tensor: Tensor, declared: Declared, device: torch.device) -> Array:
    """Returns an Array, a view of the gradient's memory for the C library, without copying.

    Raises ValueError unless the tensor is on `device`, has the declared dtype and number of
    elements, is dense and contiguous, and has storage for all its elements.
    """
    name, count, dtype = declared.name, math.prod(declared.shape), declared.dtype
    if (tensor.device, tensor.dtype, tensor.numel()) != (device, dtype, count):
        raise ValueError(
            f"gradient {name} has {tensor.numel()} elements of {tensor.dtype} on "
            f"{tensor.device}, but the exchange was made for {count} of {dtype} on {device}"
        )
    if tensor.layout != torch.strided or not tensor.is_contiguous() or tensor.is_neg():
        raise ValueError(f"gradient {name} is not a dense, contiguous tensor")
    end = (int(tensor.storage_offset()) + count) * dtype.itemsize
    if count and not (tensor.data_ptr() and end <= tensor.untyped_storage().nbytes()):
        raise ValueError(f"gradient {name} has no memory for its elements")
    return array_of(tensor)


class _RecorderEntry:
    """Keeps an entry in PyTorch's flight recorder open while a step's gradients are in flight."""

    def __init__(self, backend: Backend, gradients: int) -> None:
        """Takes as `gradients` the number of gradients in a full step. No entry is open yet."""
        self._backend, self._gradients = backend, gradients
        self._end: Callable[[bool], None] | None = None
        self.unsubmitted = self.unfinished = 0

    def count_submitted(self, gradients: int) -> None:
        """Counts one Exchange.submit() of this many gradients.

        The first of a step opens a new entry, after closing the previous one if it is still open.
        """
        if not self.unsubmitted:
            self._finish()
            self._end, self.unsubmitted = self._backend.begin_flight_entry(), self._gradients
            self.unfinished = 0
        self.unsubmitted -= gradients
        self.unfinished += 1

    def count_finished(self) -> None:
        """Counts one finished Exchange.submit(), and closes the entry if the step is complete.

        It is complete once all its gradients are submitted or skipped, and all calls have finished.
        """
        self.unfinished = max(0, self.unfinished - 1)
        if not (self.unsubmitted or self.unfinished):
            self._finish()

    def _finish(self) -> None:
        """Closes the entry, if one is open."""
        end, self._end = self._end, None
        if end is not None:
            end(False)


class Exchange:
    """Compresses a declared list of gradients (its plan), and reduces them across a process group.

    Methods that read or change the state first wait for the current step's gradients and end it.
    """

    def __init__(
        self,
        backend: Backend,
        choice: Choice,
        device: torch.device,
        bucket_bytes: int = 0,
        relay_sums: bool = False,
        sums_on_gpus: bool = False,
        payloads_wait: bool = False,
        budget: Budget = USUAL,
        is_probe: bool = False,
    ) -> None:
        """Creates an exchange without communication. Call plan() before submit().

        choice: The compressor, and the rules that override it for some gradients.
        device: The device of all gradients.
        bucket_bytes: Adjacent gradients are fused up to this size. With 0 the settings decide.
        relay_sums: If True, the other hosts add a gradient up and send its owner one compressed
            sum. That takes effect from three hosts on, with stateless quantisers.
        sums_on_gpus: If True and all ranks share a host, their GPUs add up the uncompressed
            gradients that have an owner. Otherwise these go through pinned memory there.
        payloads_wait: If True and the plan allows it, gradients are encoded at once, and their
            payloads wait in host memory. The caller bounds that memory.
        budget: May make the library's buffers smaller.
        is_probe: If True, the log, the metrics and tersum-status do not take it for training.
        """
        self._options = Options(
            bucket_bytes=bucket_bytes,
            relay_sums=relay_sums,
            sums_on_gpus=sums_on_gpus,
            payloads_wait=payloads_wait,
            slice_bytes=budget.slice_bytes,
            credit_bytes=budget.credit_bytes,
            is_probe=is_probe,
        )
        self._next_step: int | None = None  # from set_step(), until the library has it
        self._backend, self._choice, self.device = backend, choice, device
        self.members = Members(backend, "wrap the model again, and call compress() for the new one")
        self._plan: tuple[list[Declared], bool, float] = ([], False, 0.0)
        self._kept = self.kept = KeptExchange()
        self._for_muon: set[str] = set()  # the names of the gradients that Muon takes
        self.loaded_step = 0  # the step of the most recently loaded state
        self._entry = _RecorderEntry(backend, 0)

    @property
    def sums(self) -> bool:
        """Whether results are sums instead of averages."""
        return self._plan[1]

    @property
    def element_bits(self) -> int:
        """The size of an uncompressed element of the plan's first gradient, or 0 without a plan."""
        return 8 * self._plan[0][0].dtype.itemsize if self._plan[0] else 0

    @property
    def has_state(self) -> bool:
        """Whether a step, a load or a rescaling has left state that the next plan() takes over.

        It can be True even if no compressor keeps residuals. For that, see `is_stateful`.
        """
        return self._kept.has_state

    @property
    def is_stateful(self) -> bool:
        """Whether a compressor of the plan keeps state, such as residuals, between steps."""
        return self._kept.is_stateful

    @property
    def is_half_submitted(self) -> bool:
        """Whether the current step has some of its gradients, and still expects others."""
        return self._entry.unsubmitted > 0

    @property
    def is_in_flight(self) -> bool:
        """Whether a submit() of the current step still lacks a successful wait()."""
        return self._entry.unfinished > 0

    def set_step(self, step: int) -> None:
        """Sets the number of the next step, on which random draws and warm-ups depend.

        Call it between steps. The library gets the number at the next submit() or save().
        """
        self._next_step = step

    def repeat_step(self) -> None:
        """Waits for the current step and ends it, and gives the next one the same number.

        So the compressors draw the same random numbers again. It does not restore the residuals.
        """
        self.set_step(about(self.save()).step - 1)

    def rewrite(self, call: Callable[[], None]) -> None:
        """Makes several collective changes of this exchange, between which nothing may save."""
        guard.rewrite(call, [self._backend]) if self.is_stateful else call()

    def _apply_next_step(self) -> None:
        """Gives the library the number from set_step(), if one is pending and a plan exists.

        The number stays pending, until the caller clears it.
        """
        if self._next_step is not None and self._kept.gradients:
            self._kept.set_step(self._next_step)

    @translated()
    def plan(self, gradients: list[Declared], sums: bool = False, momentum: float = 0.0) -> None:
        """Declares the gradients that submit() will get. Call it between steps.

        Residuals carry over by gradient name, but an empty list drops them. It does nothing if all
        arguments are unchanged. Otherwise it is collective, unless the list is empty.

        sums: If True, results are sums instead of averages.
        momentum: The optimizer's momentum, which compressors may take over.

        Raises ValueError for an unsupported dtype, and RuntimeError if the group's ranks changed.
        """
        self.members.require_same()
        if (gradients, sums, momentum) == self._plan:
            return
        replan = functools.partial(self._replan, gradients, sums, momentum)
        if self.is_stateful:
            guard.rewrite(replan, [self._backend] if gradients else [])
        else:
            guard.active.change(replan)

    def _replan(self, gradients: list[Declared], sums: bool, momentum: float) -> None:
        """Implements plan() for new arguments."""
        planned = [_planned(one, self.device) for one in gradients]
        if planned:
            _devices.check_device(torch.empty(0, device=self.device))
            _devices.release_cached_memory(self.device)
        else:
            self.forget()
        self._kept.release()
        self._plan, self._entry = ([], sums, momentum), _RecorderEntry(self._backend, len(planned))
        spec, rules = for_gradients(self._choice, [one.name for one in gradients])
        for_muon = [one.name for one in gradients if one.name in self._for_muon]
        rules, _ = _muon.rules_for(for_muon, spec, rules)
        options = self._options._replace(compressor=spec, rules=rules, sums=sums, momentum=momentum)
        with _devices.on_device(self.device):
            self._kept.replan(self._backend.communicator, planned, options)
        self._kept.restore()
        self._plan = gradients, sums, momentum

    def note_muon(self, names: Set[str]) -> None:
        """Lets presets stand for what suits Muon in these gradients. Call it between steps.

        It is collective if the present plan has such a gradient that is new to it.
        """
        new, (gradients, sums, momentum) = names - self._for_muon, self._plan
        self._for_muon |= new
        if any(one.name in new for one in gradients):
            self._plan = [], sums, momentum
            self.plan(gradients, sums, momentum)

    def stop_compressing(self) -> None:
        """Drops the residuals, and sends all gradients uncompressed from now on. Collective."""
        self._choice, plan = Choice("none", ";"), self._plan
        self.plan([])
        self.plan(*plan)

    @translated()
    def drop_state(self) -> list[dict[str, Tensor]]:
        """Does what KeptExchange.drop_state() does, and returns flat fp32 tensors. Collective."""
        self._apply_next_step()
        _devices.release_cached_memory(self.device)
        with _devices.on_device(self.device):
            owed = self._kept.drop_state()
        as_tensor = functools.partial(torch.frombuffer, dtype=torch.float32)
        return [{name: as_tensor(values) for name, values in one.items()} for one in owed]

    def forget(self) -> None:
        """Makes the next change of plan start without residuals, if it comes before any other use.

        The current plan keeps its own.
        """
        self._kept.forget()

    @translated()
    def reset(self) -> None:
        """Drops all compressor state, and restarts the step count at 0. Call it on all ranks."""
        self._kept.reset()

    def momenta(self) -> dict[str, float]:
        """Returns the momentum that each gradient's compressor applies, by gradient name."""
        return self._kept.momenta()

    def submit(self, indices: Sequence[int], gradients: Sequence[Tensor]) -> Pending:
        """Starts to reduce `gradients` in place, and returns a handle to wait on.

        `indices` are their positions in the list given to plan(). All ranks must submit the same
        gradients in a step. On a GPU they are read after the work queued on the current stream.

        Raises ValueError if a gradient is not contiguous or differs from its declaration, and
        RuntimeError if the group's ranks have changed.
        """
        return guard.active.change(lambda: self._submit(indices, gradients))

    def _submit(self, indices: Sequence[int], gradients: Sequence[Tensor]) -> Pending:
        self.members.require_same()
        bucket = {
            index: _memory_of(one, self._plan[0][index], self.device)
            for index, one in zip(indices, gradients, strict=True)
        }
        stream = mark = None
        if self.device.type != "cpu":
            stream = _devices.handle_of(_devices.current_stream(self.device))
            mark = compiled() and compiled().mark_exchange()
        with translated():
            self._apply_next_step()
            self._next_step = None
            work = self._kept.submit(bucket, stream)
        if mark:
            mark.keep_until(work._handle.value)
        self._entry.count_submitted(len(bucket))
        return Pending(work, self._entry.count_finished)

    @translated()
    def skip_rest(self) -> None:
        """Skips the gradients that were not submitted in this step. Their residuals are kept.

        All ranks must skip the same ones. It does not block.
        """
        self._kept.skip_rest()
        self._entry.unsubmitted = 0

    @property
    def payloads_wait(self) -> bool:
        """Whether the payloads of the present plan wait in host memory."""
        return self._kept.payloads_wait

    @translated()
    def set_aside(self, index: int) -> WaitingGradient:
        """Blocks until a submitted gradient's memory is free, and returns how far it is then."""
        self._kept.set_aside(index).wait()
        return self._kept.progress_of(index)

    @translated()
    def progress_of(self, index: int) -> WaitingGradient:
        """Returns how far a gradient is that has been set aside."""
        return self._kept.progress_of(index)

    @translated()
    def give_memory(self, index: int, result: Tensor) -> None:
        """Gives a gradient the tensor for its result, if it lacks one. The caller keeps that."""
        stream = _devices.handle_of(_devices.current_stream(self.device))
        memory = _memory_of(result, self._plan[0][index], self.device)
        self._kept.give_memory(index, memory, stream)

    @translated()
    def scale_residuals(self, factor: float) -> None:
        """Multiplies the residuals by `factor`. Call it on all ranks, between steps."""
        self._kept.scale_residuals(factor)

    @translated()
    def set_loss_scale(self, *scales: float) -> None:
        """Reports these loss scales in turn, so that the state follows. Call it on all ranks."""
        for scale in scales:
            self._kept.set_loss_scale(scale)

    @translated()
    def save(self) -> Tensor:
        """Ends the step, and returns this rank's residuals and step number as a CPU uint8 tensor.

        It waits for gradients in flight. The tensor's size is the same in every step. It is empty
        if there is no plan.
        """
        if not self._kept.gradients:
            return torch.empty(0, dtype=torch.uint8, device="cpu")
        self._apply_next_step()
        return torch.frombuffer(self._kept.save(), dtype=torch.uint8)

    @translated()
    def offer_state(self) -> None:
        """Lets rank 0 call fetch(), also after a change of plan. Collective."""
        self._options = self._options._replace(fetchable=True)
        self._kept.offer_state()

    @translated()
    def fetch(self, is_exact: bool, factor: float, limit: float) -> Fetched:
        """Returns what this rank writes to a checkpoint, as KeptExchange.fetch() describes it."""
        self._apply_next_step()
        return self._kept.fetch(is_exact, factor, limit)

    @translated()
    def load(self, saved: list[Tensor]) -> None:
        """Restores residuals and step number, by gradient name. Collective.

        It does nothing without a plan, and warns if the compressors cannot keep loaded residuals.

        saved: The result of save() from this rank alone, or those of all ranks of a job of any
            size.
        """
        if self._kept.gradients:
            self._kept.load([bytes_of(one) for one in saved])
            self._next_step, self.loaded_step = None, about(saved[0]).step
            self._warn_if_dropped(lambda: any(about(one).has_state for one in saved))

    def load_step(self, saved: list[Tensor]) -> None:
        """Continues from the highest step number in these results of save(), or from 0 if none.

        It is for an exchange without state, and does not communicate. Residuals in `saved` are
        dropped with a warning.
        """
        found = list(map(about, saved))
        self._next_step = self.loaded_step = max((one.step for one in found), default=0)
        self._warn_if_dropped(lambda: any(one.has_state for one in found))

    @translated()
    def set_residuals(self, residuals: Mapping[str, Tensor]) -> None:
        """Sets this rank's residuals by gradient name, and zeroes all others. Collective."""
        floats = {name: one.to("cpu", torch.float32) for name, one in residuals.items()}
        self._kept.set_residuals({name: array_of(one.contiguous()) for name, one in floats.items()})
        self._warn_if_dropped(lambda: any(one.any() for one in floats.values()))

    def _warn_if_dropped(self, has_residuals: Callable[[], bool]) -> None:
        """Warns if this exchange keeps no state, but `has_residuals()` says that some was loaded.

        Only rank 0 of the group warns, and only once per process.
        """
        if not self.is_stateful and self._backend.rank() == 0 and has_residuals():
            warn_of_dropped_residuals()

    def slices(self) -> Slices:
        """Returns the sizes with which the library works on the present plan."""
        return self._kept.slices()

    def buckets(self) -> list[int]:
        """Returns the number of each gradient's bucket in the present plan."""
        return self._kept.buckets()

    def counters(self) -> Counter[str]:
        """Returns this rank's counts of bytes sent and the like, summed over all plans so far."""
        return self._kept.counters()


def any_stateful(exchanges: Sequence[Exchange], backends: Sequence[Backend]) -> bool:
    """Returns whether any exchange on any rank keeps state between steps. Collective.

    backends: An all-reduce on each in turn must reach all ranks of the model.
    """
    count = torch.tensor([sum(exchange.is_stateful for exchange in exchanges)], device="cpu")
    for backend in backends:
        all_reduce(backend, count)
    return bool(count)
