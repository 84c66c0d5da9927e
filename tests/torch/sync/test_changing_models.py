"""Odd parameters and changing models, by each entry point that has no DDP.

The right value is that of one process which averages the losses of both ranks.
"""

import functools

import pytest
import tersum
import tersum.horovod.torch as hvd
import tersum.torch as tt
import torch
from sync_support import assert_all_close, flat, loss_of, mlp, rand, sgd, without_local_rank
from torch import nn

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

SETTINGS = {"lr": 0.05, "momentum": 0.9, "weight_decay": 0.1}
ENTRIES = ["sync bsp", "servers", "horovod", "horovod spec"]


class Odd(nn.Module):
    def __init__(self, sparse):
        super().__init__()
        self.body, self.branch, self.never = mlp(), nn.Linear(4, 4), nn.Linear(2, 2)
        self.body[0].weight = nn.Parameter(self.body[0].weight.detach().t())
        self.table = nn.Embedding(30, 12, sparse=sparse)
        self.phase = nn.Parameter(torch.randn(4, dtype=torch.complex64))
        self.empty, self.scalar = nn.Parameter(torch.ones(0, 3)), nn.Parameter(torch.ones(()))
        self.count = nn.Parameter(torch.arange(3), requires_grad=False)
        self.added = nn.Identity()

    def forward(self, rank, step):
        x = self.table((torch.arange(8) * (rank + 2) + step).to(self.phase.device) % 30)
        y = self.body(x) * (self.phase.real + self.phase.imag) * self.scalar + self.empty.sum()
        if (rank + step) % 3 == 0:
            y = y + self.branch(y)
        return (self.added(y) - 1).square().mean()


def make_optimizer(entry, model, groups, spec="sgd:lr=0.05,momentum=0.9,decay=0.1"):
    optimizer = torch.optim.SGD(groups, **SETTINGS)
    if entry.startswith("sync"):
        tt.sync(model, optimizer, "bsp" if "bsp" in entry else "local:steps=1")
    elif entry == "servers":
        without_local_rank()
        return tt.parameter_server(model, spec)
    elif entry.startswith("horovod"):
        without_local_rank()
        hvd.init()
        compression = hvd.Compression.spec("none") if "spec" in entry else hvd.Compression.none
        return hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression)
    return optimizer


def changing(rank, entry, sparse):
    torch.manual_seed(0)
    device = rank.device if rank else "cpu"
    model = Odd(sparse).to(device)
    model.body[2].requires_grad_(False)
    rest = [p for p in model.parameters() if p is not model.table.weight]
    plain = {"momentum": 0, "weight_decay": 0} if sparse else {}  # as SGD needs it
    groups = [{"params": rest, **plain}, {"params": [model.table.weight], **plain}]
    optimizer = make_optimizer(entry, model, groups, *["sgd:lr=0.05"] * sparse)
    for step in range(10):
        model.body[2].requires_grad_(step >= 2)
        model.body[4].requires_grad_(step not in (3, 4))
        if step == 5:
            torch.manual_seed(1)
            model.added = nn.Linear(4, 4).to(device)
            if entry != "servers":
                optimizer.add_param_group({"params": model.added.parameters(), **plain})
        if step in (0, 7):
            model.body.load_state_dict(mlp(seed=step + 1).state_dict())
        optimizer.zero_grad()
        (model(rank.rank, step) if rank else (model(0, step) + model(1, step)) / 2).backward()
        optimizer.step()
    if entry == "servers":
        optimizer.close()
    return flat(model)


@pytest.mark.everyday
@pytest.mark.parametrize("entry", ENTRIES)
def test_frozen_unfrozen_added_unused_and_loaded_parameters(job, entry):
    backend = "tersum" if "sync" in entry else None
    assert_all_close(job(changing, entry, False, backend=backend), changing(None, "alone", False))


@pytest.mark.parametrize("entry", [*ENTRIES, "sync local"])
def test_a_sparse_embedding_beside_them(job, entry):
    backend = "tersum" if "sync" in entry else None
    assert_all_close(job(changing, entry, True, backend=backend), changing(None, "alone", True))


def served_adam(rank):
    model = mlp(rank.device if rank else "cpu")
    if rank:
        without_local_rank()
        optimizer = tt.parameter_server(model, "adam:lr=0.01,decay=0.5,epsilon=0.001")
    else:
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.5, eps=1e-3)

    def closure(step):
        optimizer.zero_grad()
        ranks = [rank.rank] if rank else [0, 1]
        loss = sum(loss_of(model, r, step) for r in ranks) / len(ranks)
        loss.backward()
        return loss

    for step in range(6):
        assert optimizer.step(functools.partial(closure, step)) > 0
        for parameter in model.parameters():
            parameter.data.clamp_(-0.2, 0.2)
    if rank:
        assert optimizer.version == 6
        optimizer.close()
    return flat(model)


