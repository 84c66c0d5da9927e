"""DistributedOptimizer with other options, unused parameters, misuse, and saved residuals."""

import copy
import os
import warnings

import pytest
import tersum.horovod.torch as hvd
import torch
from horovod_support import Given, distributed, rand, run, train

pytestmark = pytest.mark.long

EXACT = hvd.Compression.spec("none")


def scalars(count, make=torch.optim.SGD, **options):
    weights = [torch.zeros(1, requires_grad=True) for _ in range(count)]
    return weights, hvd.DistributedOptimizer(make(weights, lr=1), **options)


def backward(weights, *gradients):
    """A gradient of None leaves its weight unused."""
    sum(w.sum() * g for w, g in zip(weights, gradients) if g is not None).backward()


def moved(weights):
    return [-weight.item() for weight in weights]


def reductions(rank):
    pair = hvd.add_process_set([1, 2])
    for options, expected in [
        ({"op": hvd.Sum}, 21),
        ({"op": hvd.Max}, 12),
        ({"op": hvd.Sum, "compression": EXACT}, 21),
        ({"gradient_predivide_factor": 4.0, "compression": EXACT}, 7),
        ({"process_set": pair}, 9 if rank.rank else 3),
        ({"process_set": pair, "compression": EXACT}, 9 if rank.rank else 3),
    ]:
        weights, optimizer = scalars(1, **options)
        backward(weights, 3 * 2**rank.rank)
        optimizer.step()
        assert moved(weights) == [expected], options
    for compression in hvd.Compression.fp16, EXACT:  # The plain sum would overflow in fp16.
        weights, optimizer = scalars(1, compression=compression, gradient_predivide_factor=4.0)
        backward(weights, 2**15)
        optimizer.step()
        assert moved(weights) == [2**15]
    weight = torch.zeros(2, 3, dtype=torch.complex64).t().requires_grad_()
    frozen, gradient = torch.zeros(9), torch.arange(6.0).view(3, 2) * (1 + 2j)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight, frozen], lr=1))
    weight.backward(gradient * rank.rank)
    optimizer.step()
    assert torch.equal(weight, -gradient)
    sent = 48 * 4 // 3  # A ring of three ranks sends four thirds of the 48 bytes.
    counters = {"steps": 1, "sent_bytes": sent, "dense_bytes": sent, "host_copy_bytes": 0}
    assert optimizer.statistics() == counters


def test_operators_factors_and_process_sets_reach_the_gradients(job):
    run(job, reductions, ranks=3, environment={"HOROVOD_DYNAMIC_PROCESS_SETS": "1"})


def changing_parameters(rank):
    for options in {}, {"groups": 2}, {"compression": EXACT}:
        weights, optimizer = scalars(4, **options)
        weights[3].requires_grad_(False)
        backward(weights, 2 + 4 * rank.rank, 8 if rank.rank else None)
        optimizer.step()
        assert moved(weights) == [4, 4, 0, 0] and weights[2].grad is weights[3].grad is None
        optimizer.zero_grad()
        weights[0].requires_grad_(False)
        weights[3].requires_grad_()
        weights.append(torch.zeros(1, requires_grad=True))
        optimizer.add_param_group({"params": weights[4:]})
        optimizer.set_backward_passes_per_step(2)
        for _ in range(2):
            backward(weights, None, 1, 1, rank.rank, 3 * rank.rank)
        weights[1].grad = None
        optimizer.step()
        assert moved(weights) == [4, 4, 2, 1, 3], options
    weights, optimizer = scalars(5, groups=2)
    assert [len(optimizer._reducer.group_of[one]) for one in weights] == [3, 3, 3, 2, 2]


def test_parameters_may_be_unused_frozen_added_and_dropped(job):
    run(job, changing_parameters)


def ways_to_step(rank):
    warnings.simplefilter("error", UserWarning)
    weight = torch.zeros(1, requires_grad=True)
    schedule = torch.optim.lr_scheduler.ExponentialLR(torch.optim.SGD([weight], lr=1), 2)
    optimizer = hvd.DistributedOptimizer(schedule.optimizer, op=hvd.Sum)

    def closure():
        optimizer.zero_grad()
        backward([weight], 1 + rank.rank)
        return 5

    closure()
    optimizer.synchronize()
    with optimizer.skip_synchronize():
        optimizer.step()
    closure()
    optimizer.synchronize()
    with pytest.warns(UserWarning, match="skip_synchronize"):
        optimizer.step()
    optimizer.load_state_dict(optimizer.state_dict())
    schedule.step()
    assert optimizer.step(closure) == 5 and moved([weight]) == [3 + 3 + 6]

    def parabola():
        lbfgs.zero_grad()
        (loss := (weights[0] - 1 - 2 * rank.rank).square().sum()).backward()
        return loss

    weights, lbfgs = scalars(1, torch.optim.LBFGS)
    assert lbfgs.step(parabola) == 5 and weights[0].item() == pytest.approx(2)
    weights, adasum = scalars(1, op=hvd.Adasum, compression=hvd.Compression.fp16)
    backward(weights, 1 + 2 * rank.rank + 2**-12)
    adasum.step()
    assert moved(weights) == [2]  # Adasum averages parallel changes.


