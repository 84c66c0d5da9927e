"""Under TERSUM_TORCH_SYNC, the weights that a program writes are the ranks' average."""

import copy
import multiprocessing.util
import os
import pickle
import time

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from tersum.torch._attach import attachment_of
from tersum.torch._attach.average import replicas
from tersum.torch._checkpoints import carrier
from tersum.torch._replicas import local
from torch import nn
from torch.distributed.checkpoint import format_utils
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_model_state_dict,
    get_state_dict,
    set_state_dict,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from written_support import RANKS, Run, replicas_of, run, through_a_file, through_numpy, values

pytestmark = pytest.mark.long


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
        lambda: pickle.loads(pickle.dumps(copy.deepcopy(job.model.state_dict()))),
        lambda: through_numpy(job.model.state_dict()),
        lambda: through_numpy(copy.deepcopy(job.model.state_dict())),
    ]
    for step, way in enumerate(ways * 2, 1):
        job.train(1)
        job.model.state_dict()  # That is no write.
        if rank == 0:
            assert values(way()) == [step] * RANKS, step
        assert job.live() == job.own(step)
        if step > len(ways):  # Before, the others have gone on to their next step.
            dist.barrier()


@pytest.mark.ci(only=["gloo"])
@pytest.mark.parametrize("backend", ["gloo", pytest.param("tersum", marks=pytest.mark.long)])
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


@pytest.mark.ci
def test_safetensors_get_the_average_too(tmp_path):
    pytest.importorskip("safetensors")
    run(with_safetensors, tmp_path)


def at_the_end(rank):
    job = Run(rank)
    job.train(5)
    model = job.model
    del job
    dist.destroy_process_group()
    multiprocessing.util._run_finalizers(100)  # as at the exit, which the harness puts off
    return values(through_a_file(model.state_dict())) if rank == 0 else None


@pytest.mark.parametrize("method", ["local:steps=100", "asp:steps=100"])
def test_the_other_ranks_may_have_ended(method):
    assert run(at_the_end, method=method)[0] == [5] * RANKS


def as_their_parent(rank):
    """Rank 0 would now wait for the other ranks' exit, so these must not wait for its save."""
    carrier.replicas.has_started_others = lambda _: rank == 0
    job = Run(rank)
    job.train(2)
    best = copy.deepcopy(job.model.state_dict())
    job.train(3)
    fetcher = replicas_of(job)._fetcher
    dist.destroy_process_group()
    while not fetcher.has_ended:
        time.sleep(0.01)
    return [values(through_a_file(one)) for one in (best, job.model.state_dict())]


def test_a_rank_0_that_has_started_the_others_lets_them_go_and_keeps_the_average():
    assert run(as_their_parent) == [[[2] * RANKS, [5] * RANKS]] * RANKS


def on_each_rank(rank):
    job = Run(rank)
    for step in range(1, 4):
        job.train(1)
        for way in through_a_file, through_numpy:
            assert values(way(job.model.state_dict())) == [step] * RANKS
        dist.barrier()
        if rank < step < RANKS:  # as with one writer on each host
            assert values(through_a_file(job.model.state_dict())) == [step] * RANKS
        assert job.live() == job.own(step)
    dist.barrier()
    if rank == 0:
        nn.init.ones_(job.model[0].weight)  # as if it had swapped a moving average in
        assert values(through_a_file(job.model.state_dict())) == [1] * RANKS
    dist.barrier()


def test_all_ranks_that_write_get_the_average_and_other_weights_stay(capfd):
    run(on_each_rank)
    assert "the saved weights" not in capfd.readouterr().err


COPIES = [
    lambda model: copy.deepcopy(model.state_dict()),
    lambda model: {key: one.detach().cpu().clone() for key, one in model.state_dict().items()},
    lambda model: {key: one.half() for key, one in model.state_dict().items()},
    lambda model: copy.deepcopy(model).state_dict(keep_vars=True),
]


