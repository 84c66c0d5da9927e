"""DistributedOptimizer on the device under test: known values, the CPU's bits, and counters."""

import copy
import os
import signal
import time

import pytest
import tersum.horovod.torch as hvd
import torch
from horovod_support import Given, distributed, flat, init, loss_of, mlp, rand, run, train

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

ELEMENTS = 64 * 64 + 33 * 70 + 5


def by_hand(ranks_of_step, size):
    """The weights of a Given, if these ranks take part in each step."""
    model = Given("cpu")
    for step, ranks in enumerate(ranks_of_step):
        (sum(model(rank, step) for rank in ranks) / size).backward()
    return -0.125 * torch.cat([p.grad.flatten() for p in model.parameters()])


def here_and_on_the_cpu(rank, options):
    results = []
    for device in rank.device, "cpu":
        model = Given(device)
        optimizer = distributed(model, **options)
        results.append((train(model, optimizer, rank.rank, range(3)), optimizer.statistics()))
    return results


@pytest.mark.parametrize("hosts", ["aa", "ab"])
@pytest.mark.parametrize(
    ("options", "share", "error"),
    [
        ({}, 1, 1e-6),
        ({"groups": 2, "gradient_predivide_factor": 2.0}, 1, 1e-6),
        ({"compression": hvd.Compression.fp16}, 0.5, 2e-3),
        ({"spec": "qint:bits=4+ef"}, 0.14, 0.1),
        ({"spec": "sign+ef", "settings": {"lr": 0.125, "momentum": 0.5}}, 0.04, None),
    ],
    ids=["dense", "groups", "fp16", "qint", "momentum"],
)
def test_the_bits_of_the_cpu_without_a_copy_to_the_host(job, device, hosts, options, share, error):
    results = run(job, here_and_on_the_cpu, options, hosts=hosts)
    for (weights, counters), (on_cpu, _) in results:
        assert torch.equal(weights, on_cpu) and torch.equal(weights, results[0][0][0])
        assert error is None or (weights - by_hand([[0, 1]] * 3, 2)).abs().max() < error
        assert counters["steps"] == 3 and counters["dense_bytes"] == 3 * 4 * ELEMENTS
        assert counters["sent_bytes"] == pytest.approx(share * counters["dense_bytes"], rel=0.25)
        assert counters["host_copy_bytes"] == 0


class Doubling(hvd.compression.Compressor):
    @staticmethod
    def compress(tensor):
        return tensor * 2, None

    @staticmethod
    def decompress(tensor, ctx):
        return tensor / 2


@pytest.mark.parametrize("hosts", ["aa", "ab"])
def test_a_compressor_of_the_user_goes_through_the_host_only_between_hosts(job, device, hosts):
    options = {"compression": Doubling}
    for (weights, counters), _ in run(job, here_and_on_the_cpu, options, hosts=hosts):
        torch.testing.assert_close(weights, by_hand([[0, 1]] * 3, 2))
        stays = device == "cpu" or hosts == "aa"
        assert counters["host_copy_bytes"] == (0 if stays else 3 * 4 * ELEMENTS)


def test_adasum_gives_the_bits_of_the_cpu(job):
    def of(rank):
        return [weights for weights, _ in rank]

    first, second = map(of, run(job, adasum))
    assert torch.equal(first[0], first[1]) and torch.equal(first[0], second[0])
    summed = 2 * by_hand([[0, 1]] * 2, 2)  # large random gradients are nearly orthogonal
    assert (first[0] - summed).norm() < 0.05 * summed.norm()


def adasum(rank):
    models = [Given(rank.device), Given("cpu")]
    return [(train(m, distributed(m, op=hvd.Adasum), rank.rank, range(2)), None) for m in models]


def uneven(rank, spec):
    model = Given(rank.device)
    optimizer = distributed(model, spec)
    weights = train(model, optimizer, rank.rank, range(2 + 2 * rank.rank))
    assert hvd.join() == 1
    hvd.broadcast_parameters(model.state_dict(), 1)
    return weights, train(model, optimizer, rank.rank, [4])


@pytest.mark.ci(only=["None"])
@pytest.mark.parametrize("spec", [None, "none"])
def test_a_rank_that_has_joined_counts_as_zeros(job, spec):
    first, second = run(job, uneven, spec)
    torch.testing.assert_close(second[0], by_hand([[0, 1], [0, 1], [1], [1]], 2))
    torch.testing.assert_close(first[1], by_hand([[0, 1], [0, 1], [1], [1], [0, 1]], 2))
    assert torch.equal(first[1], second[1])


def in_any_order(rank):
    """One rank makes a call between backward() and step(), and the other one after step()."""
    model = Given(rank.device)
    optimizer = distributed(model, "none")
    train(model, optimizer, rank.rank, [0])
    optimizer.zero_grad()
    if rank.rank == 1:
        hvd.barrier()
    model(rank.rank, 1).backward()
    if rank.rank == 0:
        hvd.barrier()
        hvd.allreduce(torch.ones(1, device=rank.device), name="log")
    optimizer.step()
    if rank.rank == 1:
        hvd.allreduce(torch.ones(1, device=rank.device), name="log")
    return flat(model)


def test_the_backward_pass_waits_for_no_rank(job):
    for weights in run(job, in_any_order, timeout=60):
        torch.testing.assert_close(weights, by_hand([[0, 1]] * 2, 2))


