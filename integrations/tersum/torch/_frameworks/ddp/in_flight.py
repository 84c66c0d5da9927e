"""Keeps gradients in flight beyond the backward pass, and defers their updates, for overlap().

While its gradient is in flight, a parameter gets a subclass whose __torch_function__ intercepts
every use. The use waits until the parameter and its gradient are what they would be without
overlap().
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from .... import _beside, _devices, _torch_private
from ...._output import Log
from ..._gradients.boundary import gives_up
from ..._gradients.forward import Hook, Order, hookable_modules
from . import private
from .average import Arrival, Part
from .buckets import Loans, strides_in_bucket, view_in_bucket

log = Log()

Update = Callable[[list[Tensor]], None]  # applies an optimizer's step to some of its parameters

_STEPS_UNTIL_ADVICE = 10  # fewer delayed steps may just be those that save a checkpoint

# These attributes and methods do not read a tensor's values, so they need not wait.
_WITHOUT_VALUES = frozenset(
    {"device", "dim", "dtype", "grad_fn", "is_cpu", "is_cuda", "is_leaf", "is_sparse", "layout"}
    | {"ndim", "numel", "requires_grad", "shape", "size"}
)


class _Fate(enum.Enum):
    """Says whether the program has kept, zeroed or dropped a .grad whose update is deferred."""

    KEPT = enum.auto()
    ZEROED = enum.auto()
    DROPPED = enum.auto()


@dataclasses.dataclass
class _InFlight:
    """Holds a gradient that is still being averaged, and its deferred update if there is one."""

    arrival: Arrival
    values: Tensor  # a view into DDP's bucket
    gradient: Tensor  # this becomes the parameter's .grad
    update: Update | None = None
    fate: _Fate = _Fate.KEPT


def _name_of(function: Any) -> tuple[str, str]:
    """Returns a property's name and access, as ("grad", "__get__"), or a function's name and ""."""
    name = getattr(function, "__name__", "")
    if name in ("__get__", "__set__", "__delete__"):
        return getattr(function.__self__, "__name__", ""), name
    return name, ""


class _Waiting(Parameter):
    """The temporary class of a parameter whose gradient is in flight, which intercepts its uses.

    Each Overlap has a subclass.
    """

    overlap: ClassVar[Overlap]

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Runs `function`, after applying the deferred optimizer updates of its arguments.

        Reading metadata such as the shape does not wait. Overlap.access_gradient() handles .grad.
        """
        name, access = _name_of(function)
        if name == "grad" and access and isinstance(args[0], _Waiting):
            with _torch_private.without_subclasses():
                return type(args[0]).overlap.access_gradient(function, access, *args)
        if name not in _WITHOUT_VALUES:
            _wait_for((args, kwargs))
        with _torch_private.without_subclasses():
            return function(*args, **(kwargs or {}))

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        """Returns a plain Parameter with a copy of the values, after a deferred optimizer step."""
        values = self.detach().clone()
        return memo.setdefault(id(self), Parameter(values, self.requires_grad))


