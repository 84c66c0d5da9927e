"""Processes that end at any moment without destroy_process_group(): none crashes or hangs, and nothing stays behind.

usage: leaving.py SOURCE_ROOT FOLDER_OF_LIBTERSUM WORK_FOLDER [PROCESSES]
"""

import faulthandler
import gc
import os
import random
import sys
import time

import support

RANKS = 2
LIMIT = 60  # seconds for a job


def rank_of_job(torch, dist, port, rank, seed):
    """Leaves by the usual way out, in the middle of something."""
    faulthandler.dump_traceback_later(LIMIT, exit=True)  # says where it hangs
    own = random.Random(seed * RANKS + rank)
    dist.init_process_group("tersum", init_method=f"tcp://127.0.0.1:{port}", rank=rank, world_size=RANKS)
    works = []
    for _ in range(own.randrange(6)):
        x = torch.ones(own.choice([1, 1000, 300_000]))
        works.append((x, dist.all_reduce(x, async_op=True)))
        works[-1][1].get_future().then(lambda future: future.value())
    if own.random() < 0.3:
        dist.new_group([0, 1])
    if own.random() < 0.3:
        time.sleep(own.random() / 20)
    sys.exit(7)


def left_behind():
    return {name for name in os.listdir("/dev/shm") if "tersum" in name or "ucx" in name}


def main():
    support.prepare(sys.argv[1:4])
    import torch
    import torch.distributed as dist
    torch.set_num_threads(1)
    jobs = (int(sys.argv[4]) if len(sys.argv) > 4 else 40) // RANKS
    before, log = left_behind(), open(os.path.join(sys.argv[3], "leaving.log"), "w")
    gc.freeze()  # or each process spends a second on the objects of PyTorch's modules when it ends
    for job in range(jobs):
        port, children = support.free_port(), []
        for rank in range(RANKS):
            child = os.fork()
            if child == 0:
                sys.stdout = sys.stderr = log
                rank_of_job(torch, dist, port, rank, job)
            children.append(child)
        for rank, child in enumerate(children):
            _, status = os.waitpid(child, 0)
            # 1: the other one had left already, and a call said so
            if not os.WIFEXITED(status) or os.WEXITSTATUS(status) not in (1, 7):
                sys.exit(f"job {job}, rank {rank}: wait status {status}; see {log.name}")
    extra = left_behind() - before
    assert not extra, extra
    print(f"{jobs * RANKS} processes have left")


if __name__ == "__main__":
    main()
