"""elastic(): training on ranks that are started and killed at any time."""

from __future__ import annotations

import atexit
import math
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch.nn import Module
from torch.utils.data import IterableDataset, default_collate

from ..._elastic import ElasticJob
from .._wrappers import is_data_parallel, parameters_of, unwrap_model, unwrap_optimizer
from .gradients import Gradients
from .replay import Replay
from .signals import Signals
from .state import State
from .steps import Method, Steps
from .sync import Sync

_jobs: list[Job] = []  # until they are closed


class Job:
    """What elastic() gives.

    address: where this process listens, for the `join` of others.
    """

    def __init__(self, state: State, replay: Replay, **options: Any) -> None:
        self._state, self._pid = state, os.getpid()
        self._native = ElasticJob(state.save, state.load, hash_state=self._hash_state, **options)
        self.address = self._native.address
        self._signals = Signals(self._native.abort)
        self._steps = Steps(self._native, state, self._signals, replay)
        self._method: Method | None = None

    @property
    def step(self) -> int:
        """How many steps the job has made."""
        return self._state.place.step

    @property
    def epoch(self) -> int:
        """The pass over the data set that the job is in: 0, 1, ..."""
        return max(0, self._state.place.epoch)

    @property
    def rank(self) -> int:
        """This process's rank in the present step. The oldest member has 0; -1: it is none yet."""
        return self._steps.rank

    @property
    def size(self) -> int:
        """Among how many ranks the present step's samples were divided."""
        return len(self._steps.members)

    def _hash_state(self) -> int:
        assert self._method is not None
        return self._method.hash_state()

    def _choose(self, make: Callable[[], Any]) -> Any:
        if self._method is not None:
            raise ValueError(
                "an elastic job takes one call of compress() or sync(), before job.batches()"
            )
        self._method = make()
        return self._method

    def _compress(self, compressor: str, rules: str, check_every: int | None) -> None:
        self._choose(lambda: Gradients(self._steps, compressor, rules, check_every))

    def _sync(self, optimizers: list[Any], method: str) -> Any:
        if set(optimizers) != set(self._state.optimizers):
            raise ValueError("sync() needs the optimizers that elastic() has got")
        return self._choose(lambda: Sync(self._steps, method))

    def batches(
        self,
        dataset: Any,
        batch_size: int,
        *,
        epochs: int = 1,
        shuffle: bool = True,
        seed: int = 0,
        collate_fn: Callable[[list[Any]], Any] = default_collate,
    ) -> Iterator[Any]:
        """This rank's batches. In each pass the job trains on every sample once.

        Each batch needs one backward pass and one optimizer step. The first call joins the job. A
        newcomer's calls yield nothing until it has made as many as the members.

        dataset: has len() and takes indices; the same on all ranks.
        batch_size: of each rank. The last two batches of a pass may be smaller.
        epochs: passes over the data set.
        shuffle, seed: each pass has an order of its own, which depends on these alone.
        collate_fn: makes a batch of a list of samples.
        """
        if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__"):
            raise ValueError(
                f"batches() deals samples by index, which {type(dataset).__name__} does not take: "
                "give it a data set with len() and []"
            )
        sizes = {"batch_size": batch_size, "epochs": epochs, "len(dataset)": len(dataset)}
        for name, value in sizes.items():
            if not (isinstance(value, int) and value > 0):
                raise ValueError(f"{name} is {value!r}: it must be a positive whole number")
        if not isinstance(seed, int):
            raise ValueError(f"seed is {seed!r}: all ranks need the same whole number")
        if self not in _jobs:
            raise RuntimeError("this rank has left the elastic job")
        if self._method is None:
            self._compress("", "", None)
        assert self._method is not None
        self._state.complete()
        return self._batches(
            self._method, _Samples(dataset, bool(shuffle), seed, collate_fn), batch_size, epochs
        )

    def _batches(
        self, method: Method, samples: _Samples, batch_size: int, epochs: int
    ) -> Iterator[Any]:
        steps, order = (
            self._steps,
            (len(samples.dataset), batch_size, samples.shuffle, samples.seed),
        )
        try:
            for positions in steps.deal(method, order, epochs):
                batch = samples.batch(self.epoch, positions)
                steps.is_in_batch = True
                yield batch
                steps.is_in_batch = False
        except SystemExit:
            self.close()
            raise
        finally:
            steps.is_in_batch = False

    def no_sync(self) -> AbstractContextManager[None]:
        """Backward passes inside it only accumulate: for all parts of a batch but the last."""
        return self._method.no_sync() if isinstance(self._method, Gradients) else nullcontext()

    def close(self) -> None:
        """Leaves the job, and hands this rank's residuals to one that stays.

        The end of the program does the same. Afterwards this process trains its own model.
        """
        if self not in _jobs:
            return
        _jobs.remove(self)
        try:
            self._signals.wait(self._native.leave)
        finally:
            self._signals.restore()
            if self._method is not None:
                self._method.remove_hooks()
        self._signals.obey()


