"""Programs that call Tersum themselves, on two ranks."""

import types

import tersum.torch as tt
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel as DDP

from .common import (
    LIMIT,
    QINT,
    SIGN,
    TOPK,
    Local,
    Net,
    checkpoint,
    gradient,
    new_scaler,
    sgd,
    sharded,
    train,
    weights_of,
)


def _residuals(model, **keywords):
    return types.SimpleNamespace(
        state_dict=lambda: tt.state_dict(model, **keywords),
        load_state_dict=lambda state: tt.load_state_dict(model, state),
    )


def _of_all_ranks(part):
    return types.SimpleNamespace(
        state_dict=lambda: part.state_dict(all_ranks=True), load_state_dict=part.load_state_dict
    )


def _in_folder(run, **parts):
    """As checkpoint(), with torch.distributed.checkpoint."""
    if run.resumes:
        states = {name: part.state_dict() for name, part in parts.items()}
        dcp.load(states, checkpoint_id=run.folder)
        for name, part in parts.items():
            part.load_state_dict(states[name])
    return lambda: dcp.save({n: p.state_dict() for n, p in parts.items()}, checkpoint_id=run.folder)


def _with_files(run, model, optimizer, *more, **keywords):
    save = checkpoint(run, Local(model), optimizer, _residuals(model), *more)
    train(run, model, optimizer, save, **keywords)
    return weights_of(model)


def _with_one_file(run, model, optimizer):
    parts = model, optimizer, _residuals(model, all_ranks=True)
    train(run, model, optimizer, checkpoint(run, *parts, by_rank_0=True))
    return weights_of(model)


def _with_a_folder(run, model, all_ranks=False):
    save = _in_folder(run, model=model, tersum=_residuals(model, all_ranks=all_ranks))
    train(run, model, sgd(model), save)
    return weights_of(model)


# ---- DDP ----


def ddp(run):
    model = DDP(Net())
    tt.compress(model, TOPK, {"second.weight": QINT}, check_every=2)
    weights = _with_files(run, model, sgd(model))
    counters = tt.statistics(model)
    assert counters["steps"] == len(run.steps)
    assert counters["bypassed_bytes"] == 0 < counters["sent_bytes"] < counters["dense_bytes"] / 2
    assert counters["overdrawn_slices"] <= counters["slices"]
    return weights


def ddp_momentum(run):
    model = DDP(Net())
    optimizer = sgd(model, 0.5)
    tt.compress(model, SIGN, optimizer=optimizer)
    return _with_files(run, model, optimizer)


def ddp_momentum_all_ranks(run):
    model = DDP(Net())
    optimizer = sgd(model, 0.5)
    tt.compress(model, "topk:ratio=0.02+ef", optimizer=[optimizer])
    return _with_one_file(run, model, optimizer)


def ddp_scaler_and_clip(run):
    model, scaler = DDP(Net()), new_scaler()
    tt.compress(model, TOPK, scaler=scaler, clip=LIMIT / 2)
    return _with_files(run, model, sgd(model), scaler, scaler=scaler)


def ddp_clipped_by_pytorch(run):
    model = DDP(Net())
    tt.compress(model, TOPK, **run.old_numbers)
    return _with_files(run, model, sgd(model), clip=True)


def ddp_with_a_scaler_that_it_is_not_given(run):
    model, scaler = DDP(Net()), new_scaler()
    tt.compress(model, TOPK, **run.old_numbers)
    return _with_files(run, model, sgd(model), scaler, scaler=scaler)


def ddp_with_its_scaler_clipped_by_pytorch(run):
    model, scaler = DDP(Net()), new_scaler()
    tt.compress(model, TOPK, scaler=scaler, **run.old_numbers)
    return _with_files(run, model, sgd(model), scaler, scaler=scaler, clip=True)


def ddp_overlap(run):
    model = DDP(Net())
    tt.compress(model, QINT)
    optimizer = tt.overlap(sgd(model, 0.5), model)
    train(run, model, optimizer, checkpoint(run, model, optimizer, _residuals(model)))
    optimizer.finish()
    optimizer.synchronize()
    return weights_of(model)


def _stored_residuals(run, spec):
    """Steps without gradients deliver them."""
    model = DDP(Net())
    tt.compress(model, spec)
    _in_folder(run, tersum=_residuals(model))
    before, optimizer = weights_of(model).clone(), torch.optim.SGD(model.parameters(), lr=1)
    for step in range(6):
        optimizer.zero_grad()
        (0 * model(gradient(run.rank, step))).backward()
        optimizer.step()
    return before - weights_of(model)


def ddp_folder(run):
    """It was saved with preset:small, when that stood for this spec."""
    spec = "qint:bits=4,block=64+ef"
    if run.resumes:
        stored, loaded = (_stored_residuals(run, one) for one in (spec, "preset:small"))
        assert (loaded - stored).norm() < 0.001 * stored.norm()
    model = DDP(Net())
    tt.compress(model, spec)
    return _with_a_folder(run, model)


def ddp_folder_all_ranks(run):
    model = DDP(Net())
    tt.compress(model, TOPK)
    return _with_a_folder(run, model, all_ranks=True)


def ddp_folder_momentum(run):
    model = DDP(Net())
    optimizer = sgd(model, 0.5)
    tt.compress(model, SIGN, optimizer=optimizer)
    save_folder = _in_folder(run, tersum=_residuals(model))
    save_file = checkpoint(run, model, optimizer, by_rank_0=True)
    train(run, model, optimizer, lambda: (save_folder(), save_file()))
    return weights_of(model)


