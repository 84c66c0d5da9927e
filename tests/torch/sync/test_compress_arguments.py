"""What compress() and overlap() make of their arguments, and which of them they refuse."""

import logging
import math

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from sync_support import mlp, sgd
from tersum.torch import _compress
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel


@pytest.mark.parametrize(
    ("arguments", "error", "words"),
    [
        ({"compressor": 4}, TypeError, "takes a spec"),
        ({"rules": "*=none"}, TypeError, "not a str and a str$"),
        ({"clip": 0}, ValueError, "clip=0 is invalid"),
        ({"clip": "1"}, ValueError, "clip='1' is invalid"),
        ({"clip": math.nan}, ValueError, "clip=nan is invalid"),
        ({"check_every": 0}, ValueError, "must be a positive int"),
        ({"check_every": 1.5}, ValueError, "must be a positive int"),
        ({"scaler": 1024.0}, TypeError, "is not a GradScaler"),
        ({"clip": 0.5, "check_every": 1}, ValueError, "Linear is neither"),
    ],
)
def test_wrong_arguments_are_refused_before_any_communication(arguments, error, words):
    with pytest.raises(error, match=words):
        tt.compress(nn.Linear(1, 1), **arguments)


def wrapped():
    return DistributedDataParallel(nn.Linear(1, 1))


def gradients(model, value):
    """Returns the averaged gradients of weight and bias, both of which are `value` locally."""
    (value * model(torch.ones(1))).backward()
    return [parameter.grad.item() for parameter in model.parameters()]


def in_a_models_life(rank):
    model = wrapped()
    for call in tt.statistics, tt.state_dict:
        with pytest.raises(ValueError, match="has not been called"):
            call(model)
    for call, words in [
        (lambda: tt.compress(model, weights="delta"), "only for FSDP and DeepSpeed"),
        (lambda: tt.compress(nn.Sequential(model, nn.Linear(1, 1))), "outside its part '0'"),
        (lambda: tt.overlap(sgd(model), model.module), "needs a DistributedDataParallel"),
    ]:
        with pytest.raises(ValueError, match=words):
            call()
    with pytest.raises(TypeError, match="Pass the optimizer as optimizer="):
        tt.compress(model, "none", sgd(model))
    assert not _compress.has_had_reducer(model)

    reducer = tt.compress(model, {"weight": "bf16", "bias": "bf16"}, {"bias": "none"})
    assert gradients(model, 1 + 2**-10) == [1, 1 + 2**-10]
    assert tt.statistics(model) == reducer.statistics() and reducer.statistics()["steps"] == 1
    with pytest.raises(ValueError, match="has been called for this model already"):
        tt.compress(model)
    reducer.close()
    assert _compress.has_had_reducer(model) and not _compress.is_compressed(model)
    model.zero_grad()
    tt.compress(model, "none", clip=math.sqrt(2))
    assert gradients(model, 0.5 + 7 * rank.rank) == pytest.approx([(0.5 + 1) / 2] * 2, rel=1e-4)

    model = wrapped()
    optimizer = sgd(model)
    assert tt.overlap(optimizer, model) is optimizer and _compress.is_compressed(model)

    model = fully_shard(nn.Linear(2, 2), mesh=dist.init_device_mesh("cpu", (2,)))
    for name in "clip", "check_every":
        with pytest.raises(ValueError, match=f"takes no {name}= for a model of fully_shard"):
            tt.compress(model, **{name: 1})


@pytest.mark.long
def test_rules_and_clipping_take_effect_and_a_model_is_compressed_once(job):
    job(in_a_models_life, environment={"TERSUM_COMPRESS_MIN_BYTES": "1"}, group_timeout=30)


def with_different_options(rank):
    for name, both in {
        "compressor": ["qint:bits=4", "qint:bits=8"],
        "rules": [{"bias": "fp16"}, {"bias": "bf16"}],
        "check_every": [2, 3],
        "follow": [True, False],
    }.items():
        with pytest.raises(ValueError, match=f"give all ranks the same {name}="):
            tt.compress(wrapped(), **{"compressor": "bf16", name: both[rank.rank]})
    rules = [("bias", "bf16"), ("weight", "fp16")]
    for options in (
        {"rules": dict(reversed(rules) if rank.rank else rules)},
        {"compressor": "none", "follow": rank.rank == 0},
    ):
        tt.compress(model := wrapped(), **options)
        assert gradients(model, 1 + 2 * rank.rank) == [2, 2]


@pytest.mark.long
def test_ranks_must_agree_on_the_options_that_change_the_exchange(job):
    job(with_different_options, group_timeout=30)


def logged(rank):
    messages, handler = [], logging.Handler()
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("tersum.torch").addHandler(handler)
    model = DistributedDataParallel(mlp())
    tt.compress(model, "bf16", {"0.weight": "sign+ef"}, optimizer=[tt.MuonAdamW(model.module)])
    return sum("Muon learns more slowly" in message for message in messages)


@pytest.mark.long
def test_only_the_first_rank_warns_of_muon_with_few_bits(job):
    assert job(logged) == [1, 0]
