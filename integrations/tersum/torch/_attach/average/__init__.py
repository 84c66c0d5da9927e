"""Makes the weights that a program writes under sync() the ranks' average.

An unchanged script takes all replicas to be equal. Between two sync rounds they are not. Only what
is written changes, never the model.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import threading
import traceback
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _patches
from ...._exchange.fetch import Missing
from ...._output import Log
from ..._checkpoints.carrier import release_at_end
from ..._replicas import is_spread, local, sample
from ..._sync.rounds import is_async
from . import contents
from .copies import Copies
from .first import First
from .others import Other
from .replicas import FAILURES, Replicas
from .weights import Packed, Weights, groups_of

# These pickle weights to send them, or write what has been averaged before.
_NO_CHECKPOINTS = ("torch.distributed.distributed_c10d", "torch.distributed.checkpoint")
_SAMPLE = 64  # elements that tell whether the program has swapped weights between two writes


class _Kept(NamedTuple):
    """This rank's weights of an earlier step, for as long as the program has copies of them."""

    number: int
    weights: Packed | None  # None stands for the present ones.
    copies: list[weakref.ref[Tensor]]


_PRESENT = _Kept(0, None, [])


class WrittenAverage:
    """Puts the average in place of the weights that PyTorch, safetensors or NumPy write."""

    def __init__(self, sync: Any) -> None:
        """Connects the ranks of `sync`, and patches the writers while it lives. Collective."""
        self._model, self.weights = weakref.ref(sync.model), Weights()
        parameters = list(sync.model.parameters())
        groups: set[Any] = {sync.group, dist.group.WORLD, *groups_of(parameters)}
        options = not is_async(sync.method), {one.group_name for one in groups}
        self._replicas = {False: self._connect(sync.group, *options)}  # by is_whole
        sizes = {one.device_mesh.size() for one in parameters if is_spread(one)}
        if sizes == {dist.get_world_size()}:
            self._replicas[True] = self._connect(dist.group.WORLD, *options)
            self._replicas[True].is_whole = True
        self._copies = Copies(sync.model, self.weights)
        self._kept: list[_Kept] = []  # the newest first
        self._lock, self._is_busy, self._thread = threading.RLock(), False, 0
        # The last write's moment, and by (number, is_whole) its samples and its average.
        self._moment, self._known = (0, 0), dict[Any, tuple[contents.Values, contents.Values]]()
        listeners: dict[Any, Any] = dict.fromkeys(_patches.PICKLED, self._on_pickle)
        listeners |= dict.fromkeys(_patches.SAFETENSORS, self._on_safetensors)
        listeners |= {_patches.NUMPY: self._on_numpy, _patches.COLLECTIVE_SAVE: self._on_folder}
        for patch, listener in listeners.items():
            if patch.can_be_imported:
                patch.add_method(listener)
        release_at_end(self, self._replicas[max(self._replicas)].all_gather)

    def _connect(self, group: Any, has_gate: bool, counted: set[str]) -> Replicas:
        """Returns this rank's Replicas of a group, to be closed with this object. Collective."""
        replicas = (Other if group.rank() else First)(group, self.weights, has_gate, counted)
        weakref.finalize(self, replicas.close).atexit = False
        return replicas

    # ---- the steps ----

    def before_forward(self) -> None:
        """Notes that this rank has begun a step."""
        self._keep()
        for replicas in self._replicas.values():
            replicas.before_forward()

    def before_step(self) -> None:
        """Blocks while another rank may still want the weights of the last step."""
        self._keep()
        self.weights.is_in_step, self._known, self._thread = True, {}, threading.get_ident()
        for replicas in self._replicas.values():
            replicas.before_step()
        self.weights.is_updating = True

    def before_average(self) -> None:
        """Notes that all ranks will have the same weights until their next step."""
        self._keep()
        self.weights.are_equal = True

    def _keep(self) -> None:
        """Lets all ranks keep their weights in host memory, while the program keeps copies."""
        if self._copies.has_shown_shards and (model := self._model()) is not None:
            found = self._finder(model, [_PRESENT]).copies_in_memory()
            self._copies.fresh.update({id(one): one for one in found})
        copies = self._copies.take()
        gone = {id(None), *(id(copy()) for copy in copies)}  # It may have refilled older copies.
        ended = [one for one in self._kept if all(id(copy()) in gone for copy in one.copies)]
        if not (copies or ended):
            return
        with self._turn():
            for one in ended:
                self._kept = [other for other in self._kept if other is not one]
                for replicas in self._replicas.values():
                    replicas.drop(one.number)
            if copies:
                with contextlib.suppress(*FAILURES):
                    number = self.weights.number
                    self._kept.insert(0, _Kept(number, self.weights.keep(number), copies))
                    for replicas in self._replicas.values():
                        replicas.keep(number)

    def _finder(self, model: Any, order: list[_Kept]) -> contents.Finder:
        """Returns what recognizes the weights of these steps."""
        present = {one: local(one).detach() for one in self.weights.parameters}
        sources = [one.weights.values if one.weights else present for one in order]
        return contents.Finder(model, self.weights, sources)

    @contextlib.contextmanager
    def _turn(self) -> Iterator[None]:
        """Keeps other threads out, and tells a signal's handler that this one is talking."""
        with self._lock:
            if self._is_busy:
                raise Missing("a signal has interrupted another save")
            self._is_busy = True
            try:
                yield
            finally:
                self._is_busy = False

    def fetch_last(self) -> None:
        """On rank 0, fetches and keeps the averages for any later write."""
        with contextlib.suppress(Missing), torch.no_grad(), self._turn():
            for replicas in self._replicas.values():
                replicas.fetch_last()

    # ---- a write ----

    def _replacements(self, written: Any, is_collective: bool = False) -> dict[int, Any]:
        """Returns what to write in place of the tensors inside `written`, by their id()."""
        model, weights = self._model(), self.weights
        if model is None or (weights.are_equal and not self._kept):
            return {}
        result: dict[int, Any] = {}
        try:
            with torch.no_grad():
                for (kept, is_whole), found in self._find(model, written):
                    with self._turn():
                        average = self._average(kept, is_whole, found, is_collective)
                    result |= contents.replacements(found, average)
        except FAILURES as error:
            self._warn(error)
            return {}
        if isinstance(written, torch.TypedStorage):
            return {id(written): one._typed_storage() for one in result.values()}
        return result

    def _warn(self, error: Exception) -> None:
        """Says that a write has this rank's own weights, and why."""
        Log().warning(
            "tersum: the saved weights are those of rank %d, and may differ from the average: %s",
            self._replicas.get(True, self._replicas[False]).rank,
            error,
        )

    def _find(self, model: Any, written: Any) -> list[tuple[Any, list[contents.Found]]]:
        """Returns the weights in `written` that need an average, for each (_Kept, is_whole)."""
        weights = self.weights
        is_swapped = bool(self._kept) and not weights.are_as_trained()  # maybe to those it kept
        order = [*self._kept, _PRESENT] if is_swapped else [_PRESENT, *self._kept]
        finder = self._finder(model, order)
        if isinstance(written, torch.TypedStorage):
            earlier = (copy() for one in self._kept for copy in one.copies)
            copies = [*self._copies.fresh.values(), *(one for one in earlier if one is not None)]
            found = finder.weights_of(written, copies)
        else:
            found = finder.weights_in(written)
        groups = collections.defaultdict(list)
        for one in found:
            if order[one.source] is not _PRESENT or not weights.are_equal:
                groups[one.source, one.is_whole].append(one)
        return [((order[source], is_whole), some) for (source, is_whole), some in groups.items()]

    def _average(
        self, kept: _Kept, is_whole: bool, found: list[contents.Found], is_collective: bool
    ) -> contents.Values:
        """Returns the parameters' averages, or {} if this rank's own weights are to be written.

        Some writers come with one tensor after the other, so the ranks talk only for the first.
        """
        if is_whole not in self._replicas:
            raise Missing("the model's mesh lacks its replicas: pass that of HSDP to fully_shard()")
        replicas = self._replicas[is_whole]
        if self._moment != (moment := replicas.moment()):
            self._moment, self._known = moment, {}
        own = kept.weights.values if kept.weights else {p: p for p in self.weights.parameters}
        samples, average = self._known.get((kept.number, is_whole), ({}, {}))
        now = ((sample(own[one.parameter], _SAMPLE), samples[one.parameter]) for one in found)
        if is_collective or not samples or not all(torch.equal(*pair) for pair in now):
            samples, average = {p: sample(one, _SAMPLE) for p, one in own.items()}, {}
            try:
                packed = replicas.average(kept.number, kept.weights, is_collective)
                average = packed.values if packed else {}
            except FAILURES as error:
                self._warn(error)
            self._known[kept.number, is_whole] = samples, average
        return average

    def _on_pickle(
        self, original: Callable[..., Any], written: Any, file: Any, module: Any, *more: Any
    ) -> Any:
        """Stands in for the core of torch.save(), which pickles `written` with `module`."""
        if not _callers(_NO_CHECKPOINTS) and (replacements := self._replacements(written)):
            written = replacements.get(id(written), written)
            module = _Replacing(module, replacements)
        return original(written, file, module, *more)

    def _on_safetensors(
        self, original: Callable[..., Any], tensors: Any, *more: Any, **named: Any
    ) -> Any:
        """Stands in for the function through which all writers of safetensors read `tensors`."""
        if not _callers(_NO_CHECKPOINTS):
            tensors = contents.replaced(tensors, self._replacements(tensors))
        return original(tensors, *more, **named)

    def _on_numpy(
        self, original: Callable[..., Any], file: Any, array: Any, *more: Any, **named: Any
    ) -> Any:
        """Stands in for the function through which numpy.save() and savez() write each array."""
        tensor = None
        if any(one.shape == array.shape for one in self.weights.parameters):
            with contextlib.suppress(TypeError, ValueError):  # PyTorch lacks its type or layout.
                tensor = torch.from_numpy(array if array.flags.writeable else array.copy())
        if tensor is not None and (replacements := self._replacements(tensor)):
            array = replacements[id(tensor)].numpy()
        return original(file, array, *more, **named)

    def _on_folder(self, original: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        """Stands in for the function with which torch.distributed.checkpoint collects a state."""
        state = original(*arguments, **named)
        if any("async" in one.f_globals["__name__"] for one in _callers(_NO_CHECKPOINTS)):
            return state  # This is the thread of async_save(), which has been here before.
        is_collective = threading.get_ident() == self._thread and _is_save_of_all_ranks()
        try:
            return contents.replaced(state, self._replacements(state, is_collective))
        finally:
            for replicas in self._replicas.values() if is_collective else ():
                replicas.end_collective_save()


def _is_save_of_all_ranks() -> bool:
    """Returns whether the arguments of the save() or async_save() that is running say so."""
    for given in (one.f_locals for one in _callers((_patches.COLLECTIVE_SAVE.module,))):
        if dist.is_initialized() and not given.get("no_dist"):
            return dist.get_world_size(given.get("process_group")) == dist.get_world_size()
    return False


def _callers(packages: tuple[str, ...]) -> list[types.FrameType]:
    """Returns the frames of the calling functions from these packages, the innermost first."""
    frames = (frame for frame, _ in traceback.walk_stack(None))
    return [one for one in frames if one.f_globals.get("__name__", "").startswith(packages)]


class _Replacing:
    """Looks like the module pickle, but its Pickler writes other objects in place of some."""

    def __init__(self, module: Any, replacements: dict[int, Any]) -> None:
        self._module, self._replacements = module, replacements

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)

    @functools.cached_property
    def Pickler(self) -> type:  # noqa: N802
        """The subclass of the module's Pickler."""
        replacements, base = self._replacements, self._module.Pickler

        def reducer_override(pickler: Any, value: Any) -> Any:
            """Returns how to pickle the replacement of `value`, if it has one."""
            if id(value) in replacements:
                return replacements[id(value)].__reduce_ex__(2)
            inherited = getattr(base, "reducer_override", None)
            return inherited(pickler, value) if inherited else NotImplemented

        return type("Pickler", (base,), {"reducer_override": reducer_override})