def with_best_weights(rank, keepers):
    job, best = Run(rank), []
    for step, keep in enumerate(COPIES, 1):
        job.train(1)
        if rank < keepers:
            best.append(keep(job.model))
            assert values(best[-1]) == job.own(step)  # The program may load it back.
    job.train(2)
    for step, state in enumerate(best, 1):
        assert {type(one) for one in state.values()} <= {torch.Tensor, nn.Parameter}
        assert values(through_a_file(state)) == [step] * RANKS, step
    if best:
        both = through_a_file({"best": best[1], "last": job.model.state_dict()})
        assert [values(one) for one in both.values()] == [[2] * RANKS, [6] * RANKS]
    assert job.live() == job.own(6)

    best, state = best[:1], None
    job.train(1)
    dist.barrier()
    while len(replicas_of(job)._kept) != 1:  # The ranks' weights go with the copies.
        time.sleep(0.01)
    if best:
        job.model.load_state_dict(best.pop())
        assert values(through_a_file(job.model.state_dict())) == [1] * RANKS
    dist.barrier()


@pytest.mark.parametrize("keepers", [1, RANKS])
def test_a_kept_copy_is_written_as_the_average_of_its_step(keepers, capfd):
    run(with_best_weights, keepers)
    assert "the saved weights" not in capfd.readouterr().err


def opened(folder):
    format_utils.dcp_to_torch_save(folder, file := folder.with_suffix(f".{dist.get_rank()}"))
    return torch.load(file, weights_only=False)


def in_folders(rank, folder):
    replicas.PATIENCE = 0.05  # A collective save waits for a late rank all the same.
    job = Run(rank)
    saves = dcp.save, dcp.save, lambda *given, **named: dcp.async_save(*given, **named).result()
    for step, save in enumerate(saves, 1):
        job.train(1)
        time.sleep(0.3 * (rank == step - 1))
        save({"model": job.model}, checkpoint_id=folder / str(step))
        dist.barrier()
        assert values(opened(folder / str(step))["model"]) == [step] * RANKS
        assert job.live() == job.own(step)
    dcp.save({"model": job.model} if rank else {"other": 1}, checkpoint_id=folder / "others")
    dcp.save({"other": 1} if rank else {"model": job.model}, checkpoint_id=folder / "first")
    dist.barrier()
    for name in "first", "others":
        assert values(opened(folder / name)["model"]) == [3] * RANKS


def test_distributed_checkpoints_get_the_average(tmp_path):
    run(in_folders, tmp_path)


