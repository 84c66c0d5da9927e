"""state_dict() and load_state_dict(): files, torch.distributed.checkpoint, the last release."""

import old_reducers
import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from small_models import Branch, Side, flat, mlp, pickled, sgd

pytestmark = pytest.mark.long(on="gpus")


def start(side, kind):
    net = Branch()
    net.with_extra = kind != "fsdp unused"
    net.extra.requires_grad_(kind != "fsdp unfrozen")
    model = side.shard(net, net.body[0]) if "fsdp" in kind else side.ddp(net)
    optimizer = sgd(model, momentum=0.9 if "momentum" in kind else 0)
    tt.compress(model, "sign+ef" if "momentum" in kind else "preset:small", optimizer=optimizer)
    net.requires_grad_(True)
    return model, optimizer


def through_dcp(rank, kind, all_ranks, folder):
    side = Side(rank)
    old, optimizer = start(side, kind)
    side.train(old, optimizer, range(3))
    dcp.save({"tersum": tt.state_dict(old, all_ranks)}, checkpoint_id=folder)
    new, new_optimizer = start(side, kind)
    new.load_state_dict(old.state_dict())
    new_optimizer.load_state_dict(pickled(optimizer.state_dict()))
    state = {"tersum": tt.state_dict(new, all_ranks)}
    dcp.load(state, checkpoint_id=folder)
    tt.load_state_dict(new, state["tersum"])
    torch.testing.assert_close(tt.state_dict(new), tt.state_dict(old))
    assert torch.equal(
        side.train(new, new_optimizer, range(3, 6)), side.train(old, optimizer, range(3, 6))
    )


@pytest.mark.long(but=["ddp-False", "fsdp unfrozen-False"])
@pytest.mark.parametrize("all_ranks", [False, True])
@pytest.mark.parametrize("kind", ["ddp", "ddp momentum", "fsdp", "fsdp unused", "fsdp unfrozen"])
def test_a_run_goes_on_with_the_same_bits_after_dcp(job, kind, all_ranks, tmp_path):
    job(through_dcp, kind, all_ranks, str(tmp_path))


def new_scale(rank):
    side, results = Side(rank), []
    for resumes in (False, True):
        model, scaler = side.ddp(mlp()), torch.amp.GradScaler(rank.device.type, growth_interval=3)
        optimizer = sgd(model)
        tt.compress(model, "preset:tiny", scaler=scaler)
        for step in range(6):
            if step == 3 and resumes:
                saved, model = tt.state_dict(model), side.ddp(pickled(model.module))
                optimizer = sgd(model)
                tt.compress(model, "preset:tiny", scaler=scaler)
                tt.load_state_dict(model, saved)
            optimizer.zero_grad()
            scaler.scale(side.loss(model, step)).backward()
            scaler.step(optimizer)
            scaler.update()
        results.append(flat(model.parameters()))
    assert torch.equal(*results)


def test_a_checkpoint_right_after_the_loss_scale_has_changed(job):
    job(new_scale)


def wrong_states(rank):
    side = Side(rank)
    (model, _), (sharded, _) = start(side, "ddp"), start(side, "fsdp")
    states = [None] * rank.size
    dist.all_gather_object(states, tt.state_dict(model))
    tt.load_state_dict(model, states[::-1])
    with pytest.raises(dist.DistBackendError, match="all_ranks=True"):
        tt.load_state_dict(model, states[1 - rank.rank])
    for state in {}, [], {"exchange": {}}, model.state_dict():
        with pytest.raises(ValueError, match="state"):
            tt.load_state_dict(model, state)
    with pytest.warns(UserWarning, match="no residuals"):
        tt.load_state_dict(sharded, {"exchange": {}})
    with pytest.raises(ValueError, match="of 3 ranks"):
        tt.load_state_dict(sharded, [tt.state_dict(sharded)] * 3)


@pytest.mark.everyday
def test_wrong_states_are_refused(job):
    job(wrong_states)


def of_last_release(rank, run):
    side = Side(rank)
    saved = torch.load(old_reducers.path_of(run, 0 if "all ranks" in run else rank.rank))
    net, model, optimizer = old_reducers.start(side, run)
    tt.load_state_dict(model, saved["tersum"])
    if "buffer" in saved:
        optimizer.state[net.weight]["momentum_buffer"] = saved["buffer"].to(rank.device)
    old_reducers.train(side, model, optimizer, range(3, 6))
    # The state is of CPUs. GPUs have another plan and merge its second residual into the first.
    # Nothing is lost, but each of two stages may round to the next of 16 levels between -1 and 1.
    is_merged = run == "ddp" and rank.device.type != "cpu"
    limits = {"rtol": 0, "atol": 2 * 0.125 * 2 / 15} if is_merged else {}
    torch.testing.assert_close(flat([net.weight]), saved["change"], **limits)


@pytest.mark.everyday
@pytest.mark.parametrize("run", old_reducers.RUNS)
def test_state_of_the_last_release_goes_on_as_it_did_there(job, run):
    job(of_last_release, run)


def folder_of_last_release(rank, run, folder):
    """Loads as the manual says. Ranks needed keys of their own, or the state of all ranks."""
    all_ranks = "all ranks" in run
    saved = torch.load(old_reducers.path_of(run, 0 if all_ranks else rank.rank))["tersum"]
    key = "tersum" if all_ranks else f"tersum {rank.rank}"
    dcp.save({key: saved}, checkpoint_id=folder)
    _, model, _ = old_reducers.start(Side(rank), run)
    own = tt.state_dict(model, all_ranks)
    if all_ranks:
        state = {key: {"exchanges": own["exchanges"]}}
    else:
        state = {key: {"exchange": own["exchange"].popitem()[1]}}
    dcp.load(state, checkpoint_id=folder)
    torch.testing.assert_close(state[key], saved)
    tt.load_state_dict(model, state[key])


@pytest.mark.parametrize("run", ["ddp", "ddp all ranks", "ddp momentum"])
def test_dcp_folders_of_the_last_release_load(job, run, tmp_path):
    job(folder_of_last_release, run, str(tmp_path))
