"""Under TERSUM_TORCH_SYNC, the weights that rank 0 alone writes are the ranks' average."""

import copy
import io
import os
import pickle

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch import _launcher
from tersum.torch._attach import attachment_of
from tersum.torch._attach.average import replicas
from torch import nn
from torch.nn.parallel import DistributedDataParallel

RANKS = 3


def run(function, *arguments, method="diloco:steps=100", backend="gloo"):
    options = {"backend": backend, "environment": {"TERSUM_TORCH_SYNC": method}}
    return run_ranks(
        _rank, function, arguments, ranks=RANKS, group_timeout=30, timeout=60, **options
    )


def _rank(rank, function, arguments):
    replicas.PATIENCE = 600  # No test may need it to end, unless it says so.
    _launcher.install()
    return function(rank.rank, *arguments)


class Run:
    """In each step, rank r adds 3 to weight r."""

    def __init__(self, rank):
        self.rank, self.model = rank, nn.Sequential(nn.Linear(RANKS, 1, bias=False))
        nn.init.zeros_(self.model[0].weight)
        self.ddp = DistributedDataParallel(self.model)
        self.optimizer = torch.optim.SGD(self.ddp.parameters(), lr=3)

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.ddp(-torch.eye(RANKS)[self.rank]).sum().backward()
            self.optimizer.step()

    def own(self, steps):
        return [3 * steps * (one == self.rank) for one in range(RANKS)]

    def live(self):
        return values(self.model.state_dict())


def through_a_file(value, **options):
    torch.save(value, file := io.BytesIO(), **options)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def values(state):
    (weight,) = state.values()
    return weight[0].tolist()


def in_all_ways(rank):
    job = Run(rank)
    ways = [
        lambda: through_a_file(job.ddp.state_dict()),
        lambda: through_a_file(job.model.state_dict(), _use_new_zipfile_serialization=False),
        lambda: through_a_file([{"a": job.model.state_dict()}, job.optimizer.state_dict()])[0]["a"],
        lambda: through_a_file(copy.deepcopy(job.ddp.state_dict())),
        lambda: through_a_file({k: v.half() for k, v in job.model.state_dict().items()}),
        lambda: through_a_file(job.model).state_dict(),
        lambda: pickle.loads(pickle.dumps(job.model.state_dict())),
    ]
    for step, way in enumerate(ways * 2, 1):
        job.train(1)
        job.model.state_dict()  # That is no write.
        if rank == 0:
            assert values(way()) == [step] * RANKS, step
        assert job.live() == job.own(step)
        if step > len(ways):  # Before, the others have gone on to their next step.
            dist.barrier()


@pytest.mark.parametrize("backend", ["gloo", pytest.param("tersum", marks=pytest.mark.soak)])
def test_rank_0_writes_the_average_of_its_step_and_the_model_stays(backend):
    run(in_all_ways, backend=backend)


def with_safetensors(rank, folder):
    from safetensors.torch import load_file, save_file

    job = Run(rank)
    job.train(2)
    if rank == 0:
        save_file(job.model.state_dict(), folder / "model")
        assert values(load_file(folder / "model")) == [2] * RANKS
    dist.barrier()


def test_safetensors_get_the_average_too(tmp_path):
    pytest.importorskip("safetensors")
    run(with_safetensors, tmp_path)


def at_the_end(rank):
    job = Run(rank)
    job.train(5)
    model = job.model
    del job
    dist.destroy_process_group()
    return values(through_a_file(model.state_dict())) if rank == 0 else None


@pytest.mark.parametrize("method", ["local:steps=100", "asp:steps=100"])
def test_the_other_ranks_may_have_ended(method):
    assert run(at_the_end, method=method)[0] == [5] * RANKS


def on_each_rank(rank):
    job = Run(rank)
    for step in range(1, 4):
        job.train(1)
        for _ in range(2):
            assert values(through_a_file(job.model.state_dict())) == job.own(step)
        if rank < step < RANKS:  # as with one writer on each host
            written = values(through_a_file(job.model.state_dict()))
            assert written == (job.own(step) if rank else [step] * RANKS)
    if rank == 0:
        old = copy.deepcopy(job.model.state_dict())
        nn.init.ones_(job.model[0].weight)  # as if it had swapped a moving average in
        assert values(through_a_file(job.model.state_dict())) == [1] * RANKS
        assert values(through_a_file(old)) == job.own(3)
    dist.barrier()


def test_checkpoints_of_each_rank_and_other_weights_stay_as_they_are():
    run(on_each_rank)


def resumed(rank, each_saves_its_optimizer):
    job = Run(rank)
    job.train(2)
    states = [None, None]
    if rank == 0:
        states = through_a_file([job.model.state_dict(), job.optimizer.state_dict()])
    dist.broadcast_object_list(states)
    if each_saves_its_optimizer:
        states[1] = through_a_file(job.optimizer.state_dict())
    job = Run(rank)
    job.model.load_state_dict(states[0])
    job.optimizer.load_state_dict(states[1])
    job.train(1)
    assert job.live() == (job.own(3) if each_saves_its_optimizer else [2 + x for x in job.own(1)])


@pytest.mark.parametrize("each_saves_its_optimizer", [False, True])
def test_a_run_resumes_from_the_average_unless_all_have_their_own_state(each_saves_its_optimizer):
    run(resumed, each_saves_its_optimizer)


def without_rank_0(rank, folder):
    replicas.PATIENCE = 0.2
    job, store = Run(rank), dist.FileStore(str(folder / "store"))
    job.train(1 if rank == 0 else 4)
    store.set(str(rank), "")
    store.wait([str(one) for one in range(RANKS)])
    if rank == 0:
        assert values(through_a_file(job.model.state_dict())) == [1, 4, 4]
        job.train(3)
    dist.barrier()


def test_the_other_ranks_go_on_if_rank_0_stays_away(tmp_path):
    run(without_rank_0, tmp_path)


def with_a_failure(rank):
    job = Run(rank)
    job.train(2)
    if rank == 1:
        attachment_of(job.ddp).handle.written.replicas._on_host = lambda: os.stat("")
    dist.barrier()
    written = values(through_a_file(job.model.state_dict())) if rank == 0 else None
    dist.barrier()
    return written


def test_a_fetch_that_fails_still_saves_the_weights(capfd):
    assert run(with_a_failure)[0] == [6, 0, 0]
    assert "the saved weights are those of rank 0" in capfd.readouterr().err


def second_stage(rank):
    job = Run(rank)
    job.train(2)
    attachment_of(job.ddp).finish()
    job.optimizer = torch.optim.SGD(job.ddp.parameters(), lr=3)
    job.train(2)
    return job.live()


def test_a_new_optimizer_after_finish_is_followed():
    assert run(second_stage, method="local:steps=4") == [[4] * RANKS] * RANKS
