"""The hash by which ranks compare their replicas."""

import pytest
import torch
from tersum.torch._replicas import digest, digests

pytestmark = pytest.mark.on_gpus


@pytest.mark.parametrize("count", [2, 4099, 4100, 64 * 1024])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64, torch.complex64])
def test_it_notices_elements_signs_and_order(count, dtype):
    values = torch.randn(count, dtype=dtype, generator=torch.Generator().manual_seed(0))
    others = [values, -values, values.flip(0), values.roll(1) * 2]
    for index in 0, count - 1:
        others.append(values.clone())
        others[-1][index] *= 1.02
    assert len(set(digests(others))) == len(others)


def on_the_device(rank):
    matrix = torch.randn(70, 130, generator=torch.Generator().manual_seed(0))
    tensors = [matrix.t(), matrix[:, ::2], matrix > 0, matrix[0, 0], matrix[:0], matrix.half()]
    assert digests(one.to(rank.device) for one in tensors) == [
        digest(one.contiguous()) for one in tensors
    ]


def test_it_depends_on_neither_layout_nor_device(job):
    job(on_the_device, ranks=1, backend=None)
