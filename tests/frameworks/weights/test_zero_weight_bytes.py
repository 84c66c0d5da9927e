"""The exact bytes that DeepSpeed's weight all-gathers count, beside an engine without Tersum."""

import pytest
import tersum.torch
import torch
from engines import ENVIRONMENT, Net, deepspeed, engine_of, train
from rank_processes import run_ranks
from tersum.torch._compress import gather_weights
from tersum.torch._weights import untrained

pytestmark = pytest.mark.long

MATRIX, PART = 4 * 5 * 47, 4 * 79  # the bytes of the last weight, and of a third of it with padding


def counted(owner):
    return [owner.statistics()[f"{name}_bytes"] for name in ("dense", "bypassed")]


def flat_weights():
    for weights in "none", "delta":
        ours, other = engine_of(Net(47), 2), engine_of(Net(47), 2)
        reducer = tersum.torch.compress(ours, "none", weights=weights)
        train(other, [1])
        assert counted(reducer) == [0, 0]
        train(ours, [1])
        size = sum(one.nbytes for one in ours.optimizer.bit16_groups_flat)
        assert counted(reducer)[1] == (size * 2 / 3 if weights == "none" else 0)
        here = 1 if torch.distributed.get_rank() == 2 else 2  # They share a ring's bytes.
        assert reducer._counters.link_dense_weight_bytes == pytest.approx(size * 2 / 3 / here)


def sharded_weights(rank):
    gathered, right = deepspeed().zero.GatheredParameters, Net(47).last.weight
    for weights in "none", "delta":
        engine = engine_of(Net(47), 3)
        weight = engine.module.last.weight
        before = weight.all_gather, weight.all_gather_coalesced
        gatherer = gather_weights(engine, weights)
        assert untrained.gatherer_of(engine.module) is gatherer
        is_dense = weights == "none"

        with gathered([weight]):
            weight.all_gather()  # It is there already.
            assert torch.equal(weight, right)
        assert counted(gatherer) == [2 * PART, 2 * PART * is_dense]

        # Only deltas spare the broadcast. In its chain from rank 2, rank 1 comes last.
        with gathered([weight], modifier_rank=2):
            pass
        size = 4 * PART + MATRIX * (is_dense and rank != 1)
        assert counted(gatherer) == [size, size * is_dense]

        if not is_dense:
            (handle,) = weight.all_gather(async_op=True)
            assert weight.ds_status.name == "INFLIGHT"
            for _ in range(2):
                handle.wait()
            assert weight.ds_status.name == "AVAILABLE" and torch.equal(weight, right)
        untrained.release(engine)
        assert (weight.all_gather, weight.all_gather_coalesced) == before


def all_stages(me):
    flat_weights()
    sharded_weights(me.rank)


def test_each_all_gather_and_broadcast_counts_once_for_its_own_engine():
    run_ranks(all_stages, hosts="aab", backend="gloo", environment=ENVIRONMENT)
