"""Runs the same exchanges through Tersum and through the job's backend, on the user's hardware.

Its times say what Tersum would gain, and its results must agree. Tersum goes first, on its own
communicator and in a thread that can be given up. The backend's side runs only if that has ended
well on all ranks, so a failed trial leaves the job's process group in order.
"""

from __future__ import annotations

import atexit
import hashlib
import json
import os
import threading
from typing import Any

import torch
import torch.distributed as dist

from ... import _devices, _library, _output, _settings, _torch_private
from .. import _groups, _link, _marks
from .._budget import USUAL
from .._counters import _own_host
from .._votes import Objection, Voters
from . import resources
from .backend import GATHER, REDUCE, BackendSide
from .common import NONE, USUAL_BYTES, Result, Shape
from .tersum import CHANGED, UNCHANGED, TersumSide
from .threads import Worker

__all__ = [
    "CHANGED",
    "GATHER",
    "NONE",
    "REDUCE",
    "UNCHANGED",
    "USUAL_BYTES",
    "Result",
    "Shape",
    "forget",
    "run",
]

STALL_SECONDS = 20  # Tersum's side is given up if none of its calls ends within this time.
_STOP_SECONDS = 4  # After an interrupt, it gets so long to reach its next timed call.
_REPORT = "Please report that, with the output of tersum-check"
# The trial is no part of the job's timeline or metrics. All sizes are the job's.
_SETTINGS = {
    "TERSUM_TRACE": "",
    "TERSUM_METRICS": "",
    "TERSUM_STATUS_PORT": "0",
    "TERSUM_PLAN": "off",
    "TERSUM_DELTA_BYTES": "0",
    "TERSUM_SHUTDOWN_TIMEOUT_MS": "1500",  # The job waits so long for a rank that has failed.
}
_NOT_FOR_TRIALS = "TERSUM_TRACE", "TERSUM_METRICS", "TERSUM_PLAN", "TERSUM_DELTA_BYTES"

_known: dict[Any, Result] = {}  # by _key_of()


def _stays_busy(device: torch.device, seconds: float) -> bool:
    """Returns whether any stream of the GPU still has work after so many seconds."""
    if device.type == "cpu":
        return False

    is_idle = threading.Event()

    def synchronize() -> None:
        """Waits for the GPU, without making a context on this new thread's default GPU."""
        try:
            _devices.choose_for_new_thread(device)
            torch.accelerator.synchronize(device)
        finally:
            is_idle.set()

    try:
        threading.Thread(target=synchronize, name="tersum-trial", daemon=True).start()
        return not is_idle.wait(seconds)
    finally:
        if not is_idle.is_set():  # If it left PyTorch while Python ends, the process would abort.
            atexit.register(is_idle.wait, STALL_SECONDS)


def _await_program(device: torch.device) -> None:
    """Waits for the work that the program has queued on the GPU, so that the trial is not blamed.

    The program needs its current stream next, so that wait has no limit. Another stream may hold a
    receive that ends only after this rank has gone on. Then it raises Objection, since the trial
    allocates, and that may wait for all streams.
    """
    if stream := _devices.current_stream(device):
        stream.synchronize()
    if _stays_busy(device, seconds := 3 * STALL_SECONDS):
        raise Objection(
            f"another stream of the program has kept the GPU busy for {seconds} s, and the trial "
            "needs an idle GPU"
        )


def _run_tersum(side: TersumSide, connection: _groups.Temporary) -> tuple[int, str] | None:
    """Runs Tersum's side, and returns why it has failed, if it has.

    The number before the words is lowest for a cause, and highest for another rank's consequence.
    Raises DistBackendError if the GPU is stuck, since it could not even vote.
    """
    worker = Worker(side.run, side.device)
    try:
        has_ended = worker.run_while(lambda: side.clock.calls, STALL_SECONDS)
    except BaseException:  # A signal handler has raised it.
        side.is_interrupted = True
        connection.stays_open = not worker.has_ended(_STOP_SECONDS)
        raise
    if not has_ended:
        connection.stays_open = True  # The stalled thread may be using it.
        side.backend.communicator.abort("the trial has stalled")
        if _stays_busy(side.device, STALL_SECONDS / 4):  # The job would hang in its next kernel.
            raise dist.DistBackendError(
                f"Tersum's trial has left the GPU of rank {dist.get_rank()} stuck. Start the job "
                f"again with NCCL_P2P_DISABLE=1, or without Tersum. {_REPORT}"
            )
        return 1, f"the trial has stalled for {STALL_SECONDS} s"
    if (error := worker.error) is not None:
        words = f"the trial has failed on rank {dist.get_rank()}: {str(error).rstrip('.')}"
        return 2 if getattr(error, "code", "") in ("PeerLost", "Aborted") else 0, words
    return None


def _shares_connections(voters: Voters, group: dist.ProcessGroup, device: torch.device) -> bool:
    """Returns whether the trial should use an earlier takeover's connections, if there are any.

    Those would keep its buffers on a GPU, and the user's settings may count or change it there. In
    these cases it prefers its own, as long as all ranks can spare them. Collective.
    """
    prefers_own = device.type != "cpu" or any(map(_settings.variable, _NOT_FOR_TRIALS))
    own = prefers_own, bool(resources.shortage([group.size()], group.size()))
    preferences, shortages = zip(*voters.gather(own))
    return any(shortages) or not any(preferences)


def _require_none(problems: list[str]) -> None:
    """Raises Objection with the first of the problems, if there are any."""
    if problems:
        raise Objection(f"the trial has gone wrong: {problems[0]}. {_REPORT}")


