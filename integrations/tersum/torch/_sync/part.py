"""Parameters that one optimizer steps, kept together by one ModelSync."""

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
    """The GPU that has all of them; else the CPU."""
    devices = {parameter.device for parameter in parameters}
    is_one_gpu = len(devices) == 1 and _devices.is_gpu(*devices)
    return devices.pop() if is_one_gpu else torch.device("cpu")


@contextlib.contextmanager
def _working_on(device: torch.device) -> Iterator[int | None]:
    with _devices.on_device(device):
        yield _devices.handle_of(_devices.current_stream(device))


class Part:
    """The library works on copies, on the CPU or their GPU, which only this class writes.

    So no change of the model can give it a wrong count, type, layout or device. Creating a part is
    collective, and leaves the parameters as they are.
    """

    def __init__(self, communicator: Any, named: dict[str, torch.Tensor], method: str) -> None:
        _replicas.require_alike(communicator, named)
        self.named, self._method = named, rules.for_part(method, named)
        takes_gpu, takes_gradients = takes(self._method)
        self._device = _device_for(named.values() if takes_gpu else ())
        self.owner: Any = lambda: None  # a weak reference to the optimizer whose steps count
        self.steps = 0
        self.is_fresh = False  # made before its first step, so weights may have been loaded since
        self.is_provisional = False  # no optimizer is known to have these parameters
        self.is_waiting = False  # its first round comes with the next one of the first part
        self.has_just_met = False
        self.has_just_averaged = False  # its gradients, in its last step
        self.steps_of_first = -1  # of the first part, at the last step of this one
        self.was_loaded = False  # the copies hold weights that the library does not know yet
        self.values = {name: self._copy_of(p) for name, p in named.items()}
        self._gradients = {
            n: torch.empty_like(v) for n, v in self.values.items() if takes_gradients
        }
        self._held: dict[str, torch.Tensor] = {}  # residuals that came when no rank had a gradient
        self._communicator = communicator.split(0, communicator.rank)
        self._counters: collections.Counter[str] = collections.Counter()
        self.library = self._create()

    def _copy_of(self, parameter: torch.Tensor) -> torch.Tensor:
        own = as_real(local(parameter))
        return torch.empty(own.shape, dtype=own.dtype, device=self._device).copy_(own)

    def _create(self) -> ModelSync:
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
        """ValueError if a parameter no longer fits its copy."""
        for name, parameter in self.named.items():
            copy, pairs = self.values[name], parameter.is_complex()
            shape = (*local(parameter).shape, *[2] * pairs)
            if shape != copy.shape or parameter.element_size() > copy.element_size() * (1 + pairs):
                raise ValueError(
                    f"{name} has become {parameter.dtype} {list(parameter.shape)} since sync(), "
                    f"which knows it as {copy.dtype} {list(copy.shape)}: call sync() after that"
                )

    def read(self) -> None:
        """Makes the copies."""
        self.check()
        for name, parameter in self.named.items():
            self.values[name].copy_(as_real(local(parameter)))

    def write(self) -> None:
        """Copies them back."""
        for name, parameter in self.named.items():
            store(local(parameter), self.values[name])

    def note_loaded(self, loaded: set[torch.Tensor]) -> None:
        """Remembers the weights from which the next round measures changes."""
        for name, parameter in self.named.items():
            if self.is_fresh or parameter in loaded:
                now = _replicas.on_host(parameter).to(self.values[name].dtype)
                if _replicas.digest(now) != _replicas.digest(self.values[name]):
                    self.values[name].copy_(now)
                    self.was_loaded = True

    def restart(self) -> None:
        """The method begins anew from the loaded weights. Collective."""
        _replicas.make_equal(self._communicator, self.values, average=True)
        self._counters.update(self._library_counters())
        self.library.close()
        self.library = self._create()

    # ---- steps ----

    def needs_gradients(self) -> bool:
        """Whether the next step averages gradients."""
        return self.library.needs()[0]

    def needs_parameters(self) -> bool:
        """Whether the next step ends with a sync round, or with the result of one."""
        return self.library.needs()[1]

    def skip(self, steps: int) -> None:
        """Counts steps without work in the library, but none that needs the parameters."""
        for _ in range(steps):
            if self.needs_parameters():
                break
            self.library.after_update()

    def skip_to_round(self, past_warmup: bool) -> None:
        """Makes the next step one that needs the parameters."""
        while (past_warmup and self.needs_gradients()) or not self.needs_parameters():
            self.library.after_update()

    def meet(self) -> None:
        """The step that needs the parameters."""
        self.read()
        self.library.after_update()
        self.write()
        self.was_loaded = self.is_waiting = False

    def census(self, has_gradients: bool) -> torch.Tensor:
        """For each parameter: 1 if its gradient is dense; 1 + its sparse dimensions if not."""
        rows = []
        for parameter in self.named.values():
            gradient = parameter.grad if has_gradients else None
            if gradient is None:
                rows.append([0, 0])
            else:
                rows.append([0, 1 + gradient.sparse_dim()] if gradient.is_sparse else [1, 0])
        return torch.tensor(rows, dtype=torch.uint8, device="cpu")

    def average_gradients(self, census: torch.Tensor, calls: RollCall, has_gradients: bool) -> None:
        """`census` is the maximum of all ranks'. Without `has_gradients` this rank adds zeros."""
        for name, parameter in self.named.items():
            if parameter.grad is None or not has_gradients:
                self._gradients[name].zero_()
            else:
                self._gradients[name].copy_(as_real(local(parameter.grad).to_dense()))
        while self._held:
            name, held = self._held.popitem()
            self._gradients[name].add_(held.to(self._device))
        self.library.before_update()
        for (name, parameter), (dense, sparse) in zip(self.named.items(), census.tolist()):
            result, own = self._gradients[name], parameter.grad if has_gradients else None
            if sparse and not dense:
                result = _sparse(parameter, own, result.cpu(), sparse - 1, calls)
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

    def save(self) -> dict[str, Any]:
        """All that load() needs."""
        flags = self.is_fresh, self.is_provisional, self.is_waiting, self.has_just_met
        return {
            "names": list(self.named),
            "library": torch.frombuffer(self.library.save(), dtype=torch.uint8),
            "steps": self.steps,
            "flags": flags,
            "held": dict(self._held),
            "loaded": [v.cpu().clone() for v in self.values.values()] if self.was_loaded else [],
        }

    def load(self, state: dict[str, Any]) -> None:
        """Restores what save() gave. Only "library" is required."""
        saved = state["library"]
        if saved.dtype != torch.uint8:
            raise ValueError(f"the state of sync() is bytes, and this is {saved.dtype}")
        self.library.load(array_of(_replicas.on_host(saved)))
        self.steps = state.get("steps", self.library.statistics()["steps"])
        self._held = dict(state.get("held", {}))
        flags = state.get("flags", (False,) * 4)
        self.is_fresh, self.is_provisional, self.is_waiting, self.has_just_met = flags
        self.read()
        self.was_loaded = bool(state.get("loaded"))
        for values, loaded in zip(self.values.values(), state.get("loaded", ())):
            values.copy_(loaded)

    def count_step(self) -> None:
        """What an all-reduce in fp32 would send of the parameters that are trained now."""
        elements = sum(self.values[n].numel() for n, p in self.named.items() if p.requires_grad)
        ranks = self._communicator.size
        self._counters["dense_bytes"] += 8 * elements * (ranks - 1) // ranks
        self.steps += 1

    def _library_counters(self) -> dict[str, int]:
        counters = self.library.statistics()
        return {name: counters[name] for name in ("meetings", "sent_bytes")}

    def statistics(self) -> collections.Counter[str]:
        """Counters: meetings, sent_bytes, dense_bytes, setup_bytes."""
        total = self._counters.copy()
        total.update(self._library_counters())
        total["sent_bytes"] += self._communicator.sent_bytes - total["setup_bytes"]
        return total


def _sparse(
    parameter: torch.Tensor,
    own: torch.Tensor | None,
    average: torch.Tensor,
    dimensions: int,
    calls: RollCall,
) -> torch.Tensor:
    """The average with the entries that any rank has: SparseAdam steps those that are 0, too."""
    average = torch.view_as_complex(average) if parameter.is_complex() else average
    present = nonzero_entries(average, dimensions).to(torch.uint8)
    if own is not None:
        present[tuple(own.coalesce().indices().cpu())] = 1
    indices = calls.maximum(present).nonzero().t()
    values = average[tuple(indices)].to(gradient_type(parameter))
    return sparse_on(parameter.device, indices, values, average.shape)
