"""Implements elastic(), which trains on ranks that may be started and killed at any time."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch.nn import Module

from ..._private_names import OLDEST_FOR_ALL, require_release
from .._registry import job_of
from .._wrappers import left_off, parameters_of, unwrap_optimizer
from . import order
from .job import NO_DEMO, Job, unwrapped
from .member import Member
from .reducer import compress_by_default
from .replay import Replay
from .state import State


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

    Call compress() or sync() next, if at all, and then train on job.batches() or job.steps(). A
    rank that joins gets the model, the optimizer, its schedulers and a GradScaler from the members.
    Until job.close(), optimizer.step() outside such a loop raises RuntimeError.

    model: with a plain model this process is one member, and needs no process group. With DDP or
        fully_shard() the model's ranks, such as those of one torchrun, form one member. They all
        call elastic(), and the whole member leaves when one of them dies.
    optimizer: an optimizer, or a list of optimizers.
    min_ranks: the job waits while its members have fewer ranks than this in total.
    listen: the "host:port" at which this member listens. The default is TERSUM_ELASTIC_LISTEN, or
        else a free port.
    join: the addresses of one or more members. The default is TERSUM_ELASTIC_JOIN, or else
        TERSUM_ROOT. A process without any of these starts a new job. So does rank 0 of a launcher,
        whose other ranks join that job, and a process with TERSUM_RANK=0 and TERSUM_SIZE=1.
    state: further objects that joining ranks need, by name. Each must have state_dict() and
        load_state_dict().
    grace: a time in seconds. When half of the ranks have waited this long, a step or a sync round
        goes on without the others, whose gradients count later. With 0 it waits for all. It is not
        available for members of several ranks, or for sync() with `state`. It does not apply to the
        last step of an epoch or of job.steps(), nor to average() of sync().
    update: a function that does what the loop does after its backward pass, if that is more than
        stepping optimizers and schedulers. A rank calls it to replay the steps that it has missed,
        except under sync(), which makes no update then.

    It needs TERSUM_SECRET, which tersum-run makes itself unless it has --listen. A single member
    that is given no address needs none, and then admits nobody. If the process has several
    GradScalers, name them in `state`, or pass the one in use to compress() as `scaler`.

    On the result of compress() or sync(), state_dict() returns the job's state, and close() leaves
    the job. With compress(follow=False), residuals follow a loss scale only if you pass `scaler`.

    Returns the Job. Raises ValueError if an argument is invalid, if the model is in a job already
    or uses DeepSpeed, FullyShardedDataParallel or tensor parallelism, or if an optimizer is a DeMo.
    It also does if overlap() or sync() was called before.

    Example:

        job = tersum.torch.elastic(model, optimizer, join="node1:29500")
        tersum.torch.compress(model, "preset:lean")
        for x, y in job.batches(dataset, batch_size=32):
            loss_fn(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
    """
    require_release(OLDEST_FOR_ALL, "elastic()")
    if not (isinstance(grace, (int, float)) and 0 <= grace < 1e9):
        raise ValueError(f"grace is {grace!r}: it must be a number of seconds, 0 or more")
    if update is not None and not callable(update):
        raise ValueError(f"update is {update!r}: it must be a function without arguments")
    if listen and not isinstance(listen, str):
        raise ValueError(f'listen is {listen!r}: it must be a string like "host:port"')
    model = unwrapped(model)
    if job_of(model):
        raise ValueError("elastic() was already called for this model: close() that job first")
    given = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
    optimizers = list(dict.fromkeys(unwrap_optimizer(one) for one in given))
    if any(getattr(one, "_needs_fixed_ranks", False) for one in optimizers):
        raise ValueError(NO_DEMO)
    member = Member(model)
    order.refuse_earlier_steps(model, optimizers)
    trained = {parameter for one in optimizers for parameter in parameters_of(one)}
    if not trained or not trained <= set(model.parameters()):
        raise ValueError("elastic() needs an optimizer whose parameters are all in the model")
    if model in left_off:  # by a sync() or DeMo that has been closed
        left_off.discard(model)
        model.require_backward_grad_sync = model.require_forward_param_sync = True
    addresses = join if isinstance(join, str) else ",".join(join)
    shared = State(member, optimizers, dict(state or {}))
    options = {"listen": listen, "join": addresses, "min_ranks": min_ranks}
    replay, grace_ms = Replay(shared, update), math.ceil(1000 * grace)
    return Job(shared, replay, compress_by_default, grace_ms=grace_ms, **options)