def with_hsdp(rank, folder):
    """Two replicas of two shards, of two rows and of one. Replica r adds 2 to column r."""
    model = nn.Sequential(nn.Linear(2, 3, bias=False))
    nn.init.zeros_(model[0].weight)
    fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("copies", "shards")))
    optimizer, rows = torch.optim.SGD(model.parameters(), lr=2), torch.tensor([1.0, 2, 3])
    whole = StateDictOptions(full_state_dict=True, cpu_offload=True)
    for step in range(1, 4):
        optimizer.zero_grad()
        (model(-torch.eye(2)[rank // 2]) @ rows).backward()
        optimizer.step()
        right = step * rows[:, None].expand(3, 2)
        if step == 1:
            dcp.save(model.state_dict(), checkpoint_id=folder / "hsdp")
            dist.barrier()
            assert torch.equal(opened(folder / "hsdp")["0.weight"], right)
        elif step == 2 and (state := get_model_state_dict(model, options=whole)):
            assert torch.equal(through_a_file(state)["0.weight"], right)
        elif step == 3:
            shard = through_a_file(model.state_dict())["0.weight"].to_local()
            assert torch.equal(shard, right.chunk(2)[rank % 2])
    assert torch.equal(model[0].weight.full_tensor(), 2 * right * torch.eye(2)[rank // 2])


def test_hsdp_writes_the_average_as_shards_and_whole(tmp_path, capfd):
    run(with_hsdp, tmp_path, ranks=4)
    assert "the saved weights" not in capfd.readouterr().err


def with_best_shards(rank):
    """The model of with_hsdp(), whose root stays gathered after an evaluation."""
    model = nn.Sequential(nn.Linear(2, 3, bias=False))
    nn.init.zeros_(model[0].weight)
    fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("copies", "shards")))
    optimizer, rows = torch.optim.SGD(model.parameters(), lr=2), torch.tensor([1.0, 2, 3])
    options, right = StateDictOptions(full_state_dict=True, cpu_offload=True), rows.expand(2, 3).T
    for step in range(1, 7):
        optimizer.zero_grad()
        (model(-torch.eye(2)[rank // 2]) @ rows).backward()
        optimizer.step()
        if step == 1:
            shards = copy.deepcopy(model.state_dict())
        elif step == 2:
            whole = get_model_state_dict(model, options=options)
        elif step == 3:
            refilled = {key: one.clone() for key, one in model.state_dict().items()}
        elif step == 4:
            refilled["0.weight"].copy_(model.state_dict()["0.weight"])
        else:
            model.state_dict()
        with torch.no_grad():
            model(torch.ones(2))
    assert len(attachment_of(model).handle.written._kept) == 2 + (rank == 0)
    for step, state in (1, shards), (4, refilled):
        shard = through_a_file(state)["0.weight"].to_local()
        assert torch.equal(shard, step * right.chunk(2)[rank % 2]), step
    if rank == 0:
        assert torch.equal(through_a_file(whole)["0.weight"], 2 * right)
    dist.barrier()


def test_kept_copies_of_sharded_weights_are_written_as_the_average_of_their_step(capfd):
    run(with_best_shards, ranks=4)
    assert "the saved weights" not in capfd.readouterr().err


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


def resumed_from_a_folder(rank, folder):
    """The folder has the average as its model, and each rank's own weights with the optimizer."""
    job = Run(rank)
    job.train(2)
    dcp.save(dict(zip("mo", get_state_dict(job.ddp, job.optimizer))), checkpoint_id=folder / "a")
    dist.barrier()
    assert values(opened(folder / "a")["m"]) == [2] * RANKS
    job = Run(rank)
    state = dict(zip("mo", get_state_dict(job.ddp, job.optimizer)))
    dcp.load(state, checkpoint_id=folder / "a")
    set_state_dict(job.ddp, job.optimizer, model_state_dict=state["m"], optim_state_dict=state["o"])
    job.train(1)
    assert job.live() == job.own(3)


def test_a_distributed_checkpoint_resumes_with_the_own_weights_of_all_ranks(tmp_path):
    run(resumed_from_a_folder, tmp_path)


def resumed_by_each(rank, is_sharded):
    """Gradients depend on the weights, and under DDP one is frozen while it is saved."""

    def train(steps, saved=None):
        torch.manual_seed(0)
        inner = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        model = fully_shard(inner, mesh=mesh) if is_sharded else DistributedDataParallel(inner)
        parts = model, torch.optim.SGD(model.parameters(), 0.1)
        for part, state in zip(parts, saved or ()):
            part.load_state_dict(state)
        for step in steps:
            parts[1].zero_grad()
            model(torch.full((4,), 1.0 + rank // 2)).square().sum().backward()
            parts[1].step()
            if step == 2:
                inner[0].weight.requires_grad_(is_sharded)
                saved = through_a_file([part.state_dict() for part in parts])
                inner[0].weight.requires_grad_(True)
        return torch.cat([local(one).detach().flatten() for one in model.parameters()]), saved

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("copies", "shards"))
    right, saved = train(range(5))
    assert torch.equal(train(range(3, 5), saved)[0], right)


@pytest.mark.parametrize("is_sharded", [False, True])
def test_the_files_of_all_ranks_resume_bit_for_bit(is_sharded):
    run(resumed_by_each, is_sharded, ranks=4)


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
        attachment_of(job.ddp).handle.written.weights.read = lambda: os.stat("")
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
