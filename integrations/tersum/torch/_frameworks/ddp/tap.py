"""Intercepts a DDP model's gradients, in its communication hook or before a bucket is full.

Installing these hooks needs no communication. So the launcher can do it in a forward pass that one
rank runs alone, and call compress() in the backward pass.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from .... import _devices, _torch_private
from ...._tensors import can_be_trained, trainable
from ..._gradients.forward import Hook, first_users
from ..._gradients.tap import communicate
from . import private
from .average import Part
from .model import hidden_parameters, reduced_parameters

OnBucket = Callable[[dist.GradBucket], "torch.futures.Future[Tensor]"]

_taps: weakref.WeakKeyDictionary[Any, Tap] = weakref.WeakKeyDictionary()
_switches: weakref.WeakKeyDictionary[Any, Switch] = weakref.WeakKeyDictionary()


def refuse_unsupported(model: DistributedDataParallel) -> None:
    """Raises ValueError if this DDP model cannot use Tersum's communication hook.

    That is so with mixed_precision=, with the Python reducer, without buckets, and for a module on
    several devices.
    """
    if model.mixed_precision is not None:
        raise ValueError(
            "DistributedDataParallel(mixed_precision=...) has a communication hook of its own: use "
            "torch.autocast, or 16-bit parameters"
        )
    if private.uses_python_reducer(model) or not hasattr(model, "reducer"):
        raise ValueError(
            "Tersum needs DDP's buckets: do not set optimize_ddp='python_reducer', and do not "
            "put all parameters into delay_all_reduce_named_params"
        )
    if model.is_multi_device_module:
        raise ValueError("Tersum needs a model on one device: use a process for each GPU")


class Switch:
    """Passes DDP's buckets to a communication hook of the program, until a Tap takes them.

    DDP cannot drop a hook. So only one that it calls through a switch can be replaced later.
    """

    def __init__(self, hook: Callable[..., Any], state: Any) -> None:
        """Takes on the hook's name and signature, which DDP checks."""
        functools.update_wrapper(self, hook)
        self.hook, self.state = hook, state
        self.tap: Tap | None = None

    def __call__(self, state: Any, bucket: dist.GradBucket) -> Any:
        """Returns the future of the hook, or that of the Tap."""
        return self.hook(state, bucket) if self.tap is None else self.tap(bucket)


def register_replaceable(
    register: Callable[..., object], model: DistributedDataParallel, state: Any, hook: Any
) -> None:
    """Calls register(model, state, hook), in such a way that compress() can replace the hook."""
    switch = Switch(hook, state)
    register(model, state, switch)
    private.list_as_communication_hook(model, hook)
    _switches[model] = switch


def switch_of(model: Any) -> Switch | None:
    """Returns the Switch of the model's replaceable communication hook, if it has one."""
    return _switches.get(model)


