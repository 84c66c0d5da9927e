"""Sums the pieces of gradients across ranks, and saves and restores the state of that."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from .... import _devices, _steps
from ...._library import WaitingGradient
from ...._names import present_names, renamed
from ...._output import warn
from ..._budget import USUAL, Budget
from ..._errors import BackendError
from ..._groups import Backend
from .. import fusion, guard
from ..exchange import Declared, Exchange
from ..rules import Choice
from ..saved_bytes import about, residuals_in, warn_of_strays
from ..source import NormMeter
from .layout import EVERY_RANK, Piece, layout_of, pieces_of


@contextlib.contextmanager
def _losing_shared_residuals() -> Iterator[None]:
    """Returns a context that turns a BackendError with the reason SharedResiduals into a warning.

    Loading raises it if the ranks of a host shared residuals that this job cannot take over.
    """
    try:
        yield
    except BackendError as error:
        if error.reason != "SharedResiduals":
            raise
        warn(f"tersum: training continues without residuals. {error}", stacklevel=1)


class PieceSums:
    """Sums gradients across ranks through one compressed Exchange, in pieces of parameters.

    A piece is a range of one parameter, whose sum goes to one rank, its owner, or to all ranks. A
    step is any number of submit() calls, and then wait().
    """

    def __init__(
        self,
        name: str,
        backend: Backend,
        choice: Choice,
        pieces: Sequence[Piece],
        trainable: Collection[str],
        device: torch.device,
        fused_bytes: int = 0,
        relay_sums: bool = False,
        sums_on_gpus: bool = False,
        payloads_wait: bool = False,
        budget: Budget = USUAL,
    ) -> None:
        """Creates the exchange, and plans it for the parameters named in `trainable`. Collective.

        Raises ValueError if the compressor applies momentum.

        name: The prefix of the keys in the saved state.
        choice: The compressor, and rules that match the names of pieces. See choice_for().
        pieces: All pieces, including those of frozen parameters. Those of one parameter must be
            consecutive.
        device: The device of the gradients that submit() will get.
        fused_bytes: Unless it is 0, the pieces of an owner share messages up to this size. Use it
            only for stateless compressors: some state, such as PowerSGD's factors, loads only into
            the same plan.
        relay_sums: As for Exchange. Use it if the pieces come one owner after the other.
        sums_on_gpus, payloads_wait, budget: As for Exchange.
        """
        self.name, self.backend, self.device, self.steps = name, backend, device, 0
        self.names = [name]  # its state is saved under these names
        self._bucket_bytes = fusion.bucket_bytes(fused_bytes) if fused_bytes else 0
        options = self._bucket_bytes, relay_sums, sums_on_gpus, payloads_wait, budget
        self.exchange = Exchange(backend, choice, device, *options)
        self._comes_by_owner = relay_sums
        self._all = list(pieces)
        self._planned: list[Piece] = []
        self._indices: dict[str, list[int]] = {}
        self._scale = 0.0  # the scale of the residuals, or 0 if there are none yet
        self._works: dict[str, Any] = {}  # by parameter; None once it has been waited for
        self._submitted: dict[int, Tensor] = {}
        self.has_skipped = False  # whether skip_rest() has ended the library's current step
        self._norms: NormMeter | None = None
        self._companions: fusion.Companions | None = None  # None before a step's first piece
        self._plan(trainable)

    def _plan(self, names: Collection[str]) -> None:
        """Declares to the exchange that it gets the pieces of the parameters `names`. Collective.

        This replaces the earlier plan. Raises ValueError if the compressor applies momentum.
        """
        self._planned = [one for one in self._all if one.parameter in names]
        self._indices = {}
        for index, piece in enumerate(self._planned):
            self._indices.setdefault(piece.parameter, []).append(index)
        sizes = [one.size * one.dtype.itemsize for one in self._planned]
        owners = [one.owner for one in self._planned]
        stubs: dict[int, int] = {}
        if self._comes_by_owner:
            parameters = [piece.parameter for piece in self._planned]
            stubs = fusion.stubs_of(sizes, parameters, self._bucket_bytes)
        places = fusion.positions(sizes, owners, self._bucket_bytes > 0, stubs)
        declared = [
            Declared(one.name, one.shape, one.dtype, place, one.owner, segments=(one.segment,))
            for one, place in zip(self._planned, places)
        ]
        self.exchange.plan(declared, sums=True)
        if any(self.exchange.momenta().values()):
            raise ValueError(
                "this compressor applies momentum, which FullyShardedDataParallel and DeepSpeed do "
                "not support: use a compressor without momentum"
            )

    def note_muon(self, names: Collection[str]) -> None:
        """Notes that Muon updates these parameters. Collective. Call it between steps."""
        self.exchange.note_muon({one.name for one in self._all if one.parameter in names})

    @property
    def is_between_steps(self) -> bool:
        """Whether nothing has been submitted since wait()."""
        return not self._works

    def is_planned(self, names: Collection[str], dtype: torch.dtype) -> bool:
        """Returns whether the exchange is set up for all parameters `names`, and for this dtype.

        If not, call expect() before submit().
        """
        has_dtype = all(one.dtype == dtype for one in self._all[:1])
        return has_dtype and all(name in self._indices for name in names)

    def expect(self, names: Collection[str], dtype: torch.dtype | None = None) -> None:
        """Sets the exchange up to take the parameters `names` too, and `dtype` if that is given.

        It does nothing if it already takes them. Otherwise it is collective, and keeps the
        residuals. Call it between steps.
        """
        is_other_dtype = dtype is not None and any(one.dtype != dtype for one in self._all)
        if dtype is not None and is_other_dtype:
            self._all = [one._replace(dtype=dtype) for one in self._all]
        if is_other_dtype or not all(name in self._indices for name in names):
            self._plan({*self._indices, *names})

    def submit(
        self, gradients: Mapping[str, Tensor], scale: float, norms: NormMeter | None = None
    ) -> None:
        """Starts to sum gradients in place. Pieces that other ranks own keep their values.

        It does not block, except after skip_rest(), when it first waits for the earlier sums. Only
        the first call of a step uses `scale` and `norms`.

        gradients: For each parameter name, a vector on `device` that holds all its pieces.
        scale: The factor by which the sums exceed the true gradient, such as the loss scale. If it
            has changed since the last step, the residuals are rescaled to match.
        norms: If given, it collects the gradients' norms before and after the exchange.
        """
        if not self._works:
            if scale != self._scale:
                self._set_scale(scale)
            self.exchange.set_loss_scale(scale)  # It does not know the scale after a load.
            self._norms, self._companions = norms, None
        elif self.has_skipped and gradients:
            self._resume()
        new: dict[int, Tensor] = {}
        for name, values in gradients.items():
            indices = self._indices[name]
            new.update(zip(indices, values.split([self._planned[i].size for i in indices])))
            if self._norms is not None:
                self._norms.add_sent(values, self.backend.size() / scale**2)
        if new:
            work = self.exchange.submit(list(new), list(new.values()))
            self._works.update(dict.fromkeys(gradients, work))
            self._submitted.update(new)
            if self._companions is None:  # The plan is certain once the step has begun.
                self._companions = fusion.Companions(self.exchange.buckets())
            self._companions.note_submitted(new)

    def _set_scale(self, scale: float) -> None:
        """Brings the residuals to the scale of the next sums."""

        def rescale() -> None:
            self.exchange.set_loss_scale(self._scale, scale)
            self._scale = scale

        guard.rewrite(rescale) if self.exchange.is_stateful else rescale()

    def skip_rest(self) -> None:
        """Starts to send all that was submitted, without holding it back for other parameters.

        It does not block. Only if the compressor is stateless may the other parameters still be
        submitted in this step.
        """
        if self._works and not self.has_skipped:
            self.exchange.skip_rest()
            self.has_skipped = True

    def _resume(self) -> None:
        """Waits for all submitted sums, and lets the step take more parameters after skip_rest().

        The library begins another step with the same random draws. For a stateless compressor, that
        gives the same sums as a single step.
        """
        self.wait_for(list(self._works))
        self.exchange.repeat_step()
        self._companions = None
        self.has_skipped = False

    def can_wait_for(self, name: str) -> bool:
        """Returns whether a submitted parameter's sums will arrive without more submissions."""
        if self.has_skipped or self._works[name] is None:
            return True
        return self._companions is not None and self._companions.are_complete(self._indices[name])

    def wait_for(self, names: Collection[str]) -> None:
        """Blocks until the sums of these submitted parameters arrive, and releases their tensors.

        The step stays open. can_wait_for() must be true for each of them, or this may hang.
        """
        works = {name: self._works[name] for name in names if self._works[name] is not None}
        self._works.update(dict.fromkeys(works))
        with _steps.waiting():
            for work in dict.fromkeys(works.values()):
                work.wait()
        self._measure({at: self._submitted.pop(at) for name in works for at in self._indices[name]})

    def set_aside(self, name: str) -> list[WaitingGradient]:
        """Blocks until a parameter is encoded, lets go of its tensor, and describes its pieces.

        can_wait_for() must be true for it. If a piece lacks memory, call new_buffer() before any
        wait for it. Otherwise this rank's sum, if it gets one, is in the tensor.
        """
        if (pending := self._works[name]) is None:  # It has been waited for.
            return []
        with _steps.waiting():
            states = [self.exchange.set_aside(index) for index in self._indices[name]]
        pending.work.replace_arrays([])
        self._submitted.update(dict.fromkeys(self._indices[name], torch.empty(0, device="cpu")))
        return states

    def move_sums(self, names: Sequence[str], own: Tensor) -> Tensor:
        """Blocks until parameters are encoded, and returns a copy of `own` that gets their sums.

        It lets go of the submitted tensors. can_wait_for() must be true for each parameter.

        own: The view of the submitted memory that has all pieces which this rank owns.
        """
        submitted, lacking = dict(self._submitted), []
        for name in names:
            states = zip(self._indices[name], self.set_aside(name))
            lacking += [index for index, state in states if state.lacks_memory]
        _devices.keep_for_current_stream([own])
        moved = own.clone()  # Some sums may have arrived already.
        for name in names:
            self._works[name].work.replace_arrays([moved])
        for index in lacking:
            start = int(submitted[index].storage_offset() - own.storage_offset())
            self.exchange.give_memory(index, moved.narrow(0, start, self._planned[index].size))
        return moved

    def has_arrived(self, name: str) -> bool:
        """Returns whether the link has carried all pieces of a parameter that was set aside."""
        return all(self.exchange.progress_of(index).has_arrived for index in self._indices[name])

    def new_buffer(self, name: str, dtype: torch.dtype) -> Tensor:
        """Returns the vector that will get this rank's sum of a parameter. Other pieces are 0."""
        indices = self._indices[name]
        sizes = [self._planned[index].size for index in indices]
        allocate = torch.empty if len(sizes) == 1 else torch.zeros
        values = allocate(sum(sizes), dtype=dtype, device=self.device)
        self._works[name].work.replace_arrays([values])
        for index, part in zip(indices, values.split(sizes)):
            if self._planned[index].owner == self.backend.rank():
                self.exchange.give_memory(index, part)
        return values

    def wait(self) -> None:
        """Blocks until all submitted sums arrive, and ends and counts the step.

        Parameters that were not submitted are skipped. If none was, this does nothing.
        """
        if not self._works:
            return
        try:
            self.skip_rest()
            self.wait_for(list(self._works))
            self.steps += 1
        finally:
            self._submitted, self._works, self.has_skipped = {}, {}, False

    def _measure(self, arrived: Mapping[int, Tensor]) -> None:
        """Adds the squared norms of unscaled sums to the `norms` that submit() got, if it got any.

        Each piece counts once over all ranks: on its owner, or in equal shares if all ranks get it.

        arrived: The finished sums, by the index of their piece in the plan.
        """
        if self._norms is not None:
            shares = {self.backend.rank(): 1, EVERY_RANK: 1 / self.backend.size()}
            for index, values in sorted(arrived.items()):
                if share := shares.get(self._planned[index].owner):
                    self._norms.add_arrived(values, share / self._scale**2)

    def drop_state(self) -> list[dict[Piece, Tensor]]:
        """Does what Exchange.drop_state() does, by piece and without the scale. Collective."""
        pieces, scale = {one.name: one for one in self._planned}, self._scale or 1.0
        updates = self.exchange.drop_state()
        return [{pieces[name]: values / scale for name, values in one.items()} for one in updates]

    def save(self) -> dict[str, Tensor]:
        """Returns this rank's state as uint8 tensors by name, of the same sizes in every step."""
        return self._state(self.name, self._planned)

    def _state(self, name: str, pieces: Sequence[Piece]) -> dict[str, Tensor]:
        """Returns saved state as uint8 tensors, under keys that begin with `name` and a colon.

        "pieces" has the layout of `pieces`, and "unit" the scale of the residuals. "residuals" has
        the state of the whole exchange, and is left out if `pieces` is empty.
        """
        layout = bytearray(layout_of(pieces).encode())
        scale = torch.tensor([self._scale], dtype=torch.float64, device="cpu")
        state = {
            f"{name}:pieces": torch.frombuffer(layout, dtype=torch.uint8).clone(),
            f"{name}:unit": scale.view(torch.uint8),
        }
        if pieces:
            state[f"{name}:residuals"] = self.exchange.save()
        return state

    def _saved_layout(self, state: Mapping[str, Tensor]) -> str:
        """Returns the JSON list of this exchange's pieces from what save() returned on one rank.

        The parameters have their present names in it, if these differ only in wrappers.
        """
        pieces = pieces_of(bytes(state[f"{self.name}:pieces"].tolist()).decode())
        names = present_names((one.parameter for one in pieces), (p.parameter for p in self._all))
        return layout_of(one._replace(parameter=names[one.parameter]) for one in pieces)

    def fits(self, state: Mapping[str, Tensor]) -> bool:
        """Returns whether the parameters in `state` were cut into the same pieces as they are now.

        state: What save() returned on one rank. It must have this exchange's keys.
        """
        layout = self._saved_layout(state)
        names = {one.parameter for one in pieces_of(layout)}
        return layout == layout_of(one for one in self._all if one.parameter in names)

    def reset(self, names: Collection[str] = ()) -> None:
        """Drops the residuals, and restarts the step number of random draws at 0. Collective.

        names: Parameters that the exchange takes from now on, besides those that it already takes.
        """
        self.exchange.reset()
        self._scale, self.exchange.loaded_step = 0.0, 0
        self._plan({*self._indices, *names})

    def load(self, states: Sequence[Mapping[str, Tensor]]) -> None:
        """Replaces the residuals and the step number by saved ones. Collective.

        If the parameters were cut into other pieces then, the residuals are redistributed. That
        needs the states of all ranks from one step, or it raises ValueError. If no state has this
        exchange, it acts like reset(). Residuals that the ranks of a host shared, and that this job
        cannot take over, are dropped with a warning.

        states: What save() returned, either on this rank alone, or on each rank of any job.
        """
        key = f"{self.name}:residuals"
        states = [state for state in states if key in state]
        fitting = [state for state in states if self.fits(state)]
        saved: dict[str, list[Tensor]] = {}  # replicas of a shard have the same layout
        for state in fitting or states:
            saved.setdefault(self._saved_layout(state), []).append(state[key])
        recut = {} if fitting else {layout: _of_each_rank(same) for layout, same in saved.items()}
        self.reset({one.parameter for layout in saved for one in pieces_of(layout)})
        if saved and self._planned:
            scale = states[0][f"{self.name}:unit"].to("cpu", copy=True).view(torch.float64)
            with _losing_shared_residuals():
                if fitting:
                    self.exchange.load(next(iter(saved.values())))
                else:
                    self.exchange.set_residuals(self._recut(recut))
                    self.exchange.loaded_step = about(states[0][key]).step
                    self.exchange.set_step(self.exchange.loaded_step)
            self._scale = float(scale)

    def _recut(self, saved: Mapping[str, list[Tensor]]) -> dict[str, Tensor]:
        """Returns this rank's residuals by piece name, from a state with another partitioning.

        The residuals of all old ranks are summed, and each new rank takes an equal share.

        saved: Maps each old layout to the saved exchanges of the ranks that had it.
        """
        totals = [torch.zeros(one.size, dtype=torch.float32, device="cpu") for one in self._planned]
        found = set()
        for layout, same in saved.items():
            pieces = {one.name: one for one in pieces_of(layout)}
            for residuals in map(residuals_in, same):
                for name, values in renamed(residuals, pieces).items():
                    if name in pieces and len(values) == pieces[name].size:
                        self._add_overlaps(pieces[name], values, totals)
                        found.add(pieces[name].parameter)
        warn_of_strays(found - self._indices.keys())
        return {one.name: sums / self.backend.size() for one, sums in zip(self._planned, totals)}

    def _add_overlaps(self, old: Piece, values: Tensor, totals: list[Tensor]) -> None:
        """Adds the residual `values` of a saved piece to the current pieces that overlap it.

        totals: One vector for each piece of the current plan, which is changed in place.
        """
        for index in self._indices.get(old.parameter, []):
            new = self._planned[index]
            start = max(old.start, new.start)
            size = min(old.start + old.size, new.start + new.size) - start
            if size > 0:
                part = values.narrow(0, start - old.start, size)
                totals[index].narrow(0, start - new.start, size).add_(part)


