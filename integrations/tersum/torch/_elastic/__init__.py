"""elastic(): training on ranks that are started and killed at any time."""

from __future__ import annotations

import atexit
import contextlib
import math
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import torch
from torch.nn import Module
from torch.utils.data import IterableDataset, default_collate

from ..._elastic import ElasticJob
from .._wrappers import parameters_of, unwrap_model, unwrap_optimizer
from .checkpoints import Checkpoints
from .data import Loader, Samples
from .gradients import Gradients
from .member import Member
from .replay import Replay
from .signals import Signals, on_brief_thread
from .state import State
from .steps import Method, Steps

_Method = TypeVar("_Method", bound=Method)
_NO_DEMO = (
    "DeMo needs a fixed group of ranks, and elastic() has none: give the elastic job another "
    "optimizer, and compress() or sync()"
)
_jobs: list[Job] = []  # until they are closed


class Job:
    """What elastic() gives.

    address: where this process, or the first rank of its member, listens: for the `join` of others.
    """

    def __init__(self, state: State, replay: Replay, **options: Any) -> None:
        self._state, self._pid = state, os.getpid()
        self._member = state.member
        ranks = self._member.backends[0].communicator if self._member.backends else None
        save, load = on_brief_thread(state.save), on_brief_thread(state.load)
        self._native = ElasticJob(save, load, hash_state=self._hash_state, member=ranks, **options)
        self.address = self._native.address
        self._signals = Signals(self._native.abort)
        self._steps = Steps(self._native, state, self._signals, replay)
        self._checkpoints = Checkpoints(self._steps)
        self._method: Method | None = None
        self._reducer: Any = None  # what compress() has returned
        self._loop: object = None  # the latest one

    @property
    def step(self) -> int:
        """How many steps the job has made."""
        return self._state.place.step

    @property
    def epoch(self) -> int:
        """The pass over the data that the job is in, or goes on with after a load: 0, 1, ..."""
        return max(0, self._state.place.epoch + self._checkpoints.is_before_pass)

    @property
    def rank(self) -> int:
        """This process's rank in the present step. The oldest member has 0; -1: it is none yet."""
        return -1 if self.member < 0 else self.member * self._member.size + self._member.rank

    @property
    def size(self) -> int:
        """Among how many ranks the present step's samples were divided."""
        return self.members * self._member.size

    @property
    def member(self) -> int:
        """As `rank`, but the ranks of a DDP or FSDP count as one."""
        return self._steps.index

    @property
    def members(self) -> int:
        """As `size`, but the ranks of a DDP or FSDP count as one."""
        return len(self._steps.members)

    def _hash_state(self) -> int:
        assert self._method is not None
        is_sharded, hash_state = self._member.is_sharded, self._method.hash_state
        return on_brief_thread(hash_state)() if is_sharded else hash_state()

    def _choose(self, make: Callable[[Steps], _Method]) -> _Method:
        if self._method is not None:
            raise ValueError(
                "an elastic job takes one call of compress() or sync(): make it before the first "
                "call of job.batches() or job.steps()"
            )
        self._method = method = make(self._steps)
        return method

    def _statistics(self) -> dict[str, int]:
        """What tersum.torch.statistics() gives.

        The job does not know its ranks' hosts, so the same share of dense_bytes counts for the link
        as of sent_bytes.
        """
        counters = self._native.statistics()
        dense = self._method.dense_bytes if self._method else 0
        link = dense * counters["link_sent_bytes"] // max(1, counters["sent_bytes"])
        return {**counters, "dense_bytes": dense, "bypassed_bytes": 0, "link_dense_bytes": link}

    def _ready(self) -> Method:
        """For a loop."""
        if self not in _jobs:
            raise RuntimeError("this rank has left the elastic job")
        if self._method is None:
            from .._gradients import compress  # which imports this module

            compress(self._state.model)
        assert self._method is not None
        self._state.complete()
        return self._method

    @contextlib.contextmanager
    def _looping(self) -> Iterator[None]:
        self._loop = loop = object()
        self._steps.is_in_batch = False
        try:
            self._checkpoints.prepare()
            yield
        except SystemExit:
            self.close()
            raise
        finally:
            if self._loop is loop:  # one that the program has left may be collected much later
                self._steps.is_in_batch = False

    def batches(
        self,
        dataset: Any,
        batch_size: int,
        *,
        epochs: int = 1,
        shuffle: bool = True,
        seed: int = 0,
        collate_fn: Callable[[list[Any]], Any] = default_collate,
        num_workers: int = 0,
        pin_memory: bool = False,
        prefetch_factor: int | None = None,
        worker_init_fn: Callable[[int], object] | None = None,
        multiprocessing_context: Any = None,
    ) -> Iterator[Any]:
        """This rank's batches. In each pass the job trains on every sample once.

        Each batch needs a backward pass. The first call joins the job. A newcomer's calls yield
        nothing until it has made as many as the members. After load_state_dict() the first call
        goes on with the one that the checkpoint has interrupted, if there is one.

        dataset: has len() and takes indices; the same on all ranks.
        batch_size: of each rank. The last two batches of a pass may be smaller.
        epochs: passes over the data set.
        shuffle, seed: each pass has an order of its own, which depends on these alone.
        collate_fn: makes a batch of a list of samples.
        num_workers, pin_memory, prefetch_factor, worker_init_fn, multiprocessing_context: as for
            a DataLoader. A worker's random numbers depend only on the seed and the batch.
        """
        if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__"):
            raise ValueError(
                f"batches() deals samples by index, which {type(dataset).__name__} does not take: "
                "give it a data set with len() and [], or read it in a loop over job.steps()"
            )
        sizes = {"batch_size": batch_size, "epochs": epochs, "len(dataset)": len(dataset)}
        for name, value in sizes.items():
            if not (isinstance(value, int) and value > 0):
                raise ValueError(f"{name} is {value!r}: it must be a positive whole number")
        if not isinstance(seed, int):
            raise ValueError(f"seed is {seed!r}: all ranks need the same whole number")
        if len(dataset) < self._member.size:
            raise ValueError(
                f"the data set has {len(dataset)} samples, and each of a member's "
                f"{self._member.size} ranks needs one: give it more"
            )
        samples, loader = Samples(dataset, bool(shuffle), seed, collate_fn), None
        options = {
            "num_workers": num_workers,
            "pin_memory": pin_memory,
            "prefetch_factor": prefetch_factor,
            "worker_init_fn": worker_init_fn,
            "multiprocessing_context": multiprocessing_context,
        }
        if any(options.values()):
            loader = Loader(samples, options)
        return self._batches(self._ready(), samples, loader, batch_size, epochs)

    def _batches(
        self, method: Method, samples: Samples, loader: Loader | None, batch_size: int, epochs: int
    ) -> Iterator[Any]:
        def forecast() -> Iterator[Any]:
            return (samples.request(self.epoch, one) for one in self._steps.forecast(batch_size))

        order = len(samples.dataset), batch_size, samples.shuffle, samples.seed
        with self._looping():
            for positions in self._steps.deal(method, order, epochs):
                request = samples.request(self.epoch, positions)
                yield samples[request] if loader is None else loader.load(request, forecast)

    def steps(self, total: int | None = None) -> Iterator[int]:
        """For a program with a loader or stream of its own: yields job.step until that is `total`.

        The loop's body is as for batches(). `rank` and `size` say which share of the data is this
        rank's, and may change with each step. What a lost member has read is not read again.

        total: counts from the job's first step, also in a later call. None: there is no end.
        """
        if not (total is None or (isinstance(total, int) and total > 0)):
            raise ValueError(f"total is {total!r}: it must be a positive whole number, or None")
        return self._count(self._ready(), total or sys.maxsize)

    def _count(self, method: Method, total: int) -> Iterator[int]:
        with self._looping():
            yield from self._steps.count(method, total)

    def state_dict(self, all_ranks: bool = False) -> dict[str, Any]:
        """The step, the place in the data, sync rounds, and this rank's residuals and generators.

        Save it beside the model, the optimizer and its scheduler.

        all_ranks: every rank gets the state of all, so one file is enough. All ranks call it then.
        """
        place = self._method.counted_place() if self._method else self._state.place
        return self._checkpoints.save(place, all_ranks, is_closed=self not in _jobs)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores what state_dict() gave on any member. Call it before the first step.

        A rank that joins a running job gets the state of that instead.
        """
        self._checkpoints.load(state)

    def no_sync(self) -> contextlib.AbstractContextManager[None]:
        """Backward passes inside it only accumulate: for all before an update but the last."""
        return (
            self._method.no_sync()
            if isinstance(self._method, Gradients)
            else contextlib.nullcontext()
        )

    def close(self) -> None:
        """Leaves the job, and hands this rank's residuals to one that stays.

        All ranks of a member call it. The end of the program does the same. Afterwards this member
        trains its own model.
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
            if self._reducer is not None:
                self._reducer.close()
        self._signals.obey(self._signals.is_terminated)


