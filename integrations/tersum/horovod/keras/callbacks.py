"""Defines Horovod's callbacks for Keras 3 and tf-keras."""

from __future__ import annotations

import pickle
import zlib
from collections.abc import Callable, Collection
from typing import Any

import numpy as np

from tersum._exchange.replicas import WAIVER
from tersum._settings import variable as setting

from .. import _job
from .._basics import not_built
from .._host.replicas import coming_broadcasts
from .._host.sources import source_of
from ..common.process_sets import global_process_set
from ._adapted import adapted_states, set_adapted_states
from ._backend import (
    assign,
    has_sessions,
    keras,
    optimizers_of,
    to_numpy,
    variables_among,
    wait_for_steps,
    weights_of,
)
from ._collectives import broadcast_variables
from ._distributed import Distributed, reducer_of
from ._optimizer import innermost, is_of_class
from ._present import gathered

__all__ = [
    "BestModelCheckpoint",
    "BroadcastGlobalVariablesCallback",
    "LearningRateScheduleCallback",
    "LearningRateWarmupCallback",
    "MetricAverageCallback",
]

BestModelCheckpoint = not_built(
    "BestModelCheckpoint", "Horovod on Spark", "use ModelCheckpoint(save_best_only=True)"
)


class _Callback(keras.callbacks.Callback):
    """A callback that tf-keras accepts even if it derives from that of Keras 3."""

    def _implements_train_batch_hooks(self) -> bool:
        return True

    def _implements_test_batch_hooks(self) -> bool:
        return False

    _implements_predict_batch_hooks = _implements_test_batch_hooks


def state_of(optimizer: Any) -> list[Any]:
    """Returns the variables of an optimizer of any package of Keras, or none for None."""
    variables = getattr(optimizer, "variables", [])
    return list(variables() if callable(variables) else variables)


