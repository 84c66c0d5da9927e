"""DeMo in the programs that users write: each is right, or refused on all ranks."""

import copy
import os
import runpy
import sys

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from demo_support import Model, batch, train, weights
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]


def make(rank, **options):
    model = Model().to(rank.device)
    return model, tt.DeMo(model, 0.01, weight_decay=0.1, **options)


def plainly(rank, steps):
    model, optimizer = make(rank)
    train(model, optimizer, rank, steps)
    return weights(model)


def with_ddp(rank):
    ddp = DistributedDataParallel(Model().to(rank.device))
    optimizer = tt.DeMo(ddp.module, 0.01, weight_decay=0.1)
    for step in range(3):
        optimizer.zero_grad()
        with ddp.no_sync():
            (ddp(batch(rank, step)) / 2).backward()
        optimizer.step(lambda step=step: (ddp(batch(rank, step)) / 2).backward())
    assert torch.equal(weights(ddp), plainly(rank, range(3)))

    model, optimizer = make(rank)
    late = DistributedDataParallel(model)
    train(late, optimizer, rank, range(3))
    assert torch.equal(weights(late), plainly(rank, range(3)))


def test_ddp_and_accumulation_change_nothing(job, device):
    job(with_ddp, backend="gloo" if device == "cpu" else "tersum")


def under_the_launcher(rank, program):
    sys.argv = ["tersum.torch", str(program)]
    runpy.run_module("tersum.torch", run_name="__main__")


@pytest.mark.parametrize("variable", ["TERSUM_COMPRESSOR=preset:small", "TERSUM_TORCH_SYNC=local"])
def test_the_launcher_leaves_its_model_alone(job, tmp_path, variable):
    program = tmp_path / "program.py"
    program.write_text(
        "import torch, tersum.torch\n"
        "torch.distributed.init_process_group('gloo')\n"
        "ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(128, 64))\n"
        "optimizer = tersum.torch.DeMo(ddp)\n"
        "for _ in range(3):\n"
        "    ddp(torch.randn(4, 128)).square().sum().backward()\n"
        "    optimizer.step()\n"
        "counters = optimizer.statistics()\n"
        "assert counters['steps'] == 3 and counters['dense_bytes'] > 100 * counters['sent_bytes']\n"
    )
    job(under_the_launcher, program, backend=None, environment=dict([variable.split("=")]))


