"""The parts of an elastic job that need no ranks: sharing out samples, loading and packing."""

import collections
import copy
import fractions
import types

import numpy
import pytest
import torch
from tersum._elastic.assigner import Assigner
from tersum.torch._elastic import packing
from tersum.torch._elastic.data import Loader, Samples
from tersum.torch._elastic.gradients import has_zero_lr
from tersum.torch._elastic.member import _buckets
from tersum.torch._elastic.transfer import Incoming, Outgoing


@pytest.mark.parametrize(
    ("samples", "members", "ranks", "batch_size", "expected"),
    [
        (8, [7, 3], 1, 2, ["01 23", "45 67"]),
        (10, [7, 3], 1, 2, ["01 23", "45 6", "78 9"]),
        (9, [7], 1, 4, ["0123", "456", "78"]),
        (4, [7, 3, 5], 1, 1, ["0 1 2", "3 - -"]),
        (5, [7, 3], 2, 1, ["01 2 3 4"]),
        (6, [7, 3], 2, 1, ["0 1 2 3", "4 5 - -"]),
        (3, [7, 3], 2, 1, ["01 2 - -"]),
        (1, [7], 2, 1, ["0 0"]),
    ],
)
def test_the_last_two_steps_share_the_rest_evenly(samples, members, ranks, batch_size, expected):
    assigners = {(own, rank): Assigner([(0, samples)]) for own in members for rank in range(ranks)}
    for step in expected:
        batches = [one.assign(members, batch_size, *who, ranks) for who, one in assigners.items()]
        assert " ".join("".join(map(str, batch)) or "-" for batch in batches) == step
        assert {one.has_idle_member for one in assigners.values()} == {"-" in step}
    assert not any(one.left for one in assigners.values())


def test_a_lost_member_returns_the_samples_of_all_steps_since_the_last_count():
    assigner = Assigner([(0, 1), (3, 3), (5, 30)])
    assert assigner.left == [(0, 1), (5, 30)]
    assert assigner.assign([7, 3], 2, own=7) == [0, 5]
    before = copy.copy(assigner)
    assigner.assign([7, 3], 2, own=7)
    assigner.settle([3])
    assert (assigner.left, assigner.pending) == ([(0, 1), (5, 6), (8, 10), (12, 30)], {})
    before.settle([7])
    assert before.left == [(6, 8), (8, 30)]


def test_a_request_depends_only_on_seed_epoch_and_positions():
    def samples(seed=0, shuffle=True):
        return Samples(range(100, 150), shuffle, seed, tuple)

    used, positions = samples(), list(range(4, 24))
    for epoch in 0, 1, 1, 0:
        assert used.request(epoch, positions) == samples().request(epoch, positions)
    places = (0, 0, 0), (1, 0, 0), (0, 1, 0), (0, 0, 1)
    assert len({samples(seed).request(epoch, [at]).seed for seed, epoch, at in places}) == 4
    plain, generator = samples(shuffle=False), torch.get_rng_state()
    assert plain[plain.request(3, [4, 2])] == (104, 102)
    assert torch.equal(torch.get_rng_state(), generator)


def test_a_loader_draws_no_random_number_of_the_program():
    samples, generator = Samples("abcd", False, 0, "".join), torch.get_rng_state()
    loader = Loader(samples, {"num_workers": 0, "worker_init_fn": None})
    batches = [loader.load(samples.request(0, one), list) for one in ([0, 1], [3])]
    assert batches == ["ab", "d"] and torch.equal(torch.get_rng_state(), generator)


def test_packed_state_keeps_its_types_and_metadata():
    state = collections.OrderedDict(empty=(), name=("text", 1), scalar=numpy.float32(2))
    state._metadata = {"": {"version": 2}}
    kinds = "bool", "int16", "uint8", "float64", "complex64", "S2", "U2"
    state["arrays"] = [numpy.arange(6).astype(kind).reshape(2, 3).T for kind in kinds]
    found = packing.unpack(packing.pack(state), None)
    for array, right in zip(found.pop("arrays"), state.pop("arrays")):
        assert (array.dtype, array.tolist()) == (right.dtype, right.tolist())
    assert (found, found._metadata) == (state, state._metadata)
    assert type(found["scalar"]) is numpy.float32
    with pytest.raises(ValueError, match="not safe to load"):
        packing.unpack(packing.pack([fractions.Fraction(1, 3)]), None)
    with pytest.raises(ValueError, match="the state of the hook"):
        packing.require_portable("the hook", lambda: {"function": lambda: 0})


@pytest.mark.long
def test_views_of_one_memory_and_large_tensors_arrive_with_their_own_values():
    numbers, large = torch.tensor([1 + 2j, 3 + 4j]), torch.zeros(2**20 + 1)
    large[-1], marked = 5, torch.ones(2)
    marked.note = "kept"
    sent = [numbers, numbers.conj(), numbers[:1], large, large.view(torch.int32)[:3], large[:3]]
    outgoing = Outgoing([*sent, marked, torch.ones(2, requires_grad=True)])
    memory = memoryview(bytearray(outgoing.size))
    outgoing.write(memory)
    incoming = Incoming(memory, types.SimpleNamespace(model=None), from_first_rank=False)
    *found, marked, trained = incoming.restore(incoming.outline)
    assert [one.dtype for one in found] == [one.dtype for one in sent]
    assert all(map(torch.equal, found, sent)) and marked.note == "kept" and trained.requires_grad


def test_a_bucket_ends_at_another_dtype_or_at_32_mebibytes():
    sizes = [(16, torch.int8), (16, torch.int8), (1, torch.int8), (1, torch.int8), (1, torch.bool)]
    tensors = [torch.empty(size << 20, dtype=dtype, device="meta") for size, dtype in sizes]
    assert [len(bucket) for bucket in _buckets(tensors)] == [2, 2, 1]


def test_only_a_step_with_all_rates_at_zero_is_a_dummy():
    groups = [{"lr": 0}, {"lr": 0}], [{"lr": 0}, {"lr": 0.1}], [{}]
    found = [has_zero_lr(types.SimpleNamespace(param_groups=one)) for one in groups]
    assert found == [True, False, False]
