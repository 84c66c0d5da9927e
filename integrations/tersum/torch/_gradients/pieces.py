"""Sums gradients that are cut into pieces, each of which may go to one rank only.

FSDP1 and ZeRO both cut flat vectors of parameters into a partition for each rank. A piece is what
one partition has of one parameter. So rules and saved residuals still go by names of parameters.
"""

from __future__ import annotations

import contextlib
import json
import math
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ... import _waits
from .._errors import BackendError
from .._groups import Backend
from . import fusion
from .clipping import Lengths
from .exchange import Choice, Declared, Exchange, about, residuals_in
from .rules import Rule, rules_of, with_rules

EVERY_RANK = -1


class Piece(NamedTuple):
    """Elements of a parameter from `start` on, and the rank that gets their sum."""

    parameter: str
    start: int
    shape: tuple[int, ...]
    dtype: torch.dtype
    owner: int = EVERY_RANK

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def name(self) -> str:
        """In the exchange."""
        return f"{self.parameter}@{self.start}"


def cut(whole: Piece, ranges: Iterable[tuple[int, int, int]]) -> list[Piece]:
    """The pieces of `whole` in these ranges of (start, stop, owner), which may reach beyond it."""
    pieces = []
    for start, stop, owner in ranges:
        size = min(stop, whole.size) - max(start, 0)
        if size > 0:
            shape = whole.shape if size == whole.size else (size,)
            pieces.append(whole._replace(start=max(start, 0), shape=shape, owner=owner))
    return pieces


def choice_for(choice: Choice) -> Choice:
    """Turns rules for parameters into rules for their pieces."""
    return with_rules(choice, [Rule(f"{glob}@*", spec) for glob, spec in rules_of(choice)])


def _layout(pieces: Iterable[Piece]) -> str:
    return json.dumps([[one.parameter, one.start, one.size] for one in pieces])


def _pieces_of(layout: str) -> list[Piece]:
    return [Piece(name, start, (size,), torch.float32) for name, start, size in json.loads(layout)]


@contextlib.contextmanager
def _losing_shared_residuals() -> Iterator[None]:
    try:
        yield
    except BackendError as error:
        if error.reason != "SharedResiduals":
            raise
        warnings.warn(f"tersum: training goes on without residuals. {error}", stacklevel=1)