@pytest.mark.ci
def test_servers_with_a_closure_and_clamped_weights(job):
    assert_all_close(job(served_adam, backend=None), served_adam(None))


def served_unevenly(rank):
    without_local_rank()
    model = mlp(rank.device)
    optimizer = tt.parameter_server(model, "sgd:lr=0.1")
    for step in range(2 + 3 * rank.rank):
        loss_of(model, rank.rank, step).backward()
        optimizer.step()
    version = optimizer.version
    optimizer.close()
    return version


def test_a_worker_that_has_closed_holds_nobody_up(job):
    assert job(served_unevenly, backend=None, timeout=60) == [2, 5]


def test_servers_of_their_own_refuse_what_they_cannot_follow(monkeypatch):
    monkeypatch.setenv("TERSUM_SECRET", "of the test")
    server = tersum.ParameterServer()
    for name, value in {"SERVERS": server.address, "RANK": "0", "SIZE": "1"}.items():
        monkeypatch.setenv(f"TERSUM_{name}", value)
    model = mlp()
    optimizer = tt.parameter_server(model, "sgd:lr=0.1,momentum=0.9")
    model[0](rand(0, 0, 12)).sum().backward()
    optimizer.step()
    model[2].load_state_dict(mlp(seed=1)[2].state_dict())
    with pytest.raises(ValueError, match=r"2\.weight was changed outside of step"):
        optimizer.step()
    model.append(nn.Linear(4, 4))
    with pytest.raises(ValueError, match=r"5\.weight was added"):
        optimizer.step()
    optimizer.close()


def sgd_of_ones(rank, case):
    """A gradient of ones, which sign codes without loss. Its compressor takes the momentum."""
    model = nn.ParameterList([torch.zeros(4096), torch.zeros(4096)])
    model.to(rank.device if rank else "cpu")

    def make():
        optimizer = sgd(model, lr=0.01, momentum=0.9)
        if not rank:
            return optimizer
        without_local_rank()
        hvd.init()
        compression = hvd.Compression.spec("sign+ef")
        return hvd.DistributedOptimizer(optimizer, None, compression, passes)

    passes = 4 if case == "accumulation" else 1
    optimizer = make()
    if case == "OneCycleLR":
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=40)
    for step in range(20):
        if (case, step) == ("new optimizer", 10):
            optimizer = make()
        optimizer.zero_grad()
        for _ in range(passes):
            (model[0].sum() + model[1].sum()).div(passes).backward()
        if case == "clipping":
            nn.utils.clip_grad_norm_(model.parameters(), 2 * 8192**0.5)
        optimizer.step()
        if case == "OneCycleLR":
            schedule.step()
    return flat(model)


@pytest.mark.parametrize(
    "case", ["plain", "accumulation", "OneCycleLR", "new optimizer", "clipping"]
)
def test_horovod_takes_momentum_over_exactly(job, case):
    assert_all_close(job(sgd_of_ones, case, backend=None), sgd_of_ones(None, case))


def seldom_used(rank, entry):
    """Top-k holds most of one gradient back. The parameter is then left out, and used again."""
    model = nn.ParameterList([torch.zeros(2000), torch.zeros(2000)]).to(rank.device)
    optimizer, spec = sgd(model, lr=1), "topk:ratio=0.25+ef"
    if entry == "sync":
        tt.sync(model, optimizer, f"bsp|{spec}")
    else:
        without_local_rank()
        hvd.init()
        optimizer = hvd.DistributedOptimizer(optimizer, None, hvd.Compression.spec(spec))
    for step in range(14):
        optimizer.zero_grad()
        loss = model[0].sum()
        if step not in (1, 2, 3):
            loss = loss + (model[1] * rand(0, 0, 2000).to(rank.device)).sum() * (step == 0)
        loss.backward()
        optimizer.step()
        assert (model[1].grad is None) == (step in (1, 2, 3))
    return model[1].detach().cpu()


@pytest.mark.parametrize("entry", ["sync", "horovod"])
def test_residuals_of_an_unused_parameter_wait_until_it_is_used(job, entry):
    backend = "tersum" if entry == "sync" else None
    assert_all_close(job(seldom_used, entry, backend=backend), -rand(0, 0, 2000))
