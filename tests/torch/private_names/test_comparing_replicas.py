"""Ranks find the tensors in which their replicas differ, and make them identical."""

import math

import pytest
import torch
from tersum.torch import _groups, _replicas
from torch import nn


def test_a_tensor_is_cast_to_the_other_before_their_bits_are_compared():
    wide = torch.tensor([1.001, 0.0])
    assert _replicas.are_equal(wide, wide.bfloat16())
    assert not _replicas.are_equal(wide.bfloat16(), wide)
    assert not _replicas.are_equal(torch.tensor(0.0), torch.tensor(-0.0))
    assert _replicas.are_equal(torch.tensor(math.nan), torch.tensor([math.nan]))


def test_a_sample_is_a_copy_with_an_odd_stride_so_that_it_meets_all_columns():
    values = torch.arange(16.0).view(4, 4)
    samples = [_replicas.sample(values, count) for count in (4, 100)]
    values.zero_()
    assert [one.tolist() for one in samples] == [[0, 5, 10, 15], list(range(16))]


@pytest.mark.parametrize("mark", ["full_tensor", "_fsdp_flattened"])
def test_one_sharded_parameter_makes_a_model_no_full_replica(mark):
    model = nn.Linear(1, 1)
    _replicas.require_whole(model, "sync()")
    setattr(model.bias, mark, True)
    with pytest.raises(ValueError, match=r"^sync\(\) needs a full replica"):
        _replicas.require_whole(model, "sync()")


def three_replicas(me):
    communicator, rank = _groups.backend_of(None).communicator, me.rank
    assert _replicas.gather(communicator, "x" * (5 - 2 * rank)) == ["xxxxx", "xxx", "x"]

    def tensors():
        return {
            "same": torch.ones(2),
            "last": torch.tensor([6.0 * (rank == 2)]),
            "count": torch.tensor(10 * rank),
            "complex": torch.tensor([rank * 1j]),
            "strided": torch.full((2, 2), float(rank)).t(),
            "shape": torch.full((1 + (rank == 2),), float(rank)),
            "dtype": torch.tensor(rank, dtype=torch.int32 if rank == 1 else torch.int64),
            "sparse": torch.full((2,), rank + 1.0).to_sparse(),
            "meta": torch.empty(2, device="meta"),
            **({} if rank == 1 else {"lacking": torch.tensor(rank)}),
        }

    names = ["last", "count", "complex", "strided"]
    assert _replicas.differing(communicator, tensors()) == names
    for options, right in (
        ({}, [0, 0, 0, 0]),
        ({"root": 2}, [6, 20, 2j, 8]),
        ({"root": 2, "average": True}, [2, 20, 1j, 4]),
    ):
        named = tensors()
        _replicas.make_equal(communicator, named, **options)
        assert [named[name].sum().item() for name in names] == pytest.approx(right), options
        assert named["shape"][0] == named["dtype"] == rank

    usual = {"a": torch.full((2,), float(rank))}
    _replicas.require_alike(communicator, usual)
    for odd, words in (
        ({"b": torch.ones(2)}, "has a .* where rank 2 has b "),
        ({"a": torch.ones(2).half()}, "where rank 2 has a .torch.float16"),
        ({"a": torch.ones(1, 2)}, r"where rank 2 has a .*\[1, 2\]"),
        ({**usual, "b": torch.ones(2)}, "has no further tensor where rank 2 has b "),
        ({}, "where rank 2 has no further tensor"),
    ):
        with pytest.raises(ValueError, match=words):
            _replicas.require_alike(communicator, odd if rank == 2 else usual)


@pytest.mark.long
def test_a_difference_on_any_rank_is_found_and_mended(job):
    job(three_replicas, ranks=3, backend="gloo")
