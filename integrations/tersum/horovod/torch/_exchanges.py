"""Manages the gradient exchanges of one optimizer, one for each device, and their state."""

from __future__ import annotations

import collections
import math
import warnings
from typing import Any, NamedTuple

import torch

import tersum
from tersum._exchange import muon
from tersum._exchange.checkpoint import about
from tersum._exchange.fetch import HandedOut, hand_out
from tersum._exchange.kept import KeptExchange, Options, Planned
from tersum._momentum import left_to_compressors, momenta_to_undo, momentum_of
from tersum._muon import matrices_of
from tersum._tensors import ELEMENT_TYPES, array_of, as_real, gradient_type
from tersum._velocity import load_velocities, velocities_of

from ... import _beside, _devices
from .. import _job
from ._checkpoints import NOTHING, Residuals
from ._cleared import Cleared
from .compression import FP16Compressor, Spec
from .functions import broadcast_object
from .mpi_ops import Average, allgather, broadcast_


class _Member(NamedTuple):
    """A parameter's entry in an exchange: its name, the exchange, and its index there."""

    name: str
    exchange: KeptExchange
    position: int  # the gradient's index in the exchange's plan


def _as_bytes(state: torch.Tensor) -> Any:
    """Returns a saved state, which torch.load() may have put anywhere, as the library takes it."""
    return array_of(state.to("cpu", torch.uint8).contiguous())


def _states_of(exchange: KeptExchange, is_snapshot: bool) -> list[torch.Tensor]:
    """Returns this rank's state of an exchange, and unless `is_snapshot` those that it fetches."""
    if is_snapshot or not exchange.is_stateful:
        return [torch.frombuffer(exchange.save(), dtype=torch.uint8)]
    saved, missing = exchange.fetch()
    if missing:
        warnings.warn(f"the checkpoint lacks the other ranks' residuals: {missing}", stacklevel=2)
    return [torch.frombuffer(state, dtype=torch.uint8) for state in saved]