def ddp_folder_scaler(run):
    model, scaler = DDP(Net()), new_scaler()
    tt.compress(model, TOPK, scaler=scaler)
    save_file = checkpoint(run, model, scaler, by_rank_0=True)
    save_folder = _in_folder(run, tersum=_residuals(model))
    train(run, model, sgd(model), lambda: (save_folder(), save_file()), scaler)
    return weights_of(model)


def _pickled(run, overlaps):
    model, state = torch.load(run.own_file, weights_only=False) if run.resumes else (DDP(Net()), {})
    tt.compress(model, TOPK)
    optimizer = tt.overlap(sgd(model), model) if overlaps else sgd(model)
    if state:
        tt.load_state_dict(model, state)
    train(run, model, optimizer, lambda: torch.save((model, tt.state_dict(model)), run.own_file))
    return weights_of(model)


def ddp_pickled(run):
    return _pickled(run, overlaps=False)


def ddp_pickled_with_overlap(run):
    return _pickled(run, overlaps=True)


# ---- sharded models ----


def fsdp2(run):
    model = sharded((2,))
    tt.compress(model, QINT, {"first*": TOPK})
    return _with_files(run, model, sgd(model))


def fsdp2_all_ranks(run):
    model = sharded((2,))
    tt.compress(model, TOPK)
    optimizer = sgd(model)
    save_own = checkpoint(run, Local(model))
    if run.resumes:
        tt.load_state_dict(model, torch.load(run.folder / "all.pt"))

    def save():
        save_own()
        state = tt.state_dict(model, all_ranks=True)
        if run.rank == 0:
            torch.save(state, run.folder / "all.pt")

    train(run, model, optimizer, save)
    return weights_of(model)


def fsdp2_folder(run):
    model = sharded((2,))
    tt.compress(model, TOPK, weights="qint:bits=8")
    return _with_a_folder(run, model)


def fsdp2_clipped_by_pytorch(run):
    model = sharded((2,))
    tt.compress(model, TOPK, **run.old_numbers)
    return _with_files(run, model, sgd(model), clip=True)


def _fsdp1():
    model = FullyShardedDataParallel(Net(), device_id=torch.device("cpu"), use_orig_params=True)
    tt.compress(model, TOPK)
    return model


def fsdp1(run):
    model = _fsdp1()
    return _with_files(run, model, sgd(model))


def fsdp1_folder(run):
    model = _fsdp1()
    save_own, save_folder = checkpoint(run, Local(model)), _in_folder(run, tersum=_residuals(model))
    train(run, model, sgd(model), lambda: (save_folder(), save_own()))
    return weights_of(model)


# ---- sync() ----


def _synced(run, model, optimizer, sync, save):
    train(run, model, optimizer, save)
    sync.average()
    assert {"steps", "meetings", "sent_bytes", "dense_bytes", "setup_bytes"} <= {*sync.statistics()}
    sync.close()
    return weights_of(model)


def _sync_with_files(run, method):
    model = Net()
    optimizer = sgd(model)
    sync = tt.sync(model, optimizer, method)
    return _synced(run, model, optimizer, sync, checkpoint(run, model, optimizer, sync))


def diloco(run):
    return _sync_with_files(run, f"diloco:steps=3,min_bytes=512|{QINT}")


def diloco_with_a_round_under_way(run):
    return _sync_with_files(run, "streaming-diloco:steps=4,fragments=2,delay=2,min_bytes=512")


def postlocal_in_its_warm_up(run):
    return _sync_with_files(run, f"postlocal:steps=2,warmup=6|{TOPK}")


def diloco_all_ranks(run):
    model = Net()
    optimizer = sgd(model)
    sync = tt.sync(model, [optimizer], f"diloco:steps=5,min_bytes=512|{TOPK}")
    save = checkpoint(run, model, _of_all_ranks(sync), by_rank_0=True)
    return _synced(run, model, optimizer, sync, save)


def diloco_folder(run):
    model = Net()
    optimizer = sgd(model)
    sync = tt.sync(model, optimizer, f"diloco:steps=3,min_bytes=512|{TOPK}")
    save = _in_folder(run, **{f"model {run.rank}": model}, sync=sync)
    return _synced(run, model, optimizer, sync, save)


def diloco_pickled(run):
    model, state = torch.load(run.own_file, weights_only=False) if run.resumes else (Net(), {})
    optimizer = sgd(model)
    sync = tt.sync(model, optimizer, "diloco:steps=5")
    if state:
        sync.load_state_dict(state)
    return _synced(
        run, model, optimizer, sync, lambda: torch.save((model, sync.state_dict()), run.own_file)
    )


# ---- optimizers that exchange ----


def _demo(run, keep):
    model = Net()
    optimizer = tt.DeMo(model, lr=0.125, k=8, beta=0.75)
    train(run, model, optimizer, keep(model, optimizer))
    assert {"steps", "skipped_steps", "sent_bytes", "dense_bytes"} <= {*optimizer.statistics()}
    return weights_of(model)


def demo(run):
    return _demo(run, lambda model, optimizer: checkpoint(run, model, optimizer))


def demo_all_ranks(run):
    return _demo(run, lambda model, one: checkpoint(run, model, _of_all_ranks(one), by_rank_0=True))


def demo_folder(run):
    return _demo(run, lambda model, optimizer: _in_folder(run, model=model, optimizer=optimizer))


def _horovod(run, spec, momentum):
    import tersum.horovod.torch as hvd

    hvd.init()
    model = Net()
    optimizer = hvd.DistributedOptimizer(
        sgd(model, momentum), model.named_parameters(), compression=hvd.Compression.spec(spec)
    )
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    train(run, model, optimizer, checkpoint(run, model, optimizer))
    return weights_of(model)


def horovod(run):
    return _horovod(run, TOPK, 0.0)


def horovod_momentum(run):
    return _horovod(run, SIGN, 0.5)
