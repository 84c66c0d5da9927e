"""The collectives of gradients go on while the backward pass does."""

import os
import signal

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from meshes import Net, flat, loss_of, mesh_of, shard, train
from small_models import sgd
from torch.distributed.fsdp import MixedPrecisionPolicy
from torch.utils.checkpoint import checkpoint

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

MESHES = pytest.mark.parametrize("shape", [(2,), (2, 1)])


def start(rank, shape, spec="preset:small", **options):
    model = shard(Net().to(rank.device), mesh_of(rank.device.type, shape), **options)
    if spec:
        tt.compress(model, spec)
    return model


def before_backward_of(module, function):
    def hook(_, __, output):
        output.register_hook(lambda _: function() and None)

    return module.register_forward_hook(hook)


def one_rank_lags(rank, shape):
    """Rank 1 begins its backward pass only when rank 0 has passed the reduction of `second`."""
    model, store = (
        start(rank, shape, reshard_after_forward=False),
        dist.group.WORLD.get_group_store(),
    )
    right = start(rank, shape, reshard_after_forward=False)
    for one in model, right:  # In the first step the ranks tell each other what they have loaded.
        train(one, sgd(one), range(1))
        one.zero_grad()
    loss_of(right, 0).backward()
    if rank.rank == 0:
        before_backward_of(model.first, lambda: store.set("passed", "yes"))
    loss = loss_of(model, 0)
    if rank.rank == 1:
        loss.item()
        store.wait(["passed"])
    loss.backward()
    for found, expected in zip(model.parameters(), right.parameters()):
        assert torch.equal(found.grad.to_local().cpu(), expected.grad.to_local().cpu())
    assert model.second.weight.grad.to_local().any()


@pytest.mark.ci(only=["shape0"])
@MESHES
def test_the_backward_pass_does_not_wait_for_the_last_module(job, shape):
    job(one_rank_lags, shape, group_timeout=20)


def early_readers(rank, shape):
    results = []
    for habit in "plain", "steps in backward", "checkpoints":
        model = start(rank, shape)
        if habit == "checkpoints":
            forward = model.second.forward
            model.second.forward = lambda x, f=forward: checkpoint(f, x, use_reentrant=True)
        if habit != "steps in backward":
            results.append(train(model, sgd(model), range(2)))
            continue
        for parameter in model.parameters():
            own = torch.optim.SGD([parameter], lr=0.1)
            parameter.register_post_accumulate_grad_hook(lambda _, o=own: o.step() or o.zero_grad())
        for step in range(2):
            loss_of(model, step).backward()
        results.append(flat(model))
    assert all(torch.equal(result, results[0]) for result in results)


@MESHES
def test_hooks_and_nested_backward_passes_see_the_gradients(job, shape):
    job(early_readers, shape)


def aborted(rank, shape):
    model, right = start(rank, shape, "none"), start(rank, shape, None)
    hook = before_backward_of(model.first, lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        loss_of(model, 9).backward()
    hook.remove()
    model.reset_iter_state()
    model.second.weight.grad = torch.zeros_like(model.second.weight)
    loss_of(model, 0).backward()
    loss_of(right, 0).backward()
    assert torch.equal(model.second.weight.grad.to_local(), right.second.weight.grad.to_local())


@MESHES
def test_a_backward_pass_that_has_raised_leaves_nothing_for_the_next(job, shape):
    if not hasattr(torch.distributed.fsdp.FSDPModule, "reset_iter_state"):
        pytest.skip("FSDP of this release cannot go on")
    job(aborted, shape)


def peer_dies(rank, shape):
    model = start(rank, shape, reshard_after_forward=False)
    optimizer = sgd(model)
    train(model, optimizer, range(2))
    shards = [parameter.detach().to_local() for parameter in model.parameters()]
    before = [one.to("cpu", copy=True) for one in shards]
    loss = loss_of(model, 2)
    loss.item()
    store = dist.group.WORLD.get_group_store()
    if rank.rank == 1:
        store.wait(["forward has ended"])
        os.kill(os.getpid(), signal.SIGKILL)
    store.set("forward has ended", "yes")
    with pytest.raises(RuntimeError, match="rank 1"):
        loss.backward()
    assert all(torch.equal(one.cpu(), old) for one, old in zip(shards, before))


@pytest.mark.ci(only=["shape0"])
@MESHES
def test_backward_raises_when_a_rank_has_died(job, shape):
    job(peer_dies, shape, hosts="ab", may_die=(1,))


def on_both(rank, shape, specs):
    for spec, dtype in specs:
        results = []
        for device in rank.device, torch.device("cpu"):
            policy = MixedPrecisionPolicy(reduce_dtype=dtype)
            model = shard(Net().to(device), mesh_of(device.type, shape), mp_policy=policy)
            tt.compress(model, spec)
            stage = tt._compress.reducer_of(model)._source._settled_stages()[0]
            assert stage.exchanges()[0].device == device
            (loss_of(model, 9) * (float("inf") if rank.rank else 1)).backward()  # leaves no trace
            results.append(train(model, sgd(model), range(3)))
        assert results[0].isfinite().all(), spec
        limit = 0 if rank.device.type == "simgpu" else 0.01
        torch.testing.assert_close(*results, rtol=0, atol=limit, msg=spec)


@pytest.mark.parametrize(("shape", "hosts"), [((2,), "aa"), ((2,), "ab"), ((2, 2), "aabb")])
def test_gpus_get_the_bits_of_cpus(job, device, shape, hosts):
    if device == "cpu":
        pytest.skip("needs a GPU")
    specs = ["preset:small", "topk:ratio=0.1+ef", "threshold:tau=0.001+ef", "none", "fp16"]
    specs += ["qint:bits=4+lossless+ef", "thc+ef"]
    kinds = [(spec, None) for spec in specs] + [("preset:small", torch.bfloat16)]
    job(on_both, shape, kinds, hosts=hosts)
