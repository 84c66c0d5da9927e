"""Holds the training state of an elastic job, which the members send to a rank that joins."""

from __future__ import annotations

import dataclasses
import gc
from collections.abc import Callable
from typing import Any

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ..._elastic.assigner import Assigner
from ..._names import renamed
from .member import Member
from .packing import require_portable
from .signals import on_temporary_thread
from .transfer import CPU, Incoming, Outgoing

VELOCITIES = "velocities"  # their key in State.method_state


@dataclasses.dataclass
class Progress:
    """An elastic job's position in its data and its loop. Checkpoints store the field names."""

    step: int = 0
    call: int = 0  # the number of the current call of batches()
    is_in_call: bool = False  # whether that call is still running
    epoch: int = -1
    first_epoch: int = 0  # of that call
    last_epoch: int = -1
    order: tuple[int, ...] = ()  # of this epoch: the number of samples, shuffle and seed
    last_step: int = 0  # the total of the current call of steps(), or 0 if there is none
    batch_schedulers: list[str] = dataclasses.field(default_factory=list)  # stepped per batch
    accumulated: int = 0  # batches whose gradients wait for an update
    waits_until: int = 0  # before this step none may be replayed, as the loop has accumulated
    resumes: dict[str, Any] | None = None  # from a checkpoint, whose parts are not yet assigned


def _found_on_the_heap(optimizers: list[Optimizer]) -> tuple[list[Any], list[GradScaler]]:
    """Searches all live objects for these optimizers' schedulers, and for enabled GradScalers.

    Returns the two lists, without schedulers that are inside another, as in a SequentialLR. It runs
    the garbage collector first.

    An optimizer knows neither, programs make them before elastic(), and a joining rank needs them
    before any has stepped, so no hook sees them.
    """
    gc.collect()
    kinds = LRScheduler, ReduceLROnPlateau, GradScaler
    found: list[Any] = [one for one in gc.get_objects() if issubclass(type(one), kinds)]
    scalers = [one for one in found if isinstance(one, GradScaler) and one.is_enabled()]
    schedulers = [one for one in found if getattr(one, "optimizer", None) in optimizers]
    inner = [part for one in schedulers for part in getattr(one, "_schedulers", ())]
    return [one for one in schedulers if one not in inner], scalers