def _unwrapped(model: Any) -> Any:
    return unwrap_model(getattr(model, "_orig_mod", model))


def job_of(model: Any) -> Job | None:
    """The open job of a model, or of one that torch.compile() has wrapped."""
    inner = _unwrapped(model) if _jobs else None
    return next((job for job in _jobs if job._state.model is inner), None)


def refuse_demo(parameters: Iterable[torch.Tensor]) -> None:
    """ValueError if an open job trains one of these parameters of a DeMo."""
    if not {p for job in _jobs for p in job._state.model.parameters()}.isdisjoint(parameters):
        raise ValueError(_NO_DEMO)


@atexit.register
def _leave_all() -> None:
    for job in [job for job in _jobs if job._pid == os.getpid()]:
        if hasattr(sys, "last_value") and not job._signals.is_terminated:
            job._native.close()  # the program has failed, and the others need not wait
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

    Call compress() or sync() next, if at all, and then train on job.batches() or job.steps().
    Newcomers get the model, the optimizer, its schedulers and a GradScaler from the members.

    model: a plain one makes this process a member, without a process group. With DDP or
        fully_shard() its ranks are one member together, as those of one torchrun. All of them call
        this then, and the member leaves whole when one dies.
    optimizer: one, or a list.
    min_ranks: with fewer ranks in all its members the job waits for more.
    listen: "host:port" of this member; empty: a free port.
    join: addresses of members; empty: TERSUM_ROOT. A process that has neither founds a new job. So
        does rank 0 of a launcher, and its other ranks join that one.
    state: by name, what else newcomers need: objects with state_dict() and load_state_dict().
    grace: seconds. When half of the ranks have waited so long, a step or a sync round goes on
        without the others, whose gradients count later. 0: it waits for all. Not for members
        of several ranks.
    update: what the loop does after its backward pass, if that is more than stepping optimizers
        and schedulers. A rank calls it for the steps that it has missed, but not with sync().
    """
    from .._optim.demo import DeMo  # which imports this module

    if not (isinstance(grace, (int, float)) and 0 <= grace < 1e9):
        raise ValueError(f"grace is {grace!r}: it must be a number of seconds, 0 or more")
    if update is not None and not callable(update):
        raise ValueError(f"update is {update!r}: it must be a function without arguments")
    model = _unwrapped(model)
    if job_of(model):
        raise ValueError("elastic() has been called for this model: close() that job first")
    given = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
    optimizers = list(dict.fromkeys(unwrap_optimizer(one) for one in given))
    if any(isinstance(one, DeMo) for one in optimizers):
        raise ValueError(_NO_DEMO)
    member = Member(model)
    trained = {parameter for one in optimizers for parameter in parameters_of(one)}
    if not trained or not trained <= set(model.parameters()):
        raise ValueError("elastic() needs an optimizer whose parameters are all in the model")
    addresses = join if isinstance(join, str) else ",".join(join)
    shared = State(member, optimizers, dict(state or {}))
    options = {"listen": listen, "join": addresses, "min_ranks": min_ranks}
    _jobs.append(Job(shared, Replay(shared, update), grace_ms=math.ceil(1000 * grace), **options))
    return _jobs[-1]
