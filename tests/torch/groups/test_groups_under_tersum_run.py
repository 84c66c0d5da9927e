"""Groups that are smaller than the job that tersum-run has started on a host."""

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long


def train_in_small_groups(me, backend):
    pair, single = (dist.new_group(ranks, backend=backend) for ranks in ([1, 2], [0]))
    model = DistributedDataParallel(
        torch.nn.Linear(2048, 1), process_group=pair if me.rank else single
    )
    tersum.torch.compress(model, "fp16")
    model(torch.full((2048,), float(me.rank))).sum().backward()
    dist.barrier()  # Rank 0 has the store, which the pair needs.
    return model.module.weight.grad.unique().tolist()


@pytest.mark.parametrize("backend", ["gloo", "tersum"])
def test_compress_takes_them(job, backend):
    place = {"TERSUM_RANK": "2", "TERSUM_SIZE": "3"}
    place |= {"TERSUM_LOCAL_RANK": "2", "TERSUM_LOCAL_SIZE": "3"}
    found = job(train_in_small_groups, backend, ranks=3, backend="gloo", environment=place)
    assert found == [[0.0], [1.5], [1.5]]