class Exchanges:
    """One optimizer's exchanges: the library's reductions of a fixed list of gradients.

    There is one for each device. build() and the steps are collective over the process set.
    """

    def __init__(self, compression: Any, op: int, process_set: Any) -> None:
        """Stores these options of hvd.DistributedOptimizer(). No exchange exists until build()."""
        self._compression, self._op, self._process_set = compression, op, process_set
        self._kept: dict[torch.device, KeptExchange] = collections.defaultdict(KeptExchange)
        self._exchanges: list[KeptExchange] = []  # those of _kept that have a plan
        self._job: Any = None
        self._size, self._steps, self._momentum = 0, 0, 0.0
        self._scale = 0.0  # the loss scale that all state has, or 0 if that is unknown
        self.members: dict[torch.Tensor, _Member] = {}
        self.held: dict[str, torch.Tensor] = {}  # see hold()
        self.cleared = Cleared()
        self._marked: tuple[int, dict[str, torch.Tensor]] = 0, {}  # `_steps` and `held` for undo()
        self.loaded: Residuals | None = None  # for the next build()

    def is_current(self) -> bool:
        """Returns whether the exchanges are built and usable, so that no build() is due.

        It is False before build(), after close() or a new hvd.init(), and while `loaded` is set.
        """
        return self._job is _job.job() and self.loaded is None

    def build(self, names: dict[torch.Tensor, str], optimizer: Any, key: str) -> None:
        """Replaces the exchanges by new ones for the parameters in `names`.

        `names` must be in the order of the forward pass. If any rank has loaded a checkpoint, all
        go on from that. Otherwise each goes on from its own state: a snapshot in `loaded`, or that
        of the old exchanges. This is a collective call.

        optimizer: supplies the momentum for compressors that apply one.
        key: the prefix of the names of this call's collectives.
        """
        own = self.save()
        if self.loaded is None and self._job is not _job.job():
            own = own._replace(size=0)
        self.loaded = own
        self.close()
        row = [bool(own.exchanges), own.size, own.steps, own.momentum, own.is_snapshot]
        table = torch.tensor([row], dtype=torch.float64, device="cpu")
        rows = allgather(table, f"{key}.residuals", self._process_set).tolist()
        is_exact = own.size == len(rows) and all(other == row for other in rows)
        devices = list(dict.fromkeys(parameter.device for parameter in names))
        handed = None
        if not all(other[-1] for other in rows):
            own, handed = self._hand_out(NOTHING if own.is_snapshot else own, len(devices), key)
            is_exact = bool(own.size)
        self._momentum = own.momentum if is_exact else self._momentum_of(optimizer)
        for device in devices:
            here = {p: name for p, name in names.items() if p.device == device}
            self._plan(here, device, optimizer)
        self._find_momenta(optimizer)
        self.held = dict(own.held)
        self._steps = own.steps if is_exact else 0
        self._scale = own.scale
        holders = [rank for rank, other in enumerate(rows) if other[0]]
        if handed is not None:
            self._load([one.saved for one in handed], takes_over=False)
            self._load_velocities(own.velocities)
        elif holders:
            self._carry_over(own, is_exact, self._process_set.ranks[holders[0]], key)
        self._job, self._size, self.loaded = _job.job(), len(rows), None
        self.mark()

    def _hand_out(self, read: Residuals, count: int, key: str) -> tuple[Residuals, list[HandedOut]]:
        """Shares what the ranks have read from checkpoints, and warns of what it lacks. Collective.

        It returns the parts that are equal on all ranks, and this rank's states for each of `count`
        exchanges.
        """
        communicator = _job.process_set(self._process_set).communicator
        try:
            handed = [
                hand_out(communicator, list(map(_as_bytes, read.states_of(index))))
                for index in range(count)
            ]
        except tersum.InvalidArgument as error:
            warnings.warn(f"compression continues without residuals: {error}", stacklevel=2)
            return NOTHING, []
        if not handed or handed[0].holder < 0:
            return NOTHING, []
        for missing in {one.missing for one in handed if one.missing}:
            if any(about(state).has_state for one in handed for state in one.saved):
                message = f"training resumes without some residuals of compression: {missing}"
                warnings.warn(message, stacklevel=2)
        holder = self._process_set.ranks[handed[0].holder]
        common = read._replace(exchanges=[], fetched=())
        return broadcast_object(common, holder, f"{key}.common", self._process_set), handed

    def _momentum_of(self, optimizer: Any) -> float:
        """Returns the momentum that compressors may take over from the optimizer.

        It is 0 unless Compression.spec() is used, with plain SGD and one momentum for all groups.
        """
        is_spec = isinstance(self._compression, Spec)
        return float(momentum_of(optimizer)) if is_spec else 0.0

    def _plan(self, names: dict[torch.Tensor, str], device: torch.device, optimizer: Any) -> None:
        """Plans the exchange of `device` for the parameters in `names`, which are all on it.

        An earlier exchange is reused, with its state. It adds the parameters to `members`. This is
        a collective call.
        """
        exchange, planned = self._kept[device], []
        for index, (parameter, name) in enumerate(names.items()):
            like = as_real(torch.empty(0, dtype=gradient_type(parameter), device="cpu"))
            dtype = torch.float16 if self._compression is FP16Compressor else like.dtype
            shape = (*parameter.shape, *like.shape[1:])
            planned.append(Planned(name, shape, ELEMENT_TYPES[dtype], index, not parameter.is_cpu))
        left = set() if self._momentum else left_to_compressors(optimizer)
        planned = [one._replace(undoes_momentum=p not in left) for one, p in zip(planned, names)]
        is_spec = isinstance(self._compression, Spec)
        spec, rules = (self._compression.text, "") if is_spec else ("none", "*=none")
        options = Options(spec, rules, self._op != Average, self._momentum, fetchable=is_spec)
        communicator = _job.process_set(self._process_set).communicator
        for_muon = [names[one] for one in matrices_of(optimizer) if one in names]
        options = muon.options_for(for_muon, options, communicator.rank == 0)
        _beside.share_device(communicator)
        with _devices.on_device(device):
            exchange.replan(communicator, planned, options)
        exchange.keeps_copy, exchange.is_unapplied = exchange.is_stateful, self.cleared.is_unapplied
        self._exchanges.append(exchange)
        for position, (parameter, name) in enumerate(names.items()):
            self.members[parameter] = _Member(name, exchange, position)

    def _find_momenta(self, optimizer: Any) -> None:
        """Sets up zeroed momentum buffers for parameters whose compressor applies momentum.

        With these "velocities", commit() turns such a compressor's result back into a gradient. A
        parameter gets none if the optimizer has no momentum for it. Unless the compressors took
        their momentum from `optimizer`, it raises ValueError if that is not SGD, or has another
        momentum.
        """
        by_name = {k: v for exchange in self._exchanges for k, v in exchange.momenta().items()}
        momenta = {p: by_name[member.name] for p, member in self.members.items()}
        # With a momentum of our own, skip the check: a schedule may have changed the optimizer's.
        if not self._momentum:
            momenta_to_undo(optimizer, momenta)

    def _saved_velocities(self) -> dict[str, torch.Tensor]:
        """Returns copies of the velocities of all devices, on the CPU."""
        return {name: v for one in self._exchanges for name, v in velocities_of(one).items()}

    def _load_velocities(self, saved: dict[str, torch.Tensor]) -> None:
        for exchange in self._exchanges:
            load_velocities(exchange, saved)

    def _carry_over(self, own: Residuals, is_exact: bool, holder: int, key: str) -> None:
        """Loads this process's earlier state `own` into the new exchanges.

        is_exact: whether all ranks have state from the same step of a job of this size. If not, the
            steps count from 0, and the call is collective.
        holder: the rank that then broadcasts its velocities, which are the compressors' momentum.
        key: the prefix of the names of these broadcasts.
        """
        states = [[_as_bytes(state)] for state in own.exchanges] or [[] for _ in self._exchanges]
        self._load(states, takes_over=not is_exact)
        self._load_velocities(own.velocities)
        if not is_exact:  # all ranks must subtract the same velocities
            velocities = self._saved_velocities()
            for name, velocity in velocities.items():
                broadcast_(velocity, holder, f"{key}.velocity.{name}", self._process_set)
            self._load_velocities(velocities)

    def _load(self, states: list[list[Any]], takes_over: bool) -> None:
        """Loads a list of states into each exchange, or warns if they do not fit."""
        for exchange, saved in zip(self._exchanges, states):
            try:
                if saved or takes_over:
                    exchange.load(saved, takes_over)
            except tersum.InvalidArgument as error:
                warnings.warn(f"compression continues without residuals: {error}", stacklevel=2)
                self._steps = 0

    @property
    def is_stateful(self) -> bool:
        """Whether a compressor keeps state between steps."""
        return any(exchange.is_stateful for exchange in self._exchanges)

    def set_loss_scale(self, scale: float) -> None:
        """Brings all state to the scale of the gradients that follow. Call it after undo()."""
        if scale == self._scale or not 0 < scale < math.inf:
            return
        factor, self._scale = scale / (self._scale or scale), scale
        for exchange in self._exchanges if factor != 1 else ():
            exchange.scale_residuals(factor)
        self.held = {name: held * factor for name, held in self.held.items()}
        steps, marked = self._marked
        self._marked = steps, {name: held * factor for name, held in marked.items()}

    def submit(self, parameter: torch.Tensor, tensor: torch.Tensor, stream: Any) -> Any:
        """Starts to reduce `tensor`, the gradient of `parameter`, in place, and returns the Work.

        The tensor must be contiguous, and the parameter in `members`. On a GPU it is read after the
        work queued on `stream`. It does not block.
        """
        _, exchange, position = self.members[parameter]
        with _devices.on_device(tensor.device):
            return exchange.submit({position: array_of(tensor)}, _devices.handle_of(stream))

    def commit(self, results: dict[torch.Tensor, torch.Tensor]) -> None:
        """Ends the step and keeps its new residuals. Call it once all submitted Works are done.

        `results` has the reduced tensor of each parameter. Where a compressor has applied the
        optimizer's momentum, that is undone in place, so that the optimizer gets a gradient.
        """
        if self.is_stateful:
            self.cleared.note_reduction(results)  # The library commits at the next submit().
        else:
            for exchange in self._exchanges:
                exchange.commit()
        self._steps += 1

    def mark(self) -> None:
        """Notes that all reductions so far have been used, so that undo() returns to this state."""
        for exchange in self._exchanges:
            exchange.mark()
        self._marked = self._steps, dict(self.held)

    def note_step(self) -> None:
        """Notes that the optimizer has used the gradients."""
        self.cleared.note_step()
        self.mark()

    def undo_flags(self) -> list[bool]:
        """Returns this rank's part of the sums for undo(). Call it once, when a step begins."""
        if self.cleared.was_updated:
            self.mark()
        can_roll_back = all(one.can_roll_back for one in self._exchanges)
        return [self.cleared.take(), can_roll_back, all(one.has_copy for one in self._exchanges)]

    def undo(self, sums: list[int]) -> None:
        """Takes back the reductions since mark(), if all ranks have cleared their results.

        Call it on all ranks, before a step's first submit(). `sums` are those of undo_flags().
        """
        is_cleared, can_roll_back, has_copy = (count == self._size for count in sums)
        if not is_cleared:
            return
        for exchange in self._exchanges:
            if can_roll_back:
                exchange.rollback()
            elif has_copy:
                exchange.load_copy()
            else:
                exchange.set_residuals({})
        self._steps, self.held = self._marked[0], dict(self._marked[1])

    def hold(self, parameter: torch.Tensor, result: torch.Tensor) -> None:
        """Keeps in `held`, by name, the `result` of a parameter for which no rank had a gradient.

        Such a result consists of residuals, which would otherwise be lost, so the caller adds it to
        the next gradient. A sum is divided by the number of ranks. A result that is all zero or not
        finite is ignored.
        """
        if result.any() and result.isfinite().all():
            share = 1 if self._op == Average else 1 / self._size
            self.held[self.members[parameter][0]] = result * share

    def save(self, is_snapshot: bool = True) -> Residuals:
        """Returns the compression state in host memory. Call it between steps, on any rank alone.

        Assign it to `loaded`, and the next build() restores it. If `loaded` is already set, it
        returns that instead. The state is empty without exchanges or without Compression.spec().

        is_snapshot: whether it stays in this process. If not, the first rank of the process set
            fetches the other ranks' residuals, or warns that it cannot.
        """
        if self.loaded is not None:
            return self.loaded._replace(is_snapshot=is_snapshot and self.loaded.is_snapshot)
        if not self._exchanges or not isinstance(self._compression, Spec):
            return NOTHING._replace(is_snapshot=is_snapshot)
        is_held = self._exchanges[0].holds_step  # The last reduction is left out.
        velocities = self._saved_velocities()
        states = [_states_of(exchange, is_snapshot) for exchange in self._exchanges]
        return Residuals(
            self._size,
            self._steps - is_held,
            self._momentum,
            [own for own, *_ in states],
            velocities,
            {name: held.to("cpu", copy=True) for name, held in self.held.items()},
            [others for _, *others in states],
            is_snapshot=is_snapshot,
            scale=self._scale,
        )

    def close(self) -> None:
        """Frees the exchanges, and discards their residuals, velocities and held results.

        It blocks until the library no longer uses any gradient. `loaded` and the counters are kept.
        """
        for exchange in self._exchanges:
            exchange.forget()
            exchange.close()
        self._exchanges, self.members, self._job = [], {}, None
        self.held = {}

    def statistics(self) -> collections.Counter[str]:
        """Returns this rank's counters, such as sent_bytes, summed over all exchanges so far."""
        return sum((one.counters() for one in self._kept.values()), collections.Counter())
