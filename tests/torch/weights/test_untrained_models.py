"""Tersum gathers the weights of a sharded model that nobody trains, and gives them back."""

import pytest
import torch
from tersum.torch._compress import gather_weights
from tersum.torch._weights import untrained
from torch import nn
from torch.distributed import init_device_mesh
from torch.distributed.fsdp import fully_shard

pytestmark = pytest.mark.long


@torch.no_grad()
def score(me):
    torch.manual_seed(0)
    outer, x = nn.Sequential(nn.Linear(256, 256)), torch.randn(256)
    model, right = outer[0], outer(x)
    fully_shard(model, mesh=init_device_mesh("cpu", (me.size,)), reshard_after_forward=True)
    gatherer = gather_weights(model, "delta")
    assert untrained.gatherer_of(model) is gatherer
    assert all(torch.equal(model(x), right) for _ in range(3))
    counters = gatherer.statistics()
    assert any(counters.values())
    untrained.release(outer)
    assert untrained.gatherer_of(model) is None
    assert torch.equal(model(x), right)
    assert gatherer.statistics() == counters


def test_the_results_stay_and_the_counters_stop_at_the_release(job):
    job(score, hosts="ab", backend="gloo")
