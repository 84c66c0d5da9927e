"""The library compares shards with what an all-gather has sent of them, and votes on the result."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import torch.distributed as dist
from meshes import random
from tersum.torch._counters import Counters, Hosts
from tersum.torch._weights.delta import Deltas, Shards
from torch import Tensor
from torch.testing._internal.two_tensor import TwoTensor

pytestmark = pytest.mark.long(on="gpus")


def compares(rank: Any) -> None:
    deltas = Deltas(dist.group.WORLD, Hosts(), Counters(), {}, rank.device)
    stream = None if rank.device.type == "cpu" else torch.accelerator.current_stream()
    dtypes = torch.float32, torch.float32, torch.bfloat16, torch.float16, torch.float32
    parts = [(random(0, 0, n).to(rank.device), one) for n, one in zip((3, 0, 5000, 1, 9), dtypes)]
    sent = torch.cat([one.to(dtype).view(torch.uint8) for one, dtype in parts if one.numel()])

    def vote(sent: Tensor, tensors: list[Any]) -> list[int]:
        return deltas.vote(1, rank.rank, check=(sent, Shards(tensors, stream), 7))()

    assert vote(sent, parts) == [1, 1]
    assert vote(sent, parts[:-1]) == [7, 1]
    for place in 0, 11, 12, 8300, 10011, 10013, len(sent) - 1:
        changed = sent.clone()
        changed[place : place + 1] ^= place % 2 == rank.rank
        assert vote(changed, parts) == [7, 1], place
    if rank.rank == 0:  # A rank that compares nothing takes part with a plain vote.
        assert vote(sent ^ 1, parts) == [7, 3]
    else:
        assert deltas.vote(0, 3)() == [7, 3]
    zeros = torch.zeros(4, device=rank.device)
    assert vote(zeros, [(TwoTensor(zeros, zeros), zeros.dtype)]) == [7, 1]  # It has no memory.
    with pytest.raises(Exception, match="shard 0 is cast from fp32 to fp64"):
        vote(zeros, [(zeros, torch.float64)])
    deltas.close()


@pytest.mark.everyday
@pytest.mark.ci(on="gpus")
def test_all_ranks_learn_of_one_bit_in_any_shard_of_one_rank(job: Any) -> None:
    job(compares, hosts="ab")
