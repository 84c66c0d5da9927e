"""compress() for fully_shard(), whose buffers change with the parameters that have gradients."""

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from small_models import Branch, Side, Sums, as_on_gloo, flat, mlp, sgd
from torch.distributed.fsdp import MixedPrecisionPolicy

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]


def changing(side, change, resumes):
    model = side.shard(Branch())
    model.body[0].requires_grad_(change != "frozen at first")
    if side.is_ours:
        tt.compress(model, "none")
    optimizer = sgd(model, momentum=0.9)
    for step in range(6):
        model.with_extra = {"vanishes": step < 2, "swaps": step % 2 == 0}.get(change, True)
        trains = {"freeze": step < 2, "swaps": step % 2 == 1, "nearly all": step < 2}
        trains["unfreeze"] = trains["frozen at first"] = step >= 2
        model.body[0].requires_grad_(trains.get(change, True))
        if change == "nearly all":
            for layer in model.body[2], model.extra:
                layer.requires_grad_(step < 2)
        if resumes and side.is_ours:
            tt.load_state_dict(model, tt.state_dict(model))
        side.train(model, optimizer, [step])
    assert not side.is_ours or tt.statistics(model)["slices"] >= 12
    return flat(model.parameters())


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(
    "change", ["none", "unfreeze", "frozen at first", "freeze", "vanishes", "swaps", "nearly all"]
)
def test_parameters_with_gradients_change(job, change, resumes):
    job(as_on_gloo, changing, change, resumes)


def reductions(side, habit):
    net = mlp().double() if habit == "double" else mlp()
    policy = MixedPrecisionPolicy(reduce_dtype=torch.float16 if habit == "half" else None)
    model = side.shard(net, [net[0], net[2]], mp_policy=policy)
    if habit == "factor":
        model.set_gradient_divide_factor(5.0)
    if habit == "sums" or not side.is_ours:  # Gloo has no PREMUL_SUM
        model.set_force_sum_reduction_for_comms(True)
    if side.is_ours:
        tt.compress(model, "none")
    optimizer = sgd(model)
    for step in range(3):
        optimizer.zero_grad()
        model(side.random(step, 8, 48).to(net[4].weight.dtype)).square().mean().backward()
        optimizer.step()
    return flat(model.parameters())


@pytest.mark.everyday
@pytest.mark.parametrize("habit", ["sums", "factor", "half", "double"])
def test_other_reductions(job, habit):
    job(as_on_gloo, reductions, habit)


def rare_branch(rank):
    side = Side(rank)
    model = side.shard(Sums())
    tt.compress(model, "topk:ratio=0.25+ef")
    optimizer = sgd(model, lr=1)
    gradient = side.random(0, 4096)
    for step in range(8):
        optimizer.zero_grad()
        model(0.0, {0: gradient, 7: 0.0}.get(step)).backward()
        optimizer.step()
        tt.load_state_dict(model, tt.state_dict(model))
    dist.all_reduce(gradient)
    torch.testing.assert_close(flat([model.b]), flat([-gradient / 2]))
    assert not flat([model.a]).any()


def test_residuals_wait_for_a_parameter_without_a_gradient(job):
    job(rare_branch)
