"""Runs one rank's side of a training run."""

from __future__ import annotations

import functools
import os
import random
import re
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import tersum.torch

from ._checkpoints import Checkpoints
from ._meters import Link, Memory, seconds
from ._methods import DENSE_ADAMW, DENSE_MUON, Method, Run, Training, demo_arguments
from ._task import Evaluator, Task, to_device

TESTS = 20  # evaluations in each run
WARM_UP = 0.05  # the fraction of the steps in which the learning rate rises
WEIGHT_DECAY = 0.1
AVERAGES_GRADIENTS = re.compile(r"^\s*(bsp|postlocal)|warmup\s*=")  # matches specs of sync methods


def schedule(step: int, steps: int) -> float:
    """Returns the learning rate's factor at `step` of `steps`, counted from 0.

    It rises linearly to 1 in the first 5 % of the steps, and then falls linearly towards 0.
    """
    return min((step + 1) / (WARM_UP * steps), (1 - step / steps) / (1 - WARM_UP), 1)


class Replica:
    """One rank's model and optimizer, set up for a training method as a user's program would."""

    def __init__(self, model: nn.Module, method: Method, group: Any) -> None:
        """Creates the optimizer, and applies `method` over the process group `group`.

        This is a collective call. Afterwards `wrapped` is the module to train, which is DDP for a
        compressor. statistics() returns Tersum's counters, and finish() averages the weights a last
        time for a method of sync(). Raises ValueError if the method is refused.
        """
        self.model = self.wrapped = model
        self._method = method
        self.optimizer = self._optimizer(method, group)
        self._parts: dict[str, tuple[Callable[[], Any], Callable[[Any], Any]]] = {
            "model": (model.state_dict, model.load_state_dict),
            "optimizer": (self.optimizer.state_dict, self.optimizer.load_state_dict),
        }
        self.finish: Callable[[], None] = lambda: None
        self.statistics: Callable[[], dict[str, int]]
        if method.kind == "compressor":
            self.wrapped = ddp = DistributedDataParallel(model, process_group=group)
            tersum.torch.compress(ddp, method.spec, optimizer=self.optimizer)
            self.statistics = functools.partial(tersum.torch.statistics, ddp)
            self._parts["exchange"] = (
                functools.partial(tersum.torch.state_dict, ddp),
                functools.partial(tersum.torch.load_state_dict, ddp),
            )
        elif method.kind == "sync":
            sync = tersum.torch.sync(model, self.optimizer, method.spec, group)
            self.statistics, self.finish = sync.statistics, sync.average
            self._parts["sync"] = (sync.state_dict, sync.load_state_dict)
        else:
            self.statistics = self.optimizer.statistics

    def _optimizer(self, method: Method, group: Any) -> Any:
        """Creates the method's optimizer: MuonAdamW, DeMo over `group`, or AdamW."""
        if method.optimizer == "muon":
            return tersum.torch.MuonAdamW(self.model, weight_decay=WEIGHT_DECAY)
        if method.optimizer == "demo":
            arguments = demo_arguments(method.spec)
            return tersum.torch.DeMo(
                self.model, lr=1e-3, weight_decay=WEIGHT_DECAY, group=group, **arguments
            )
        parameters = [p for p in self.model.parameters() if p.requires_grad]
        is_fused = all(p.device.type in ("cpu", "cuda") for p in parameters)
        return torch.optim.AdamW(
            parameters, betas=(0.9, 0.95), weight_decay=WEIGHT_DECAY, fused=is_fused
        )

    def has_synchronized(self) -> bool:
        """Returns whether this object's steps have exchanged gradients or had a sync round."""
        if self._method.kind != "sync" or AVERAGES_GRADIENTS.search(self._method.spec):
            return True
        return self.statistics()["meetings"] > 0

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's state of model, optimizer and Tersum, for load_state_dict()."""
        return {name: save() for name, (save, _) in self._parts.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores what state_dict() returned on this rank, with the same method."""
        for name, (_, load) in self._parts.items():
            load(state[name])


class Trainer:
    """One rank's side of a series of training runs, whose loss, bytes, time and memory it measures.

    Each run gets a new process group, whose sockets carry nothing else.
    """

    def __init__(self, task: Task, device: torch.device, steps: int) -> None:
        """Prepares to train `task` on `device` for `steps` steps in each run."""
        self._task, self._device, self._steps = task, device, steps
        self._evaluator = Evaluator(task, device)

    def warm_up(self) -> None:
        """Trains and evaluates throwaway models for two steps. This is a collective call.

        So no method is charged for the time and memory of what PyTorch loads on first use.
        """
        group = dist.new_group(backend="tersum")
        for method in (DENSE_ADAMW, DENSE_MUON):
            replica = Replica(self._task.model().to(self._device), method, group)
            for step in range(2):
                self._step(replica, Training(method, dist.get_world_size(), 0, 0.0), step)
        self._evaluator.take_average(replica.model)
        self._evaluator.loss("test")
        torch.save(replica.state_dict(), os.devnull)
        dist.destroy_process_group(group)

    def train(
        self, training: Training, checkpoints: Checkpoints, report: Callable[[float], None]
    ) -> Run:
        """Trains a new model, or resumes from `checkpoints`. This is a collective call.

        It returns the results, which are equal on all ranks. They are those of _run(), and two
        averages over the ranks: host_bytes, the growth of malloc's memory, and device_bytes, the
        peak growth of PyTorch's GPU memory. If setting up the method raises ValueError, or the run
        ends before the ranks have synchronized, the result is only {"error": message}.

        report: is called with the progress, from 0 to 1.
        """
        link = Link()
        group = dist.new_group(backend="tersum")
        memory = Memory(self._device)
        torch.manual_seed(training.seed)
        model = self._task.model().to(self._device)
        result: Run
        try:
            replica = Replica(model, training.method, group)
        except ValueError as error:  # all ranks raise the same error
            result = {"error": str(error).splitlines()[0]}
        else:
            result = self._run(replica, training, checkpoints, report, link)
            sizes = _mean_of_ranks([memory.host_bytes(), memory.device_bytes()])
            result.update(host_bytes=round(sizes[0]), device_bytes=round(sizes[1]))
            # A run without a round says nothing of the method, and would seem to save all bytes.
            if result.pop("is_apart") and result["validation"] is not None:
                result = {"error": "ended before its first sync round; use more `--steps`"}
            replica.finish()
        dist.barrier()
        dist.destroy_process_group(group)
        return result

    def _run(
        self,
        replica: Replica,
        training: Training,
        checkpoints: Checkpoints,
        report: Callable[[float], None],
        link: Link,
    ) -> Run:
        """Trains from the last checkpoint, if any, to the end or until the test loss is not finite.

        This is a collective call. It evaluates at up to 20 evenly spaced steps. After each finite
        loss it saves a checkpoint if one is due and steps remain, and calls `report` with the
        fraction of the steps that are done. The result has these keys:

        progress: the pairs [step, test loss]. A loss that is not finite is None.
        validation: the final validation loss, or None if that is not finite.
        step_ms, payload_bytes, link_bytes: the time, the bytes by Tersum's count, and the bytes by
            the count of `link`, each for an average step and rank.
        parameters: the model's parameter count.
        is_apart: whether the ranks have never synchronized, before or after a checkpoint.
        """

        def counters() -> torch.Tensor:
            """Returns the bytes that this rank has sent, by Tersum's count and by the kernel's."""
            sent = [replica.statistics()["sent_bytes"], link.sent_bytes()]
            return torch.tensor(sent, dtype=torch.float64)

        first = {"step": 0, "progress": [], "seconds": 0.0, "sent": 0, "is_apart": True}
        state: dict[str, Any] = {"is_apart": False, **(checkpoints.load() or first)}
        if state["step"]:
            replica.load_state_dict(state.pop("replica"))
        dist.barrier()
        start = counters() - state["sent"]
        ends = sorted({self._steps * test // TESTS for test in range(1, TESTS + 1)})
        for end in (end for end in ends if end > state["step"]):
            begin = seconds(self._device)
            for step in range(state["step"], end):
                self._step(replica, training, step)
            state.update(step=end, seconds=state["seconds"] + seconds(self._device) - begin)
            self._evaluator.take_average(replica.model)
            loss = self._evaluator.loss("test")
            state["progress"].append([end, loss])
            state["sent"] = counters() - start
            state["is_apart"] = state["is_apart"] and not replica.has_synchronized()
            if loss is None:
                break
            if end < self._steps and checkpoints.is_due():
                checkpoints.save(end, {**state, "replica": replica.state_dict()})
            report(end / self._steps)
        totals = _mean_of_ranks([1000 * state["seconds"], *state["sent"].tolist()])
        step_ms, payload_bytes, link_bytes = (total / state["step"] for total in totals)
        return {
            "progress": state["progress"],
            "validation": self._evaluator.loss("validation"),
            "step_ms": round(step_ms, 3),
            "payload_bytes": round(payload_bytes, 1),
            "link_bytes": round(link_bytes, 1),
            "parameters": self._evaluator.parameters,
            "is_apart": state["is_apart"],
        }

    def _step(self, replica: Replica, training: Training, step: int) -> None:
        """Runs forward pass, backward pass and optimizer for step number `step`, on all ranks.

        It sets the scheduled learning rate. It also seeds the batch and PyTorch's global generators
        from seed, rank and step, so checkpoints need no RNG state.
        """
        seeds = random.Random(f"{training.seed} {dist.get_rank()} {step}")
        batch = self._task.batch(torch.Generator().manual_seed(seeds.getrandbits(63)))
        torch.default_generator.manual_seed(seeds.getrandbits(63))
        if self._device.type == "cuda":
            torch.cuda.manual_seed(seeds.getrandbits(63))
        for group in replica.optimizer.param_groups:
            group["lr"] = training.rate * schedule(step, self._steps)
        replica.optimizer.zero_grad()
        self._task.loss(replica.wrapped, to_device(batch, self._device)).backward()
        replica.optimizer.step()


def _mean_of_ranks(numbers: list[float]) -> list[float]:
    """Returns the mean of each number over all ranks. This is a collective call."""
    total = torch.tensor(numbers, dtype=torch.float64)
    dist.all_reduce(total)
    return [number / dist.get_world_size() for number in total.tolist()]