def in_place_and_early(rank):
    """The middle gradient is frozen after the first step, and has shared a bucket with the last."""
    model = Given(rank.device, [(5,), (64, 64), (64, 64)])
    optimizer = distributed(model, "qint:bits=4+ef")
    train(model, optimizer, rank.rank, [0])
    model.weights[1].requires_grad = False
    optimizer.zero_grad()
    addresses, before = [], optimizer.statistics()["sent_bytes"]
    model.weights[2].register_hook(lambda gradient: addresses.append(gradient.data_ptr()))
    model(rank.rank, 1).backward()
    while optimizer.statistics()["sent_bytes"] < before + 64 * 64 // 2:
        time.sleep(0.01)
    optimizer.step()
    assert [model.weights[2].grad.data_ptr()] == addresses
    return flat(model)


def test_gradients_are_reduced_in_place_and_leave_before_step(job):
    assert torch.equal(*run(job, in_place_and_early, timeout=100))


def two_models(rank, spec):
    models = [Given(rank.device), Given(rank.device)]
    optimizers = [distributed(model, spec) for model in models]
    for step in range(3):
        (models[0](rank.rank, step) + 2 * models[1](rank.rank, step)).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return [flat(model) for model in models]


def test_two_exchanges_at_once(job):
    for first, second in run(job, two_models, "none"):
        torch.testing.assert_close(first, by_hand([[0, 1]] * 3, 2))
        torch.testing.assert_close(second, 2 * first)


def on_a_side_stream(rank):
    model = Given(rank.device)
    optimizer = distributed(model, compression=hvd.Compression.fp16)
    side, main = torch.Stream(rank.device), torch.accelerator.current_stream()
    for step in range(3):
        optimizer.zero_grad()
        side.wait_stream(main)
        with side:
            model(rank.rank, step).backward()
        main.wait_stream(side)
        optimizer.step()
    return flat(model)


def test_gradients_of_another_stream(job, device):
    if device == "cpu":
        pytest.skip("the CPU has no streams")
    for weights in run(job, on_a_side_stream):
        torch.testing.assert_close(weights, by_hand([[0, 1]] * 3, 2), atol=2e-3, rtol=0)


def clipped(rank, spec):
    model, alone = mlp(rank.device), mlp()
    optimizer, reference = distributed(model, spec), torch.optim.SGD(alone.parameters(), lr=0.125)
    for step in range(3):
        loss_of(model, rank.rank, step).backward()
        ((loss_of(alone, 0, step) + loss_of(alone, 1, step)) / 2).backward()
        for one, its in (model, optimizer), (alone, reference):
            torch.nn.utils.clip_grad_norm_(one.parameters(), 0.1)
            its.step()
            its.zero_grad()
    torch.testing.assert_close(flat(model), flat(alone))


@pytest.mark.ci(only=["None"])
@pytest.mark.parametrize("spec", [None, "none"])
def test_clipping_sees_the_average(job, spec):
    run(job, clipped, spec)


def embedding(rank, options):
    def loss(table, r, step):
        rows = torch.tensor([r, 2, step + 3]).to(table.weight.device)
        return (table(rows) * rand(r, step, 3, 4).to(rows.device)).sum()

    torch.manual_seed(0)
    alone = torch.nn.Embedding(10, 4, sparse=True)
    table = copy.deepcopy(alone).to(rank.device)
    optimizer, reference = distributed(table, **options), torch.optim.SGD(alone.parameters(), 0.125)
    for step, ranks in enumerate(([0, 1], [1], [0, 1])):
        if rank.rank in ranks:
            loss(table, rank.rank, step).backward()
        (sum(loss(alone, r, step) for r in ranks) / 2).backward()
        for one in optimizer, reference:
            one.step()
        assert table.weight.grad.is_sparse
        for one in optimizer, reference:
            one.zero_grad()
    torch.testing.assert_close(flat(table), flat(alone))


@pytest.mark.parametrize("options", [{}, {"spec": "none"}, {"sparse_as_dense": True}], ids=str)
def test_sparse_gradients(job, options):
    run(job, embedding, options)


def restored(rank):
    model = Given(rank.device)
    optimizer = distributed(model, "qint:bits=4+ef", settings={"lr": 0.125, "momentum": 0.5})
    state = hvd.elastic.TorchState(model, optimizer, step=0)
    state.sync()
    train(model, optimizer, rank.rank, range(2))
    state.commit()
    expected = train(model, optimizer, rank.rank, range(2, 4))
    state.restore()
    assert torch.equal(train(model, optimizer, rank.rank, range(2, 4)), expected)


@pytest.mark.ci
def test_elastic_state_returns_to_the_commit_with_its_residuals(job):
    run(job, restored)


def with_a_death(rank, options):
    init()
    model = Given(rank.device)
    optimizer = distributed(model, **options)
    before = train(model, optimizer, rank.rank, range(2))
    hvd.barrier()
    optimizer.zero_grad()
    if rank.rank == 1:  # when one of its gradients has left
        model.weights[1].register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
    with pytest.raises(hvd.HorovodInternalError, match="rank 1"):
        model(rank.rank, 2).backward()
        optimizer.step()
    with pytest.raises(hvd.HorovodInternalError):
        optimizer.step()
    if "op" not in options:
        with pytest.raises(hvd.HorovodInternalError), optimizer.skip_synchronize():
            optimizer.step()
    assert torch.equal(flat(model), before)
    hvd.shutdown()


@pytest.mark.parametrize("hosts", ["aa", "ab"])
@pytest.mark.parametrize("options", [{}, {"spec": "qint:bits=4+ef"}, {"op": hvd.Adasum}], ids=str)
def test_no_step_after_a_rank_was_killed(job, options, hosts):
    results = job(with_a_death, options, backend=None, may_die=[1], hosts=hosts, timeout=60)
    assert results == [None, -signal.SIGKILL]
