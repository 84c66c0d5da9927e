"""Says what Tersum must know of a framework, and answers as most frameworks do."""

from __future__ import annotations

import collections
import contextlib
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .... import _devices, _torch_private
from ...._exchange.sizes import longest_row
from ...._patches import Function, Patch
from ..._compressed import COMPRESSIBLE
from ..._frameworks import all_parameters, framework_of
from ..._gradients.local import signs
from ..._weights import delta_spec_of
from .. import optimizer_state, policy
from ..policy import Policy
from ..sizes import GradientSizes, Part, Sizes, WeightSizes, elements_of
from ..states import Action

Patches = dict[Patch, Function]
# It gets the outermost model, and a number that tells the model's parts apart. That is None if the
# part has its weights already.
OnGather = Callable[[Any, int | None], None]
Collectives = list[tuple[dist.ProcessGroup, bool]]
Buffers = list[tuple[int, torch.dtype]]  # the number of elements and the dtype of each

_WINDOW_BYTES = 32 << 20  # FSDP has at most so many in flight, beside the newest gradient.

# It leads from a nested FSDP1 module to its root, and from a DeepSpeed module to its last engine.
roots: weakref.WeakKeyDictionary[Any, weakref.ref[Any]] = weakref.WeakKeyDictionary()


class Listeners(NamedTuple):
    """The launcher's functions that a framework's patches call. Each gets the outermost model."""

    forward: Callable[[Any], None]  # A forward pass is about to run, maybe on this rank alone.
    start: Callable[[Any], None]  # All ranks are here, and the model is trained.
    tell: Callable[..., Action]  # It gets any other Event, and the detail of that.


def is_first_rank(groups: Iterable[dist.ProcessGroup]) -> bool:
    """Returns whether this rank speaks for a model whose ranks these groups connect."""
    return not any(group.rank() for group in groups)


def root_of(module: Any) -> Any:
    """Returns what has been noted as the root of `module`, or None."""
    reference = roots.get(module)
    return None if reference is None else reference()


def tell_gather(on_gather: OnGather, model: Any, part: Any, gathers: Callable[[Any], bool]) -> None:
    """Calls on_gather() for a part of a model, if that is known, outside of backward passes."""
    if model is not None and not _torch_private.is_in_backward():
        on_gather(model, id(part) if gathers(part) else None)


def _nodes_behind(outputs: tuple[Any, ...]) -> Iterator[Any]:
    """Yields each node of the graph that a backward pass from `outputs` runs through."""
    nodes: list[Any] = [getattr(one, "grad_fn", getattr(one, "node", None)) for one in outputs]
    seen = {None}
    while nodes:
        if (node := nodes.pop()) not in seen:
            yield node
            seen.add(node)
            nodes += [following for following, _ in node.next_functions]


def reaches(outputs: tuple[Any, ...], parameters: Iterable[torch.Tensor]) -> bool:
    """Returns whether a backward pass from `outputs` accumulates a gradient of `parameters`."""
    own = set(parameters)
    return any(getattr(node, "variable", None) in own for node in _nodes_behind(outputs))


def may_reach(outputs: tuple[Any, ...], parameters: Iterable[torch.Tensor]) -> bool:
    """Does what reaches() does, but counts a reentrant checkpoint, which hides its parameters."""
    is_hiding = ("checkpoint" in type(node).__name__.lower() for node in _nodes_behind(outputs))
    return reaches(outputs, parameters) or any(is_hiding)


def with_window(found: GradientSizes, largest: float, copies: float = 0) -> GradientSizes:
    """Returns the sizes with the bytes that FSDP's exchange holds in flight.

    largest, copies: The bytes of the largest inner module's gradient, and of copies for replicas.
    """
    # A module's gradient stays until the next one is computed. None follows that of the root.
    window = min(4 * largest, _WINDOW_BYTES) + largest
    return found._replace(held=int(window + copies), held_locally=int(2 * window))


