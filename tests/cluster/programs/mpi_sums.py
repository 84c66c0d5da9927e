"""A program of mpi4py that knows nothing of Tersum. Rank 0 prints which results are lossy."""

import json

import numpy as np
from mpi4py import MPI

world = MPI.COMM_WORLD
LARGE = 100_001


def values(rank, count=LARGE, dtype=np.float32):
    return (1000 * np.random.default_rng(rank).standard_normal(count)).round().astype(dtype)


def blocking(comm=world, op=MPI.SUM, **kind):
    sums = np.empty_like(values(0, **kind))
    comm.Allreduce(values(world.rank, **kind), sums, op)
    return sums, (np.sum if op == MPI.SUM else np.max)([values(r, **kind) for r in (0, 1)], axis=0)


def in_place():
    sums = values(world.rank)
    world.Allreduce(MPI.IN_PLACE, sums)
    return sums, values(0) + values(1)


def pending_together(comm=world, frees=False):
    """The small one is a request of MPI's own, which crashes Open MPI 4.1 if `comm` is freed."""
    counts = (LARGE, 2 * LARGE) if frees else (LARGE, 10, 2 * LARGE)
    sums = [values(world.rank, count) for count in counts]
    requests = [comm.Iallreduce(MPI.IN_PLACE, one) for one in sums]
    if frees:
        comm.Free()
    MPI.Request.Waitall(requests)
    return np.concatenate(sums), np.concatenate([values(0, n) + values(1, n) for n in counts])


def pending_in_a_freed_communicator():
    comm = world.Dup()
    blocking(comm)
    return pending_together(comm, frees=True)


def behind_a_message():
    """Rank 1 comes to the sum only when MPI has sent the message of rank 0, which waits there."""
    message = values(0, 4 << 20)
    request = world.Isend(message, 1) if world.rank == 0 else world.Recv(message, 0)
    result = blocking()
    if request:
        request.Wait()
    return result


CASES = {
    "large": blocking,
    "in place": in_place,
    "pending": pending_together,
    "freed": pending_in_a_freed_communicator,
    "split": lambda: blocking(world.Split(0, -world.rank)),
    "behind a message": behind_a_message,
    "small": lambda: blocking(count=16 * 1024 - 1),
    "doubles": lambda: blocking(dtype=np.float64),
    "integers": lambda: blocking(dtype=np.int32),
    "maximum": lambda: blocking(op=MPI.MAX),
}
lossy = []
for name, case in CASES.items():
    got, right = case()
    assert len(set(world.allgather(got.tobytes()))) == 1, name
    assert np.linalg.norm(got - right) < 0.3 * np.linalg.norm(right), name
    lossy += [name] * (not np.array_equal(got, right))
if world.rank == 0:
    print("lossy:", json.dumps(lossy))
