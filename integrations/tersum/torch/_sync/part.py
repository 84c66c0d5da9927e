"""Synchronizes one part of a model: parameters that one optimizer steps, with one ModelSync."""

from __future__ import annotations

import collections
import contextlib
import functools
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from ... import _devices
from ..._model_sync import ModelSync, takes
from ..._tensors import (
    array_of,
    as_real,
    digests_of,
    gradient_type,
    nonzero_entries,
    sparse_on,
    store,
    writable,
)
from .. import _replicas
from .._replicas import local
from . import rules
from .roll_call import RollCall


def _device_for(parameters: Iterable[torch.Tensor]) -> torch.device:
    """Returns the parameters' GPU if they are all on the same one, and otherwise the CPU."""
    devices = {parameter.device for parameter in parameters}
    is_one_gpu = len(devices) == 1 and _devices.is_gpu(*devices)
    return devices.pop() if is_one_gpu else torch.device("cpu")


@contextlib.contextmanager
def _working_on(device: torch.device) -> Iterator[int | None]:
    """Makes `device` current, and yields the handle of its current stream; None on the CPU."""
    with _devices.on_device(device):
        yield _devices.handle_of(_devices.current_stream(device))


class Part:
    """Parameters that sync() synchronizes together, with copies on which the C++ library works.

    The copies are on the CPU or on the parameters' GPU, and the program cannot touch them. So no
    change of the model can give the library a wrong size, dtype, layout or device.

    A parameter that has been frozen is parked: it leaves `named`, but stays in `declared`. The
    library cannot drop it without losing the state of the others, so its outer momentum and
    residuals keep acting on its copy only.
    """

    def __init__(self, communicator: Any, named: dict[str, torch.Tensor], method: str) -> None:
        """Copies the parameters in `named`, and starts the sync `method` on the copies. Collective.

        The parameters stay as they are, but the copies get rank 0's values. Raises ValueError if
        the ranks' parameters differ in name, shape or dtype.
        """
        _replicas.require_alike(communicator, named)
        self.declared, self.named = named, dict(named)
        self._method = rules.for_part(method, named)
        takes_gpu, takes_gradients = takes(self._method)
        self._device = _device_for(named.values() if takes_gpu else ())
        self.owner: Any = lambda: None  # a weak reference to the optimizer whose steps count
        self.steps = 0
        self.is_fresh = False  # made before its first step, so weights may have been loaded since
        self.is_provisional = False  # no optimizer is known to have these parameters
        self.is_waiting = False  # its first round comes with the next one of the first part
        self.has_just_synced = False
        self.has_just_averaged = False  # its gradients, in its last step
        self.steps_of_first = -1  # of the first part, at the last step of this one
        self.was_loaded = False  # the copies hold weights that the library does not know yet
        self.values = {name: self._copy_of(p) for name, p in named.items()}
        self._moved: set[str] = set()  # since their last round, before a checkpoint was loaded
        self.start: list[int] | None = None  # digests of the weights before the first step
        self._gradients = {
            n: torch.zeros_like(v) for n, v in self.values.items() if takes_gradients
        }
        self._held: dict[str, torch.Tensor] = {}  # residuals that came when no rank had a gradient
        self._communicator = communicator.split(0, communicator.rank)
        self._counters: collections.Counter[str] = collections.Counter()
        self._lent_at: int | None = None  # the library's sync rounds at lend(), until write()
        self._before_count: dict[int, int] = {}  # from the library's steps to `steps`
        self._is_restarting = False
        self.library = self._create()

    def _copy_of(self, parameter: torch.Tensor) -> torch.Tensor:
        """Returns a contiguous copy of the parameter's local shard on the library's device.

        Complex numbers become real pairs.
        """
        own = as_real(local(parameter))
        return torch.empty(own.shape, dtype=own.dtype, device=self._device).copy_(own)

    def _create(self) -> ModelSync:
        """Creates and returns the library's ModelSync, which gives all copies rank 0's values.

        It is collective, and waits for the GPU's current stream.
        """
        gradients = {name: array_of(gradient) for name, gradient in self._gradients.items()}
        arrays = {name: (array_of(v), gradients.get(name)) for name, v in self.values.items()}
        if stream := _devices.current_stream(self._device):
            stream.synchronize()
        before = self._communicator.sent_bytes
        on_gpu = functools.partial(_working_on, self._device)
        library = ModelSync(self._communicator, arrays, self._method, on_gpu)
        self._counters["setup_bytes"] += self._communicator.sent_bytes - before
        return library

    # ---- copies ----

    def check(self) -> None:
        """Raises ValueError if a parameter has a new shape or a wider dtype than its copy."""
        for name, parameter in self.named.items():
            copy, pairs = self.values[name], parameter.is_complex()
            shape = (*local(parameter).shape, *[2] * pairs)
            if shape != copy.shape or parameter.element_size() > copy.element_size() * (1 + pairs):
                raise ValueError(
                    f"{name} has become {parameter.dtype} {list(parameter.shape)}, but was "
                    f"{copy.dtype} {list(copy.shape)} at sync(): convert the model before sync()"
                )

    def read(self) -> None:
        """Overwrites the library's copies with the parameters, except those set aside by park().

        Raises ValueError if a parameter has a new shape or a wider dtype.
        """
        self.check()
        for name, parameter in self.named.items():
            self.values[name].copy_(as_real(local(parameter)))
        self._moved.clear()

    def lend(self) -> None:
        """Calls read() for a sync round. Until write(), save() keeps that round's result too."""
        self.read()
        self._lent_at = self.library.statistics()["meetings"]

    def write(self) -> None:
        """Overwrites the parameters, except those set aside by park(), with their copies."""
        for name, parameter in self.named.items():
            store(local(parameter), self.values[name])
        self._lent_at = None

    def _changed(self, names: Iterable[str]) -> list[str]:
        """Returns the names among `names` whose parameters differ from their copies."""
        return [n for n in names if not _replicas.are_equal(self.declared[n], self.values[n])]

    def _loaded(self, loaded: set[torch.Tensor]) -> list[str]:
        """Returns the names of the parameters in `loaded` that differ from their copies.

        `loaded` has those that load_state_dict() has changed. Before the part's first step, it
        checks all synchronized parameters instead.
        """
        return self._changed(n for n, p in self.named.items() if self.is_fresh or p in loaded)

    def note_loaded(self, loaded: set[torch.Tensor]) -> None:
        """Updates the copies of the parameters in `loaded`, which load_state_dict() has changed.

        Before the part's first step, it checks all parameters instead. If any differs from its
        copy, it sets `was_loaded`, so that the method can restart from the new weights.
        """
        if loaded or self.is_fresh:
            self.check()
            for name in self._loaded(loaded):
                self.values[name].copy_(as_real(local(self.named[name])))
                self.was_loaded = True

    def digests(self) -> list[int]:
        """Returns a hash of the local values of each of the part's parameters, even frozen ones."""
        return digests_of(self.declared.values())

    def has_stepped(self) -> bool:
        """Returns whether the library has counted a step since the part's creation or restart."""
        return self.library.statistics()["steps"] > 0

    def restart(self) -> None:
        """Averages the copies over the ranks, and starts the method anew from them. Collective.

        This drops the library's step count, outer momentum and residuals. The parameters, `steps`
        and the counters of statistics() are kept.
        """
        for name in self.declared.keys() - self.named.keys():
            self.values[name].copy_(as_real(local(self.declared[name])))
        _replicas.make_equal(self._communicator, self.values, average=True)
        self._counters.update(self._library_counters())
        self._is_restarting = True
        self.library.close()
        self._held.clear()
        for gradient in self._gradients.values():
            gradient.zero_()
        self.library = self._create()
        self._is_restarting = False

    def rewind(self) -> None:
        """Sets the step count to 0, and copies the current weights as if they had just been loaded.

        It does not communicate. The library's state is dropped only when the next step begins.
        """
        self.read()
        self.steps, self.steps_of_first = 0, -1
        self.is_fresh = self.was_loaded = True
        self.is_waiting = self.has_just_synced = self.has_just_averaged = False

    # ---- frozen parameters ----

    def unchanged_frozen(self) -> list[str]:
        """Returns the names of the frozen parameters that are unchanged since the last sync round.

        It leaves out those that park() has already set aside.
        """
        frozen = [n for n, p in self.named.items() if not p.requires_grad and n not in self._moved]
        changed = self._changed(frozen)
        return [name for name in frozen if name not in changed]

    def park(self, names: list[str]) -> None:
        """Averages these parameters over the ranks, and stops synchronizing them. Collective."""
        parked = {name: self.named.pop(name) for name in names}
        _replicas.make_equal(self._communicator, parked, average=True)

    def unpark(self, uncovered: set[torch.Tensor]) -> None:
        """Resumes synchronizing those parameters in `uncovered` that park() has set aside.

        `uncovered` has the trainable parameters that no part synchronizes. One that differs from
        its copy on any rank stays aside. The call is collective if this part has any of them.
        """
        if names := [n for n, p in self.declared.items() if p in uncovered]:
            answers = _replicas.gather(self._communicator, self._changed(names))
            back = set(names).difference(*answers).union(self.named)
            self.named = {name: p for name, p in self.declared.items() if name in back}

    # ---- steps ----

    def needs_gradients(self) -> bool:
        """Returns whether the next step averages gradients."""
        return self.library.needs()[0]

    def needs_parameters(self) -> bool:
        """Returns whether the next step uses the weights, to start or to finish a sync round."""
        return self.library.needs()[1]

    def skip(self, steps: int) -> None:
        """Advances the library's step count by up to `steps`, stopping before a sync round.

        It does not communicate, and leaves the part's own `steps` unchanged.
        """
        for _ in range(steps):
            if self.needs_parameters():
                break
            self.library.after_update()

    def skip_warmup(self) -> None:
        """Advances the library's step count past the steps that average gradients. Collective.

        Under "bsp" it would never return. The part's own `steps` is unchanged.
        """
        while self.needs_gradients():
            self.library.after_update()

    def skip_to_round(self, past_warmup: bool) -> None:
        """Advances the library's step count until its next step starts or finishes a sync round.

        With `past_warmup`, it also skips all initial steps that average gradients, so under "bsp"
        it would never return. The part's own `steps` is unchanged.
        """
        while (past_warmup and self.needs_gradients()) or not self.needs_parameters():
            self.library.after_update()

    def run_round(self) -> None:
        """Runs the sync round that is due on the current weights, and writes the result to them.

        Call it only if needs_parameters() is true. It communicates, and advances the library's step
        count, but not the part's own `steps`.
        """
        self.lend()
        self.was_loaded = self.is_waiting = False
        self.library.after_update()
        self.write()

    def gradient_kinds(self, has_gradients: bool) -> torch.Tensor:
        """Returns a uint8 CPU tensor with a row for each synchronized parameter's kind of gradient.

        The row is [1, 0] for a dense gradient and [0, 1 + sparse_dim] for a sparse one. It is all
        zeros if there is no gradient, or if `has_gradients` is False.
        """
        rows = []
        for parameter in self.named.values():
            gradient = parameter.grad if has_gradients else None
            if gradient is None:
                rows.append([0, 0])
            else:
                rows.append([0, 1 + gradient.sparse_dim()] if gradient.is_sparse else [1, 0])
        return torch.tensor(rows, dtype=torch.uint8, device="cpu")

    def average_gradients(
        self, kinds: torch.Tensor, roll_call: RollCall, has_gradients: bool
    ) -> None:
        """Replaces each parameter's .grad by its average over all ranks. Collective.

        A missing gradient counts as zeros, but stays None if no rank has it. The result is sparse
        if all ranks that have the gradient have a sparse one.

        kinds: the elementwise maximum of gradient_kinds() over all ranks.
        roll_call: is used to agree on the indices of sparse gradients.
        has_gradients: if False, this rank contributes zeros and leaves its gradients alone.
        """
        for name, parameter in self.named.items():
            if parameter.grad is None or not has_gradients:
                self._gradients[name].zero_()
            else:
                self._gradients[name].copy_(as_real(local(parameter.grad).to_dense()))
        while self._held:
            name, held = self._held.popitem()
            self._gradients[name].add_(held.to(self._device))
        self.library.before_update()
        for (name, parameter), (dense, sparse) in zip(self.named.items(), kinds.tolist()):
            result, own = self._gradients[name], parameter.grad if has_gradients else None
            if sparse and not dense:
                result = _sparse(parameter, own, result.cpu(), sparse - 1, roll_call)
                if has_gradients:
                    parameter.grad = result
            elif not dense:
                if result.any() and result.isfinite().all():
                    self._held[name] = result.cpu().clone()
            elif has_gradients:
                if own is None or own.is_sparse:
                    own = torch.empty_like(parameter, dtype=gradient_type(parameter))
                parameter.grad = writable(own)
                store(local(parameter.grad), result)

    # ---- state and counters ----

    def save(self, loaded: set[torch.Tensor]) -> dict[str, Any]:
        """Returns this rank's state as a dict for load(), without changing the part.

        It has the library's state and the step count, but does not replace the model's checkpoint.
        A signal's handler may call it at any point of a step. Raises RuntimeError inside restart().

        loaded: the parameters that load_state_dict() has changed since the last step.
        """
        if self._is_restarting:
            raise RuntimeError("the method is starting anew from loaded weights")
        self.check()
        counters = self.library.statistics()
        has_result = self._lent_at not in (None, counters["meetings"])
        new_weights = {name: as_real(local(self.named[name])) for name in self._loaded(loaded)}
        copies = {
            n: new_weights.get(n, v).to("cpu", v.dtype, copy=True)
            for n, v in self.values.items()
            if new_weights or self.was_loaded or n not in self.named
        }
        flags = self.is_fresh, self.is_provisional, self.is_waiting, self.has_just_synced
        return {
            "names": list(self.declared),
            "library": torch.frombuffer(self.library.save(), dtype=torch.uint8),
            "steps": self._before_count.get(counters["steps"], self.steps),
            "flags": flags,
            "held": dict(self._held),
            "loaded": list(copies.values()) if new_weights or self.was_loaded else [],
            "parked": {name: copies[name] for name in self.declared if name not in self.named},
            "moved": sorted(self._moved.union(self._changed(self.named)).difference(new_weights)),
            "result": [self.values[name].to("cpu", copy=True) for name in self.named if has_result],
        }

    def load(self, state: dict[str, Any]) -> None:
        """Restores what save() returned on this rank. The model must have the weights of that time.

        It is collective, and changes the weights if they lack a sync round that any rank has begun.
        Only the key "library" is required. Raises ValueError if that is not a uint8 tensor.
        """
        saved = state["library"]
        if saved.dtype != torch.uint8:
            raise ValueError(f"the state of sync() must have dtype torch.uint8, not {saved.dtype}")
        self._held, self._before_count, self._lent_at = dict(state.get("held", {})), {}, None
        flags = state.get("flags", (False,) * 4)
        self.is_fresh, self.is_provisional, self.is_waiting, self.has_just_synced = flags
        parked = state.get("parked", {})
        self.named = {name: p for name, p in self.declared.items() if name not in parked}
        self.read()
        self._moved = set(state.get("moved", self.named))
        for name, values in parked.items():
            self.values[name].copy_(values)
        for name, values in zip(self.named, state.get("result", ())):
            self.values[name].copy_(values)
        self.library.load(array_of(_replicas.on_host(saved)))
        self.steps = state.get("steps", self.library.statistics()["steps"])
        if self._changed(self.named):
            self.write()
            self._moved.clear()
        self.was_loaded = bool(state.get("loaded"))
        for values, loaded in zip(self.values.values(), state.get("loaded", ())):
            values.copy_(loaded)

    @contextlib.contextmanager
    def counting_step(self) -> Iterator[None]:
        """Adds 1 to `steps`, and counts the bytes that an fp32 all-reduce of gradients would send.

        The caller advances the library inside this context. Until then, save() leaves the step out.
        """
        elements = sum(self.values[n].numel() for n, p in self.named.items() if p.requires_grad)
        ranks = self._communicator.size
        self._counters["dense_bytes"] += 8 * elements * (ranks - 1) // ranks
        self._before_count = {self.library.statistics()["steps"]: self.steps}
        self.steps, self._lent_at = self.steps + 1, None
        yield
        self._before_count = {}

    def _library_counters(self) -> dict[str, int]:
        """Returns the sync rounds and sent bytes that the current ModelSync has counted."""
        counters = self.library.statistics()
        return {name: counters[name] for name in ("meetings", "sent_bytes")}

    def statistics(self) -> collections.Counter[str]:
        """Returns this rank's counters for these parameters.

        They are meetings (sync rounds), sent_bytes, dense_bytes (what an all-reduce in fp32 would
        have sent) and setup_bytes (sent to start the method, and not counted in sent_bytes).
        """
        total = self._counters.copy()
        total.update(self._library_counters())
        total["sent_bytes"] += self._communicator.sent_bytes - total["setup_bytes"]
        return total


def _sparse(
    parameter: torch.Tensor,
    own: torch.Tensor | None,
    average: torch.Tensor,
    dimensions: int,
    roll_call: RollCall,
) -> torch.Tensor:
    """Returns the dense CPU gradient `average` as a sparse one on the parameter's device.

    It is collective. The result has the nonzero entries, and all that any rank's own gradient has,
    even if their average is 0, because SparseAdam steps those, too.

    own: this rank's sparse gradient before averaging, if it has one.
    dimensions: the number of sparse dimensions.
    """
    average = torch.view_as_complex(average) if parameter.is_complex() else average
    present = nonzero_entries(average, dimensions).to(torch.uint8)
    if own is not None:
        present[tuple(own.coalesce().indices().cpu())] = 1
    indices = roll_call.maximum(present).nonzero().t()
    values = average[tuple(indices)].to(gradient_type(parameter))
    return sparse_on(parameter.device, indices, values, average.shape)
