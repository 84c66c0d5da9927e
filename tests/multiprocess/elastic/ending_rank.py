"""Makes four steps of an elastic job, and lets the first process of rank 0 fail with status 7.

usage: ending_rank.py elastic|horovod midway|first|last|all

It fails in step 2, or after the last step: before the other rank ends, or after it. With "all",
both ranks fail after the last step.
"""

import array
import fcntl
import os
import sys
import time
from pathlib import Path

import tersum
from tersum._elastic import ElasticJob
from tersum.horovod import _elastic

INTERFACE, WHEN = sys.argv[1:]
STEPS = 4


def fail_once():
    if not Path("failed").exists():
        Path("failed").touch()
        os._exit(7)


def with_elastic():
    job = ElasticJob(lambda: (1, lambda _: None), lambda _: None, min_ranks=2)
    job.add_exchange({"(one)": ((1,), 0)})
    value, number = array.array("f", [1]), 0
    while number < STEPS - 1:
        step = job.begin_step()
        rank = step.members.index(step.id)
        if (WHEN, rank, step.number) == ("midway", 0, 2):
            fail_once()
        job.submit(0, 0, value.buffer_info()[0])
        number = job.finish_step().number
    job.leave()
    return rank


def with_horovod():
    while True:
        with _elastic.place({}) as ranks:
            _elastic.has_state = True
            try:
                for step in range(STEPS):
                    if (WHEN, ranks.rank, step) == ("midway", 0, 2):
                        fail_once()
                    ranks.barrier()
                return ranks.rank
            except (tersum.PeerLost, tersum.Timeout, tersum.Aborted):
                pass


def main():
    rank = {"elastic": with_elastic, "horovod": with_horovod}[INTERFACE]()
    if WHEN == "midway":
        return
    if WHEN == "all":
        os._exit(7)
    if (rank == 0) == (WHEN == "first"):  # this process ends first, which frees its lock
        fcntl.flock(os.open("lock", os.O_CREAT | os.O_RDWR), fcntl.LOCK_EX)
        Path("locked").touch()
    else:
        while not Path("locked").exists():
            time.sleep(0.01)
        fcntl.flock(os.open("lock", os.O_RDWR), fcntl.LOCK_EX)
    if rank == 0:
        fail_once()


main()
