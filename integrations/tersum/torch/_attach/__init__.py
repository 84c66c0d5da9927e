"""One model with compress() or sync(), as the launcher and the frameworks' adapters set it up."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Optional

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ... import _torch_private
from .. import _gradients, _groups, _sync
from .._gradients.exchange import any_remembers
from .._gradients.forward import Hook
from .._gradients.fsdp1 import replica_group
from .._gradients.shards import Shards
from .._wrappers import (
    is_data_parallel,
    is_deepspeed,
    is_fsdp1,
    is_sharded,
    parameters_of,
    unwrap_model,
    unwrap_optimizer,
)
from . import own as _own
from .options import Options
from .scales import Scales

FORMAT = 2  # of what Attachment.save() gives; 1 always had the bytes of the exchanges
State = dict[str, Any]
Attach = Callable[[Any, Sequence[Any], Options], Optional["Attachment"]]

log = logging.getLogger("tersum.torch")
observers: list[Callable[[Attachment], None]] = []  # are told of each new one
_attachments: weakref.WeakKeyDictionary[Any, weakref.ref[Attachment]] = weakref.WeakKeyDictionary()


def optimizers_of(parameters: Iterable[torch.Tensor], optimizers: Iterable[Any]) -> list[Any]:
    """Those that update one of the parameters, and are not inside another one."""
    own = set(parameters)
    found = [one for one in optimizers if not own.isdisjoint(parameters_of(one))]
    inside = {id(value) for one in found for value in vars(one).values()}
    return [one for one in found if id(one) not in inside]


def _steps_of(optimizers: Iterable[Any]) -> int:
    """As Adam and its kin count them; 0 for optimizers that do not."""
    states = [state for optimizer in optimizers for state in optimizer.state.values()]
    return max((int(state["step"]) for state in states if "step" in state), default=0)


def _groups_of(model: Any) -> list[dist.ProcessGroup]:
    """One after the other they reach the model's ranks. In a pipeline these are not all ranks."""
    if is_sharded(model):
        for module in filter(is_sharded, model.modules()):
            module.reshard()
        meshes = [p.device_mesh for p in model.parameters() if hasattr(p, "device_mesh")]
        return list(max(meshes, key=lambda mesh: mesh.size()).get_all_groups()) if meshes else []
    if is_fsdp1(model):
        return [group for group in (model.process_group, replica_group(model)) if group]
    return [] if is_deepspeed(model) else [model.process_group]


