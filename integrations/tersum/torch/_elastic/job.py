"""Defines Job, a process's handle of an elastic job, and keeps the list of open jobs.

A member is the unit that joins and leaves a job: one process, or all ranks of a DDP or FSDP model.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

import torch
from torch.utils.data import IterableDataset, default_collate

from ..._elastic import ElasticJob
from .. import _interruptions, _registry
from .._frameworks import unwrap_model
from .checkpoints import Checkpoints
from .data import Loader, Samples
from .gradients import ElasticGradients
from .replay import Replay
from .signals import Signals, on_temporary_thread
from .state import State
from .steps import Method, Steps

_Method = TypeVar("_Method", bound=Method)
NO_DEMO = (
    "DeMo needs a fixed group of ranks, so it does not work with elastic(): use another optimizer, "
    "with compress() or sync()"
)


class Job:
    """This process's handle of an elastic job. elastic() returns it, and has an example.

    A member is the unit that joins and leaves: one process, or all ranks of a DDP or FSDP model.

    address: where this process, or the first rank of its member, listens. Other processes pass it
        to elastic() as `join`.
    """

    def __init__(
        self, state: State, replay: Replay, choose_default: Callable[[Job], None], **options: Any
    ) -> None:
        """Starts to listen, and registers the job as open. It joins only in the first loop.

        state: the model, the optimizers and all else that a joining rank receives.
        replay: applies the updates of steps that this rank has missed.
        choose_default: is called with the job before its first loop, if the program has called
            neither compress() nor sync(), to set up the averaging.
        options: listen, join, min_ranks and grace_ms, for the library's ElasticJob.
        """
        self._state, self._pid, self._choose_default = state, os.getpid(), choose_default
        self._member, self._has_grace = state.member, options["grace_ms"] > 0
        ranks = self._member.backends[0].communicator if self._member.backends else None
        save, load = on_temporary_thread(state.save), on_temporary_thread(state.load)
        self._native = ElasticJob(save, load, hash_state=self._hash_state, member=ranks, **options)
        self.address = self._native.address
        self._signals = Signals(self._native.abort)
        self._steps = Steps(self._native, state, self._signals, replay)
        self._checkpoints = Checkpoints(self._steps)
        self._method: Method | None = None
        self._reducer: Any = None  # what compress() has returned
        self._loop: object = None  # identifies the latest loop of batches() or steps()
        _registry.jobs.append(self)

    @property
    def step(self) -> int:
        """The number of steps that the job has made, including those before this rank joined.

        A batch counts as a step even if the optimizer does not step in it.
        """
        return self._state.progress.step

    @property
    def epoch(self) -> int:
        """The job's current epoch, counted from 0. After a load, the epoch that it resumes."""
        return max(0, self._state.progress.epoch + self._checkpoints.is_between_calls)

    @property
    def rank(self) -> int:
        """This process's rank in the current step, or -1 before it has joined.

        Ranks are ordered by the age of their members, so the oldest member has rank 0.
        """
        return -1 if self.member < 0 else self.member * self._member.size + self._member.rank

    @property
    def size(self) -> int:
        """The number of ranks that share the current step's samples, or 0 before joining."""
        return self.members * self._member.size

    @property
    def member(self) -> int:
        """Like `rank`, but all ranks of a DDP or FSDP model count as one. -1 before joining."""
        return self._steps.index

    @property
    def members(self) -> int:
        """Like `size`, but all ranks of a DDP or FSDP model count as one. 0 before joining."""
        return len(self._steps.members)

    def _hash_state(self) -> int:
        """Returns a hash of the training state, or 0 under sync().

        With it the library checks that a rank which has replayed missed steps equals the others.
        """
        assert self._method is not None
        hash_state = self._method.hash_state
        return on_temporary_thread(hash_state)() if self._member.is_sharded else hash_state()

    def _choose(self, make: Callable[[Steps], _Method]) -> _Method:
        """Sets how the job averages, by compress() or by sync(), and returns that Method.

        `make` creates it from the job's Steps. Raises ValueError if the job already has one.
        """
        if self._method is not None:
            raise ValueError(
                "an elastic job allows only one call of compress() or sync(), which must come "
                "before the first job.batches() or job.steps()"
            )
        self._method = method = make(self._steps)
        return method

    def _statistics(self) -> dict[str, int]:
        """Returns the job's counters for tersum.torch.statistics().

        The job does not know its ranks' hosts. So link_dense_bytes is estimated as the same share
        of dense_bytes that link_sent_bytes is of sent_bytes.
        """
        counters = self._native.statistics()
        dense = self._method.dense_bytes if self._method else 0
        link = dense * counters["link_sent_bytes"] // max(1, counters["sent_bytes"])
        return {**counters, "dense_bytes": dense, "bypassed_bytes": 0, "link_dense_bytes": link}

    def _ready(self) -> Method:
        """Prepares for a training loop, and returns the object that averages across the members.

        If neither compress() nor sync() was called, it sets up compress() with its defaults. The
        first call also finds the schedulers and the GradScaler. Raises RuntimeError after close(),
        and ValueError if their state or the model's could not be sent to a joining rank.
        """
        if self not in _registry.jobs:
            raise RuntimeError("this rank has left the elastic job")
        if self._method is None:
            self._choose_default(self)
        assert self._method is not None
        self._state.find_objects()
        return self._method

    @contextlib.contextmanager
    def _looping(self) -> Iterator[None]:
        """Wraps a training loop: applies a loaded checkpoint, and leaves the job on SystemExit."""
        self._loop = loop = object()
        self._steps.is_in_batch = False
        try:
            self._checkpoints.prepare()
            yield
        except SystemExit:
            self.close()
            raise
        finally:
            if self._loop is loop:  # an abandoned loop may be garbage-collected much later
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
        """Returns an iterator of this rank's batches. The job uses each sample once per epoch.

        Each batch needs a backward pass. The first loop joins the job. A rank that joins late gets
        no batches from calls that the other members have already finished. After load_state_dict(),
        the first call resumes the call that the checkpoint interrupted, if any. After a SIGTERM the
        loop finishes its step, leaves the job and raises SystemExit.

        A resumed call counts `epochs` from the start of the interrupted one. If that had ended, it
        runs `epochs` further epochs. After a `break` before the backward pass, a checkpoint counts
        the batch as not used. If an epoch's last step has fewer samples than there are ranks, some
        members get no batch. In a member of several ranks, all get one or none does, so the last
        batch may have one sample more than `batch_size`.

        dataset: a map-style dataset with len(), the same on all ranks.
        batch_size: the samples per rank and step. The last two batches of an epoch may be smaller.
        epochs: the number of epochs.
        shuffle, seed: whether to shuffle each epoch. The order depends only on seed and epoch.
        collate_fn: merges a list of samples into a batch.
        num_workers, pin_memory, prefetch_factor, worker_init_fn, multiprocessing_context: as for a
            DataLoader. A worker's random numbers depend only on the seed and the batch.

        Raises ValueError for an iterable-style dataset or an invalid size or seed, and RuntimeError
        after close().

        Example:

            for x, y in job.batches(dataset, batch_size=32, epochs=3):
                loss_fn(model(x), y).backward()
                optimizer.step()
                optimizer.zero_grad()
        """
        if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__"):
            raise ValueError(
                f"batches() reads samples by index, which {type(dataset).__name__} does not "
                "support: pass a map-style dataset, or read this one in a loop over job.steps()"
            )
        sizes = {"batch_size": batch_size, "epochs": epochs, "len(dataset)": len(dataset)}
        for name, value in sizes.items():
            if not (isinstance(value, int) and value > 0):
                raise ValueError(f"{name} is {value!r}: it must be a positive integer")
        if not isinstance(seed, int):
            raise ValueError(f"seed is {seed!r}: it must be an integer, the same on all ranks")
        if len(dataset) < self._member.size:
            raise ValueError(
                f"the dataset has {len(dataset)} samples, and each of a member's "
                f"{self._member.size} ranks needs one: use a larger dataset"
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
        """Yields this rank's collated batches for batches(), prefetched if there is a `loader`."""

        def forecast() -> Iterator[Any]:
            """Returns requests for this rank's remaining batches of the epoch, if members stay."""
            return (samples.request(self.epoch, one) for one in self._steps.forecast(batch_size))

        order = len(samples.dataset), batch_size, samples.shuffle, samples.seed
        with self._looping():
            for positions in self._steps.iter_batches(method, order, epochs):
                request = samples.request(self.epoch, positions)
                yield samples[request] if loader is None else loader.load(request, forecast)

    def steps(self, total: int | None = None) -> Iterator[int]:
        """Returns an iterator of step numbers, for a program with its own loader or stream.

        It yields job.step until that reaches `total`, and skips steps that this rank has missed.
        Each step needs a backward pass. `rank` and `size` tell which share of the data is this
        rank's, and may change with each step. No rank makes up for a lost member's share of a step.
        After a SIGTERM the loop finishes its step, leaves the job and raises SystemExit.

        total: the step at which to stop, counted from the job's first step even in a later call.
            With None the loop never ends.

        Raises ValueError unless `total` is a positive integer or None, and RuntimeError after
        close().

        Example:

            for step in job.steps(1000):
                train_on(read_batch(step, job.rank, job.size))
        """
        if not (total is None or (isinstance(total, int) and total > 0)):
            raise ValueError(f"total is {total!r}: it must be a positive integer or None")
        return self._count(self._ready(), total or sys.maxsize)

    def _count(self, method: Method, total: int) -> Iterator[int]:
        """Yields the step numbers for steps(), until the job reaches step `total`.

        method: what keeps the replicas identical, by averaging gradients or by sync().
        """
        with self._looping():
            yield from self._steps.iter_steps(method, total)

    def state_dict(self, all_ranks: bool = False) -> dict[str, Any]:
        """Returns the job's state, to be saved beside the model, optimizer and scheduler.

        It has the step, the position in the data, the state of sync(), and this rank's residuals
        and random number generators. The first member also fetches the others' residuals. After
        close(), the residuals are those of that moment.

        all_ranks: if True, the result has the state of all ranks, so one file is enough. All ranks
            must then make the call. Under a sync() with `delay`, a round in flight then takes up to
            16 bytes for each parameter and member, in the file and in host memory.

        Under compress(), it includes accumulated gradients that were already averaged, and batches
        under no_sync() run again after the resume. Under sync(), it has those of earlier batches.

        Raises RuntimeError if the gradients hold both an earlier average and batches under
        no_sync() that have not been averaged yet. Call it after the next update instead. After
        close(), `all_ranks` raises it if state would be missing: on later members if there are
        residuals, and under sync() if the members' weights differ.

        Example:

            state = job.state_dict(all_ranks=True)
            if job.rank == 0:
                torch.save(state, "job.pt")
        """
        progress = self._method.checkpoint_progress() if self._method else self._state.progress
        return self._checkpoints.save(progress, all_ranks, is_closed=self not in _registry.jobs)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores a state_dict() that any one member has saved. Call it before the first step.

        A rank that joins a running job gets that job's state instead. Raises ValueError if the
        state is damaged, is not a job's or has a newer format, and RuntimeError if this rank has
        already joined. All ranks of the member that starts the job must load the same step.

        Under sync(), each member resumes from its own model if the states of all saved members are
        loaded, by as many members. Otherwise all start from the mean of those that are loaded.

        If members have another number of ranks than the saved ones, load a sharded model with
        torch.distributed.checkpoint. If they have more, the job's state lacks their entries, so
        pass `planner=DefaultLoadPlanner(allow_partial_load=True)` to its load().

        Example:

            job.load_state_dict(torch.load("job.pt"))
        """
        self._checkpoints.load(state)

    def no_sync(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which backward passes only accumulate gradients, as DDP's does.

        Use it for all backward passes before an update except the last. Under sync() it has no
        effect.

        Example:

            with job.no_sync():
                loss_fn(model(x1), y1).backward()
            loss_fn(model(x2), y2).backward()
            optimizer.step()
        """
        return (
            self._method.no_sync()
            if isinstance(self._method, ElasticGradients)
            else contextlib.nullcontext()
        )

    def close(self) -> None:
        """Leaves the job, and blocks until this rank's residuals are with a rank that stays.

        All ranks of a member must call it. It also runs when the program ends, and a second call
        does nothing. Afterwards this member trains its own model. Raises SystemExit if the process
        has received SIGTERM.

        Example:

            job.close()
            fine_tune_alone(model, optimizer)
        """
        self._close(is_exiting=self._signals.is_terminated or _interruptions.is_urgent())

    def _trains(self, model: Any) -> bool:
        """Returns whether this is the job's model, which may be compiled or wrapped."""
        return self._state.model is unwrapped(model)

    def _close(self, is_exiting: bool) -> None:
        """Implements close(). `is_exiting` tells whether the process is about to end."""
        if self not in _registry.jobs:
            return
        _registry.jobs.remove(self)
        try:
            self._checkpoints.before_leave(is_exiting)
            self._signals.wait(self._native.leave)
        finally:
            self._signals.restore()
            if self._method is not None:
                self._method.remove_hooks()
            if self._reducer is not None:
                self._reducer.close()
        self._signals.exit_if(self._signals.is_terminated)


def unwrapped(model: Any) -> Any:
    """Returns the model inside torch.compile() and the wrappers of frameworks."""
    return unwrap_model(getattr(model, "_orig_mod", model))


def refuse_demo(parameters: Iterable[torch.Tensor]) -> None:
    """Raises ValueError if any of `parameters` is in the model of an open elastic job.

    The DeMo optimizer calls it, because it needs a fixed group of ranks.
    """
    if not {p for job in _registry.jobs for p in job._state.model.parameters()}.isdisjoint(
        parameters
    ):
        raise ValueError(NO_DEMO)


@atexit.register
def _leave_all() -> None:
    """Calls close() at exit on the open elastic jobs that this process has created.

    After an uncaught exception without a SIGTERM it only disconnects, so the residuals are lost.
    """
    for job in [job for job in _registry.jobs if job._pid == os.getpid()]:
        if hasattr(sys, "last_value") and not job._signals.is_terminated:
            job._native.close()  # the program has failed, and the others need not wait
        else:
            job._close(is_exiting=True)
