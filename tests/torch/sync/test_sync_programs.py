"""sync() in programs that go beyond one optimizer and a model that stays as it is."""

import copy
import io
import time

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from sync_support import (
    Pair,
    assert_all_close,
    flat,
    loss_of,
    mlp,
    rand,
    sgd,
    train,
    two_optimizers,
)
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]


class Wrapper(torch.optim.Optimizer):
    """Like Accelerate's."""

    def __init__(self, optimizer):
        self.optimizer = optimizer

    param_groups = property(lambda self: self.optimizer.param_groups)

    def step(self, closure=None):
        return self.optimizer.step(closure)


def with_two_optimizers(rank, method):
    results = []
    for calls in [0], [1], [0, 1], ["list"]:
        model = mlp(rank.device, seed=rank.rank)
        both = two_optimizers(model)
        wrapped = [Wrapper(optimizer) for optimizer in both]
        for call in calls:
            tt.sync(model, wrapped if call == "list" else both[call], method)
        results.append(train(model, wrapped, rank.rank, range(8)))
    return results


@pytest.mark.ci(only=["bsp"])
@pytest.mark.parametrize("method", ["bsp", "local:steps=1", "local:steps=4", "diloco:steps=4"])
def test_two_optimizers_whichever_sync_is_given(job, method):
    pair = Pair(mlp(), two_optimizers)
    if method == "bsp":
        pair.steps_together(range(8))
    elif method == "local:steps=1":
        for step in range(8):
            pair.local_steps([step])
            pair.average()
    else:
        pair.rounds(0, 8, diloco="diloco" in method)
    for results in zip(*job(with_two_optimizers, method)):
        assert_all_close(results, flat(pair.models[0]))


