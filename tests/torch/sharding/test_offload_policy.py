"""With CPUOffloadPolicy only residuals bring an exchange to the CPU."""

import pytest
import tersum.torch as tt
import torch
from meshes import Net, mesh_of, shard
from torch.distributed.fsdp import CPUOffloadPolicy, OffloadPolicy
from torch.utils._python_dispatch import TorchDispatchMode

pytestmark = pytest.mark.long(on="gpus")


class Transfers(TorchDispatchMode):
    """Counts the bytes that PyTorch copies between the host and a GPU."""

    size = 0

    def __torch_dispatch__(self, function, types, arguments=(), keywords=None):
        result = function(*arguments, **(keywords or {}))
        copies = {torch.ops.aten._to_copy.default: 0, torch.ops.aten.copy_.default: 1}
        if function in copies and arguments[copies[function]].is_cpu != result.is_cpu:
            self.size += result.nbytes
        return result


def backward(rank, shape, spec, policy):
    """Returns the gradients, the bytes that were copied, and where the exchanges are."""
    model = shard(Net().to(rank.device), mesh_of(rank.device.type, shape), offload_policy=policy)
    exchanges = tt.compress(model, *spec)._source.exchanges() if spec else []
    x = torch.randn(16, 48, generator=torch.Generator().manual_seed(rank.rank)).to(rank.device)
    loss = model(x).square().mean()
    with Transfers() as transfers:
        loss.backward()
    gradients = torch.cat([one.grad.to_local().cpu().flatten() for one in model.parameters()])
    return gradients, transfers.size, {one.device.type for one in exchanges}


def offloading(rank, shape):
    offload = CPUOffloadPolicy(pin_memory=False)
    _, plain, _ = backward(rank, shape, None, offload)
    assert plain > 0
    for spec, keeps_state in [
        (["preset:lean"], False),
        (["preset:small"], True),
        (["preset:lean", {"second*": "preset:small"}], True),
    ]:
        gradients, copied, places = backward(rank, shape, spec, offload)
        assert places == {"cpu" if keeps_state else rank.device.type}
        assert copied > plain if keeps_state else copied == plain
        right = backward(rank, shape, spec, OffloadPolicy())[0]
        limit = 0 if rank.device.type == "simgpu" else 0.01
        torch.testing.assert_close(gradients, right, rtol=0, atol=limit)


@pytest.mark.parametrize("shape", [(2,), (2, 1)])
def test_a_compressor_without_state_adds_no_copy_to_the_host(job, device, shape):
    if device == "cpu":
        pytest.skip("needs a GPU")
    job(offloading, shape, hosts="ab")