def _agreed(voters: Voters, own: Result, shape: Shape) -> Result:
    """Returns the result with the longest times of all ranks, since the slowest sets the pace.

    It has the first rank's bits, and keeps an unused RDMA port only if all hosts have one.
    """
    ranks, bits, ports = zip(*voters.gather([own.seconds, own.bits, _link.rdma_ports()]))
    own = own._replace(bits=bits[0], unused_rdma=own.unused_rdma if all(ports) else ())
    seconds = {way: max(one.get(way, 0) for one in ranks) for some in ranks for way in some}
    store = _marks.store_of_launcher()
    if store is not None and len(ranks) < dist.get_world_size():
        # Groups that train replicas beside each other must choose alike, even without a mesh.
        plain = shape._replace(deltas=(), most_bytes=0, budget=USUAL)
        alike = plain, len(ranks), sorted(seconds)
        name = hashlib.sha256(repr(alike).encode()).hexdigest()
        seconds = json.loads(store.compare_set(f"tersum/trial/{name}", "", json.dumps(seconds)))
    return own._replace(seconds=seconds)


def _measure(
    voters: Voters, group: dist.ProcessGroup, shape: Shape, device: torch.device
) -> Result:
    """Runs both sides once, as run() says."""
    with _groups.Temporary(group, "trial", _SETTINGS) as connection:
        shares = _shares_connections(voters, group, device)
        ours = TersumSide(voters.connect(lambda: connection.open(shares)), group, shape, device)
        before = _link.sent_by_interface()
        failure = _run_tersum(ours, connection)
    between = _link.sent_by_interface()
    if failures := sorted(filter(None, voters.gather(failure))):
        raise Objection(f"{failures[0][1]}. {_REPORT}")
    voters.attempt(lambda: _require_none(ours.problems))
    names = _torch_private.backend_names(group)
    name = next((its for where, its in names.items() if where.type == device.type), "the backend")
    name = {"nccl": "NCCL", "gloo": "Gloo"}.get(name, name)
    theirs = voters.attempt(Worker(lambda: BackendSide(ours, name), device).run_to_end)
    voters.attempt(lambda: _require_none(Worker(theirs.run, device).run_to_end()))
    after = _link.sent_by_interface()
    used = _link.busiest(before, between, ours.sent), _link.busiest(between, after, theirs.sent)
    interfaces = tuple(dict.fromkeys(filter(None, used))) if used[0] else ()
    sent = sum(after[one] - before[one] for one in interfaces) or ours.sent + theirs.sent
    seconds, traffic = {**ours.seconds, **theirs.seconds}, ours.traffic
    dense = traffic.get(NONE, 0) / (8 * shape.dtype.itemsize) or 1  # what is sent for a bit
    bits = {spec: traffic[spec] / dense for spec in theirs.errors}
    measured = seconds, theirs.errors, bits, theirs.ring_seconds, ours.link
    theirs.close()
    result = Result(*measured, name, interfaces, sent, ours.reports)
    if ours.hosts > 1 and used[1] and (ports := _link.rdma_ports()):
        result = result._replace(unused_rdma=(used[1], ports[0]))
    return _agreed(voters, result, shape)


def _turn_to_tcp(voters: Voters, objection: Objection) -> bool:
    """Makes all voters avoid RDMA after a failed trial, if any has used it. Returns whether so.

    A takeover would use the connections of an earlier one, so with those a new trial is no help.
    """
    is_connected = any(map(_groups.is_connected, voters.groups))
    ranks, used, connected = zip(
        *voters.gather([dist.get_rank(), _library.has_used_rdma(), is_connected])
    )
    if any(connected) or not any(used):
        return False
    _library.avoid_rdma()
    if dist.get_rank() == min(ranks):
        cause = str(objection).removesuffix(f". {_REPORT}")
        _output.write(f"tersum: repeats its trial over TCP, because RDMA failed: {cause}")
    return True


def _key_of(voters: Voters, group: dist.ProcessGroup, shape: Shape, device: torch.device) -> Any:
    """Returns what is equal for the trials of two models with the same shape on the same ranks.

    The second model may have new process groups, and less memory since the first is still alive.
    """
    plain = shape._replace(deltas=(), most_bytes=0, budget=USUAL), bool(shape.deltas)
    ranks = [tuple(dist.get_process_group_ranks(one)) for one in (group, *voters.groups)]
    backends = frozenset(_torch_private.backend_names(group).items())
    settings = frozenset(pair for pair in os.environ.items() if pair[0].startswith("TERSUM_"))
    return plain, tuple(ranks), backends, settings, _own_host(), device


def forget() -> None:
    """Drops all results, so that the next trial measures again."""
    _known.clear()


def run(voters: Voters, group: dist.ProcessGroup, shape: Shape, device: torch.device) -> Result:
    """Tries the exchange in `group`, unless that has been done for this shape. All voters call it.

    It raises Objection on all of them if the results differ, or if Tersum fails, stalls or cannot
    connect. If that has happened over RDMA, it first tries again over TCP. It raises
    DistBackendError on a rank whose GPU is left unusable. It draws no number from the program's
    random generators.

    group: Each voter has one. Different groups run their trials at the same time.
    """
    key = _key_of(voters, group, shape, device)
    times = voters.gather(_known[key].seconds if key in _known else None)
    if times[0] is not None and times.count(times[0]) == len(times):  # A rank may be a new process.
        return _known[key]._replace(sent=0)
    if device.type != "cpu":
        voters.attempt(lambda: _await_program(device))
    try:
        _known[key] = _measure(voters, group, shape, device)
    except Objection as objection:
        if not _turn_to_tcp(voters, objection):
            raise
        _known[key] = _measure(voters, group, shape, device)
    return _known[key]
