"""A job that was lost whole goes on from job.state_dict()."""

import io
import time
import warnings
from unittest import mock

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from members import SAMPLES, loss_of, run, sgd, shards, step
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict

pytestmark = pytest.mark.long

EF, ROUNDS = "topk:ratio=0.1+ef", "sync diloco:steps=4|qint:bits=4+ef"
STOP = 9  # in the second pass, and between two rounds


def through_a_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    return file.getvalue()


def opened(saved):
    return torch.load(io.BytesIO(saved), weights_only=True)


def training(host, kind, method, saved=None, all_ranks=False, dropout=0.1, **options):
    """Returns its last weights, and a checkpoint from the middle."""
    model = host.model(kind, dropout)
    torch.manual_seed(2 * host.index + host.rank + 100 * bool(saved))
    optimizer = sgd(model)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    job = host.elastic(model, optimizer, **options)
    rounds = method.startswith("sync ") and tt.sync(model, optimizer, method[5:])
    if not rounds:
        tt.compress(model, method)
    parts = model, optimizer, schedule
    if saved:
        for part, state in zip((*parts, job), opened(saved)):
            part.load_state_dict(state)
        assert (job.step, job.epoch) == (STOP, STOP * host.members * host.ranks * 2 // SAMPLES)
    checkpoint, seen = None, []
    for indices in job.batches(range(SAMPLES), 2, epochs=3):
        optimizer.zero_grad()
        loss_of(model, indices).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        schedule.step()
        seen += [(job.epoch, i) for i in indices.tolist()] * (job.step > STOP)
        if job.step == STOP:
            states = [part.state_dict() for part in parts]
            checkpoint = through_a_file([*states, job.state_dict(all_ranks)])
    if rounds:
        rounds.average()
    job.close()
    return shards(model), checkpoint, seen


def shared(host, folder, name, saved):
    """What this rank's like in the first member has saved."""
    path = folder / f"{name}-{host.rank}"
    if host.index == 0:
        path.with_suffix(".new").write_bytes(saved)
        path.with_suffix(".new").rename(path)
    while not path.exists():
        time.sleep(0.01)
    return path.read_bytes()


def restarts(host, kind, folder):
    """The other member founds the second job, so each process gets another rank."""
    warnings.filterwarnings("error", message=".*(residuals|checkpoint).*")
    warm_ups = [f"sync diloco:steps=4,warmup={steps}" for steps in (STOP - 2, STOP + 2)]
    for method in EF, ROUNDS, "powersgd:rank=2+ef", "dgc:ratio=0.1", *warm_ups:
        right, saved, _ = training(host, kind, method)
        assert torch.equal(training(host, kind, method, saved, founder=1)[0], right), method
    for method in EF, ROUNDS:
        right, saved, _ = training(host, kind, method, all_ranks=True)
        saved = shared(host, folder, len(method), saved)
        assert torch.equal(training(host, kind, method, saved, founder=1)[0], right), method
    right, saved, _ = training(host, kind, "preset:lean", dropout=0)
    saved = shared(host, folder, "lean", saved)
    assert torch.equal(training(host, kind, "preset:lean", saved, dropout=0)[0], right)


@pytest.mark.parametrize(("kind", "ranks"), [("plain", 1), ("fsdp", 2), ("ddp", 2)])
def test_the_same_members_end_with_the_same_bits(job, tmp_path, kind, ranks):
    environment = {"TERSUM_COMPRESS_MIN_BYTES": "1024", "TERSUM_STATUS_PORT": "0"}
    run(job, restarts, kind, tmp_path, ranks=ranks, environment=environment)


def inside_a_round(host, kind, folder):
    """The round that starts in step 8 is in flight at STOP. Each member has sent other weights."""
    warnings.filterwarnings("error", message=".*checkpoint.*")
    methods = "local:steps=4,delay=2", "local:steps=4,delay=4|fp16", "muloco:steps=4,delay=2"
    for number, method in enumerate(f"sync {one}" for one in methods):
        for all_ranks in False, True:
            right, saved, _ = training(host, kind, method, all_ranks=all_ranks)
            saved = shared(host, folder, number, saved) if all_ranks else saved
            resumed = training(host, kind, method, saved, founder=1)[0]
            assert torch.equal(resumed, right), (method, all_ranks)


@pytest.mark.parametrize(("kind", "ranks"), [("plain", 1), ("fsdp", 2)])
def test_a_checkpoint_may_lie_inside_a_delayed_round(job, tmp_path, kind, ranks):
    run(job, inside_a_round, kind, tmp_path, ranks=ranks, environment={"TERSUM_STATUS_PORT": "0"})


def from_an_earlier_release(host):
    """Before 1.1.0, a member's own state had nothing of sync()."""
    method = "sync local:steps=4,delay=2"
    with mock.patch("tersum.torch._sync.elastic._SharedState.has_delay", False):
        right, saved, _ = training(host, "plain", method, all_ranks=True)
    with pytest.warns(UserWarning, match="sync round was in flight"):
        torch.testing.assert_close(
            training(host, "plain", method, saved)[0], right, atol=0.1, rtol=0
        )


def test_an_earlier_checkpoint_of_a_delayed_round_loads_with_a_warning(job):
    run(job, from_an_earlier_release, ranks=1)


def with_fewer_members(host, method):
    _, saved, before = training(host, "plain", method, all_ranks=True)
    if host.index == 2:
        return before, None, None
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        result, _, after = training(host, "plain", method, saved, min_ranks=2)
    return before, result, after


@pytest.mark.long(on="gpus", only=["topk:ratio=0.2+ef21"])
@pytest.mark.parametrize(
    "method", ["topk:ratio=0.2+ef21", ROUNDS, "sync local:steps=4,delay=2|qint+ef"]
)
def test_other_members_train_on_the_rest_of_the_data(job, method):
    results = run(job, with_fewer_members, method, members=3, ranks=1)
    assert torch.equal(results[0][1], results[1][1])
    rest, trained = (sorted(sum((one[i] or [] for one in results), [])) for i in (0, 2))
    assert len(set(trained)) == len(trained)
    assert rest == trained


def by_columns(host, method, last, saved=None, members=3):
    """Each step before STOP adds 3 to the column of its member. Returns weights and checkpoints."""
    model = nn.Linear(3, 1, bias=False, device=host.device)
    nn.init.zeros_(model.weight)
    model.register_buffer("mask", torch.tensor([-torch.inf], device=host.device))
    optimizer = torch.optim.SGD(model.parameters(), 3)
    job = host.elastic(model, optimizer, min_ranks=members)
    rounds = tt.sync(model, optimizer, method)
    for part, state in zip((model, job), opened(saved) if saved else ()):
        part.load_state_dict(state)
    for number in job.steps(last):
        optimizer.zero_grad()
        (-model.weight[0, job.rank] * (number < STOP)).backward()
        optimizer.step()
    files = [through_a_file([model.state_dict(), job.state_dict(all)]) for all in (True, False)]
    rounds.average()
    job.close()
    assert model.mask.item() == -torch.inf
    return model.weight[0].tolist(), *files


def with_local_steps(host, method):
    right, _, _ = by_columns(host, method, STOP + 3)
    _, whole, own = by_columns(host, method, STOP)
    if host.index < 2:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            found, _, _ = by_columns(host, method, STOP + 3, whole, members=2)
        assert found == pytest.approx(right) and len(set(right)) == 1
    if host.index == 0:
        with pytest.warns(UserWarning, match="without any steps that other members had made"):
            by_columns(host, method, STOP + 1, own, members=1)


@pytest.mark.parametrize("method", ["diloco:steps=6", "local:steps=8,delay=2"])
def test_other_members_start_from_the_mean_of_the_saved_ones(job, method):
    run(job, with_local_steps, method, members=3, ranks=1)


def in_a_folder(host, folder):
    """A loop over passes, as people write it, with torch.distributed.checkpoint."""

    def train(last, loads):
        model = host.model("fsdp")
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        job = host.elastic(model, optimizer)
        tt.compress(model, EF)
        state = {"model": model, "job": job}
        get_state_dict(model, optimizer)  # which steps the optimizer, with a rate of 0
        if loads:
            dcp.load(state, checkpoint_id=folder / str(host.index))
        epochs = []
        for epoch in range(job.epoch, last):
            for indices in job.batches(range(SAMPLES), 4):
                step(model, optimizer, indices)
            epochs.append((epoch, job.epoch))
            if epoch == 0:
                dcp.save(state, checkpoint_id=folder / str(host.index))
        with pytest.raises(RuntimeError, match="before the first"):
            job.load_state_dict(job.state_dict())
        job.close()
        dist.barrier()
        return shards(model), epochs

    right, epochs = train(3, False)
    found, rest = train(3, True)
    assert torch.equal(found, right) and rest == epochs[1:] == [(1, 1), (2, 2)]


def test_distributed_checkpoints_take_the_job(job, device, tmp_path):
    if device == "simgpu":
        pytest.skip("the stand-in for NCCL has no gather()")
    run(job, in_a_folder, tmp_path)


def saved_by_one(host, folder):
    """The second run makes two further passes, from all members' residuals."""

    def train(epochs, method, saved=None):
        model = host.model("plain")
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        job = host.elastic(model, optimizer)
        tt.compress(model, method)
        for part, state in zip((model, job), opened(saved) if saved else ()):
            part.load_state_dict(state)
        for indices in job.batches(range(SAMPLES), 4, epochs=epochs):
            optimizer.param_groups[0]["lr"] = 0.1 * (1 - job.step / 32)
            step(model, optimizer, indices)
        saved = job.rank == 0 and through_a_file([model.state_dict(), job.state_dict()])
        job.close()
        return shards(model), saved

    warnings.filterwarnings("error", message=".*residuals.*")
    for method in "none", EF:
        saved = shared(host, folder, len(method), train(2, method)[1])
        assert torch.equal(train(2, method, saved)[0], train(4, method)[0]), method


def test_one_rank_may_save_for_all(job, tmp_path):
    run(job, saved_by_one, tmp_path, ranks=1, environment={"TERSUM_COMPRESS_MIN_BYTES": "1024"})


def delivered(host, last, saved=None, members=3, saver=0, founder=0):
    """Each member's gradient is fixed before STOP, and zero from then on. Returns the weights."""
    model = nn.Linear(2000, 1, bias=False, device=host.device)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    job = host.elastic(model, optimizer, founder, min_ranks=members)
    tt.compress(model, "topk:ratio=0.25+ef")
    for part, state in zip((model, job), opened(saved) if saved else ()):
        part.load_state_dict(state)
    gradient = torch.linspace(1, 2, 2000, device=host.device)
    for number in job.steps(last):
        optimizer.zero_grad()
        (-model(gradient * (1 + job.rank) * (number < STOP))).sum().backward()
        optimizer.step()
    saved = job.rank == saver and through_a_file([model.state_dict(), job.state_dict()])
    job.close()
    return model.weight[0].detach().cpu() / gradient.cpu(), saved


def with_fetched_residuals(host, folder):
    before, saved = delivered(host, STOP)
    saved = shared(host, folder, "first", saved)
    assert before.min() < 2 * STOP - 1
    of_second = delivered(host, STOP, saver=1)[1]
    if host.index < 2:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            after, _ = delivered(host, STOP + 8, saved, members=2)
        torch.testing.assert_close(after, torch.full_like(after, 2 * STOP))
    else:
        next(host.ports)
    if of_second:
        with pytest.warns(UserWarning, match="without some residuals"):
            delivered(host, STOP + 1, of_second, members=1, founder=host.index)


@pytest.mark.long(on="gpus")
def test_the_first_members_file_has_the_residuals_of_all(job, tmp_path):
    run(job, with_fetched_residuals, tmp_path, members=3, ranks=1)


def accumulating(host, is_silent, stop, saved=None):
    model = host.model("plain")
    optimizer = sgd(model)
    job, checkpoint = host.elastic(model, optimizer), None
    for part, state in zip((model, optimizer, job), opened(saved) if saved else ()):
        part.load_state_dict(state)
    for indices in job.batches(range(SAMPLES), 2):
        number = job.step
        with job.no_sync() if is_silent and number % 3 < 2 else torch.enable_grad():
            loss_of(model, indices).backward()
        if number % 3 == 2:
            optimizer.step()
            optimizer.zero_grad()
        if number == stop:
            checkpoint = through_a_file([one.state_dict() for one in (model, optimizer, job)])
    job.close()
    return shards(model), job.step, checkpoint


def inside_an_accumulation(host):
    for is_silent in False, True:
        for stop in 3, 4:
            right, steps, saved = accumulating(host, is_silent, stop)
            found = accumulating(host, is_silent, stop, saved)
            assert torch.equal(found[0], right) and found[1] == steps


def test_a_checkpoint_may_lie_inside_an_accumulation(job):
    run(job, inside_an_accumulation, ranks=1)


def wrong_checkpoints(host):
    """The workers are forked after the job has copied shards."""

    def start(saved=None):
        model = host.model("fsdp")
        optimizer = sgd(model)
        job = host.elastic(model, optimizer)
        if saved:
            job.load_state_dict(saved)
        return job, model, optimizer

    job, model, optimizer = start()
    states = []
    for indices in job.batches(range(SAMPLES), 2, num_workers=1, multiprocessing_context="fork"):
        step(model, optimizer, indices)
        states.append(job.state_dict())
    job.close()
    job, *_ = start(states[host.rank])
    with pytest.raises(ValueError, match=r"different steps, \[1, 2\]"):
        next(job.batches(range(SAMPLES), 2))
    job.close()
    job, *_ = start(states[0])
    with pytest.raises(ValueError, match="middle of an epoch"):
        next(job.batches(range(SAMPLES), 2, seed=1))
    with pytest.raises(ValueError, match="damaged"):
        job.load_state_dict({**states[0], "job": (states[0]["job"][0][:200],)})
    job.close()


def test_checkpoints_that_do_not_fit_are_refused(job):
    run(job, wrong_checkpoints)


def through_the_handle(host):
    """Saves and loads through what compress() and sync() return, in place of the job."""
    for method in EF, ROUNDS:
        saved, ends = None, []
        for _ in range(2):
            model = host.model("plain")
            optimizer = torch.optim.SGD(model.parameters(), 0.003, momentum=0.5)
            job = host.elastic(model, optimizer)
            if method == EF:
                handle = tt.compress(model, method)
                assert handle.has_state
            else:
                handle = tt.sync(model, optimizer, method.removeprefix("sync "))
            parts = model, optimizer, handle
            for part, state in zip(parts, opened(saved) if saved else ()):
                part.load_state_dict(state)
            assert job.step == (STOP if saved else 0)
            for number in job.steps(12):
                step(model, optimizer, [2 * number + job.rank])
                if job.step == STOP:
                    saved = through_a_file([part.state_dict() for part in parts])
            job.close()
            ends.append(shards(model))
        assert torch.equal(*ends), method


def test_the_state_of_compress_and_sync_is_that_of_the_job(job):
    environment = {"TERSUM_COMPRESS_MIN_BYTES": "1024", "TERSUM_STATUS_PORT": "0"}
    run(job, through_the_handle, ranks=1, environment=environment)