class PieceSums:
    """One exchange. A step is any number of submit(), then wait()."""

    def __init__(
        self,
        name: str,
        backend: Backend,
        choice: Choice,
        pieces: Sequence[Piece],
        trainable: Collection[str],
        device: torch.device,
        fused_bytes: int = 0,
    ) -> None:
        """Collective. pieces: also of frozen parameters; those of a parameter are in a row.

        fused_bytes: the pieces of an owner share messages up to this size. It is only for choices
            without state: some state, such as PowerSGD's factors, loads only into the same plan.
        """
        self.name, self.backend, self.device, self.steps = name, backend, device, 0
        self.names = [name]  # under which its state is saved
        self._bucket_bytes = fusion.bucket_bytes(fused_bytes) if fused_bytes else 0
        self.exchange = Exchange(backend, choice, self.device, self._bucket_bytes)
        self._all = list(pieces)
        self._planned: list[Piece] = []
        self._indices: dict[str, list[int]] = {}
        self._unit = 0.0  # of the residuals; 0: there are none yet
        self._works: dict[str, Any] = {}  # by parameter; None once it has been waited for
        self._submitted: dict[int, Tensor] = {}
        self._has_skipped = False  # in the library's present step
        self._lengths: Lengths | None = None
        self._plan(trainable)

    def _plan(self, names: Collection[str]) -> None:
        self._planned = [one for one in self._all if one.parameter in names]
        self._indices = {}
        for index, piece in enumerate(self._planned):
            self._indices.setdefault(piece.parameter, []).append(index)
        sizes = [one.size * one.dtype.itemsize for one in self._planned]
        owners = [one.owner for one in self._planned]
        places = fusion.positions(sizes, owners, by_owner=self._bucket_bytes > 0)
        self._companions = fusion.Companions(sizes, owners, places, self._bucket_bytes)
        declared = [
            Declared(one.name, one.shape, one.dtype, place, one.owner)
            for one, place in zip(self._planned, places)
        ]
        self.exchange.plan(declared, sums=True)
        if any(self.exchange.momenta().values()):
            raise ValueError(
                "with FullyShardedDataParallel and DeepSpeed the optimizer applies momentum: use a "
                "compressor that does not"
            )

    @property
    def is_between_steps(self) -> bool:
        """Whether nothing has been submitted since wait()."""
        return not self._works

    def is_planned(self, names: Collection[str], dtype: torch.dtype) -> bool:
        """Whether submit() takes these parameters without expect()."""
        has_dtype = all(one.dtype == dtype for one in self._all[:1])
        return has_dtype and all(name in self._indices for name in names)

    def expect(self, names: Collection[str], dtype: torch.dtype | None = None) -> None:
        """Makes room for parameters that were unfrozen, or for another dtype. Between steps."""
        is_other_dtype = dtype is not None and any(one.dtype != dtype for one in self._all)
        if dtype is not None and is_other_dtype:
            self._all = [one._replace(dtype=dtype) for one in self._all]
        if is_other_dtype or not all(name in self._indices for name in names):
            self._plan({*self._indices, *names})

    def submit(
        self, gradients: Mapping[str, Tensor], unit: float, lengths: Lengths | None = None
    ) -> None:
        """Starts to replace this rank's pieces by their sums. The others keep their values.

        gradients: for each parameter a vector of all its pieces, on `device`.
        unit: by how much the sums exceed the true gradient: the loss scale, for one.
        lengths: gets those of the gradients before and after.
        """
        if not self._works:
            if self._unit not in (0, unit):
                self.exchange.scale_residuals(unit / self._unit)
            self._unit, self._lengths = unit, lengths
            self._companions.begin_step()
        elif self._has_skipped and gradients:
            self._resume()
        new: dict[int, Tensor] = {}
        for name, values in gradients.items():
            indices = self._indices[name]
            new.update(zip(indices, values.split([self._planned[i].size for i in indices])))
            if self._lengths is not None:
                self._lengths.add_sent(values, self.backend.size() / unit**2)
        if new:
            work = self.exchange.submit(list(new), list(new.values()))
            self._works.update(dict.fromkeys(gradients, work))
            self._submitted.update(new)
            self._companions.note_submitted(new)

    def skip_rest(self) -> None:
        """Lets all that has been submitted travel without the other parameters.

        If the exchange has no state, those may still be submitted in this step.
        """
        if self._works and not self._has_skipped:
            self.exchange.skip_rest()
            self._has_skipped = True

    def _resume(self) -> None:
        """Without state, a further step of the library with the same number gives the same sums."""
        self.wait_for(list(self._works))
        self.exchange.repeat_step()
        self._companions.begin_step()
        self._has_skipped = False

    def can_wait_for(self, name: str) -> bool:
        """Whether the sums of a submitted parameter arrive even if nothing more is submitted."""
        if self._has_skipped or self._works[name] is None:
            return True
        return self._companions.are_complete(self._indices[name])

    def wait_for(self, names: Collection[str]) -> None:
        """Blocks the host for parameters that can be waited for, and lets go of their memory."""
        works = {name: self._works[name] for name in names if self._works[name] is not None}
        self._works.update(dict.fromkeys(works))
        with _waits.counted():
            for work in dict.fromkeys(works.values()):
                work.wait()
        self._measure({at: self._submitted.pop(at) for name in works for at in self._indices[name]})

    def wait(self) -> None:
        """Blocks the host until the sums are there. Other parameters have no gradient this time."""
        if not self._works:
            return
        try:
            self.skip_rest()
            self.wait_for(list(self._works))
            self.steps += 1
        finally:
            self._submitted, self._works, self._has_skipped = {}, {}, False

    def _measure(self, arrived: Mapping[int, Tensor]) -> None:
        if self._lengths is not None:
            shares = {self.backend.rank(): 1, EVERY_RANK: 1 / self.backend.size()}
            for index, values in sorted(arrived.items()):
                if share := shares.get(self._planned[index].owner):
                    self._lengths.add_arrived(values, share / self._unit**2)

    def save(self) -> dict[str, Tensor]:
        """This rank's state as bytes by name. Their sizes do not change with the steps."""
        return self._state(self.name, self._planned)

    def _state(self, name: str, pieces: Sequence[Piece]) -> dict[str, Tensor]:
        layout = bytearray(_layout(pieces).encode())
        unit = torch.tensor([self._unit], dtype=torch.float64, device="cpu")
        state = {
            f"{name}:pieces": torch.frombuffer(layout, dtype=torch.uint8).clone(),
            f"{name}:unit": unit.view(torch.uint8),
        }
        if pieces:
            state[f"{name}:residuals"] = self.exchange.save()
        return state

    def _saved_layout(self, state: Mapping[str, Tensor]) -> str:
        return bytes(state[f"{self.name}:pieces"].tolist()).decode()

    def fits(self, state: Mapping[str, Tensor]) -> bool:
        """Whether the parameters were cut as they are now, when one rank saved `state`."""
        layout = self._saved_layout(state)
        names = {one.parameter for one in _pieces_of(layout)}
        return layout == _layout(one for one in self._all if one.parameter in names)

    def reset(self, names: Collection[str] = ()) -> None:
        """Drops the residuals, and makes room for `names`. Collective."""
        self.exchange.reset()
        self._unit = 0.0
        self._plan({*self._indices, *names})

    def load(self, states: Sequence[Mapping[str, Tensor]]) -> None:
        """Restores what save() gave on this rank, or on all ranks of any job. Collective."""
        key = f"{self.name}:residuals"
        states = [state for state in states if key in state]
        fitting = [state for state in states if self.fits(state)]
        saved: dict[str, list[Tensor]] = {}  # replicas of a shard have the same layout
        for state in fitting or states:
            saved.setdefault(self._saved_layout(state), []).append(state[key])
        recut = {} if fitting else {layout: _of_each_rank(same) for layout, same in saved.items()}
        self.reset({one.parameter for layout in saved for one in _pieces_of(layout)})
        if saved and self._planned:
            unit = states[0][f"{self.name}:unit"].to("cpu", copy=True).view(torch.float64)
            with _losing_shared_residuals():
                if fitting:
                    self.exchange.load(next(iter(saved.values())))
                else:
                    self.exchange.set_residuals(self._recut(recut))
                    self.exchange.set_step(about(states[0][key]).step)
            self._unit = float(unit)

    def _recut(self, saved: Mapping[str, list[Tensor]]) -> dict[str, Tensor]:
        """Residuals of the present pieces: the ranks share what they owed of other ones."""
        owed = [torch.zeros(one.size, dtype=torch.float32, device="cpu") for one in self._planned]
        for layout, same in saved.items():
            for residuals in map(residuals_in, same):
                for old in _pieces_of(layout):
                    if old.name in residuals and len(residuals[old.name]) == old.size:
                        self._add_overlaps(old, residuals[old.name], owed)
        return {one.name: sums / self.backend.size() for one, sums in zip(self._planned, owed)}

    def _add_overlaps(self, old: Piece, values: Tensor, owed: list[Tensor]) -> None:
        for index in self._indices.get(old.parameter, []):
            new = self._planned[index]
            start = max(old.start, new.start)
            size = min(old.start + old.size, new.start + new.size) - start
            if size > 0:
                part = values.narrow(0, start - old.start, size)
                owed[index].narrow(0, start - new.start, size).add_(part)


