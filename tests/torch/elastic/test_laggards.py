"""tersum.torch.elastic() goes on without stragglers, and while newcomers get the state."""

import collections
import time

import pytest
import tersum.torch
import torch
from ports import free_port
from test_elastic_torch import PATIENT, SAMPLES, loss_of, make, wait_until, weights
from torch import nn

pytestmark = pytest.mark.long


def updater(model, optimizer, schedule, clips):
    def update():
        if clips:
            nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()
        schedule.step()

    return update


def straggling(rank, folder, method, clips=False, names_update=False):
    """Rank 2 is stuck in step 2, until another rank has come to step 8."""
    model, optimizer, schedule = make(rank.device, rank.rank)
    schedule.gamma, optimizer.param_groups[0]["lr"] = 0.99, 0.005  # batches of one must not diverge
    update = updater(model, optimizer, schedule, clips)
    options = {"update": update} if names_update else {}
    job = tersum.torch.elastic(model, optimizer, min_ranks=2, grace=0.05, **options)
    sync = tersum.torch.sync(model, optimizer, method) if method.startswith("diloco") else None
    if not sync:
        tersum.torch.compress(model, method, check_every=1)
    seen = []
    for epoch in range(1000):  # until all three have come
        for indices in job.batches(range(3), 1):
            optimizer.zero_grad()
            (0 * loss_of(model, indices)).backward()
            update()
        if job.size == 3 and job.epoch == epoch:
            break
    start, is_stuck = job.step, rank.rank == 2
    for indices in job.batches(range(SAMPLES), 1):
        step = job.step - start
        if step >= 2 and is_stuck:
            is_stuck = False
            wait_until((folder / "ahead").exists)
        if step >= 8 and rank.rank != 2:
            (folder / "ahead").touch()
        optimizer.zero_grad()
        loss_of(model, indices).backward()
        update()
        seen += indices.tolist()
    for indices in job.batches(range(6), 1, epochs=20):  # who has had to join anew is back by then
        time.sleep(0.01)
        optimizer.zero_grad()
        loss_of(model, indices).backward()
        update()
    if sync:
        sync.average()
    job.close()
    return weights(model), schedule.get_last_lr(), seen


def run_straggling(job, *arguments):
    results = job(straggling, *arguments, hosts="abc", backend=None, environment=PATIENT)
    for other in results:
        assert torch.equal(other[0], results[0][0])
        assert other[1] == results[0][1]
    return collections.Counter(index for result in results for index in result[2])


@pytest.mark.ci(only=["none"])
@pytest.mark.parametrize("method", ["none", "preset:small", "dgc:ratio=0.05", "diloco:steps=2"])
def test_steps_go_on_without_a_straggler(job, tmp_path, method):
    assert run_straggling(job, tmp_path, method) == dict.fromkeys(range(SAMPLES), 1)


def test_a_loop_that_clips_names_its_update(job, tmp_path):
    assert run_straggling(job, tmp_path, "none", True, True) == dict.fromkeys(range(SAMPLES), 1)


def test_if_it_does_not_the_straggler_gets_the_state(job, tmp_path):
    assert len(run_straggling(job, tmp_path, "none", True)) == SAMPLES


def joining(rank, folder, port, method, has_state=False):
    """The state takes a second on the link. Rank 1 comes when rank 0 has trained."""
    model, optimizer, schedule = make(rank.device, rank.rank)
    model.register_buffer("ballast", torch.full((1 << 20,), float(rank.rank), device=rank.device))
    if rank.rank == 1:
        wait_until((folder / "trained").exists)
    where = {"join" if rank.rank else "listen": f"127.0.0.1:{port}"}
    count = nn.ParameterList([nn.Parameter(torch.zeros(()), requires_grad=False)])
    job = tersum.torch.elastic(
        model, optimizer, state={"count": count} if has_state else {}, **where
    )
    loads = []
    model.register_load_state_dict_post_hook(lambda *_: loads.append(job.step))
    sync = method and tersum.torch.sync(model, optimizer, method)
    steps = []
    for indices in job.batches(range(10**6), 2, shuffle=False):
        if job.size == 2:
            steps.append(job.step)
        if job.step == 4:
            (folder / "trained").touch()
        if rank.rank == 1 and not (folder / "end").exists():
            (folder / "new").write_text(str(job.step + 3))
            (folder / "new").rename(folder / "end")
        optimizer.zero_grad()
        loss_of(model, indices % SAMPLES).backward()
        optimizer.step()
        schedule.step()
        count[0] += 1
        if (folder / "end").exists() and job.step >= int((folder / "end").read_text()):
            break
    assert count[0] == job.step or not has_state
    if sync:
        sync.average()
    job.close()
    return weights(model), schedule.last_epoch, model.ballast.sum().item(), steps, len(loads)