class Nested(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


def with_a_new_optimizer(rank):
    model = mlp(rank.device)
    sgd(model)  # PyTorch now runs hooks in SGD.step(), too
    optimizer = Nested(model.parameters(), lr=0.1)
    sync = tt.sync(model, optimizer, "local:steps=4")
    train(model, optimizer, rank.rank, range(3))
    weights = train(model, sgd(model), rank.rank, range(3, 8))
    assert sync.statistics()["steps"] == 8
    sync.average()
    sync.close()
    if rank.rank == 0:  # it goes on alone, and nothing hangs
        train(model, sgd(model), 0, range(8))
    return weights


def test_a_new_optimizer_takes_the_place_of_the_old_one(job):
    assert_all_close(job(with_a_new_optimizer), Pair(mlp()).rounds(0, 8))


def updated_by_hand(rank):
    model = mlp(rank.device)
    optimizer = sgd(model[0])
    tt.sync(model, optimizer, "bsp")
    for step in range(4):
        train(model, optimizer, rank.rank, [step])
        with torch.no_grad():
            for parameter in model[2:].parameters():
                parameter -= 0.1 * parameter.grad
    return flat(model)


def test_parameters_without_an_optimizer_get_averaged_gradients(job):
    assert_all_close(job(updated_by_hand), Pair(mlp()).steps_together(range(4)))


def grow(model, optimizer):
    """Unfreezes a layer, and adds one."""
    model[0].requires_grad_(True)
    torch.manual_seed(5)
    model.append(nn.Linear(4, 4).to(model[0].weight.device))
    optimizer.add_param_group({"params": model[-1].parameters()})


def growing(rank, method):
    model = mlp(rank.device, seed=rank.rank)
    model[0].requires_grad_(False)
    optimizer = sgd(model)
    sync = tt.sync(model, optimizer, method)
    train(model, optimizer, rank.rank, range(6))
    grow(model, optimizer)
    train(model, optimizer, rank.rank, range(6, 12))
    weights = flat(model)
    sync.average()
    return weights, flat(model)


@pytest.mark.parametrize("method", ["local:steps=4", "diloco:steps=4"])
def test_unfrozen_and_added_parameters_join_the_next_round(job, method):
    model = mlp()
    model[0].requires_grad_(False)
    pair, diloco = Pair(model), "diloco" in method
    pair.rounds(0, 4, diloco)
    pair.local_steps([4, 5])
    for model, (optimizer,) in zip(pair.models, pair.optimizers):
        grow(model, optimizer)
    pair.common.update({f"5.{n}": p.detach().clone() for n, p in model[5].named_parameters()})
    pair.local_steps([6, 7])
    pair.average(diloco)
    assert_all_close([weights for weights, _ in job(growing, method)], pair.rounds(8, 12, diloco))


@pytest.mark.parametrize(
    "method",
    [
        "postlocal:steps=2,warmup=8",
        "streaming-diloco:steps=4,fragments=2,delay=1",
        *("dpsgd", "sgp", "choco", "adpsgd", "asp", "ssp:staleness=8,delay=2"),
    ],
)
def test_all_methods_follow_a_growing_model(job, method):
    first, second = job(growing, method)
    assert torch.equal(first[1], second[1])
    trained = mlp()
    grow(trained, sgd(trained))
    before = loss_of(trained, 9, 0)
    nn.utils.vector_to_parameters(first[1], trained.parameters())
    assert loss_of(trained, 9, 0) < before


def loaded(rank, method, at):
    model = mlp(rank.device)
    optimizer = sgd(model)
    tt.sync(model, optimizer, method)
    train(model, optimizer, rank.rank, range(at))
    model.load_state_dict(mlp(seed=7).state_dict())
    train(model, optimizer, rank.rank, range(at, at + 2))
    if rank.rank == 0:  # other weights for an evaluation, and then its own again
        own = copy.deepcopy(model.state_dict())
        model.load_state_dict(mlp(seed=8).state_dict())
        model.load_state_dict(own)
    return train(model, optimizer, rank.rank, range(at + 2, 16))


@pytest.mark.ci(only=["0"])
@pytest.mark.parametrize("at", [0, 4, 5])
def test_diloco_starts_anew_from_loaded_weights(job, at):
    pair, end = Pair(mlp(seed=7)), at // 4 * 4 + 4
    pair.local_steps(range(at, end))
    pair.average(diloco=True)
    assert_all_close(job(loaded, "diloco:steps=4", at), pair.rounds(end, 16, diloco=True))


def loaded_before_and_after(rank, method):
    results = []
    for seed in 7, 0:
        model = mlp(rank.device, seed)
        optimizer = sgd(model)
        sync = tt.sync(model, optimizer, method)
        for parameter, values in zip(model.parameters(), mlp(seed=7).parameters()):
            parameter.data.copy_(values)
        train(model, optimizer, rank.rank, range(9))
        sync.average()
        results.append(flat(model))
    assert torch.equal(*results)


@pytest.mark.parametrize("method", ["sparseloco:steps=4", "easgd:steps=2", "dcd", "sgp"])
def test_weights_set_before_the_first_step_count_as_the_start(job, method):
    job(loaded_before_and_after, method)


def loaded_on_one_rank(rank):
    model = mlp(rank.device)
    optimizer = sgd(model)
    tt.sync(model, optimizer, "bsp")
    if rank.rank == 0:
        model.load_state_dict(mlp(seed=7).state_dict())
    with pytest.raises(ValueError, match=r"0\.weight was changed after sync"):
        train(model, optimizer, rank.rank, [0])


def test_bsp_refuses_ranks_with_different_weights(job):
    job(loaded_on_one_rank)


def with_buffers(rank):
    torch.manual_seed(rank.rank)
    model = nn.Sequential(nn.BatchNorm1d(12), nn.Linear(12, 4))
    model.register_buffer("projection", torch.randn(3, 3), persistent=False)
    model.register_buffer("mask", torch.tensor([-torch.inf, 0.1]))
    model.register_buffer("cache", torch.zeros(rank.rank + 1))
    optimizer = sgd(model.to(rank.device))
    sync = tt.sync(model, optimizer, "local:steps=4")
    train(model, optimizer, rank.rank, range(3))
    own = model[0].running_mean.to("cpu", copy=True)
    sync.average()
    return own, {name: buffer.cpu() for name, buffer in model.named_buffers()}


def test_buffers_start_equal_and_are_averaged(job):
    results = job(with_buffers, ranks=3)
    torch.manual_seed(0)
    nn.Linear(12, 4)
    projection = torch.randn(3, 3)
    for rank, (_, buffers) in enumerate(results):
        assert torch.equal(buffers["projection"], projection)
        assert torch.equal(buffers["mask"], torch.tensor([-torch.inf, 0.1]))
        assert len(buffers["cache"]) == rank + 1 and buffers["0.num_batches_tracked"] == 3
    means = [buffers["0.running_mean"] for _, buffers in results]
    assert_all_close(means, sum(own for own, _ in results) / 3)


def with_an_overflow(rank, method, at, fused):
    model = mlp(rank.device)
    optimizer, scaler = sgd(model, fused=fused), torch.amp.GradScaler(rank.device.type)
    tt.sync(model, optimizer, method)
    for step in range(8):
        optimizer.zero_grad()
        loss = loss_of(model, rank.rank, step)
        scaler.scale(loss * (torch.inf if (rank.rank, step) == (1, at) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        dist.all_reduce(loss.detach())
    return flat(model)


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize(
    ("method", "at"), [("diloco:steps=4", 2), ("diloco:steps=4", 3), ("bsp", 2)]
)
def test_a_step_that_a_scaler_skips_on_one_rank(job, device, method, at, fused):
    if fused and device == "simgpu":
        pytest.skip("PyTorch has fused optimizers for its own devices")
    pair = Pair(mlp())
    if method == "bsp":  # all ranks skip it
        expected = pair.steps_together(step for step in range(8) if step != at)
    else:
        pair.local_steps(range(4), ranks=[0])
        pair.local_steps([step for step in range(4) if step != at], ranks=[1])
        pair.average(diloco=True)
        expected = pair.rounds(4, 8, diloco=True)
    assert_all_close(job(with_an_overflow, method, at, fused, group_timeout=30), expected)


def uneven(rank, method):
    model = mlp(rank.device)
    optimizer = sgd(model)
    sync = tt.sync(model, optimizer, method)
    train(model, optimizer, rank.rank, range(3 + 6 * rank.rank))
    sync.average()
    return train(model, optimizer, rank.rank, range(9, 12))


@pytest.mark.parametrize("method", ["bsp", "local:steps=4"])
def test_a_rank_with_fewer_steps_follows_in_average(job, method):
    pair = Pair(mlp())
    if method == "bsp":
        pair.steps_together(range(3))
        pair.steps_together(range(3, 9), ranks=[1])
        pair.steps_together(range(9, 12))
    else:
        pair.local_steps(range(3))
        for steps in [3], range(4, 8), [8]:
            pair.local_steps(steps, ranks=[1])
            pair.average()
        pair.local_steps(range(9, 12))
        pair.average()
    assert_all_close(job(uneven, method, group_timeout=30), flat(pair.models[0]))


def in_ddp(rank):
    def count(_, bucket):
        raise AssertionError("DDP has reduced a bucket")

    results = []
    for inner in False, True:
        model = DistributedDataParallel(mlp(rank.device))
        model.register_comm_hook(None, count)
        optimizer = sgd(model)
        tt.sync(model.module if inner else model, optimizer, "local:steps=4")
        results.append(train(model, optimizer, rank.rank, range(8)))
    model = mlp(rank.device)
    optimizer = sgd(model)
    tt.sync(model, optimizer, "local:steps=4")
    late = DistributedDataParallel(model)
    late.register_comm_hook(None, count)
    return [*results, train(late, optimizer, rank.rank, range(8))]


def test_the_exchange_of_ddp_is_turned_off(job):
    for results in zip(*job(in_ddp)):
        assert_all_close(results, Pair(mlp()).rounds(0, 8))


def refusals(rank):
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
    from torch.distributed.optim import ZeroRedundancyOptimizer

    if rank.device.type == "cpu":
        first = FullyShardedDataParallel(mlp(), device_id=rank.device)
        second = FullyShardedDataParallel(mlp(), device_id=rank.device, use_orig_params=True)
        mesh = dist.init_device_mesh("cpu", (2,))
        for model in first, first.module, second, second.module, fully_shard(mlp(), mesh=mesh):
            with pytest.raises(ValueError, match="sharded across ranks"):
                tt.sync(model, sgd(model), "diloco")
    model = mlp(rank.device)
    with pytest.raises(ValueError, match="ZeroRedundancyOptimizer"):
        tt.sync(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=1), "diloco")
    with pytest.raises(ValueError, match="no method 'dilco'"):
        tt.sync(model, sgd(model), "dilco")
    with pytest.raises(ValueError, match=r"rank 1 has weight \(torch.float32, \[2, 2\]\)"):
        unlike = nn.Linear(2, 1 + rank.rank)
        tt.sync(unlike, sgd(unlike), "bsp")
    optimizer = sgd(model)
    tt.sync(model, optimizer, "local:steps=1")
    model[4].bias.data = torch.zeros(1, device=rank.device)
    with pytest.raises(ValueError, match=r"4\.bias has become"):
        train(model, optimizer, rank.rank, [0])


def test_refusals_name_the_thing(job):
    job(refusals)


def beside_gloo(rank):
    model = mlp(rank.device, seed=rank.rank)
    optimizer = sgd(model)
    sync = tt.sync(model, optimizer, "diloco:steps=4")
    torch.save(copy.deepcopy(model), io.BytesIO())
    weights = train(model, optimizer, rank.rank, range(8))
    sync.average()
    counters = sync.statistics()
    sync.close()
    train(model, optimizer, rank.rank, range(4 * rank.rank))
    assert sync.statistics() == counters
    return weights, counters


def test_on_a_gloo_group_with_honest_counters(job):
    results = job(beside_gloo, backend="gloo")
    assert_all_close([weights for weights, _ in results], Pair(mlp()).rounds(0, 8, diloco=True))
    size = 4 * len(results[0][0])
    for _, counters in results:
        assert (counters["steps"], counters["meetings"]) == (8, 2)
        assert counters["dense_bytes"] == 8 * size
        assert 3 * size <= counters["sent_bytes"] < 3.5 * size  # two rounds and average()
    assert results[0][1]["setup_bytes"] >= size


def with_a_pause(rank, seconds):
    model = mlp(rank.device)
    optimizer = sgd(model)
    tt.sync(model, optimizer, "diloco:steps=2")
    train(model, optimizer, rank.rank, range(3))
    time.sleep(seconds if rank.rank == 0 else 0)
    try:
        train(model, optimizer, rank.rank, range(3, 6))
    except dist.DistBackendError as error:
        return str(error)


@pytest.mark.parametrize("backend", ["tersum", "gloo"])
def test_the_timeout_is_that_of_the_group(job, backend):
    short = {"TERSUM_TIMEOUT_MS": "500"}
    assert job(with_a_pause, 2, backend=backend, environment=short) == [None, None]
    assert "Timeout" in job(with_a_pause, 10, backend=backend, group_timeout=5)[1]


def sparse_adam(rank):
    def loss(table, r, step):
        rows = torch.tensor([r, 2, step + 3], device=table.weight.device)
        weights = rand(r, step, 3, 4) * torch.tensor([[1], [step % 2], [1]])  # zeros count, too
        return (table(rows) * weights.to(rows.device)).sum()

    torch.manual_seed(0)
    alone = nn.Embedding(10, 4, sparse=True)
    table = copy.deepcopy(alone).to(rank.device)
    ours, theirs = (torch.optim.SparseAdam(one.parameters()) for one in (table, alone))
    tt.sync(table, ours, "bsp")
    for step, ranks in enumerate(([0, 1], [1], [0, 1], [0])):
        if rank.rank in ranks:
            loss(table, rank.rank, step).backward()
        (sum(loss(alone, r, step) for r in ranks) / 2).backward()
        for optimizer in ours, theirs:
            optimizer.step()
            optimizer.zero_grad()
    torch.testing.assert_close(flat(table), flat(alone))


def test_sparse_gradients_keep_their_entries(job):
    job(sparse_adam)


def with_a_new_length_of_rounds(rank):
    model = mlp(rank.device)
    optimizer = sgd(model)
    rounds = tt.sync(model, optimizer, "local:steps=4")
    train(model, optimizer, rank.rank, range(4))
    with pytest.raises(ValueError):
        rounds.set_steps(0)
    rounds.set_steps(2)
    weights = train(model, optimizer, rank.rank, range(4, 12))
    assert (rounds.statistics()["steps"], rounds.statistics()["meetings"]) == (12, 4)
    return weights


def test_set_steps_holds_from_the_next_round_on(job):
    pair = Pair(mlp())
    for steps in range(4), range(4, 8), range(8, 10), range(10, 12):
        pair.local_steps(steps)
        expected = pair.average()
    assert_all_close(job(with_a_new_length_of_rounds), expected)
