"""parameter_server() follows a changing model as PyTorch's optimizers do, or refuses it."""

import functools

import pytest
import torch
from rank_processes import run_ranks
from tersum.torch import parameter_server
from torch import nn

pytestmark = pytest.mark.long

OPTIMIZERS = {
    "sgd: momentum=0.5, decay=4": functools.partial(
        torch.optim.SGD, lr=0.01, momentum=0.5, weight_decay=4
    ),
    "sgd:lr=0.1,decay=2": functools.partial(torch.optim.SGD, lr=0.1, weight_decay=2),
    "adam:decay=50": functools.partial(torch.optim.AdamW, lr=0.001, weight_decay=50),
}


def model_of(rank):
    model = nn.ParameterDict({name: nn.Parameter(torch.arange(3.0) + rank) for name in "abc"})
    model.register_buffer("count", torch.tensor([5.0 + rank]))
    return model


def backward(model, ranks, step):
    """In odd steps only rank 1 uses `b`, and in step 2 no rank does."""
    loss = 0
    for rank in ranks:
        names = [n for n in model if n != "b" or (step != 2 and (rank == 1 or step % 2 == 0))]
        loss += sum((model[n] * (1 + rank + step)).sin().sum() for n in names) / len(ranks)
    loss.backward()
    return step


def train(me, spec):
    """Without `me`, it trains alone with PyTorch's optimizer."""
    model = model_of(me.rank if me else 0)
    optimizer = parameter_server(model, spec) if me else OPTIMIZERS[spec](model.parameters())
    for step, rate in enumerate([1, 0.5, 1, 0.25, 1, 2]):
        model["c"].requires_grad_(step != 1)
        if step == 3:
            model["d"] = nn.Parameter(torch.ones(2))
            if not me:
                optimizer.add_param_group({"params": [model["d"]]})
        if step in (1, 4):
            model["a"].data[step // 2] = -2
        if me:
            closure = functools.partial(backward, model, [me.rank], step)
            with torch.no_grad():
                loss = optimizer.step(closure) if rate == 1 else optimizer.step(rate, closure)
            assert loss == step
        else:
            optimizer.zero_grad()
            backward(model, [0, 1], step)
            for group in optimizer.param_groups:
                group["lr"] = rate * optimizer.defaults["lr"]
            optimizer.step()
    if me:
        assert optimizer.version == 3  # `d` has had the fewest updates.
        model["d"].requires_grad_(False)
        assert optimizer.version == 5
        optimizer.close()
    return model.state_dict()


def train_all(me):
    for spec in OPTIMIZERS:
        torch.testing.assert_close(train(me, spec), train(None, spec), rtol=0, atol=1e-4)


def test_unused_frozen_added_and_edited_parameters_move_as_in_pytorch():
    run_ranks(train_all, backend=None)


def refuse(me):
    model = model_of(0)
    optimizer = parameter_server(model, "sgd:momentum=0.9", staleness=1)
    for name, value, words in (
        ("c", torch.ones(4), r"c has the shape \[4\], but \[3\] on the servers"),
        ("b", torch.ones(3), "b was changed outside of step"),
        ("d", torch.ones(3), "d was added after parameter_server"),
    ):
        model[name] = nn.Parameter(value)
        with pytest.raises(ValueError, match=words):
            optimizer.step()
    optimizer.close()


def test_workers_that_may_be_ahead_refuse_changes():
    run_ranks(refuse, ranks=1, backend=None)


def compress_and_leave(me):
    value = torch.tensor(0.1)
    for options, rounded in (
        ({"compressors": {"a": "fp16"}}, "a"),
        ({"pull_compressor": "fp16"}, "ab"),
    ):
        model = nn.ParameterDict({name: nn.Parameter(torch.zeros(8192)) for name in "ab"})
        optimizer = parameter_server(model, "sgd:lr=1", **options)
        sum((value * one).sum() for one in model.values()).backward()
        optimizer.step()
        for name, one in model.items():
            assert one[0] == -(value.half().float() if name in rounded else value), options
        for _ in range(2 * me.rank):
            model["a"].sum().backward()
            optimizer.step()
        assert optimizer.version == 1 + 2 * me.rank
        optimizer.close()


def test_both_compressors_apply_and_a_worker_goes_on_after_the_other_has_left():
    run_ranks(compress_and_leave, backend=None, timeout=60)