def in_pairs(rank):
    pairs = [dist.new_group(ranks) for ranks in ([0, 1], [2, 3])]
    model = Model(seed=rank.rank).to(rank.device)
    optimizer = tt.DeMo(model, group=pairs[rank.rank // 2])
    train(model, optimizer, rank, range(2))
    optimizer.load_state_dict(optimizer.state_dict(all_ranks=True))
    train(model, optimizer, rank, [2])
    return weights(model)


def test_each_group_has_its_own_replicas(job):
    a, b, c, d = job(in_pairs, ranks=4)
    assert torch.equal(a, b)
    assert torch.equal(c, d)
    assert not torch.equal(a, c)


def change_the_model(rank):
    model = Model().to(rank.device)
    model.hidden.requires_grad_(False)
    model.table.sparse = rank.device.type == "cpu"
    model.spare = torch.nn.Parameter(torch.ones(9, device=rank.device))
    optimizer = tt.DeMo(model, 0.01, weight_decay=0.1)
    frozen = model.hidden.weight.clone()
    train(model, optimizer, rank, range(2))
    assert torch.equal(model.hidden.weight, frozen)
    assert model.spare.eq(1).all()  # not even decayed

    model.hidden.requires_grad_(True)
    model.added = torch.nn.Parameter(torch.full((3,), 5.0 + rank.rank, device=rank.device))
    optimizer.add_param_group({"params": [model.added], "weight_decay": 0})
    optimizer.zero_grad()
    (model(batch(rank, 2)) + (model.spare.sum() + model.added.sum() if rank.rank else 0)).backward()
    optimizer.step()
    assert not torch.equal(model.hidden.weight, frozen)
    assert model.spare.tolist() == pytest.approx([0.999 - 0.01] * 9)
    assert model.added.tolist() == pytest.approx([4.99] * 3)
    train(model, optimizer, rank, [3])

    # The others' momenta outlive a change of the plan.
    steady, optimizer = make(rank)
    train(steady, optimizer, rank, range(2))
    optimizer.add_param_group({"params": [model.spare]})
    model.spare.grad = None
    train(steady, optimizer, rank, range(2, 4))
    assert torch.equal(weights(steady), plainly(rank, range(4)))
    return weights(model)


def test_parameters_may_be_unused_frozen_or_added(job):
    assert torch.equal(*job(change_the_model))


def pause(rank):
    """The gradients depend on neither the weights nor the other parameter."""

    def after(steps, resumes=False):
        model = torch.nn.ParameterList(torch.zeros(70, 70, device=rank.device) for _ in range(2))
        optimizer = tt.DeMo(model, 0.01, k=4)
        for step in steps:
            model[0].requires_grad_(step is not None)
            generator = torch.Generator().manual_seed(10 * (step or 0) + rank.rank)
            for one in model:
                one.grad = torch.randn(70, 70, generator=generator).to(rank.device)
            optimizer.step()
            if resumes and step is None:
                state, optimizer = copy.deepcopy(optimizer.state_dict()), tt.DeMo(model, 0.01, k=4)
                optimizer.load_state_dict(state)
        return model[0]

    right = after([1, 2, 3, 4])
    for resumes in False, True:
        assert torch.equal(after([1, 2, None, None, 3, 4], resumes), right), resumes


def test_a_frozen_parameter_keeps_its_momentum(job):
    job(pause)


def overflow(rank):
    expected = plainly(rank, [0, 2, 3])
    for is_scaled in True, False:
        model, optimizer = make(rank)
        scaler = torch.amp.GradScaler(rank.device.type, init_scale=256, enabled=is_scaled)
        for step in range(4):
            optimizer.zero_grad()
            scaler.scale(model(batch(rank, step))).backward()
            if (step, rank.rank) == (1, 1):
                model.hidden.weight.grad[3, 69] = torch.inf
            if step == 1 and not is_scaled:
                with pytest.warns(RuntimeWarning, match="skips a step"):
                    scaler.step(optimizer)
            else:
                scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == (128 if is_scaled else 1)
        assert torch.equal(weights(model), expected)
        assert optimizer.statistics()["skipped_steps"] == 1


def test_all_ranks_skip_the_step_in_which_one_overflows(job):
    job(overflow)


def part_ways(rank):
    def change_rate(model, optimizer):
        optimizer.param_groups[0]["lr"] = 0.02

    def change_weight(model, optimizer):
        model.hidden.bias.data[3] += 1e-3

    for change, words in [
        (change_rate, "rank 0 updates scale with lr=0.01.* rank 1 updates scale with lr=0.02"),
        (change_weight, "hidden.bias differs between ranks 0 and 1"),
        (lambda model, _: model.output.bias.requires_grad_(False), "rank 0 updates output.bias"),
        (lambda _, one: one.load_state_dict(one.state_dict()), "load it on all"),
    ]:
        model, optimizer = make(rank)
        train(model, optimizer, rank, [0])
        if rank.rank == 1:
            change(model, optimizer)
        before = weights(model)
        with pytest.raises(ValueError, match=words):
            train(model, optimizer, rank, [1])
        assert torch.equal(weights(model), before)
        if change is not change_weight:  # nothing is lost by the refusal
            optimizer.param_groups[0]["lr"] = 0.01
            model.requires_grad_(True)
            if "load" in words:
                optimizer.load_state_dict(optimizer.state_dict())
            train(model, optimizer, rank, [1, 2])
            assert torch.equal(weights(model), plainly(rank, range(3)))


def test_ranks_that_part_are_told_so(job):
    job(part_ways)


def misuse(rank):
    model = Model().to(rank.device)
    for options in {"k": 0}, {"k": 2.5}, {"beta": 2}, {"lr": -1}, {"update": "adam"}:
        with pytest.raises(ValueError, match=f"{next(iter(options))} is"):
            tt.DeMo(model, **options)
    with pytest.raises(TypeError, match="pass the model"):
        tt.DeMo(model.parameters())
    with pytest.raises(TypeError, match="state_dict"):
        copy.deepcopy(tt.DeMo(model))
    with pytest.raises(ValueError, match="not the state of a DeMo"):
        tt.DeMo(model).load_state_dict(torch.optim.SGD(model.parameters()).state_dict())
    with pytest.raises(ValueError, match="the same model"):
        tt.DeMo(torch.nn.Linear(2, 2 + rank.rank))
    with pytest.raises(ValueError, match="static_graph"):
        tt.DeMo(DistributedDataParallel(Model().to(rank.device), static_graph=True))
    with pytest.raises(ValueError, match="remove FSDP"):
        tt.DeMo(fully_shard(torch.nn.Linear(4, 4).to(rank.device)))
    for words, add in [
        ("remove compress", lambda ddp, _: tt.compress(ddp, "qint")),
        ("overlap", lambda ddp, optimizer: tt.overlap(optimizer, ddp)),
        ("remove sync", lambda ddp, optimizer: tt.sync(ddp.module, optimizer, "local:steps=4")),
    ]:
        ddp = DistributedDataParallel(Model().to(rank.device))
        optimizer = tt.DeMo(ddp)
        with pytest.raises(ValueError, match=words):
            add(ddp, optimizer)
            train(ddp, optimizer, rank, range(2))


def test_what_cannot_work_is_refused(job):
    job(misuse)


def lose_a_rank(rank):
    model, optimizer = make(rank)
    train(model, optimizer, rank, [0])
    dist.barrier()
    if rank.rank == 1:
        os._exit(0)
    before = weights(model)
    with pytest.raises(dist.DistBackendError, match="rank 1"):
        train(model, optimizer, rank, [1])
    assert torch.equal(weights(model), before)
    assert [one["rank"] for one in copy.deepcopy(optimizer.state_dict())["tersum"]["0"]] == [0]


def test_a_dead_rank_is_an_error_and_the_state_can_still_be_saved(job):
    job(lose_a_rank, may_die=[1])


def shrink(rank):
    model, optimizer = make(rank)
    train(model, optimizer, rank, [0])
    dist.barrier()
    if rank.rank == 2:
        os._exit(0)
    dist.shrink_group([2])
    with pytest.raises(RuntimeError, match="create a new DeMo"):
        train(model, optimizer, rank, [1])
    train(model, tt.DeMo(model), rank, [1, 2])
    return weights(model)


def test_a_group_that_has_shrunk_needs_a_new_optimizer(job):
    assert torch.equal(*job(shrink, ranks=3, may_die=[2])[:2])