class _UsedGradient(Tensor):
    """A stand-in for the .grad of a parameter whose optimizer update is deferred.

    Every use of its values waits for that update, except the zeroing that zero_grad() does.
    """

    wait: Callable[[], None]
    zero_later: Callable[[], bool]

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Runs `function`, after applying the deferred optimizer updates that use its arguments.

        Metadata calls do not wait. While the gradient is in flight, zero_() is only noted for
        later.
        """
        name, _ = _name_of(function)
        if name == "zero_" and args[0].zero_later():
            return args[0]
        if name not in _WITHOUT_VALUES and name != "requires_grad_":
            _wait_for((args, kwargs))
        with _torch_private.without_subclasses():
            return function(*args, **(kwargs or {}))


def _wait_for(arguments: Any) -> None:
    """Applies the deferred optimizer updates of the parameters in the nested `arguments`.

    A stand-in for a .grad counts as its parameter. It blocks until these gradients are averaged.
    """
    for value in _torch_private.leaves(arguments):
        if isinstance(value, _UsedGradient):
            value.wait()
        elif isinstance(value, _Waiting) and not gives_up(type(value).overlap):
            type(value).overlap.finish([value])


@contextlib.contextmanager
def _outside_of_forward(device: torch.device) -> Iterator[None]:
    """Returns a context without autograd, autocast, inference mode and torch.func transforms.

    A deferred optimizer update runs in it, since a forward pass may trigger that update.
    """
    with contextlib.ExitStack() as modes:
        modes.enter_context(_torch_private.outside_of_transforms())
        modes.enter_context(torch.inference_mode(False))
        modes.enter_context(torch.no_grad())
        if torch.is_autocast_enabled(device.type):
            modes.enter_context(torch.autocast(device.type, enabled=False))
        yield


class Overlap:
    """Lets a DDP model's gradients stay in flight after backward, and defers optimizer updates.

    A parameter is updated when the program next uses it, usually in the next forward pass. On a GPU
    that happens on the stream on which the program has called optimizer.step().
    """

    def __init__(self, model: Any, reduced: Collection[Tensor], on_arrival: Update) -> None:
        """Installs forward hooks on the DDP model and on its modules.

        reduced: The parameters whose gradients DDP averages.
        on_arrival: Gets the parameters whose averages have arrived before the optimizer's step.
        """
        self._on_arrival = on_arrival
        self.works: dict[Tensor, _InFlight] = {}
        self._started: list[tuple[Part, Arrival]] = []  # in the current backward pass
        self.rank: int = model.process_group.rank()
        self._model, self._order, self._reduced = model, Order(model.module), reduced
        self._device = model.device
        self._stream: Any = None  # that of the last backward() or optimizer.step()
        self._has_queued = False  # whether that stream got work since the last forward pass ended
        self._strides = {p: (p.stride(), strides_in_bucket(p)) for p in model.module.parameters()}
        self._used: dict[Tensor, tuple[weakref.ref[Tensor], int]] = {}  # gradients and versions
        self._loans = Loans()
        self._keeps_zeros, self._has_warned = bool(model.find_unused_parameters), False
        self._waiting = type("Parameter", (_Waiting,), {"overlap": self})
        modules = hookable_modules(model.module)
        self._hooks = [  # these batch a module's updates; C++ code ignores our subclass
            module.register_forward_pre_hook(Hook(self._before_layer), prepend=True)
            for module in modules
        ]
        # Hooks of the inner module may be compiled away, and model.forward() skips the outer ones.
        before, after = map(torch.compiler.disable, (self._before_model, self._after_model))
        pairs = [(model, before, after), (model.module, self._before_inner, self._after_inner)]
        for module, first, last in pairs[: 1 + (model.module in modules)]:
            self._hooks.append(module.register_forward_pre_hook(Hook(first), prepend=True))
            self._hooks.append(module.register_forward_hook(Hook(last)))
        self._root = model.module
        self._last_arrivals: list[Arrival] = []  # from the last backward pass
        self._held_steps = 0  # steps in which another library's collective waited for them
        if self._device.type != "cpu":
            _beside.before_calls(self._before_other_library)

    def close(self) -> None:
        """Waits for all gradients, applies the deferred optimizer updates, and removes the hooks.

        From then on, optimizer.step() defers nothing.
        """
        self.arrive(self.works)
        self._order.end()
        while self._hooks:
            self._hooks.pop().remove()

    @property
    def is_closed(self) -> bool:
        """Whether close() has been called."""
        return not self._hooks

    def _before_other_library(self) -> None:
        """Waits for the gradients in flight before a collective of another library, like NCCL.

        That library's kernel could block this rank's exchange, while a peer waits for that exchange
        first. No optimizer update is applied. Rank 0 warns once, in the tenth step that has to
        wait.
        """
        if self.works and self._last_arrivals:
            self._held_steps += 1
            if self._held_steps == _STEPS_UNTIL_ADVICE and self.rank == 0:
                log.warning(
                    "tersum: overlap() gains little, because NCCL calls wait for gradients in "
                    "flight. Pass broadcast_buffers=False to DDP, and reduce the loss before "
                    "backward()"
                )
        for arrival in self._last_arrivals:
            arrival._work.wait()  # not arrival.wait(), since this may be any thread or stream
        self._last_arrivals = []

    def _obstacle(self) -> str:
        """Names the DDP option or other cause that makes backward() wait, or returns "" if none."""
        model = self._model
        if model.find_unused_parameters or model.static_graph:
            return "find_unused_parameters or static_graph"
        if private.is_under_join(model):
            return "join()"
        if getattr(model, "require_manual_backward_finalization", False):
            return "manual finalization"
        if any(p.stride() != strides for p, (strides, _) in self._strides.items()):
            return "a memory format that changed after overlap() was called"
        is_unordered = self._device.type != "cpu" and not _beside.can_precede_calls()
        if is_unordered and _beside.has_other_library():
            return "NCCL in this release of PyTorch, whose process groups have no hooks"
        return ""

    def begin(self, has_plan: bool) -> bool:
        """Begins a backward pass, and returns whether its gradients may stay in flight after it.

        If not, rank 0 logs the reason once. Raises RuntimeError if gradients of the previous pass
        are still pending, which means that the hooks have missed a forward pass.

        has_plan: False in the exchange's first backward pass, whose gradients never stay in flight.
        """
        if has_plan or self._order.has_begun:
            self._order.end()
        if self.works:
            raise RuntimeError(
                "overlap() has missed a forward pass: call model(...), not model.forward(...)"
            )
        self._last_arrivals = []
        obstacle = self._obstacle()
        if obstacle and not self._has_warned and self.rank == 0:
            log.warning("tersum: overlap() gains nothing with %s: backward() waits", obstacle)
        self._has_warned = self._has_warned or bool(obstacle)
        return has_plan and not obstacle

    def started(self, part: Part, arrival: Arrival) -> None:
        """Records for hide() that a gradient's averaging has started. `arrival` is its handle."""
        self._started.append((part, arrival))

    def hide(self) -> None:
        """Takes the gradients given to started() out of .grad, at the end of the backward pass.

        Their parameters get a class that intercepts later uses and waits. For a subclass of
        Parameter that is not possible, so its gradient is waited for and put back at once.
        """
        started, self._started, others = self._started, [], []
        self._stream = _devices.current_stream(self._device)
        self._last_arrivals = [arrival for _, arrival in started]
        # A CUDA graph reuses the memory of its gradients when the next forward pass begins.
        are_reused = self._device.type != "cpu" and _torch_private.uses_graph_trees()
        for (parameter, values), arrival in started:
            assert parameter.grad is not None
            gradient, strides = parameter.grad, self._strides[parameter][1]
            if are_reused:
                gradient = self._loans.lend(parameter, view_in_bucket(parameter, values, strides))
            self.works[parameter] = _InFlight(arrival, values, gradient)
            parameter.grad = None
            if type(parameter) is Parameter:
                parameter.__class__ = self._waiting
            else:
                others.append(parameter)  # a subclass of Parameter must keep its class
        self.arrive(others)

    def defer(self, parameter: Tensor, update: Update) -> bool:
        """Defers update([parameter]) until the parameter is next used, and returns True if it did.

        It returns False and changes nothing if the gradient is not in flight, an update is deferred
        already, .grad has a newer gradient, or another tensor shares the weight's storage.
        """
        work = self.works.get(parameter)
        with _torch_private.without_subclasses():
            if work is None or work.update or parameter.grad is not None:
                return False
            if _torch_private.has_aliases(parameter):
                return False
        work.update, self._stream = update, _devices.current_stream(self._device)
        return True

    def access_gradient(self, function: Any, access: str, parameter: Tensor, *value: Any) -> Any:
        """Gets, sets or deletes the .grad of a parameter whose gradient is in flight.

        It waits for the gradient, unless an update is deferred and .grad has no newer one. Then a
        read returns a lazy stand-in, or None once cleared, and clearing is only noted for later.

        function: The original accessor of .grad.
        access: Its name, which is "__get__", "__set__" or "__delete__".
        value: The new gradient, for "__set__".
        """
        work = self.works[parameter]
        if work.update is not None and parameter.grad is None:
            if access == "__get__":
                return None if work.fate is _Fate.DROPPED else self._stand_in(parameter, work)
            if not value or value[0] is None:
                work.fate = _Fate.DROPPED
                return None
        self.arrive([parameter])
        return function(parameter, *value)

    def _stand_in(self, parameter: Tensor, work: _InFlight) -> Tensor:
        """Returns a stand-in for .grad, whose use first applies the deferred optimizer update.

        Its zero_() does not wait, and takes effect after that update.
        """

        def is_in_flight() -> bool:
            return self.works.get(parameter) is work

        def zero_later() -> bool:
            if not is_in_flight() or work.fate is _Fate.DROPPED:
                return False
            work.fate = _Fate.ZEROED
            return True

        gradient = work.gradient.as_subclass(_UsedGradient)
        gradient.wait = lambda: self.arrive([parameter] if is_in_flight() else [])
        gradient.zero_later = zero_later
        return gradient

    def _receive(self, parameter: Tensor, work: _InFlight) -> None:
        """Waits for the average, and copies it from DDP's bucket into `work.gradient`."""
        work.arrival.wait()
        values = work.values
        if values.numel() > 0 and values.data_ptr() != work.gradient.data_ptr():
            work.gradient.copy_(view_in_bucket(parameter, values, self._strides[parameter][1]))

    def arrive(self, parameters: Iterable[Tensor]) -> None:
        """Waits for the averaged gradients of `parameters`, and puts them in .grad.

        If optimizer.step() has deferred a parameter's update, that is applied now, and then any
        zero_grad() since. Otherwise a gradient that .grad has got since is added. Parameters
        without a gradient in flight are ignored, and the others become plain Parameters again.
        """
        for work in (works := {p: self.works[p] for p in parameters if p in self.works}).values():
            work.arrival.wait_for_ranks()  # first, so that a signal handler finds no half update
        works = {p: self.works.pop(p) for p in works if p in self.works}
        if not works:
            return
        for parameter in works:
            if type(parameter) is self._waiting:
                parameter.__class__ = Parameter
        since = {parameter: parameter.grad for parameter in works}  # from later backward passes
        due: dict[Update, list[Tensor]] = {}
        self._has_queued = self._stream is not None
        with _outside_of_forward(self._device), _devices.on_stream(self._stream):
            _devices.keep_for_current_stream(work.gradient for work in works.values())
            for parameter, work in works.items():
                self._receive(parameter, work)
                parameter.grad = work.gradient
                if work.update is not None:
                    due.setdefault(work.update, []).append(parameter)
                elif (more := since[parameter]) is not None:
                    work.gradient.add_(more)
            self._on_arrival([param for param, work in works.items() if work.update is None])
            for update, updated in due.items():
                update(updated)
                for parameter in updated:
                    self._apply_fate(parameter, works[parameter], since[parameter])

    def _apply_fate(self, parameter: Tensor, work: _InFlight, since: Tensor | None) -> None:
        """Applies, after a deferred update, what the program did to .grad in the meantime.

        So .grad becomes None, is zeroed, or is kept until the next forward pass clears it.

        since: The gradient of later backward passes, if there is one. It becomes .grad instead.
        """
        if since is not None or work.fate is _Fate.DROPPED:
            parameter.grad = since
        elif work.fate is _Fate.ZEROED:
            work.gradient.zero_()
        else:
            self.mark_used([parameter])

    def finish(self, parameters: Iterable[Tensor] | None = None) -> None:
        """Applies the updates that optimizer.step() has deferred for `parameters`, or for all.

        It waits for their gradients. Gradients without a deferred update stay in flight.
        """
        works = self.works
        chosen = works if parameters is None else parameters
        self.arrive([p for p in chosen if p in works and works[p].update is not None])

    def mark_used(self, parameters: Iterable[Tensor]) -> None:
        """Notes that an optimizer step has used the .grad of `parameters`.

        The next forward pass with gradients clears those that have not changed by then. Parameters
        whose gradient is None or in flight are skipped.
        """
        for parameter in parameters:
            if isinstance(parameter, _Waiting) or (gradient := parameter.grad) is None:
                continue
            # A view shares its version counter with the other gradients of its bucket.
            if _torch_private.is_view(gradient):
                gradient = parameter.grad = gradient.data
            self._used[parameter] = (weakref.ref(gradient), _torch_private.version_of(gradient))

    def _clear_used(self) -> None:
        """Clears the gradients that an optimizer step has used, unless they changed since.

        They become None, or zero with find_unused_parameters or if DDP does not average them. Those
        still in flight are dropped after their deferred update.
        """
        for work in self.works.values():
            work.fate = _Fate.DROPPED
        used, self._used = self._used, {}
        for parameter, (reference, version) in used.items():
            gradient = reference()
            if gradient is None or _torch_private.version_of(gradient) != version:
                continue
            if isinstance(parameter, _Waiting) or parameter.grad is not gradient:
                continue
            # zero_grad(set_to_none=False) may follow, and the parameter may then go unused.
            if self._keeps_zeros or parameter not in self._reduced:
                gradient.detach().zero_()
            else:
                parameter.grad = None

    def _before_model(self, model: Module, _: Any) -> None:
        """Prepares the model's forward pass, as its pre-hook.

        It waits for the gradients that no deferred optimizer update needs, and applies the updates
        of the parameters that no called submodule owns. In eval mode or without autograd it applies
        all. With autograd it also clears the gradients that an optimizer step has used.
        """
        self.arrive([p for p, work in self.works.items() if work.update is None])
        if torch.is_grad_enabled():
            self._order.begin_training()
            self._clear_used()
            self._loans.end(self.works)
        if not model.training or not torch.is_grad_enabled():  # fast paths may skip module hooks
            self.finish()
        self.finish(self._order.needed.get(self._root, ()))

    def _after_model(self, *_: Any) -> None:
        """Applies all optimizer updates that are still deferred, as the model's forward hook."""
        self.finish()
        self._has_queued = False

    def _before_inner(self, module: Module, _: Any) -> None:
        """Calls _before_model(), which waits for gradients and applies deferred optimizer updates.

        This is the forward pre-hook of the module inside DDP. It does nothing while it is being
        compiled.
        """
        if not torch.compiler.is_compiling():
            self._before_model(module, ())

    def _after_inner(self, *_: Any) -> None:
        """Applies all deferred optimizer updates, as the forward hook of the module inside DDP.

        It does nothing while it is being compiled.
        """
        if not torch.compiler.is_compiling():
            self._after_model()

    def _before_layer(self, module: Module, _: Any) -> None:
        """Applies the deferred optimizer updates of the parameters that `module` uses first.

        This is each module's forward pre-hook. It does nothing while it is being compiled.
        """
        if torch.compiler.is_compiling():
            return
        if self.works:
            self.finish(self._order.needed.get(module, ()))
        if self._has_queued:  # a layer on another stream may have had its weights updated
            _devices.wait_for([self._stream])