def test_closures_synchronize_and_earlier_schedules_combine_gradients_once(job):
    run(job, ways_to_step)


def misuse(rank):
    (a, b), optimizer = scalars(2)
    for options, words in [
        ({"named_parameters": [a, b]}, "list of pairs"),
        ({"named_parameters": [("w", a), ("w", b)]}, "more than once: w"),
        ({"named_parameters": [("w", a)]}, "lacks 1 of the optimizer's 2"),
        ({"groups": [[a, b], [a]]}, "a parameter more than once"),
        ({"groups": [[a, "b"]]}, "list of lists"),
        ({"groups": -1}, "negative"),
        ({"backward_passes_per_step": 0}, "at least 1"),
        ({"op": hvd.Sum, "gradient_predivide_factor": 2}, "is for op=hvd.Average"),
        ({"op": hvd.Max, "compression": EXACT}, "requires op"),
    ]:
        with pytest.raises(ValueError, match=words):
            hvd.DistributedOptimizer(torch.optim.SGD([a, b], lr=1), **options)
    with pytest.raises(NotImplementedError):
        scalars(1, op=hvd.Adasum, process_set=hvd.ProcessSet([0]))
    weights, optimizer = scalars(1)
    backward(weights, 1)
    with pytest.raises(AssertionError, match="zero_grad"):
        optimizer.zero_grad()
    weights[0].grad = torch.ones(1)
    with pytest.raises(ValueError, match="was replaced while"):
        optimizer.step()
    with pytest.raises(hvd.HorovodInternalError, match="could not be reduced"):
        optimizer.step()
    assert weights[0].grad is None and moved(weights) == [0]


def test_wrong_options_and_a_replaced_gradient_are_refused(job):
    run(job, misuse)


def residuals_arrive(rank):
    """One gradient arrives in whole, across steps without it, a checkpoint and a new job."""
    for op, factor in (hvd.Average, 0.5), (hvd.Sum, 1):
        model = Given("cpu", [(64, 64), (5,)])
        optimizer = distributed(model, "topk:ratio=0.25+ef", settings={"lr": 1}, op=op)
        large, small = model.weights
        for step in range(24):
            optimizer.zero_grad()
            loss = small.sum()
            if step not in (2, 3):
                loss = loss + (large * rand(rank.rank, 0, 64, 64)).sum() * (step == 0)
            loss.backward()
            optimizer.step()
            assert (large.grad is None) == (step in (2, 3))
            if step == 0:
                assert (large == 0).sum() >= large.numel() / 2
                hvd.barrier()
                hvd.shutdown()
                hvd.init()
            if step == 2:
                saved = optimizer.state_dict()
                optimizer = distributed(model, "topk:ratio=0.25+ef", op=op)
                optimizer.load_state_dict(saved)
        torch.testing.assert_close(-large, factor * (rand(0, 0, 64, 64) + rand(1, 0, 64, 64)))


def test_error_feedback_loses_nothing(job):
    run(job, residuals_arrive)


def resumed(rank):
    def fresh():
        model, settings = Given("cpu"), {"lr": 0.125, "momentum": 0.5}
        return model, distributed(model, "topk:ratio=0.1+ef+momentum=0.5", settings=settings)

    model, optimizer = fresh()
    train(model, optimizer, rank.rank, range(2))
    weights, state = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    expected = train(model, optimizer, rank.rank, range(2, 4))
    model, optimizer = fresh()
    model.load_state_dict(weights)
    optimizer.load_state_dict(copy.deepcopy(state))
    optimizer.load_state_dict(optimizer.state_dict())
    hvd.broadcast_optimizer_state(optimizer, 0)
    assert torch.equal(train(model, optimizer, rank.rank, range(2, 4)), expected)
    model.load_state_dict(weights)
    optimizer.load_state_dict(hvd.broadcast_object(state, 0))
    assert torch.equal(train(model, optimizer, rank.rank, range(2, 4)), expected)


def test_a_new_optimizer_resumes_with_its_ranks_residuals_and_momentum(job):
    run(job, resumed)


def compressed_by_variables(rank, variables):
    os.environ.update(variables)
    hvd.init()
    shares = []
    for options in {}, {"compression": hvd.Compression.fp16}, {"op": hvd.Max}:
        optimizer = distributed(model := Given("cpu", [(64, 64)]), **options)
        train(model, optimizer, rank.rank, [0])
        shares.append(optimizer.statistics()["sent_bytes"] / (4 * 64 * 64))
    hvd.barrier()
    for_fp16 = shares[0] if "TERSUM_COMPRESSOR" in variables else 0.5
    assert shares[0] < 0.1 and shares[1:] == [for_fp16, 1]


def test_the_variables_compress_only_sums_and_averages(job):
    for variables in {"TERSUM_COMPRESSOR": "sign+ef"}, {"TERSUM_COMPRESSOR_RULES": "w*=sign+ef"}:
        job(compressed_by_variables, variables, backend=None)