class _Samples:
    """A data set in the order of each pass."""

    def __init__(
        self, dataset: Any, shuffle: bool, seed: int, collate: Callable[[list[Any]], Any]
    ) -> None:
        self.dataset, self.shuffle, self.seed, self._collate = dataset, shuffle, seed, collate
        self._epoch, self._order = -1, torch.empty(0, device="cpu")

    def batch(self, epoch: int, positions: list[int]) -> Any:
        if self.shuffle and epoch != self._epoch:
            generator = torch.Generator().manual_seed(hash((self.seed, epoch)) % 2**63)
            self._order = torch.randperm(len(self.dataset), generator=generator, device="cpu")
            self._epoch = epoch
        indices = self._order[positions].tolist() if self.shuffle else positions
        return self._collate([self.dataset[index] for index in indices])


def job_of(model: Any) -> Job | None:
    """The open job of a model, or of one that torch.compile() has wrapped."""
    inner = getattr(model, "_orig_mod", model)
    return next((job for job in _jobs if job._state.model is inner), None)


@atexit.register
def _leave_all() -> None:
    for job in [job for job in _jobs if job._pid == os.getpid()]:
        if hasattr(sys, "last_value"):  # the program has failed, and the others need not wait
            job._native.close()
        else:
            job.close()


def elastic(
    model: Module,
    optimizer: Any,
    *,
    min_ranks: int = 1,
    listen: str = "",
    join: str | Sequence[str] = "",
    state: Mapping[str, Any] | None = None,
    grace: float = 0,
    update: Callable[[], object] | None = None,
) -> Job:
    """Makes this process a rank of a job whose ranks may be started and killed at any time.

    It needs no process group. Call compress() or sync() next, if at all, and then train on
    job.batches(). Newcomers get the model, the optimizer and its schedulers from the members.

    model: whole on each rank, and not wrapped in DistributedDataParallel.
    optimizer: one, or a list.
    min_ranks: with fewer the job waits for more.
    listen: "host:port" of this process; empty: a free port.
    join: addresses of members; empty: TERSUM_ROOT. A process that has neither founds a new job. So
        does rank 0 of a launcher, and its other ranks join that one.
    state: by name, what else newcomers need: objects with state_dict() and load_state_dict().
    grace: seconds. When half of the ranks have waited so long, a step or a sync round goes on
        without the others, whose gradients count later. 0: it waits for all.
    update: what the loop does after its backward pass, if that is more than stepping optimizers
        and schedulers. A rank calls it for the steps that it has missed, but not with sync().
    """
    if not (isinstance(grace, (int, float)) and 0 <= grace < 1e9):
        raise ValueError(f"grace is {grace!r}: it must be a number of seconds, 0 or more")
    if update is not None and not callable(update):
        raise ValueError(f"update is {update!r}: it must be a function without arguments")
    model = getattr(model, "_orig_mod", model)
    if is_data_parallel(unwrap_model(model)):
        raise ValueError(
            f"elastic() averages by itself, and this {type(model).__name__} is tied to a fixed "
            "group of ranks: give it the plain model, without DDP or FSDP"
        )
    if job_of(model):
        raise ValueError("elastic() has been called for this model: close() that job first")
    given = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
    optimizers = list(dict.fromkeys(unwrap_optimizer(one) for one in given))
    trained = {parameter for one in optimizers for parameter in parameters_of(one)}
    if not trained or not trained <= set(model.parameters()):
        raise ValueError("elastic() needs an optimizer whose parameters are all in the model")
    addresses = join if isinstance(join, str) else ",".join(join)
    shared = State(model, optimizers, dict(state or {}))
    options = {"listen": listen, "join": addresses, "min_ranks": min_ranks}
    _jobs.append(Job(shared, Replay(shared, update), grace_ms=math.ceil(1000 * grace), **options))
    return _jobs[-1]
