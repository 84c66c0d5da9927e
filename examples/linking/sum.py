"""Sums 100 MB of floats with mpi4py, and prints the time and the error. It knows nothing of Tersum.

mpirun -n 2 python3 sum.py [MEGABYTES]
"""

import statistics
import sys

import numpy as np
from mpi4py import MPI  # type: ignore[import-not-found]

world = MPI.COMM_WORLD
count = int(sys.argv[1] if len(sys.argv) > 1 else 100) * 250_000
values = np.random.default_rng(world.rank).standard_normal(count, np.float32)
sums = np.empty_like(values)
seconds = []
for _ in range(5):
    world.Barrier()
    start = MPI.Wtime()
    world.Allreduce(values, sums)
    seconds.append(MPI.Wtime() - start)

exact = np.empty_like(values)
world.Reduce(values, exact, root=0)
if world.rank == 0:
    error = np.linalg.norm(sums - exact) / np.linalg.norm(exact)
    print(f"A sum takes {statistics.median(seconds) * 1e3:.0f} ms, with an error of {error:.3f}.")