class SharedSums(PieceSums):
    """One exchange without state for several modules, which is saved as if each had its own."""

    def __init__(self, modules: Mapping[str, Sequence[Piece]], *arguments: Any) -> None:
        """modules: the pieces of each. The arguments are those of PieceSums behind the name."""
        super().__init__(next(iter(modules)), *arguments)
        self.names, self._modules = list(modules), modules
        if self.exchange.remembers:
            raise ValueError(
                "TERSUM_COMPRESSOR or TERSUM_COMPRESSOR_RULES has changed since the process group "
                "was made: pass the compressor and the rules to compress()"
            )

    def save(self) -> dict[str, Tensor]:
        """Returns for each module what an exchange of its own would."""
        state: dict[str, Tensor] = {}
        for name, pieces in self._modules.items():
            state |= self._state(name, [one for one in pieces if one.parameter in self._indices])
        return state

    def load(self, states: Sequence[Mapping[str, Tensor]]) -> None:
        """Goes on with the step of the module that had made the most. Collective."""
        saved = [(one, name) for one in states for name in self.names if f"{name}:residuals" in one]
        layouts = {bytes(one[f"{name}:pieces"].tolist()).decode() for one, name in saved}
        self.reset({piece.parameter for layout in layouts for piece in _pieces_of(layout)})
        self.exchange.load_step([one[f"{name}:residuals"] for one, name in saved])


def _of_each_rank(saved: list[Tensor]) -> list[Tensor]:
    """One state for each rank of their exchange. ValueError unless all are there, of one step."""
    found = {about(one)[:3]: one for one in saved}
    _, size, step = next(iter(found))
    if sorted(found) != [(rank, size, step) for rank in range(size)]:
        raise ValueError(
            "the parameters were partitioned in another way when this state was saved: load that "
            "of all ranks and one step, as state_dict(model, all_ranks=True) gives it"
        )
    return [found[place] for place in sorted(found)]