class Kind:
    """Reads one model without changing it. No method communicates."""

    nests = False  # A program may wrap each block of a network, and not the network itself.
    package = ""  # Its patches wait for this import. By default each waits for its own module.
    optional_patches: Sequence[Patch] = ()  # Some releases lack these functions.

    def __init__(self, model: Any) -> None:
        self.model, self.framework = model, framework_of(model)
        self.is_replicated, self.owns_step = self.framework.is_replicated, self.framework.owns_step

    # ---- patches ----

    @staticmethod
    def patches(on: Listeners, launched: Policy) -> Patches:
        """Returns the listeners through which the launcher sees this framework's models."""
        return {}

    @staticmethod
    def gather_patches(on_gather: OnGather) -> Patches:
        """Returns the listeners that call on_gather() where the framework gathers weights.

        A model's root may never run, as in generate(), or it may keep some weights between passes.
        But all ranks of a shard group come to the same all-gathers in the same order.
        """
        return {}

    # ---- groups ----

    def groups(self) -> list[dist.ProcessGroup]:
        """Returns the process groups that together connect the model's ranks."""
        world: Any = dist.group.WORLD
        return self.framework.groups() or [world]

    def voting_groups(self) -> list[dist.ProcessGroup]:
        """Returns the process groups whose ranks must treat a trained model alike."""
        return self.groups()

    def shard_groups(self) -> list[dist.ProcessGroup]:
        """Returns the process groups in which the model all-gathers its weights."""
        return []

    def has_shards(self) -> bool:
        """Returns whether the model has sharded weights that Tersum could take over alone."""
        return bool(self.shard_groups())

    # ---- passes ----

    def can_train(self) -> bool:
        """Returns whether a pass with gradients would train the model."""
        return any(one.requires_grad for one in self.model.parameters())

    def will_gather(self) -> bool:
        """Returns whether the coming forward pass gathers weights that the program has not."""
        return False

    def will_communicate(self) -> bool:
        """Returns whether the coming forward pass, or its backward pass, has a collective."""
        return torch.is_grad_enabled() or self.will_gather()

    def defers_gradients(self) -> bool:
        """Returns whether the coming forward pass already rules out an exchange of gradients."""
        return False

    def must_start_in_forward(self) -> bool:
        """Returns whether the model is to be set up before the forward pass that is about to run.

        That is so if all its ranks must run that pass, and in pipelines, which reduce gradients
        outside of the backward pass.
        """
        return self.will_gather()

    def start_by_hand(self, start: Callable[[Any], object]) -> None:
        """Calls or schedules start(model) before a forward pass, if nothing is to be chosen."""
        start(self.model)

    def will_reduce(self, outputs: tuple[Any, ...]) -> bool:
        """Returns whether a backward pass from `outputs` reduces the model's gradients."""
        return reaches(outputs, all_parameters(self.model))

    def _gathered_modules(self) -> list[Any]:
        """Returns the modules of fully_shard() in the model whose weights are unsharded."""
        return [module for module in self.model.modules() if framework_of(module).is_gathered()]

    @contextlib.contextmanager
    def before_backward(self) -> Iterator[None]:
        """Returns the context for a setup after a forward pass. Unsharded weights stay so."""
        gathered = self._gathered_modules()
        try:
            yield
        finally:
            still_gathered = set(self._gathered_modules())
            for module in [one for one in gathered if one not in still_gathered]:
                module.unshard()

    def catch_up(self, source: Any, checkpoint: Any) -> None:
        """Loads Tersum's part of a checkpoint that the framework itself has loaded. Collective.

        Only a framework that `owns_step` has such a part.
        """

    # ---- optimizers ----

    def steps(self) -> int | None:
        """Returns how many updates the framework has made, or None if it does not count them."""
        return None

    def optimizers(self) -> list[Any]:
        """Returns the optimizers that update the model."""
        return optimizer_state.optimizers_of(all_parameters(self.model), optimizer_state.living())

    def hidden_parameters(self) -> Iterable[torch.Tensor]:
        """Returns the parameters that the framework shows to its optimizer only in a step."""
        return ()

    def thawed(self, optimizers: Iterable[Any]) -> contextlib.ExitStack:
        """Returns a context that unfreezes the parameters which are frozen only for the moment."""
        return optimizer_state.thawed(optimizers)

    def module_for_sync(self) -> Any:
        """Returns the module that sync() gets. Raises ValueError if sync() cannot work."""
        return self.model

    # ---- refusals, and the program's own hooks ----

    def refuse_unsupported(self) -> None:
        """Raises ValueError if Tersum could not set the model up without changing a result."""
        for parameter in all_parameters(self.model):
            _devices.check_device(parameter)
            if torch.version.hip and not parameter.is_cpu:
                raise ValueError("Tersum supports CPUs and NVIDIA's GPUs, but not those of ROCm")

    def require_no_own_hook(self) -> None:
        """Raises ValueError if the model has a hook of the program that Tersum cannot replace."""

    def keeps_own_hook(self, is_dense: bool) -> bool:
        """Returns whether the model has such a hook. Unless `is_dense`, that raises ValueError."""
        return False

    def warn_of_replaced_hook(self, is_certain: bool = True) -> None:
        """Logs on the first rank if Tersum replaces a hook, or unless `is_certain` has done so."""

    # ---- sizes ----

    def gpu(self) -> torch.device | None:
        """Returns the GPU on which this rank computes, or None. Offloaded parameters hide it."""
        for parameter in all_parameters(self.model):
            if _devices.is_gpu(parameter.device):
                return parameter.device
        if self.is_replicated or (world := dist.group.WORLD) is None:
            return None
        if "nccl" not in " ".join(_torch_private.backend_names(world).values()):
            return None
        gpu = torch.accelerator.current_accelerator(check_available=True)
        return gpu and torch.device(gpu.type, torch.accelerator.current_device_index())

    def trained_elements(self) -> int:
        """Returns how many elements require gradients, or 0 if the framework has fixed that."""
        return 0

    def unreduced_elements(self) -> int:
        """Returns how many trained elements the framework does not reduce."""
        return 0

    def spec_of_weights(self, weights: str) -> str:
        """Returns the spec with which the model's weights travel for this value of weights=."""
        return delta_spec_of(weights)

    def gatherer_sees_gradients(self) -> bool:
        """Returns whether Tersum counts the gradients' bytes if it has only the weights."""
        return False

    def weights(self) -> WeightSizes | None:
        """Returns how the model all-gathers its weights, or None if it does not."""
        return None

    def _trained_fraction(self) -> float:
        """Returns the fraction of the model's elements that require gradients."""
        parameters = all_parameters(self.model)
        trained = sum(elements_of(one) for one in parameters if one.requires_grad)
        return trained / max(1, sum(map(elements_of, parameters)))

    def _reduced_tensors(self) -> list[tuple[int, torch.dtype]]:
        """Returns the elements of each whole gradient that Tersum gets, and its dtype as sent."""
        return []

    def _trained_shapes(self) -> list[Sequence[int]]:
        """Returns the whole shape of each trained parameter."""
        trained = (one for one in all_parameters(self.model) if one.requires_grad)
        return [getattr(one, "ds_shape", one.shape) for one in trained]

    def _messages(self, gradients: Buffers) -> tuple[Buffers, int]:
        """Returns the buffer of each call that reduces the gradients, and its number of parts."""
        return gradients, 1

    def _completed(self, found: GradientSizes, counts: list[int], element: float) -> GradientSizes:
        """Returns `found` with what depends on how the framework reduces gradients.

        counts, element: The number of elements of each trained parameter, and the bytes of one.
        """
        return found

    def gradients(self) -> GradientSizes:
        """Returns the size of the whole, unsharded model's gradients, and how they are reduced."""
        trained, limits = self._reduced_tensors(), policy.limits()
        if self.is_replicated:  # DDP sends complex gradients as pairs of real numbers.
            trained = [(n * (1 + dtype.is_complex), dtype.to_real()) for n, dtype in trained]
        counts = [count for count, _ in trained]
        size = sum(count * dtype.itemsize for count, dtype in trained)
        element, (messages, parts) = size / max(1, sum(counts)), self._messages(trained)
        compressed, total = collections.Counter[torch.dtype](), 0
        for count, dtype in messages:
            total += (nbytes := count * dtype.itemsize)
            if dtype in COMPRESSIBLE and nbytes >= limits.least_compressed * parts:
                compressed[dtype] += nbytes
        usual = max(compressed, key=compressed.__getitem__, default=torch.float32)
        found = GradientSizes(sum(counts), size, False, self.gpu() is not None)._replace(
            small_elements=sum(counts) * (total - compressed.total()) // max(1, total),
            dtype=str(usual).removeprefix("torch."),
            dtypes=sorted({str(dtype).removeprefix("torch.") for _, dtype in trained}),
            tensors=len(trained),
            slice_bytes=limits.slice_bytes,
            credit_bytes=limits.credit_bytes,
            has_rules=policy.has_rules(),
            longest_row=longest_row(self._trained_shapes()),
        )
        return self._completed(found, counts, element)

    def _reductions(self, is_split: bool) -> Collectives:
        """Returns the groups that reduce the gradients in turn, and whether each scatters."""
        return [(self.groups()[0], is_split)]

    def _gradient_calls(self, found: GradientSizes) -> list[int]:
        """Returns the elements of each call with which the first of those groups reduces."""
        return [found.elements]

    def _gradient_parts(self, found: GradientSizes, collectives: Collectives) -> list[Part]:
        """Returns the gradients of each of this rank's groups. Replicas reduce only shards."""
        calls, element = self._gradient_calls(found), found.size / max(1, found.elements)
        parts = []
        for group, scatters in collectives:
            parts.append(Part.of(group, [int(element * n) for n in calls], sum(calls), scatters))
            calls = [one // group.size() for one in calls]
        return parts

    def _passes(self) -> int:
        """Returns Sizes.passes."""
        return signs.undeferred_passes(self.model)

    def sizes(self, is_trained: bool = True) -> Sizes:
        """Returns the model's sizes. Unless it `is_trained`, it only gathers unchanging weights."""
        weights, gpu = self.weights(), self.gpu()
        found = self._reductions(weights is not None)
        collectives = [one for one in found if one[0] is not None and one[0].size() > 1]
        if not is_trained:
            frozen = weights._replace(trained=0, gathers=1) if weights else None
            return Sizes(GradientSizes(0, 0, True, gpu is not None), frozen, 1, gpu, collectives)
        gradients = self.gradients()
        gradients = gradients._replace(parts=self._gradient_parts(gradients, collectives))
        return Sizes(gradients, weights, self._passes(), gpu, collectives)