class BroadcastGlobalVariablesCallback(_Callback):
    """Gives all ranks the weights and the optimizer's state of rank `root_rank`.

    It does so when training begins, together with what preprocessing layers have adapted to, and
    again after the first batch, which may have created variables. It raises an error if the next
    batch changes weights differently on the ranks, because nothing averages their gradients.

    Each rank keeps the random seeds of its layers. With local variables, it also keeps what its
    layers have adapted to, as it does under broadcast_variables(). If a program replaces
    on_batch_end(), only that method broadcasts. If the root rank waits in join(), the lowest of the
    other ranks takes its part.

    local_variables: the variables that each rank keeps for itself.
    device: it has no effect.
    """

    def __init__(
        self,
        root_rank: int,
        device: str = "",
        local_variables: Any = None,
        process_set: Any = global_process_set,
    ) -> None:
        super().__init__()
        self.root_rank, self.process_set = root_rank, process_set
        self.broadcast_done = False
        self._local: set[Any] = set()
        # For the weights that a broadcast has just made equal, their Source.reductions until then.
        self._reductions: dict[Any, int] | None = None
        if hasattr(local_variables, "assign"):
            local_variables = [local_variables]
        for variable in local_variables or ():
            self.register_local_var(variable)

    def register_local_var(self, var: Any) -> None:
        """Leaves a variable to each rank."""
        if not hasattr(var, "assign"):
            raise ValueError(f"local_variables must be variables, and one is {var!r}")
        self._local.add(source_of(var))
        source_of(var).may_differ = True

    def _shared(self, variables: list[Any]) -> list[Any]:
        return [v for v in variables_among(variables) if source_of(v) not in self._local]

    def _groups(self) -> list[list[Any]]:
        """Returns the shared weights, and the state of each optimizer of the model."""
        optimizers = {id(one): one for one in optimizers_of(self.model).values()}.values()
        for optimizer in optimizers:
            if isinstance(optimizer, Distributed):
                self._local |= reducer_of(optimizer).local
        weights = self._shared(weights_of(self.model))
        if self._local:  # Nothing tells which of an optimizer's variables belong to local ones.
            states = [[v for v in state_of(o) if len(v.shape) == 0] for o in optimizers]
            return [weights, *states]
        return [weights, *map(state_of, optimizers)]

    def _root_among(self, present: Collection[int]) -> int:
        has_joined = self.root_rank in self.process_set.ranks and self.root_rank not in present
        return min(present) if has_joined else self.root_rank

    def _broadcast(self, variables: list[Any], present: Collection[int]) -> None:
        """Broadcasts among the ranks that have not joined."""
        if len(present) == self.process_set.size():
            broadcast_variables(variables, self.root_rank, self.process_set)
            return
        root = self._root_among(present)
        arrays = list(map(to_numpy, variables)) if _job.rank() == root else None
        for variable, array in zip(variables, gathered(arrays, self.process_set)[root]):
            assign(variable, array)

    def _share_adapted_states(self) -> None:
        """Gives the ranks that have adapted to other data the state of the root's layers."""
        states = adapted_states(self.model)
        digests = gathered(zlib.crc32(pickle.dumps(states)), self.process_set)
        if len(set(digests.values())) > 1:
            root = self._root_among(digests)
            states = gathered(states if _job.rank() == root else None, self.process_set)[root]
            if digests[_job.rank()] != digests[root]:
                set_adapted_states(self.model, states)

    def on_train_begin(self, logs: Any = None) -> None:
        """Broadcasts what exists on all ranks, so that the first step has the same weights."""
        self.broadcast_done, self._reductions = False, {}
        coming_broadcasts.add(self)
        model = self.model
        is_built = getattr(model.optimizer, "built", None)
        # If only one rank has loaded a checkpoint, the others need a place for its state.
        if any(gathered(is_built, self.process_set).values()) and is_built is False and model.built:
            if hasattr(model.optimizer, "stateless_apply"):
                model.optimizer.build(model.trainable_variables)
        # Horovod broadcasts only there, so a library may register local variables just before.
        own = BroadcastGlobalVariablesCallback.on_batch_end
        if getattr(self.on_batch_end, "__func__", None) is not own:
            return
        groups = self._groups()
        if not any(gathered(bool(self._local), self.process_set).values()):
            self._share_adapted_states()
        counts = gathered([len(group) for group in groups], self.process_set)
        is_complete = [len(set(lengths)) == 1 for lengths in zip(*counts.values())]
        complete = [group if is_so else [] for group, is_so in zip(groups, is_complete)]
        self._broadcast(sum(complete, []), counts)
        self._note_as_equal(complete[0])

    def on_train_end(self, logs: Any = None) -> None:
        """Notes that no broadcast follows, if there was no batch."""
        coming_broadcasts.discard(self)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Calls on_batch_end(), which libraries replace."""
        self.on_batch_end(batch, logs)

    def on_batch_end(self, batch: int, logs: Any = None) -> None:
        """Broadcasts everything after the first batch, and checks the first two batches."""
        if self.broadcast_done and self._reductions is None:
            return
        wait_for_steps()
        coming_broadcasts.discard(self)
        groups = self._groups()
        present = self._check_that_gradients_are_reduced(self._reductions or {})
        self._reductions = None
        if not self.broadcast_done:
            self._broadcast(sum(groups, []), present)
            self._note_as_equal(groups[0])
            self.broadcast_done = True

    def _note_as_equal(self, weights: list[Any]) -> None:
        self._reductions = {source: source.reductions for source in map(source_of, weights)}

    def _check_that_gradients_are_reduced(self, reductions: dict[Any, int]) -> Collection[int]:
        """Raises RuntimeError on all ranks if the last batch has trained a variable locally.

        It returns the ranks that have not joined.
        """
        trainable = self._shared(weights_of(self.model, "trainable_weights"))
        checksums = {
            index: zlib.crc32(to_numpy(variable).tobytes())
            for index, variable in enumerate(trainable)
            if reductions.get(source_of(variable)) == source_of(variable).reductions
        }
        by_rank = gathered(checksums, self.process_set)
        answers = by_rank.values()
        for index in sorted(set.intersection(*map(set, answers))):
            if len({answer[index] for answer in answers}) > 1:
                raise RuntimeError(
                    f"a batch has changed {source_of(trainable[index]).name} differently on "
                    "the ranks, since nothing averages its gradient: pass each optimizer to "
                    "hvd.DistributedOptimizer(), load with hvd.load_model(), or list the variable "
                    "in the callback's local_variables"
                )
        return by_rank


class MetricAverageCallback(_Callback):
    """Gives all ranks each metric of an epoch, as its average over the ranks that have it.

    Put it before the callbacks that read metrics, which then decide alike even if only one rank
    validates. The metrics of a batch stay each rank's own. It raises an error if the ranks'
    learning rates differ, unless TERSUM_CHECK_REPLICAS=0 is set. `device` has no effect.
    """

    def __init__(self, device: str = "", process_set: Any = global_process_set) -> None:
        super().__init__()
        self.process_set = process_set

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Averages `logs` in place."""
        arrays = {name: to_numpy(value) for name, value in (logs or {}).items()}
        own = {name: array for name, array in arrays.items() if array.dtype.kind in "biuf"}
        answers = gathered((own, self._rate()), self.process_set)
        _check_rates({rank: rate for rank, (_, rate) in answers.items()})
        metrics = [part for part, _ in answers.values()]
        for name in dict.fromkeys(name for part in metrics for name in part if logs is not None):
            mean = np.mean([part[name] for part in metrics if name in part], 0, np.float64)
            logs[name] = mean if mean.ndim else float(mean)

    def _rate(self) -> float | None:
        """Returns the learning rate, if callbacks can set it and these ranks must share it."""
        optimizer = getattr(self.model, "optimizer", None)
        if not isinstance(optimizer, Distributed) or setting(WAIVER) == "0":
            return None
        rate: Any = getattr(optimizer, "learning_rate", None)
        is_shared = reducer_of(optimizer).options.process_set.ranks == self.process_set.ranks
        return float(to_numpy(rate)) if is_shared and hasattr(rate, "assign") else None


