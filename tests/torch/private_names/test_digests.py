"""The hash of a tensor, and the judge that compares the ranks' hashes."""

import pytest
import torch
from tersum._exchange.replicas import differences, rows_of
from tersum._tensors import digest_of, digest_of_replica, digests_of

pytestmark = pytest.mark.long(on="gpus")


@pytest.mark.parametrize("count", [2, 4099, 4100, 64 * 1024])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64, torch.complex64])
def test_it_notices_elements_signs_and_order(count, dtype):
    values = torch.randn(count, dtype=dtype, generator=torch.Generator().manual_seed(0))
    others = [values, -values, values.flip(0), values.roll(1) * 2]
    for index in 0, count - 1:
        others.append(values.clone())
        others[-1][index] *= 1.02
    assert len(set(digests_of(others))) == len(others)


def test_it_sees_each_byte_and_any_rows_that_change_places_with_any_scratch():
    values = (torch.arange(4099 * 4101 + 7) % 251).to(torch.uint8)
    (before,) = digests_of([values])
    assert digests_of([values], 1 << 17) == [before]
    changed = [values.index_fill(0, torch.tensor(place), 255) for place in (0, 6, 7, -1)]
    swapped = values.clone()
    swapped[[7, 7 + 4099]] = values[[7 + 4099, 7]]  # The columns keep their sums.
    assert len({before, *digests_of([*changed, swapped])}) == 6


def test_only_the_digest_of_a_replica_ignores_the_bits_of_a_nan():
    nans = torch.tensor([1, torch.nan]), torch.tensor([1, -torch.nan])
    assert len(set(digests_of(nans))) == 2
    assert len(set(map(digest_of_replica, [*nans, nans[0].to_sparse()]))) == 1
    assert digest_of_replica(torch.tensor([2, torch.nan])) != digest_of_replica(nans[0])


def test_the_judge_names_two_ranks_that_differ_and_leaves_absent_ones_out():
    plus, minus = digests_of([torch.ones(1024), -torch.ones(1024)])  # Their low 32 bits are equal.
    by_rank = [[None, 0, 5, None], [plus, 0, 5, None], [plus, 0, -5, None], [minus, 0, 5, None]]
    tables = [rows_of(digests, rank) for rank, digests in enumerate(by_rank)]
    assert differences(torch.tensor(tables).amax(0).tolist()) == {0: (1, 3), 2: (0, 2)}


def on_the_device(rank):
    matrix = torch.randn(70, 130, generator=torch.Generator().manual_seed(0))
    tensors = [matrix.t(), matrix[:, ::2], matrix > 0, matrix[0, 0], matrix[:0], matrix.half()]
    assert digests_of(one.to(rank.device) for one in tensors) == [
        digest_of(one.contiguous()) for one in tensors
    ]


@pytest.mark.long
def test_it_depends_on_neither_layout_nor_device(job):
    job(on_the_device, ranks=1, backend=None)