class State:
    """What a rank that joins an elastic job receives: model, optimizers, data position and more."""

    def __init__(self, member: Member, optimizers: list[Optimizer], others: dict[str, Any]) -> None:
        """Bundles the model of `member`, its optimizers and `others`, at step 0.

        `others` has further objects by name, such as schedulers. Raises ValueError if one of them
        lacks state_dict() or load_state_dict().
        """
        for name, one in others.items():
            if not (hasattr(one, "state_dict") and hasattr(one, "load_state_dict")):
                raise ValueError(f"state[{name!r}] needs state_dict() and load_state_dict()")
        self.member, self.model = member, member.model
        self.optimizers, self.others = optimizers, others
        self.method_state: dict[str, Any] = {}  # the stateful objects of compress() or sync()
        self.progress, self.assigner = Progress(), Assigner()
        self.held: dict[str, torch.Tensor] = {}  # results that wait for their parameter's next use
        self.calls = 0  # how often this process has called batches()
        self.last_step = 0  # the total of this process's current call of steps(), or 0
        self.deferred: memoryview | None = None  # state to reload once this rank's loop catches up
        self._is_complete = False

    @property
    def scaler(self) -> GradScaler | None:
        """The enabled GradScaler that was given or that find_objects() has found, or None."""
        scalers = [one for one in self.others.values() if isinstance(one, GradScaler)]
        return next((one for one in scalers if one.is_enabled()), None)

    def find_objects(self) -> None:
        """Finds the optimizers' schedulers and the GradScaler, and adds them to `others`, once.

        A GradScaler is added only if none was given, and the process has exactly one that is
        enabled. Raises ValueError if an optimizer has two unnamed schedulers of one class, or if a
        joining rank could not load some object's state.
        """
        if self._is_complete:
            return
        schedulers, scalers = _found_on_the_heap(self.optimizers)
        for scheduler in schedulers:
            if any(scheduler is one for one in self.others.values()):
                continue
            kind = type(scheduler).__name__
            name = f"{kind} of optimizer {self.optimizers.index(scheduler.optimizer)}"
            if self.others.setdefault(name, scheduler) is not scheduler:
                raise ValueError(f"more than one {name}: name each in elastic(state={{...}})")
        if self.scaler is None and len(scalers) == 1:
            self.others["GradScaler"] = scalers[0]
        self.require_portable()
        self._is_complete = True

    def require_portable(self) -> None:
        """Raises ValueError naming any object whose state a joining rank could not load."""
        optimizers = {f"the optimizer {type(one).__name__}": one for one in self.optimizers}
        for name, one in {"the model": self.model, **optimizers, **self.others}.items():
            require_portable(name, one.state_dict)

    def wait_for_gpus(self) -> None:
        """Waits until the model's GPUs have finished the work on all their streams.

        It leaves one of these GPUs as the calling thread's current device.
        """
        for device in {parameter.device for parameter in self.model.parameters()}:
            if device.type != "cpu":
                # Else PyTorch 2.11 returns to a new thread's GPU 0, and makes a context there.
                torch.accelerator.set_device_index(device)
                torch.accelerator.synchronize(device)

    def accumulated_gradients(self, progress: Progress) -> dict[str, torch.Tensor]:
        """Returns, by name, the gradients that wait for the next optimizer step, without copying.

        The result is empty if `progress` says that no batches have been accumulated.
        """
        named = self.model.named_parameters() if progress.accumulated else ()
        return {name: one.grad for name, one in named if one.grad is not None}

    def set_gradients(self, gradients: dict[str, torch.Tensor]) -> None:
        """Restores a result of accumulated_gradients(), and sets all other gradients to None."""
        gradients = renamed(gradients, dict(self.model.named_parameters()))
        for name, one in self.model.named_parameters():
            one.grad = gradients[name].to(one.device) if name in gradients else None

    def program_state(self) -> dict[str, Any]:
        """Returns the state dicts of the model, the optimizers and the program's other objects."""
        return {
            "model": self.model.state_dict(),
            "optimizers": [optimizer.state_dict() for optimizer in self.optimizers],
            "others": {name: self.others[name].state_dict() for name in sorted(self.others)},
        }

    def load_program_state(self, state: dict[str, Any]) -> None:
        """Loads a result of program_state() into the model, the optimizers and the other objects.

        Raises ValueError first if the number of optimizers or the other objects' names differ.
        """
        theirs = len(state["optimizers"]), sorted(state["others"])
        if theirs != (own := (len(self.optimizers), sorted(self.others))):
            raise ValueError(
                f"the job has {theirs[0]} optimizers and the stateful objects {theirs[1]}, but "
                f"this rank has {own[0]} and {own[1]}: run the same program on all ranks"
            )
        self.model.load_state_dict(state["model"])
        for optimizer, part in zip(self.optimizers, state["optimizers"]):
            optimizer.load_state_dict(part)
        for name, part in state["others"].items():
            self.others[name].load_state_dict(part)

    def save(self) -> tuple[int, Callable[[memoryview], None]]:
        """Prepares the state for a joining rank. Returns its size in bytes, and a writing function.

        That function takes a zeroed buffer of this size, which load() can then read. The state must
        not change between the two calls. Under DDP, only the first rank includes the state that all
        ranks share.
        """
        self.wait_for_gpus()
        state = {"method": {name: one.state_dict() for name, one in self.method_state.items()}}
        if not self.member.is_ddp or self.member.rank == 0:
            state["whole"] = {
                "place": dataclasses.asdict(self.progress),
                "held": self.held,
                "left": self.assigner.left,
                **self.program_state(),
                "gradients": self.accumulated_gradients(self.progress),
            }
        outgoing = Outgoing(state)

        def write(memory: memoryview) -> None:
            """Waits for the GPUs, and copies the state into the zeroed buffer `memory`."""
            self.wait_for_gpus()
            outgoing.write(memory)

        return outgoing.size, on_temporary_thread(write)

    def _receive(self, incoming: Incoming) -> dict[str, Any]:
        """Reads the state that another member sent, and returns it for load() to apply.

        It already overwrites the tensors of the model and of other modules, where shape and dtype
        match. Optimizer state and gradients from a GPU go straight to the model's device, if it has
        only one. It is collective if `incoming` reads from the first rank.
        """
        devices = {parameter.device for parameter in self.model.parameters()}
        device = devices.pop() if len(devices) == 1 else CPU

        def for_owner(owner: Any, part: Any) -> Any:
            """Returns `part`, the received state dict of `owner`, with its tensors read.

            If `owner` is a module, its own tensors are overwritten and used where they fit.
            """
            if not (isinstance(owner, torch.nn.Module) and isinstance(part, dict)):
                return incoming.restore(part)
            own = owner.state_dict()
            for name, value in part.items():  # the dictionary keeps its metadata
                part[name] = incoming.restore(value, into=own.get(name))
            return part

        whole = incoming.outline["whole"]
        others = whole["others"].items()
        return {
            "model": for_owner(self.model, whole["model"]),
            "others": {name: for_owner(self.others.get(name), part) for name, part in others},
            **{key: incoming.restore(whole[key], device) for key in ("optimizers", "gradients")},
            **{key: incoming.restore(whole[key]) for key in ("place", "held", "left")},
        }

    def load(self, saved: memoryview) -> None:
        """Replaces the whole state by the buffer that another member has written through save().

        It is collective over the ranks of this model. If the job is already in a later call of
        batches() or steps() than this process, a copy is kept in `deferred`, to be loaded again
        when the program gets there. Raises ValueError if the sender has other optimizers or
        objects.
        """
        self.wait_for_gpus()
        own = Incoming(saved, self.member, from_first_rank=False)
        method = own.restore(own.outline["method"])
        is_shared = self.member.is_ddp and self.member.size > 1
        state = self._receive(Incoming(saved, self.member, is_shared))
        self.load_program_state(state)
        for name, one in self.method_state.items():
            if name in method:
                one.load_state_dict(method[name])
        self.held = state["held"]
        self.set_gradients(state["gradients"])
        self.wait_for_gpus()
        progress = self.progress = Progress(**state["place"])
        self.assigner = Assigner(state["left"])
        is_past = progress.last_step != self.last_step and 0 < self.last_step <= progress.step
        if progress.call <= self.calls and not is_past:
            self.deferred = None
        elif saved is not self.deferred:
            self.deferred = memoryview(bytearray(saved))  # the library frees its own memory