@pytest.mark.parametrize("method", ["", "diloco:steps=2"])
def test_members_train_on_while_a_newcomer_gets_the_state(job, tmp_path, method):
    environment = {**PATIENT, "TERSUM_EMULATE": "32mbit,1ms"}
    arguments = tmp_path, free_port(), method
    member, newcomer = job(joining, *arguments, hosts="ab", backend=None, environment=environment)
    assert torch.equal(member[0], newcomer[0])
    assert member[1:3] == newcomer[1:3]
    assert member[3][0] < newcomer[3][0]
    assert newcomer[4] == 1


def test_under_sync_the_objects_of_a_newcomer_miss_no_step(job, tmp_path):
    environment = {**PATIENT, "TERSUM_EMULATE": "32mbit,1ms"}
    arguments = tmp_path, free_port(), "diloco:steps=2", True
    member, newcomer = job(joining, *arguments, hosts="ab", backend=None, environment=environment)
    assert torch.equal(member[0], newcomer[0])
    assert member[3] == newcomer[3]


def joining_with_scaler_and_average(rank, folder, port):
    """Rank 1 replays before it has scaled a loss. BatchNorm's buffers differ between the ranks."""
    torch.manual_seed(rank.rank)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu", init_scale=16, growth_interval=50)
    average = torch.optim.swa_utils.AveragedModel(model)
    state = {"scaler": scaler, "average": average, "ballast": nn.Linear(1024, 1024)}
    updates, loads, batches = [], [], 0

    def update():
        scaler.step(optimizer)
        scaler.update()
        average.update_parameters(model)
        updates.append(batches)

    if rank.rank == 1:
        wait_until((folder / "trained").exists)
    where = {"join" if rank.rank else "listen": f"127.0.0.1:{port}"}
    job = tersum.torch.elastic(model, optimizer, state=state, update=update, **where)
    model.register_load_state_dict_post_hook(lambda *_: loads.append(job.step))
    for _ in job.batches(range(10**6), 2, shuffle=False):
        batches += 1
        if job.step == 4:
            (folder / "trained").touch()
        if rank.rank == 1 and batches == 1:
            (folder / "new").write_text(str(job.step + 3))
            (folder / "new").rename(folder / "end")
        optimizer.zero_grad()
        scaler.scale(model(torch.randn(8, 4)).square().mean()).backward()
        update()
        if (folder / "end").exists() and job.step >= int((folder / "end").read_text()):
            break
    job.close()
    return weights(average), scaler.state_dict(), updates.count(0), len(loads)


def test_a_newcomer_replays_a_scaler_and_an_averaged_model(job, tmp_path):
    environment = {**PATIENT, "TERSUM_EMULATE": "32mbit,1ms"}
    options = {"hosts": "ab", "backend": None, "environment": environment}
    member, newcomer = job(joining_with_scaler_and_average, tmp_path, free_port(), **options)
    assert torch.equal(member[0], newcomer[0])
    assert member[1] == newcomer[1]
    assert newcomer[2] > 0
    assert newcomer[3] == 1


def misuse(rank):
    model, optimizer, schedule = make(rank.device)
    for wrong in [
        {"grace": -1},
        {"grace": float("nan")},
        {"grace": "1s"},
        {"update": 3},
        {"listen": 1},
    ]:
        with pytest.raises(ValueError, match=next(iter(wrong))):
            tersum.torch.elastic(model, optimizer, **wrong)
    state = {"schedule": schedule, "average": nn.Linear(1, 1)}
    job = tersum.torch.elastic(model, optimizer, state=state, grace=1)
    with pytest.raises(ValueError, match=r"state\['average'\].*leave grace out"):
        tersum.torch.sync(model, optimizer, "diloco:steps=2")
    job.close()
    job = tersum.torch.elastic(model, optimizer, state={"schedule": schedule}, grace=1)
    tersum.torch.sync(model, optimizer, "diloco:steps=2").close()


def test_wrong_options_are_refused(job):
    job(misuse, ranks=1, backend=None)
