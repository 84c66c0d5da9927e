"""Accelerate's LocalSGD on the backend "tersum"."""

import pytest
import torch
from accelerate import Accelerator
from accelerate.local_sgd import LocalSGD

pytestmark = pytest.mark.long


def weights_of(rank):
    return torch.randn(200, 100, generator=torch.Generator().manual_seed(rank))


def average_twice(me):
    accelerator, model = Accelerator(cpu=True), torch.nn.Linear(100, 200, bias=False)
    average = (weights_of(0) + weights_of(1)) / 2
    with LocalSGD(accelerator, accelerator.prepare(model), local_sgd_steps=1) as local:
        model.weight.data = weights_of(me.rank)
        local.step()
        assert torch.equal(model.weight, average)
        model.weight.data = weights_of(me.rank)
    assert torch.equal(model.weight, average)


def test_its_averages_of_weights_stay_exact_under_the_variable_for_sums(job):
    job(average_twice, hosts="ab", environment={"TERSUM_SUM_COMPRESSOR": "preset:lean"})