def _check_rates(rates: dict[int, float | None]) -> None:
    if None in rates.values():
        return
    first = min(rates)
    for rank, rate in rates.items():
        if rate != rates[first]:
            raise RuntimeError(
                f"the learning rate is {rates[first]:g} on rank {first} and {rate:g} on rank "
                f"{rank}, so the replicas diverge: give all ranks the callbacks that set it, and "
                "put MetricAverageCallback before those that read metrics such as val_loss"
            )


def _velocities(optimizer: Any) -> list[Any]:
    """Returns the momentum buffers that contain the learning rate as a factor."""
    if not is_of_class(optimizer, "SGD", "RMSprop"):
        return []
    if hasattr(optimizer, "get_slot"):  # a legacy optimizer
        return [slot for slot in optimizer.weights if slot.name.endswith("/momentum:0")]
    buffers = getattr(optimizer, "momentums", None) or getattr(optimizer, "_momentums", ())
    return [buffer for buffer in buffers if buffer is not None] if optimizer.momentum else []


class LearningRateScheduleCallback(_Callback):
    """Sets the learning rate to initial_lr * multiplier(epoch), from start_epoch until end_epoch.

    multiplier: a function of the epoch, or a number that is applied once for each epoch since
        start_epoch.
    staircase: whether the rate changes only between epochs. Otherwise the epoch has a fraction.
    momentum_correction: scales the momentum buffers of SGD and RMSprop along with the rate.
    steps_per_epoch: it is needed only without `staircase`, if Keras does not know it.
    """

    def __init__(
        self,
        initial_lr: float,
        multiplier: Callable[[float], float] | float,
        start_epoch: int = 0,
        end_epoch: float | None = None,
        staircase: bool = True,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
    ) -> None:
        super().__init__()
        if initial_lr is None:
            raise ValueError("the callback needs initial_lr")
        self.initial_lr, self.multiplier = initial_lr, multiplier
        self.start_epoch, self.end_epoch, self.staircase = start_epoch, end_epoch, staircase
        self.momentum_correction, self.steps_per_epoch = momentum_correction, steps_per_epoch
        self.current_epoch = 0

    def _rate(self) -> float:
        return float(to_numpy(self.model.optimizer.learning_rate))

    def _steps(self) -> int:
        steps = self.steps_per_epoch or self.params.get("steps")
        if not steps:
            raise ValueError(
                f"Keras cannot tell an epoch's length: give {type(self).__name__}() steps_per_epoch"
            )
        return int(steps)

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        """Notes the epoch."""
        self.current_epoch = epoch

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        """Sets the learning rate, if the epoch is one of this callback's."""
        epoch: float = self.current_epoch
        if epoch < self.start_epoch or (self.end_epoch is not None and epoch >= self.end_epoch):
            return
        if self.staircase and batch > 0:
            return
        if not self.staircase:
            epoch += batch / self._steps()
        if callable(self.multiplier):
            rate = self.initial_lr * self.multiplier(epoch)
        else:
            rate = self.initial_lr * self.multiplier ** (epoch - self.start_epoch)
        optimizer, before = innermost(self.model.optimizer), self._rate()
        optimizer.learning_rate = rate
        if self.momentum_correction and before and self._rate() != before:
            for velocity in _velocities(optimizer):
                value = to_numpy(velocity) if has_sessions() else velocity
                assign(velocity, value * (rate / before))

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Adds the learning rate to `logs`, as "lr"."""
        if logs is not None:
            logs["lr"] = self._rate()


class LearningRateWarmupCallback(LearningRateScheduleCallback):
    """Raises the learning rate linearly from initial_lr / size() to initial_lr, in warmup_epochs.

    This is the warm-up of Goyal et al., arXiv 1706.02677. With `verbose`, rank 0 reports its end.
    """

    def __init__(
        self,
        initial_lr: float,
        warmup_epochs: float = 5,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
        verbose: int = 0,
    ) -> None:
        def multiplier(epoch: float) -> float:
            progress = min(1.0, (epoch + 1 / self._steps()) / warmup_epochs)  # after this batch
            return float(1 + progress * (_job.size() - 1)) / int(_job.size())

        super().__init__(
            initial_lr, multiplier, 0, warmup_epochs, False, momentum_correction, steps_per_epoch
        )
        self.verbose = verbose

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Adds the learning rate to `logs`, and reports the end of the warm-up."""
        super().on_epoch_end(epoch, logs)
        if self.verbose and epoch + 1 == self.end_epoch and _job.rank() == 0:
            print(f"\nEpoch {epoch + 1}: the learning rate has warmed up to {self._rate():g}.")