class Tap:
    """A DDP communication hook that passes each bucket to `on_bucket`.

    DDP accepts only one hook in its lifetime, so it stays after register(). If `on_bucket` is None,
    it does a plain all-reduce.
    """

    def __init__(self, model: DistributedDataParallel) -> None:
        """Prepares the hook. Raises ValueError if the model's options do not allow it."""
        refuse_unsupported(model)
        self.on_bucket: OnBucket | None = None
        self.otherwise: OnBucket | None = None  # the program's hook, in place of the plain one
        self.first_buckets = private.first_bucket_count(model)
        self._model: Any = weakref.proxy(model)
        self._hidden = hidden_parameters(model)
        self._switch = switch_of(model)
        self._order: GradientOrder | None = None
        self._usage: Usage | None = None
        self._streams: set[Any] = set()  # on these, DDP copies gradients into its buckets
        self._reduced = list(reduced_parameters(model))
        on_gpu = [one for one in self._reduced if not one.is_cpu]
        self._finder: _StreamFinder | None = _StreamFinder(on_gpu, self._streams)
        self.is_registered = False

    def register(self) -> None:
        """Makes this DDP's communication hook for good, unless it is that already."""
        if self.is_registered:
            return
        if (switch := self._switch) is None:
            self._model.register_comm_hook(Hook(self), communicate)
        else:
            switch.tap, self.otherwise = self, functools.partial(switch.hook, switch.state)
        self.is_registered, self._switch = True, None

    def __call__(self, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        """Returns on_bucket(bucket), or without that callback the future of a plain all-reduce.

        That all-reduce averages over the model's process group, as DDP would without a hook.
        On a GPU, either comes after the work of all streams that fill buckets.
        """
        if self._finder is not None and not self._finder.unseen:
            self._finder = None
        if self._streams and not _devices.is_capturing():  # They may lie outside of the capture.
            _devices.wait_for(list(self._streams))
        if (on_bucket := self.on_bucket or self.otherwise) is not None:
            return on_bucket(bucket)
        group = self._model.process_group
        if private.divides_by_active_ranks(self._model):
            active = torch.tensor(int(_torch_private.is_in_backward()), device=self._model.device)
            dist.all_reduce(active, group=group)
            bucket.buffer().mul_(group.size() / int(active))
        return allreduce_hook(group, bucket)

    def watch_order(self) -> GradientOrder:
        """Returns the recorder of the order of the gradients, and starts one if none runs."""
        if self._order is None:
            self._order = GradientOrder(self._reduced)
        return self._order

    def end_order(self) -> None:
        """Stops recording that order."""
        self._order = None

    def watch_usage(self) -> Usage | None:
        """Returns the tracker of which parameters get gradients, and starts one if none runs.

        Returns None unless DDP has find_unused_parameters without static_graph.
        """
        model = self._model
        if self._usage is None and model.find_unused_parameters and not model.static_graph:
            parameters = self._hidden or model.module.parameters()
            self._usage = Usage(filter(can_be_trained, parameters))
        return self._usage

    def note_earlier_passes(self) -> None:
        """Counts the parameters that have a gradient already as used, if usage is tracked."""
        if self._usage is not None:
            self._usage.used.update(one for one in self._reduced if one.grad is not None)

    def end_usage(self) -> None:
        """Stops tracking which parameters are used."""
        self._usage = None

    def stop_watching(self) -> None:
        """Removes the hooks of watch_order() and watch_usage()."""
        self._order = self._usage = None


def tap_of(model: DistributedDataParallel) -> Tap:
    """Returns the model's Tap, which the first call makes.

    It does not communicate. Raises ValueError if the model's DDP options are not supported.
    """
    if model not in _taps:
        _taps[model] = Tap(model)
    return _taps[model]


def _accumulator_of(parameter: Tensor) -> Any:
    """Returns the parameter's AccumulateGrad node, even if it is frozen or autograd is off."""
    with trainable(parameter), torch.enable_grad():
        return torch.autograd.graph.get_gradient_edge(parameter).node


def _remove(hooks: list[Any]) -> None:
    """Removes the hooks that these handles stand for."""
    for hook in hooks:
        hook.remove()


class AccumulatorHooks:
    """Hooks the parameters' AccumulateGrad nodes for as long as this object lives."""

    def __init__(self, parameters: Iterable[Tensor], register: str) -> None:
        """Has _on_node() called whenever autograd accumulates a gradient of `parameters`.

        register: "register_prehook" calls it before the accumulation, and "register_hook" after.
        """
        reference = weakref.ref(self)

        def call(parameter: Tensor, gradients: Any, *_: Any) -> None:
            if (own := reference()) is not None:
                own._on_node(parameter, gradients)

        self._nodes = {parameter: _accumulator_of(parameter) for parameter in parameters}
        hooks = [
            getattr(node, register)(functools.partial(call, parameter))
            for parameter, node in self._nodes.items()
        ]
        weakref.finalize(self, _remove, hooks).atexit = False

    def _on_node(self, parameter: Tensor, gradients: Any) -> None:
        """Runs before or after autograd accumulates the parameter's gradient. Subclasses define it.

        gradients: The first argument of the node's hook. In a pre-hook it is a tuple that holds the
            incoming gradient.
        """
        raise NotImplementedError


def release_with(model: DistributedDataParallel, owner: object) -> None:
    """Makes the AccumulatorHooks among the owner's attributes drop their nodes when `model` goes.

    The owner may live longer. Autograd would reuse the nodes for a parameter with a new shape.
    """
    reference = weakref.ref(owner)

    def release() -> None:
        """Lets go of the nodes, unless the owner has gone first."""
        for one in list(getattr(reference(), "__dict__", {}).values()):
            if issubclass(type(one), AccumulatorHooks):  # isinstance() would follow a proxy.
                one._nodes.clear()

    weakref.finalize(model, release).atexit = False


class _StreamFinder(AccumulatorHooks):
    """Finds the streams on which autograd accumulates the gradients of a DDP model.

    Each parameter keeps its stream for as long as DDP lives. They differ if a graph from a forward
    pass on several streams was still alive when DDP was created.
    """

    def __init__(self, parameters: list[Tensor], streams: set[Any]) -> None:
        """Hooks `parameters`, which are on a GPU. Backward passes then fill the set `streams`."""
        super().__init__(parameters, "register_prehook")
        self.unseen, self._streams = set(parameters), streams

    def _on_node(self, parameter: Tensor, _: Any) -> None:
        """Notes the current stream, unless the parameter's is already known."""
        if parameter in self.unseen:
            self.unseen.remove(parameter)
            self._streams.add(_devices.current_stream(parameter.device))


class GradientOrder(AccumulatorHooks):
    """Tells the order of a forward pass from its backward pass, so that no module needs a hook."""

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        """Hooks `parameters`."""
        super().__init__(parameters, "register_prehook")
        self.arrived: list[Tensor] = []

    def _on_node(self, parameter: Tensor, _: Any) -> None:
        """Notes the arrival of the parameter's gradient."""
        self.arrived.append(parameter)

    def forward_order(self, root: torch.nn.Module) -> list[Tensor]:
        """Returns the parameters of `root` in the order in which their modules were first called.

        A module counts as called just before the first use of a parameter inside it.
        """
        times = {parameter: -place for place, parameter in enumerate(self.arrived)}
        called = {}
        for module in root.modules():
            if own := [times[one] for one in module.parameters() if one in times]:
                called[module] = min(own)
        needed = first_users(root, sorted(called, key=called.__getitem__) or [root])
        return [parameter for parameters in needed.values() for parameter in parameters]


class Usage(AccumulatorHooks):
    """Collects the parameters that count as used for DDP's find_unused_parameters."""

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        """Hooks `parameters`. Those that a backward pass reaches collect in the set `used`."""
        super().__init__(parameters, "register_prehook")
        self.used: set[Tensor] = set()

    def _on_node(self, parameter: Tensor, gradients: Any) -> None:
        """Adds the parameter to `used` if it gets a gradient now, or has one already."""
        if gradients[0] is not None or parameter.grad is not None:
            self.used.add(parameter)


class Early(AccumulatorHooks):
    """Submits gradients as soon as DDP copies them into a bucket, before the bucket is full."""

    def __init__(self, parts: Iterable[Part], hand_over: Callable[[list[Part]], None]) -> None:
        """Hooks the parameters of `parts`, whose values are views into DDP's rebuilt buckets.

        Nothing is submitted until start().

        hand_over: A bound method that gets each batch of gradients to submit. It is held weakly.
        """
        self._parts = {part.parameter: part for part in parts}
        self._bucket_of = {
            p: id(_torch_private.base_of(one.values)) for p, one in self._parts.items()
        }
        self._views = {self._bucket_of[p]: one.values for p, one in self._parts.items()}
        super().__init__(self._parts, "register_hook")  # DDP's own hooks run before these
        self._hand_over = weakref.WeakMethod(hand_over)
        self._streams = _devices.Streams()  # those that have copied the queued gradients
        is_on_cpu = all(view.is_cpu for view in self._views.values())
        self._enough = (1 if is_on_cpu else 4) << 20  # the fewest bytes that are worth a call
        self.stop()

    def start(self) -> None:
        """Turns early submission on for the backward pass that DDP now expects."""
        self._versions = {key: _torch_private.version_of(v) for key, v in self._views.items()}

    def stop(self) -> None:
        """Turns early submission off, so that the remaining gradients go with their buckets."""
        self._versions = {}
        self._ready: list[Part] = []
        self._bytes = 0

    def leave(self, part: Part) -> None:
        """Stops early submission for the bucket that holds `part`, until the next start().

        Call it when DDP passes that bucket to its hook. Its gradients are dropped from the queue.
        """
        bucket = self._bucket_of.get(part.parameter, 0)
        self._versions.pop(bucket, None)
        self._ready = [one for one in self._ready if self._bucket_of[one.parameter] != bucket]

    def _on_node(self, parameter: Tensor, _: Any) -> None:
        """Queues a gradient that DDP has just put into its bucket, if early submission is on.

        At 1 MiB, or 4 MiB on a GPU, the queue goes to the `hand_over` callback. If the gradient is
        not in the expected bucket, early submission is turned off.
        """
        bucket, part, gradient = self._bucket_of[parameter], self._parts[parameter], parameter.grad
        if bucket not in self._versions:
            return
        is_copied = _torch_private.version_of(part.values) != self._versions[bucket]
        if gradient is None or not (is_copied or gradient.data_ptr() == part.values.data_ptr()):
            self.stop()  # this DDP copies later, or into other buckets
            return
        self._ready.append(part)
        self._streams.add_current(part.values.device)
        self._bytes += part.values.nbytes
        changed = {bucket}
        if self._bytes >= self._enough and (hand_over := self._hand_over()) is not None:
            ready, self._ready, self._bytes = self._ready, [], 0
            self._streams.join()
            hand_over(ready)
            changed = set(self._versions)
        for key in changed:
            self._versions[key] = _torch_private.version_of(self._views[key])
