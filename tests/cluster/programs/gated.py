"""A rank of the job NAME, which joins once the file NAME-RANK exists, and sums up VALUE."""

import os
import sys
import time
from pathlib import Path

import numpy
import tersum

name, value = sys.argv[1], float(sys.argv[2])
variables = "RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID"
rank = next(os.environ[variable] for variable in variables if variable in os.environ)
while not Path(f"{name}-{rank}").exists():
    time.sleep(0.02)
Path(f"{name}-{rank}-joins").touch()
with tersum.Communicator() as world:
    total = world.all_reduce(numpy.array([value], "float32"))[0]
    print(f"rank {rank} of job {name} has {total:g}\n", end="", flush=True)
