"""elastic() in the programs that the fixed groups take."""

import pytest
import tersum.torch as tt
import torch
from ports import free_port
from test_elastic_torch import PATIENT, loss_of, make, wait_until, weights
from torch import nn

pytestmark = pytest.mark.long

TWO = {"hosts": "ab", "backend": None, "environment": PATIENT}


def compiled(rank, method, ports):
    results = []
    for eager_steps, port in zip((6, 0, 1), ports):
        torch.compiler.reset()
        model, optimizer, _ = make(rank.device)
        where = {"join" if rank.rank else "listen": f"127.0.0.1:{port}"}
        job = tt.elastic(model, optimizer, min_ranks=2, **where)
        if method:
            tt.sync(model, optimizer, method)
        scaler = torch.amp.GradScaler(rank.device.type, 256, enabled=eager_steps == 0)
        fast = torch.compile(lambda s=scaler, o=optimizer: s.step(o), backend="eager")
        for indices in job.batches(range(12), 1):
            optimizer.zero_grad()
            scaler.scale(loss_of(model, indices)).backward()
            scaler.step(optimizer) if job.step <= eager_steps and eager_steps else fast()
            scaler.update()
        job.close()
        results.append(weights(model))
    return results


@pytest.mark.parametrize("method", ["", "diloco:steps=2"])
def test_a_compiled_step_trains_as_an_eager_one(job, method):
    first, second = job(compiled, method, [free_port() for _ in range(3)], **TWO)
    for result in *first, *second:
        torch.testing.assert_close(result, first[0])


def seldom_used(rank, folder, port):
    """Top-k holds most of a gradient back. Rank 1 comes while its parameter is left out."""
    if rank.rank:
        wait_until((folder / "unused").exists)
    model = nn.ParameterList([torch.zeros(2000), torch.zeros(2000)]).to(rank.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    job = tt.elastic(model, optimizer, **{"join" if rank.rank else "listen": f"127.0.0.1:{port}"})
    tt.compress(model, "topk:ratio=0.25+ef", check_every=1)
    gradient = torch.arange(1.0, 2001, device=rank.device)
    for _ in job.batches(range(10**7), 1, shuffle=False):
        optimizer.zero_grad()
        is_first, is_last = job.step == 0, job.size == 2
        loss = model[0].sum()
        if is_first or is_last:
            loss = loss + (model[1] * gradient).sum() * is_first
        loss.backward()
        optimizer.step()
        assert (model[1].grad is not None) == (is_first or is_last)
        if job.step == 6:  # all residuals have come
            (folder / "unused").touch()
        if is_last:
            break
    job.close()
    return model[1].detach().cpu()


@pytest.mark.long(on="gpus")
def test_residuals_of_an_unused_parameter_wait_and_reach_a_newcomer(job, tmp_path):
    for result in job(seldom_used, tmp_path, free_port(), **TWO):
        assert torch.equal(result, -torch.arange(1.0, 2001))


def counted(rank):
    model = nn.Linear(100, 10, bias=False).to(rank.device, torch.bfloat16)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job = tt.elastic(model, optimizer, min_ranks=2)
    for _ in job.batches(range(6), 1):
        optimizer.zero_grad()
        model.weight.sum().backward()
        optimizer.step()
    counters = tt.statistics(model)
    job.close()
    return counters


def test_dense_bytes_count_in_the_type_of_the_gradients(job):
    for counters in job(counted, **TWO):
        assert counters["dense_bytes"] == counters["link_dense_bytes"] == 3 * 2000
        assert counters["steps"] == 3 and counters["bypassed_bytes"] == 0


def rounds_of_one_rank(rank):
    model, optimizer, _ = make(rank.device)
    job = tt.elastic(model, optimizer)
    rounds = tt.sync(model, optimizer, "diloco:steps=2")
    with pytest.raises(ValueError, match="not the state of an elastic job: "):
        rounds.load_state_dict({})
    for indices in job.batches(range(6), 1):
        optimizer.zero_grad()
        loss_of(model, indices).backward()
        optimizer.step()
    names = {"steps", "meetings", "sent_bytes", "dense_bytes", "setup_bytes"}
    assert set(rounds.statistics()) == names
    rounds.close()
    optimizer.step()  # the job has ended


def test_sync_has_the_methods_of_a_fixed_group_or_says_what_to_do(job):
    job(rounds_of_one_rank, ranks=1, backend=None)


def freeze(rank, method, is_for_good):
    """Returns the error, if any, and whether the first layer has changed since step 2."""
    model, optimizer, _ = make(rank.device)
    job, error = tt.elastic(model, optimizer), ""
    tt.sync(model, optimizer, method)
    try:
        for indices in job.batches(range(8), 1):
            if job.step == 2:
                before = weights(model[0])
            model[0].requires_grad_(job.step < 2 or not is_for_good)
            optimizer.zero_grad()
            loss_of(model, indices).backward()
            model[0].requires_grad_(False)  # as a GAN's loop does for a part of each batch
            optimizer.step()
    except RuntimeError as refusal:
        error = str(refusal)
    job.close()
    return error.partition(", but")[0], not torch.equal(weights(model[0]), before)


@pytest.mark.parametrize(
    ("method", "is_for_good", "expected"),
    [
        ("diloco:steps=2", True, ("0.weight is frozen", False)),
        ("local:steps=2", True, ("", False)),
        ("diloco:steps=2", False, ("", True)),
    ],
)
def test_a_frozen_parameter_stays_or_is_refused(job, method, is_for_good, expected):
    assert job(freeze, method, is_for_good, ranks=1, backend=None) == [expected]


def with_demo(rank):
    model, optimizer, _ = make(rank.device)
    with pytest.raises(ValueError, match=r"DeMo needs a fixed group.*elastic\(\)"):
        tt.elastic(model, tt.DeMo(model))
    job = tt.elastic(model, optimizer, listen=f"127.0.0.1:{free_port()}")
    with pytest.raises(ValueError, match=r"DeMo needs a fixed group.*elastic\(\)"):
        tt.DeMo(model)
    job.close()


def test_demo_is_refused_in_either_order(job):
    job(with_demo, ranks=1, backend="gloo", environment=PATIENT)
