"""Under TERSUM_TORCH_SYNC, a rank that writes without rank 0 gets the ranks' average too."""

import copy
import os
import subprocess
import sys
import time

import pytest
import torch
import torch.distributed as dist
from ports import free_port
from torch import nn
from written_support import RANKS, Run, replicas_of, run, through_a_file, through_numpy, values

pytestmark = pytest.mark.long


def without_the_first_rank(rank, writers):
    job = Run(rank)
    for step in range(1, 4):
        job.train(1)
        if rank in writers:
            for way in through_a_file, through_numpy:
                assert values(way(job.model.state_dict())) == [step] * RANKS
        dist.barrier()
        assert job.live() == job.own(step)
    if rank in writers:
        nn.init.ones_(job.model[0].weight)  # as if it had swapped a moving average in
        assert values(through_a_file(job.model.state_dict())) == [1] * RANKS
    dist.barrier()


@pytest.mark.parametrize("writers", [[2], [1, 2]])
def test_ranks_that_write_without_rank_0_get_the_average(writers, capfd):
    run(without_the_first_rank, writers)
    assert "the saved weights" not in capfd.readouterr().err


def behind_rank_0(rank, folder):
    """Rank 0 has come to the round of step 4 when the last rank writes step 2."""
    job, store = Run(rank), dist.FileStore(str(folder / "store"))
    # This hook comes before that of sync().
    job.optimizer.register_step_post_hook(lambda *_: store.set(str(job.live()), ""))
    job.train(2)
    if rank == 2:
        store.wait([str([12.0, 0.0, 0.0])])
        assert values(through_a_file(job.model.state_dict())) == [4, 2, 2]
    job.train(2)
    assert job.live() == [4] * RANKS


def test_a_rank_0_that_is_ahead_of_such_a_writer_adds_its_further_steps(tmp_path, capfd):
    run(behind_rank_0, tmp_path, method="local:steps=4")
    assert "the saved weights" not in capfd.readouterr().err


LAST_LINE = """
import sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank, model = dist.get_rank(), torch.nn.Linear(2, 1, bias=False)
torch.nn.init.zeros_(model.weight)
ddp = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(ddp.parameters(), lr=2)
for _ in range(5):
    optimizer.zero_grad()
    ddp(-torch.eye(2)[rank]).sum().backward()
    optimizer.step()
dist.destroy_process_group()
if rank == 1:
    time.sleep(2)  # Rank 0 comes to its exit first.
    torch.save(model.state_dict(), sys.argv[1])
"""


def test_rank_0_stays_for_a_write_in_the_last_line_of_another_rank(tmp_path):
    (script := tmp_path / "script.py").write_text(LAST_LINE)
    common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    common = {**os.environ, **common, "TERSUM_TORCH_SYNC": "diloco:steps=100"}
    command = [sys.executable, "-m", "tersum.torch", script, tmp_path / "model"]
    ranks = [subprocess.Popen(command, env={**common, "RANK": str(one)}) for one in range(2)]
    try:
        assert [one.wait(120) for one in ranks] == [0, 0]
    finally:
        for one in ranks:
            one.kill()
    assert values(torch.load(tmp_path / "model")) == [5, 5]


def with_the_best_of_the_last_rank(rank):
    job = Run(rank)
    job.train(2)
    best = copy.deepcopy(job.model.state_dict()) if rank == 2 else None
    if rank < 2:  # They have passed the copy, and are still in its step.
        work = dist.barrier(async_op=True)
        while not replicas_of(job)._kept:
            time.sleep(0.01)
    job.train(3)
    (work if rank < 2 else dist.barrier(async_op=True)).wait()
    if best:
        assert values(through_a_file(best)) == [2] * RANKS
    dist.barrier()


def test_a_copy_that_only_another_rank_keeps_is_written_as_the_average_of_its_step():
    run(with_the_best_of_the_last_rank)
