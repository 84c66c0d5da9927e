"""Elastic jobs whose gradients, checkpoints and refusals are known in advance."""

import contextlib
import copy
import random
import signal
import warnings

import numpy
import pytest
import tersum
import tersum.torch as tt
import torch
from members import run
from tersum.torch._elastic.packing import as_bytes, as_tensor, pack, unpack
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

EF, RAMP = "topk:ratio=0.25+ef", torch.arange(1.0, 2001)


def started(host, *sizes, **options):
    """Returns a list of parameters that are zero, plain SGD with a rate of 1, and their job."""
    model = nn.ParameterList([torch.zeros(size) for size in sizes or (2000,)])
    optimizer = torch.optim.SGD(model.parameters(), 1)
    return model, optimizer, host.elastic(model, optimizer, **options)


def update(model, optimizer):
    optimizer.zero_grad()
    model[0].sum().backward()
    optimizer.step()


@contextlib.contextmanager
def warns(*texts):
    """Expects these warnings of Tersum about a checkpoint, and no other."""
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        yield
    found = [str(one.message) for one in said if one.filename.endswith("checkpoints.py")]
    assert len(found) == len(texts) and all(map(str.__contains__, found, texts)), found


# ---- gradients ----


def clipped(host):
    for scale in 1, 8:
        model, _, job = started(host, 2, 2, 2)
        scaler = torch.amp.GradScaler("cpu", scale, enabled=scale > 1)
        tt.compress(model, "none", clip=5 * 2**0.5, scaler=scaler)
        gradients = [[0.0, -10]] if host.index else [[30.0, 40], [1.0, 2]]
        for _ in job.steps(1):
            scaler.scale(sum(p @ torch.tensor(g) for p, g in zip(model, gradients))).backward()
        job.close()
        found = torch.cat([model[0].grad, model[1].grad]) / scale
        torch.testing.assert_close(found, torch.tensor([1.5, -0.5, 0.5, 1]))
        assert model[2].grad is None

    model, _, job = started(host, 1)
    for _ in job.steps(2):
        with job.no_sync():
            with job.no_sync():
                (model[0] * 4 * host.index).backward()
            model[0].backward(torch.ones(1))
            assert job.step or model[0].grad == 1 + 4 * host.index
    assert (job.step, model[0].grad.item()) == (2, 6)
    job.close()


def test_gradients_are_clipped_before_the_average_and_a_last_batch_is_always_sent(job):
    run(job, clipped, ranks=1)


def deviating(host):
    """The third member differs from the others, and gets an error in the step that shows it."""
    is_odd = host.index == 2
    for what, last in ("seed", 0), ("batch_size", 0), ("rate", 1), ("weights", 2):
        model, optimizer, job = started(host, 2)
        tt.compress(model, "none", check_every=2)
        options = {"seed": 0, "batch_size": 1, **({what: 2} if is_odd and not last else {})}
        with pytest.raises(tersum.Mismatch) if is_odd else contextlib.nullcontext():
            for _ in job.batches(range(60), **options):
                update(model, optimizer)
                optimizer.param_groups[0]["lr"] += is_odd and what == "rate"
                model[0].data += is_odd and what == "weights"
                if job.step > last:
                    break
        assert job.step == last + (not is_odd), what
        job.close()


def test_a_member_with_other_data_rates_or_weights_is_put_out(job):
    run(job, deviating, members=3, ranks=1)


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        zeros = torch.zeros(()), torch.zeros(3, 2), torch.zeros(5, dtype=torch.bfloat16)
        self.all = nn.ParameterList(zeros)

    def forward(self, factor):
        return sum(factor * p.flatten() @ RAMP[: p.numel()].to(p.dtype) for p in self.all)


def inside_ddp(host):
    model = DistributedDataParallel(Mixed())
    optimizer = torch.optim.SGD(model.parameters(), 1)
    tt.sync(model, optimizer, "local:steps=4").close()
    address = f"127.0.0.1:{next(host.ports)}"
    where = {"join": [address, address]} if host.index else {"listen": address}
    job = tt.elastic(model, [optimizer, optimizer], min_ranks=4, **where)
    for _ in job.steps(1):
        with model.no_sync():
            loss = model(1.0)
        with torch.no_grad():
            model(0.0)
        loss.backward()
        model(2.0 * job.rank).backward()
    job.close()
    for one in model.parameters():
        assert one.grad.flatten().tolist() == (4 * RAMP[: one.numel()]).tolist()
    return job.rank, job.size, job.member, job.members


