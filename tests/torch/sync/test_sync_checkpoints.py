"""A run that is resumed has the bits of one that was not interrupted."""

import copy
import io
import warnings

import pytest
import tersum.horovod.torch as hvd
import tersum.torch as tt
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from places import STORED
from sync_support import flat, mlp, sgd, train, two_optimizers, without_local_rank
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long(variants=True)]

OLD = STORED / "sync"
ALL_SIZES = {"TERSUM_COMPRESS_MIN_BYTES": "1"}


def through_a_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def resumed_sync(rank, method, how, folder):
    def start(seed):
        model = mlp(rank.device, seed)
        model[0].requires_grad_(False)
        optimizers = two_optimizers(model)
        return model, optimizers, tt.sync(model, optimizers, method)

    model, optimizers, sync = start(0)
    train(model, optimizers, rank.rank, range(2))
    model[0].requires_grad_(True)
    train(model, optimizers, rank.rank, range(2, 7))
    model[2].load_state_dict(mlp(seed=3)[2].state_dict())
    saved = copy.deepcopy([part.state_dict() for part in (model, *optimizers)])
    if how == "dcp":
        dcp.save({"sync": sync}, checkpoint_id=folder)
    else:
        state = [through_a_file(sync.state_dict(all_ranks=how == "all"))]
    expected = train(model, optimizers, rank.rank, range(7, 14))

    model, optimizers, sync = start(1)
    model[0].requires_grad_(True)
    for part, its_state in zip((model, *optimizers), saved):
        part.load_state_dict(its_state)
    if how == "dcp":
        dcp.load({"sync": sync}, checkpoint_id=folder)
    else:
        if how == "all":
            dist.broadcast_object_list(state, device=torch.device("cpu"))
        sync.load_state_dict(state[0])
    assert torch.equal(train(model, optimizers, rank.rank, range(7, 14)), expected)
    with pytest.raises(ValueError, match="all_ranks=True"):
        sync.load_state_dict({"rank7": ()})


@pytest.mark.parametrize(
    ("method", "how"),
    [
        ("diloco:steps=4|qint:bits=4+ef", "dcp"),
        ("bsp|qint:bits=4+ef", "all"),
        ("streaming-diloco:steps=4,fragments=2,delay=2", "dcp"),
        ("sgp:delay=1", "own"),
    ],
)
def test_sync_is_resumed(job, method, how, tmp_path):
    job(resumed_sync, method, how, tmp_path, environment=ALL_SIZES)


def from_the_old_release(rank, name, method):
    saved = torch.load(OLD / f"{name}-{rank.rank}.pt", weights_only=True)
    model = mlp(rank.device, seed=1)
    optimizer = sgd(model[2:] if name == "head" else model, momentum=0.9)
    sync = tt.sync(model, optimizer, method)
    for part, state in zip((model, optimizer, sync), saved["states"]):
        part.load_state_dict(state)
    torch.testing.assert_close(train(model, optimizer, rank.rank, range(6, 12)), saved["end"])


@pytest.mark.parametrize(
    ("name", "method"), [("diloco", "diloco:steps=4"), ("head", "diloco:steps=4"), ("sgp", "sgp")]
)
def test_state_of_the_old_release_loads(job, name, method):
    job(from_the_old_release, name, method)


def converted_folder(rank, folder):
    model_state, _, sync_state = torch.load(OLD / f"diloco-{rank.rank}.pt")["states"]
    dcp.save({f"sync{rank.rank}": sync_state}, checkpoint_id=folder / "old")
    dcp_to_torch_save(folder / "old", folder / f"{rank.rank}.pt")
    converted = torch.load(folder / f"{rank.rank}.pt")[f"sync{rank.rank}"]
    torch.testing.assert_close(converted, sync_state)
    model = mlp(rank.device, seed=1)
    sync = tt.sync(model, sgd(model, momentum=0.9), "diloco:steps=4")
    model.load_state_dict(model_state)
    sync.load_state_dict(converted)


def test_a_dcp_folder_of_the_old_release_loads_when_converted(job, tmp_path):
    job(converted_folder, tmp_path)


def start_horovod(rank, spec, schedule_first=False, seed=0):
    without_local_rank()
    hvd.init()
    model = mlp(rank.device, seed)
    optimizer = sgd(model, momentum=0.9)
    if schedule_first:
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 12)
    compression = hvd.Compression.spec(spec) if spec else hvd.Compression.none
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression)
    if not schedule_first:
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 12)
    return model, optimizer, schedule


def with_schedule(parts, rank, steps):
    model, optimizer, schedule = parts
    for step in steps:
        train(model, optimizer, rank.rank, [step])
        schedule.step()
    return flat(model)


def resumed_horovod(rank, spec, schedule_first):
    warnings.simplefilter("error", UserWarning)
    parts = start_horovod(rank, spec, schedule_first)
    with_schedule(parts, rank, range(6))
    saved = through_a_file([part.state_dict() for part in parts])
    expected = with_schedule(parts, rank, range(6, 12))
    parts, calls = start_horovod(rank, spec, schedule_first, seed=1), []
    parts[1].register_step_post_hook(lambda *_: calls.append(None))
    for part, state in zip(parts, saved):
        part.load_state_dict(state)
    hvd.broadcast_optimizer_state(parts[1], 0)
    assert torch.equal(with_schedule(parts, rank, range(6, 12)), expected)
    assert parts[1].param_groups[0]["lr"] == pytest.approx(0) and len(calls) == 6


@pytest.mark.parametrize("schedule_first", [False, True])
@pytest.mark.parametrize("spec", [None, "qint:bits=4+ef", "sign+ef"])
def test_horovod_is_resumed_with_its_schedule(job, spec, schedule_first):
    job(resumed_horovod, spec, schedule_first, backend=None, environment=ALL_SIZES)


def horovod_with_dcp(rank, folder):
    model, optimizer, _ = start_horovod(rank, "qint:bits=4+ef")
    train(model, optimizer, rank.rank, range(6))
    dcp.save(dict(zip("mo", get_state_dict(model, optimizer))), checkpoint_id=folder)
    expected = train(model, optimizer, rank.rank, range(6, 12))
    model, optimizer, _ = start_horovod(rank, "qint:bits=4+ef", seed=1)
    state = dict(zip("mo", get_state_dict(model, optimizer)))
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(model, optimizer, model_state_dict=state["m"], optim_state_dict=state["o"])
    assert torch.equal(train(model, optimizer, rank.rank, range(6, 12)), expected)


def test_horovod_with_distributed_checkpoint(job, tmp_path):
    job(horovod_with_dcp, tmp_path, backend="gloo", environment={**ALL_SIZES, **own_port()})


def own_port():
    """For Horovod's ranks, beside the store of the process group."""
    from rank_processes import free_port

    return {"TERSUM_ROOT": f"127.0.0.1:{free_port()}"}


def horovod_of_the_old_release(rank):
    saved = torch.load(OLD / f"horovod-{rank.rank}.pt", weights_only=True)
    model, optimizer, _ = start_horovod(rank, "none", seed=1)
    for part, state in zip((model, optimizer), saved["states"]):
        part.load_state_dict(state)
    torch.testing.assert_close(train(model, optimizer, rank.rank, range(6, 12)), saved["end"])


def test_horovod_state_of_the_old_release_loads(job):
    job(horovod_of_the_old_release, backend=None)