class SharedSums(PieceSums):
    """Sums the gradients of several small FSDP1 modules across ranks, in one stateless exchange.

    Its state is saved as if each module had an exchange of its own.
    """

    def __init__(
        self, modules: Mapping[str, Sequence[Piece]], *arguments: Any, **options: Any
    ) -> None:
        """Creates the exchange. Collective. Raises ValueError if its compressor keeps state.

        modules: The pieces of each module's parameters, by module name.
        arguments, options: The arguments of PieceSums that follow `name`.
        """
        super().__init__(next(iter(modules)), *arguments, **options)
        self.names, self._modules = list(modules), modules
        if self.exchange.is_stateful:
            raise ValueError(
                "TERSUM_COMPRESSOR or TERSUM_COMPRESSOR_RULES has changed since the process group "
                "was made: pass the compressor and the rules to compress()"
            )

    def save(self) -> dict[str, Tensor]:
        """Returns for each module the state that an exchange of its own would save."""
        state: dict[str, Tensor] = {}
        for name, pieces in self._modules.items():
            state |= self._state(name, [one for one in pieces if one.parameter in self._indices])
        return state

    def load(self, states: Sequence[Mapping[str, Tensor]]) -> None:
        """Restores the highest step number that any of the modules has saved, or 0. Collective.

        From now on the exchange also sums the gradients of the parameters that were trained in the
        saved run. Saved residuals are dropped.

        states: What save() returned, either on this rank alone, or on each rank of any job.
        """
        saved = [(one, name) for one in states for name in self.names if f"{name}:residuals" in one]
        layouts = {bytes(one[f"{name}:pieces"].tolist()).decode() for one, name in saved}
        self.reset({piece.parameter for layout in layouts for piece in pieces_of(layout)})
        self.exchange.load_step([one[f"{name}:residuals"] for one, name in saved])


def _of_each_rank(saved: list[Tensor]) -> list[Tensor]:
    """Returns the saved exchanges in rank order, one for each rank of the group that saved them.

    Raises ValueError if a rank is missing, or if they differ in their step or group size.
    """
    found = {about(one)[:3]: one for one in saved}
    _, size, step = next(iter(found))
    if sorted(found) != [(rank, size, step) for rank in range(size)]:
        raise ValueError(
            "the parameters were partitioned differently when this state was saved: load the "
            "states of all ranks from the same step, as state_dict(model, all_ranks=True) returns "
            "them"
        )
    return [found[place] for place in sorted(found)]