class Attachment:
    """The model keeps it alive, and is not kept alive by it."""

    def __init__(self, model: Any, optimizers: Sequence[Any], options: Options) -> None:
        """Collective."""
        self.options, self.model = options, weakref.ref(model)
        if not is_data_parallel(model):
            raise ValueError(
                f"{type(model).__name__} is not wrapped in DDP, FSDP or DeepSpeed: pass the model "
                "that the framework has prepared, with one of these strategies"
            )
        self.is_ddp = isinstance(model, DistributedDataParallel)
        self.is_in_checkpoints = is_deepspeed(model)
        self.group: Any = model.process_group if self.is_ddp else None
        # The ranks whose states make up a checkpoint.
        self.rank, self.size = dist.get_rank(self.group), dist.get_world_size(self.group)
        self._backends = [_groups.backend_of(group) for group in _groups_of(model)]
        self.optimizers = [] if self.is_in_checkpoints else list(map(unwrap_optimizer, optimizers))
        self.before_change: Callable[[], None] = lambda: None  # of the residuals
        self.source: Any = self._start_sync(model) if options.sync else self._start_exchange(model)
        self._scales: Scales | None = None
        self._remembers = bool(options.sync) or any_remembers(
            self.source.exchanges(), self._backends
        )
        self._first_step = 0  # of the random draws, when the source had made no step
        self._lacks_step = False  # a checkpoint has not said how many steps were made
        if self._remembers and not (options.sync or is_deepspeed(model)):
            self._scales = Scales(model, self._backends, self._rescale)
            if self.is_ddp:  # FullyShardedDataParallel clips by a method of its own
                self.source.lengths_of_pass = self._scales.lengths_of_pass
        self._later: list[State] = []
        hook = Hook(torch.compiler.disable(self.before_forward))
        model.register_forward_pre_hook(hook, prepend=True)

    @property
    def has_state(self) -> bool:
        """False if a checkpoint needs nothing but the number of steps, as with preset:lean."""
        return self._remembers or any(one.remembers for one in self.source.exchanges())

    def _start_exchange(self, model: Any) -> Any:
        options = self.options
        more: dict[str, Any] = {"weights": options.weights} if options.weights else {}
        if self.is_ddp:
            more["optimizer"] = self.optimizers
        _gradients.compress(model, options.compressor, options.rules, **more)
        if options.overlap and self.is_ddp:  # the others overlap by themselves
            for optimizer in self.optimizers:
                _gradients.overlap(optimizer, model)
        return _gradients.exchange_of(model)

    def _start_sync(self, model: Any) -> Any:
        if self.is_in_checkpoints:
            raise ValueError("sync() does not work with DeepSpeed: use a compressor")
        if not self.optimizers:
            raise ValueError("sync() counts an optimizer's steps: make it before the forward pass")
        self._silence_ddp()
        inner = model.module if self.is_ddp else model
        return _sync.sync(inner, self.optimizers, self.options.sync, self.group)

    def _silence_ddp(self) -> None:
        """Programs turn its exchange on again, to end an accumulation."""
        if self.is_ddp and (model := self.model()) is not None:
            model.require_backward_grad_sync = model.require_forward_param_sync = False

    def _rescale(self, factor: float) -> None:
        self.before_change()
        self.source.scale_residuals(factor)

    def take(self, optimizers: Sequence[Any]) -> None:
        """The model is trained again, perhaps by other optimizers. Collective."""
        given = [] if self.is_in_checkpoints else list(map(unwrap_optimizer, optimizers))
        new = [optimizer for optimizer in given if optimizer not in self.optimizers]
        self.optimizers = given
        if new and self.options.sync:
            self.source = self._start_sync(self.model())
        elif self.options.overlap and self.is_ddp:
            for optimizer in new:
                _gradients.overlap(optimizer, self.model())

    def before_forward(self, *_: Any) -> None:
        """May be called more than once for a forward pass."""
        if not torch.is_grad_enabled():  # one rank may evaluate alone
            return
        if self._later:
            self.load(self._later)
        if self._lacks_step:
            self.set_step(max(self.ask_all(_steps_of(self.optimizers))))
        if self.options.sync:
            self._silence_ddp()
        if self._scales is not None:
            self._scales.follow()
            if isinstance(self.source, Shards) and not _torch_private.is_in_backward():
                self.source.measure(self._scales.lengths_of_pass(adds_up=True))

    def finish(self) -> None:
        """Ends what is under way, and leaves the same model on all ranks. Call it on all."""
        if self.options.sync:
            self.source.average()
        elif self.options.overlap and self.is_ddp:
            self.source.overlapped().finish()

    def statistics(self) -> dict[str, int]:
        """The counters of tersum.torch.statistics(), or those of sync()."""
        counters: dict[str, int] = self.source.statistics()
        return counters

    # ---- checkpoints ----

    def ask_all(self, value: Any) -> list[Any]:
        """The values of the model's ranks, the first rank's first. Collective."""
        values = [value]
        for backend in self._backends:
            values = [one for some in _groups.all_gather_json(backend, values) for one in some]
        return values

    def save(self, with_optimizers: bool = True) -> State:
        """What this rank needs beside the framework's checkpoint. Between steps."""
        rank, size = self.rank, self.size
        if self._later:
            return self._later[rank % len(self._later)]
        state: State = {"format": FORMAT, "rank": rank, "size": size, "sync": self.options.sync}
        if self.options.sync:
            state["rounds"] = self.source.state_dict()
            state["own"] = _own.save(self.source.model, self.optimizers if with_optimizers else [])
        elif not self.has_state:
            state["step"] = self._first_step + self._passes()
        else:
            state["exchange"], state["velocities"] = self.source.save()
            state["scales"] = self._scales.save() if self._scales else None
        return state

    def _passes(self) -> int:
        passes: int = self.source.steps if self.is_ddp else self.statistics()["steps"]
        return passes

    def set_step(self, step: int) -> None:
        """Goes on with the random draws of a run that has made so many steps. On all ranks."""
        self._first_step, self._lacks_step = step - self._passes(), False
        for exchange in self.source.exchanges():
            exchange.set_step(step)

    def load_later(self, states: list[State]) -> None:
        """load(), at the next forward pass that needs gradients."""
        self._later = states

    def load(self, states: list[State]) -> None:
        """Restores what save() gave on this rank, or on all ranks. Call it on all."""
        self._later, first = [], states[0]
        if first["format"] > FORMAT:
            raise ValueError("this checkpoint is of a newer Tersum: update Tersum")
        is_same_job = first["size"] == self.size
        if is_same_job and len(states) > 1:
            states = [states[self.rank]]
        if first["sync"] != self.options.sync:
            self.go_on_without(f"it was made with {first['sync'] or 'compressed gradients'}")
        elif self.options.sync and not is_same_job:
            self.go_on_without(f"it is of {first['size']} ranks")
        elif self.options.sync:
            _own.load(self.source.model, self.optimizers, states[0]["own"])
            self.source.load_state_dict(states[0]["rounds"])
        elif "step" in first and self.has_state:
            self.go_on_without("it was made with a compressor that keeps none")
        elif "step" in first:
            self.set_step(first["step"])
        else:
            self.source.load([state["exchange"] for state in states], first["velocities"])
            if self._scales is not None and first["scales"] is not None:
                self._scales.load(first["scales"])

    def warn_of_checkpoint(self, reason: str) -> None:
        """Says that a checkpoint gets no state of Tersum."""
        if self.rank == 0 and self.has_state:
            log.warning("tersum: this checkpoint lacks %s: %s", self._state_in_words(), reason)

    def _state_in_words(self) -> str:
        return "the state of sync()" if self.options.sync else "the residuals of compression"

    def go_on_without(self, reason: str) -> None:
        """Says that a checkpoint brings no state of Tersum. On all ranks.

        If none is needed, the optimizers will say how many steps there have been.
        """
        self._lacks_step = not (self._remembers or self.options.is_dense)
        if self.rank == 0 and self.has_state:
            log.warning("tersum: the run resumes without %s: %s", self._state_in_words(), reason)


def attachment_of(model: Any) -> Attachment | None:
    """What attach() has made for this model."""
    reference = _attachments.get(unwrap_model(model))
    return None if reference is None else reference()


def attach(model: Any, optimizers: Sequence[Any], options: Options) -> Attachment:
    """Sets a wrapped model up, or goes on with one that is. Collective."""
    model = unwrap_model(model)
    if found := attachment_of(model):
        if found.options != options:
            raise ValueError(f"this model has {found.options} already: wrap it anew for {options}")
        found.take(optimizers)
        return found
    made = Attachment(model, optimizers, options)
    _attachments[model] = weakref.ref(made)
    for observer in observers:
        observer(made)
    return made