def test_ddp_members_average_parameters_of_any_shape_and_dtype(job):
    assert run(job, inside_ddp) == [(rank, 4, rank // 2, 2) for rank in range(4)]


# ---- checkpoints ----


def owing(host, members, saved=None):
    """Only step 0 has gradients. The second parameter then rests, while the loss scale doubles."""
    model, optimizer, job = started(host, 2000, 2000, min_ranks=members)
    scaler = torch.amp.GradScaler("cpu", 1, growth_interval=1)
    tt.compress(model, EF, scaler=scaler)
    for part, state in zip((model, scaler, job), saved or ()):
        part.load_state_dict(state)
    for number in job.steps(12):
        optimizer.zero_grad()
        used = model if number in (0, 11) else [model[0]]
        scaler.scale(sum(one @ RAMP for one in used) * (1 + host.index) * (number == 0)).backward()
        scaler.step(optimizer)
        scaler.update()
        if job.step == 2:
            saved = copy.deepcopy([model.state_dict(), scaler.state_dict(), job.state_dict(True)])
    job.close()
    for one in model:
        torch.testing.assert_close(one.detach(), -2 * RAMP, msg=lambda text: f"{members}: {text}")
    return saved


def with_ever_fewer(host):
    with warns():
        saved = owing(host, 3)
        for members in range(3, host.index, -1):
            owing(host, members, saved)


def test_all_that_was_held_back_arrives_after_a_restart_with_any_members(job):
    run(job, with_ever_fewer, members=3, ranks=1)


def first_step(host, method, members=2, saved=None, steps=1):
    """Only step 0 has gradients. Returns the model and the closed job."""
    model, optimizer, job = started(host, min_ranks=members)
    if method == EF:
        tt.compress(model, EF)
    else:
        tt.sync(model, optimizer, method)
    for part, state in zip((model, job), saved or ()):
        part.load_state_dict(state)
    for number in job.steps(steps):
        optimizer.zero_grad()
        (model[0] @ RAMP * (2 + 4 * host.index) * (number == 0)).backward()
        optimizer.step()
    job.close()
    return model, job


def after_close(host):
    for method in EF, f"sparseloco:steps=1,memory=1|{EF}":
        with warns():
            model, job = first_step(host, method)
            saved = copy.deepcopy([model.state_dict(), job.state_dict()])
            if host.index:
                with pytest.raises(RuntimeError, match=r"members' residuals.*before job\.close"):
                    job.state_dict(all_ranks=True)
            else:
                saved[1] = job.state_dict(all_ranks=True)
            for members in 2, 1:  # A single member has only the first one's file.
                if host.index >= members:
                    next(host.ports)
                    continue
                model, _ = first_step(host, method, members, saved, steps=12)
                torch.testing.assert_close(model[0].detach(), -4 * RAMP)
    _, job = first_step(host, "local:steps=2")
    with pytest.raises(RuntimeError, match="members' steps since the last sync round"):
        job.state_dict(all_ranks=True)


def test_a_state_that_is_saved_after_close_has_all_residuals_once(job):
    run(job, after_close, ranks=1)


def drawing(host, seed, saved=None):
    model = nn.ParameterList([torch.zeros(1)])
    model.register_buffer("own", torch.zeros(()))
    optimizer = torch.optim.SGD(model.parameters(), 1)
    job, log = host.elastic(model, optimizer), []
    for function in random.seed, numpy.random.seed, torch.manual_seed:
        function(seed + host.index)
    if saved:
        job.load_state_dict(saved)
        assert (job.step, job.epoch) == (7, 3) and job.state_dict() == saved
    for epochs in [3] if saved else [2, 3]:
        for batch in job.batches(range(4), 1, epochs=epochs):
            model.own += 1 + host.index
            draws = random.random(), numpy.random.rand(), torch.rand(()).item()
            log.append((job.step, job.epoch, batch.item(), model.own.item(), *draws))
            update(model, optimizer)
            if job.step == 7:
                saved = job.state_dict()
    job.close()
    return log, saved


def resumed_in_a_second_loop(host):
    with warns():
        log, saved = drawing(host, 0)
        assert [entry[:2] for entry in log] == [(step, step // 2) for step in range(10)]
        assert drawing(host, 50, saved)[0] == log[7:]
    model, optimizer, job = started(host, 1)
    if host.index:
        job.load_state_dict(saved)
    with warns(*["has loaded step 7, but the job starts from its first"] * host.index):
        for _ in job.steps(1):
            update(model, optimizer)
    job.close()
    assert model[0].item() == -1


def test_each_member_resumes_with_its_own_buffers_and_random_numbers(job):
    run(job, resumed_in_a_second_loop, ranks=1)


def with_losses(host):
    model, optimizer, job = started(host)
    reducer = tt.compress(model, EF)
    for _ in job.steps(2):
        update(model, optimizer)
    saved, counters = job.state_dict(), reducer.statistics()
    reducer.close()
    assert reducer.statistics() == counters and counters["steps"] == 2
    for text in "keeps no residuals", "differ in whether they use sync()":
        model, optimizer, job = started(host)
        if "sync" in text:
            tt.sync(model, optimizer, "local:steps=1")
        job.load_state_dict(saved)
        with warns(text):
            for number in job.steps(3):
                assert number == 2
                update(model, optimizer)
        job.close()

    *_, job = started(host)
    newer = {**unpack(as_bytes(saved["job"][0]), None), "format": 2}
    for text, wrong in [
        ("has format 2", {**saved, "job": (as_tensor(pack(newer)),)}),
        ("not the state of an elastic job", {"job": saved["job"]}),
        ("not the state of an elastic job", {"a": 1, "b": 2}),
    ]:
        with pytest.raises(ValueError, match=text):
            job.load_state_dict(wrong)
    job.close()


def test_a_checkpoint_says_what_it_loses(job):
    run(job, with_losses, members=1, ranks=1)


# ---- data ----


class Drawn:
    worker = None

    def __len__(self):
        return 6

    def __getitem__(self, index):
        return index, self.worker, random.random(), numpy.random.rand(), torch.rand(()).item()


def with_workers(host):
    logs = []
    for workers in 1, 2:
        (model, optimizer, job), dataset = started(host, 1), Drawn()
        options = {"num_workers": workers, "multiprocessing_context": "fork", "collate_fn": list}
        options["worker_init_fn"] = lambda number, own=dataset: setattr(own, "worker", number)
        logs.append([])
        for batch in job.batches(dataset, 2, shuffle=False, **options):
            update(model, optimizer)
            logs[-1] += batch
        job.close()
    return logs


def test_workers_take_turns_and_their_random_numbers_depend_only_on_the_batch(job):
    ((one, two),) = run(job, with_workers, members=1, ranks=1)
    assert [sample[:2] for sample in two] == list(enumerate([0, 0, 1, 1, 0, 0]))
    assert [sample[2:] for sample in one] == [sample[2:] for sample in two]
    assert len({draw for sample in one for draw in sample[2:]}) == 18


# ---- refusals ----


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        yield 0

    def __len__(self):
        return 1


def refused_in_a_job(host):
    model, optimizer, job = started(host, 2)
    assert (job.step, job.epoch, job.rank, job.size, job.member, job.members) == (
        0,
        0,
        -1,
        0,
        -1,
        0,
    )
    reducer, other = tt.compress(model), nn.Linear(1, 1)
    of_other = torch.optim.SGD(other.parameters(), 1)
    of_both = torch.optim.SGD([*other.parameters(), model[0]], 1)
    for text, call in [
        ("already called", lambda: host.elastic(model, optimizer)),
        ("all in the model", lambda: host.elastic(other, of_both)),
        ("'x'. needs state_dict", lambda: host.elastic(other, of_other, state={"x": job.step})),
        ("only one call", lambda: tt.sync(model, optimizer, "bsp")),
        ("use job.step", lambda: reducer.step),
        ("by index", lambda: job.batches(Stream(), 1)),
        ("batch_size is 0", lambda: job.batches([0], 0)),
        ("epochs is 1.5", lambda: job.batches([0], 1, epochs=1.5)),
        (r"len\(dataset\) is 0", lambda: job.batches([], 1)),
        ("seed is None", lambda: job.batches([0], 1, seed=None)),
        ("total is 0", lambda: job.steps(0)),
    ]:
        with pytest.raises(ValueError, match=text):
            call()
    for _ in job.batches([0], 1):
        update(model, optimizer)
    model[0].sum().backward()  # outside the loop it is no step of the job
    assert (job.step, model[0].grad.tolist()) == (1, [2, 2])
    for _ in job.steps():
        break
    with pytest.raises(RuntimeError, match="only inside a loop"):
        optimizer.step()
    signal.raise_signal(signal.SIGTERM)
    with pytest.raises(SystemExit, match="143"):
        job.close()
    with pytest.raises(RuntimeError, match="has left"):
        job.steps(2)
    update(model, optimizer)
    assert model[0].tolist() == [-2, -2]


def refused_in_a_batch(host):
    @contextlib.contextmanager
    def refused(text):
        model, optimizer, job = started(host, (2, 2))
        loop = job.steps(9)
        next(loop)
        with pytest.raises(RuntimeError, match=text):
            yield model, optimizer, job, loop
        loop.close()
        job.close()

    with refused("were not averaged") as (model, optimizer, job, _), job.no_sync():
        update(model, optimizer)
    with refused("0 has a sparse gradient") as (model, *_):
        nn.functional.embedding(torch.tensor([0]), model[0], sparse=True).sum().backward()
    with refused("0 has changed its dtype") as (model, *_):
        model.double()[0].sum().backward()
    with refused("inside and outside job.no_sync") as (model, _, job, loop):
        model[0].sum().backward()
        next(loop)
        with job.no_sync():
            model[0].sum().backward()
        job.state_dict()


def test_wrong_calls_are_refused_and_a_closed_job_lets_go(job):
    run(job, refused_in_a_job, members=1, ranks=1)
    run(job, refused_in_a_batch, members=1, ranks=1)


def after_other_calls(host):
    def made(wrap=DistributedDataParallel):
        model = wrap(nn.Sequential(nn.Linear(2, 2)))
        return model, torch.optim.SGD(model.parameters(), 1)

    def train(model, optimizer):
        with contextlib.closing(host.elastic(model, optimizer)) as job:
            for _ in job.steps(1):
                model(torch.ones(2)).sum().backward()
        assert job.step == 1

    earlier = []
    for name, call in [
        ("compress", lambda model, _: tt.compress(model, "bf16")),
        ("sync", lambda model, optimizer: tt.sync(model, optimizer, "local:steps=4")),
        ("overlap", lambda model, optimizer: tt.overlap(optimizer, model)),
    ]:
        model, optimizer = made()
        earlier.append((model, optimizer, call(model, optimizer)))
        with pytest.raises(ValueError, match=rf"^{name}\(\) was called before elastic") as caught:
            train(model, optimizer)
        assert name != "compress" or "launcher" not in str(caught.value)
    model, optimizer = made()
    tt.compress(model)  # the job repeats these options, and other models do not matter
    train(model, optimizer)
    for model, optimizer, handle in earlier[:2]:
        handle.close()
        train(model, optimizer)

    mesh = init_device_mesh("cpu", (2,))
    model = nn.Sequential(*(fully_shard(nn.Linear(2, 2), mesh=mesh) for _ in range(2)))
    with pytest.raises(ValueError, match="on the root module too"):
        train(model, torch.optim.SGD(model.parameters(), 1))
    with pytest.raises(ValueError, match="cannot train 0.bias, which FSDP ignores"):
        train(*made(lambda one: fully_shard(one, mesh=mesh, ignored_params={one[0].bias})))


def test_calls_that_the_job_would_lose_and_partly_sharded_models_are_refused(job):
    run(job, after_other_calls, members=1)
