"""Mistakes with weights= and TERSUM_TORCH_WEIGHTS are refused, and leave the model as it was."""

import os

import pytest
import tersum.torch
import torch
from torch import nn
from torch.distributed import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

pytestmark = pytest.mark.long(on="gpus")


def make_mistakes(me):
    mesh = init_device_mesh(me.device.type, (me.size,))
    for model in (
        fully_shard(nn.Linear(64, 64), mesh=mesh),
        FullyShardedDataParallel(nn.Linear(64, 64), device_id=me.device),
    ):
        for weights in True, b"delta", ["delta"]:
            with pytest.raises(TypeError, match='weights=.*: give "delta"'):
                tersum.torch.compress(model, "preset:lean", weights=weights)
        os.environ["TERSUM_TORCH_WEIGHTS"] = "" if me.rank else "delta"
        with pytest.raises(ValueError, match='0 has weights="delta", and rank 1 "none".*all hosts'):
            tersum.torch.compress(model, "preset:lean")
        with pytest.raises(ValueError, match='write "delta".* or "delta:share=gpu"'):
            tersum.torch.compress(model, "preset:lean", weights="delta:gpu")
        with pytest.raises(ValueError, match='0 has weights="delta", and rank 1 "delta:share=gpu"'):
            place = "gpu" if me.rank else "pinned"
            tersum.torch.compress(model, "preset:lean", weights=f"delta:share={place}")
        tersum.torch.compress(model, "none", weights="delta")
        model(torch.full((64,), me.rank + 1.0, device=me.device)).sum().backward()
        gradient = next(model.parameters()).grad
        assert getattr(gradient, "to_local", gradient.detach)().flatten()[0] == 1.5


def test_no_spec_and_a_variable_on_one_host_only_are_refused(job):
    job(make_mistakes, hosts="ab", backend="gloo")
