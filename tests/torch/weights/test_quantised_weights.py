"""All-gathers of weights with a spec."""

import os

import pytest
import tersum.torch as tt
import torch
from meshes import Net, flat, mesh_of, shard, train
from small_models import sgd
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

pytestmark = pytest.mark.long(on="gpus")

VARIABLE = "TERSUM_TORCH_WEIGHTS"
INTEGERS = [torch.int64] if torch.__version__ >= "2.16" else []  # PyTorch 2.11 cannot shard them.


def trains(rank):
    results = {}
    for weights in "none", "qint:bits=8":
        os.environ[VARIABLE] = weights
        model = shard(Net(200).to(rank.device), mesh_of(rank.device.type, (2,)))
        tt.compress(model, "none")
        start = flat(model)
        assert torch.equal(train(model, sgd(model, lr=0), [0]), start)  # the shards stay exact
        results[weights] = train(model, sgd(model), range(4)) - start, tt.statistics(model)
    (right, dense), (found, counters) = results.values()
    assert 0 < (found - right).norm() < 0.05 * right.norm()
    assert counters["dense_bytes"] == dense["dense_bytes"]
    assert 0 < counters["bypassed_bytes"] < dense["bypassed_bytes"] / 50  # the small tensors
    gathered = counters["sent_bytes"] - (dense["sent_bytes"] - dense["bypassed_bytes"])
    assert 0.25 < gathered / dense["bypassed_bytes"] < 0.3
    for spec in "qint:bits=8+ef", "quint":
        os.environ[VARIABLE] = spec
        with pytest.raises(ValueError, match=VARIABLE):
            tt.compress(shard(Net().to(rank.device), mesh_of(rank.device.type, (2,))), "none")


def test_training_stays_close_with_a_quarter_of_the_bytes(job):
    job(trains)


def mixed_types(rank):
    os.environ[VARIABLE] = "qint:bits=8"
    for policy in MixedPrecisionPolicy(), MixedPrecisionPolicy(torch.bfloat16):
        torch.manual_seed(0)
        model = nn.Linear(64, 33)
        for dtype in torch.float64, *INTEGERS, torch.bfloat16:
            values = (1000 * torch.randn(33, 64)).to(dtype)
            model.register_parameter(str(dtype)[6:] + "s", nn.Parameter(values, False))
        right = {name: one.detach().clone() for name, one in model.named_parameters()}
        right["bias"] = right["bias"].to(policy.param_dtype or torch.float32)
        fully_shard(model.to(rank.device), mesh=mesh_of(rank.device.type, (2,)), mp_policy=policy)
        tt.compress(model, "none")
        model.unshard(async_op=True).wait()
        for name, found in model.named_parameters():
            error = (found.detach().cpu().double() - right[name]).abs().max() / right[
                name
            ].abs().max()
            is_exact = found.dtype in (torch.float64, torch.int64) or name == "bias"
            assert error == 0 if is_exact else 0 < error < 0.015, (name, error)


@pytest.mark.everyday
def test_each_tensor_has_its_own_scales_and_some_stay_exact(job):
    job(mixed_types)


def packed_storage(rank):
    torch.manual_seed(0)
    model = nn.ModuleDict({name: nn.Linear(64, 64, False) for name in ("plain", "marked", "bytes")})
    model["marked"].quant_state = object()
    model["bytes"].register_buffer("codes", torch.zeros(4, dtype=torch.uint8))
    for dtype in torch.bfloat16, torch.float16, torch.float32:
        codes = torch.randint(256, (64, 256), dtype=torch.uint8)
        codes[:32] = 0  # one rank's shard does not show what it is
        model.register_parameter(f"as_{str(dtype)[6:]}", nn.Parameter(codes.view(dtype), False))
    right = {name: one.detach().clone() for name, one in model.named_parameters()}
    holder = fully_shard(nn.Sequential(model).to(rank.device), mesh=mesh_of(rank.device.type, (2,)))
    tt.compress(holder, "none", weights="qint:bits=8")
    for _ in range(2):
        holder.unshard()
        for name, found in model.named_parameters():
            bits = [one.detach().cpu().view(torch.uint8) for one in (found, right[name])]
            assert torch.equal(*bits) == (name != "plain.weight"), name
        holder.reshard()


def test_packed_storage_travels_as_bytes(job):
    job(packed_storage)
