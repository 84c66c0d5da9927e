"""What a newcomer gets from the members."""

from __future__ import annotations

import dataclasses
import gc
import io
import pickle
from typing import Any

import torch
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ..._dealer import Dealer


@dataclasses.dataclass
class Place:
    """Where the job is in its data."""

    step: int = 0
    call: int = 0  # of batches()
    epoch: int = -1
    last_epoch: int = -1  # of that call
    batch_schedulers: list[str] = dataclasses.field(default_factory=list)  # step for each batch


def _to_bytes(state: dict[str, Any]) -> bytes:
    file = io.BytesIO()
    torch.save(state, file)
    return file.getvalue()


def _from_bytes(saved: bytes) -> Any:
    """They come from the network, so they may hold no code."""
    return torch.load(io.BytesIO(saved), map_location="cpu", weights_only=True)


def _schedulers_of(optimizers: list[Optimizer]) -> list[Any]:
    """An optimizer does not know them. Those inside another one are left out."""
    kinds = LRScheduler, ReduceLROnPlateau
    found = [
        one
        for one in gc.get_objects()
        if issubclass(type(one), kinds) and getattr(one, "optimizer", None) in optimizers
    ]
    inner = [part for one in found for part in getattr(one, "_schedulers", ())]
    return [one for one in found if one not in inner]


class State:
    """Model, optimizers, further objects, and the place in the data."""

    def __init__(self, model: Module, optimizers: list[Optimizer], others: dict[str, Any]) -> None:
        for name, one in others.items():
            if not (hasattr(one, "state_dict") and hasattr(one, "load_state_dict")):
                raise ValueError(f"state[{name!r}] needs state_dict() and load_state_dict()")
        self.model, self.optimizers, self.others = model, optimizers, others
        self.place, self.dealer = Place(), Dealer()
        self.calls = 0  # of batches(), in this process
        self.for_later: bytes | None = (
            None  # the job is in a call that this process has yet to make
        )
        self._is_complete = False

    def complete(self) -> None:
        """Adds the schedulers, and refuses what a newcomer could not load."""
        if self._is_complete:
            return
        gc.collect()
        for scheduler in _schedulers_of(self.optimizers):
            if any(scheduler is one for one in self.others.values()):
                continue
            kind = type(scheduler).__name__
            name = f"{kind} of optimizer {self.optimizers.index(scheduler.optimizer)}"
            if self.others.setdefault(name, scheduler) is not scheduler:
                raise ValueError(f"there are two of {name}: name them in elastic(state={{...}})")
        for name, one in self.others.items():
            try:
                _from_bytes(_to_bytes({name: one.state_dict()}))
            except (pickle.PickleError, AttributeError, TypeError) as error:
                raise ValueError(
                    f"newcomers could not load the state of {name}: it may hold only what "
                    "torch.load(weights_only=True) takes"
                ) from error
        self._is_complete = True

    def wait_for_gpus(self) -> None:
        """This thread may have other streams than the program's."""
        for device in {parameter.device for parameter in self.model.parameters()}:
            if device.type != "cpu":
                # Else PyTorch 2.11 returns to a new thread's GPU 0, and makes a context there.
                torch.accelerator.set_device_index(device)
                torch.accelerator.synchronize(device)

    def save(self) -> bytes:
        """Between two steps."""
        self.wait_for_gpus()
        return _to_bytes(
            {
                "place": dataclasses.asdict(self.place),
                "left": self.dealer.left,
                "model": self.model.state_dict(),
                "optimizers": [optimizer.state_dict() for optimizer in self.optimizers],
                "others": {name: self.others[name].state_dict() for name in sorted(self.others)},
            }
        )

    def load(self, saved: bytes) -> None:
        """Restores what save() gave on a member."""
        state = _from_bytes(saved)
        theirs = len(state["optimizers"]), sorted(state["others"])
        if theirs != (own := (len(self.optimizers), sorted(self.others))):
            raise ValueError(
                f"the job's ranks have {theirs[0]} optimizers and the state {theirs[1]}; this one "
                f"has {own[0]} and {own[1]}: run the same program on all ranks"
            )
        self.wait_for_gpus()
        self.model.load_state_dict(state["model"])
        for optimizer, part in zip(self.optimizers, state["optimizers"]):
            optimizer.load_state_dict(part)
        for name, part in state["others"].items():
            self.others[name].load_state_dict(part)
        self.model.zero_grad()
        self.wait_for_gpus()
        self.place, self.dealer = Place(**state["place"]), Dealer(state["left"])
        self.for_later = saved if self.place.call > self.calls else None
